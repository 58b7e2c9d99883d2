//! What the owner of the catalog's slot does: compare and set, one change at a time.

use std::sync::Arc;
use std::time::Duration;

use ratelimit_config::{PolicyFile, check_file_overrides};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::runtime::spawn_blocking;
use ratelimit_core::types::ClusterVersion;
use ratelimit_engine::Engine;
use tokio::time::timeout;

use super::contents::{
    Author, Catalog, Head, MAX_POLICY_TEXT_BYTES, ParsedPolicies, REPLICA_COUNTS, RawCatalog,
};
use super::copy::{self, LocalCopy};
use super::file::{NO_POLICIES_MESSAGE, find_applied};
use super::message::{Obstacle, Outcome, PolicyChange, RequestError};
use super::peers::PeerRevisions;
use super::rows::{CatalogRows, WriteError};
use crate::revision::{PolicySetVersion, Revision};

/// How long a change waits for earlier ones.
const TURN_TIMEOUT: Duration = Duration::from_secs(3);

/// Every method is cancel safe: the next change, or [`CatalogOwner::reconcile`], finishes a write
/// that was interrupted.
#[derive(Debug)]
pub(super) struct CatalogOwner {
    engine: Arc<Engine>,
    copy: Arc<LocalCopy>,
    /// Held from reading the head until the next one is installed.
    turn: tokio::sync::Mutex<()>,
    peers: Arc<PeerRevisions>,
}

impl CatalogOwner {
    pub(super) fn new(
        engine: &Arc<Engine>,
        copy: &Arc<LocalCopy>,
        peers: &Arc<PeerRevisions>,
    ) -> Self {
        Self {
            engine: Arc::clone(engine),
            copy: Arc::clone(copy),
            turn: tokio::sync::Mutex::new(()),
            peers: Arc::clone(peers),
        }
    }

    pub(super) async fn set_policies(
        &self,
        change: &PolicyChange,
    ) -> Result<(Catalog, Outcome), RequestError> {
        let is_new = is_new_text(self.copy.current().head(), change);
        let policies = parse(&change.text, is_new).await?;
        let (_turn, rows) = self.take_turn().await?;
        let current = self.read_committed(&rows).await?;

        let (next, outcome) = evaluate(&current, change, policies)?;
        if outcome != Outcome::Changed {
            if next.head() != current.head() {
                self.commit_change(&rows, &next).await?;
            }
            return Ok((next, outcome));
        }

        rows.write_text(next.version(), &change.text).await?;
        self.commit_change(&rows, &next).await?;
        if current.policies().text.len() > MAX_POLICY_TEXT_BYTES {
            // Nobody could roll back to so long a text, and twenty of them would fill the memory.
            rows.write_text(current.version(), "").await.ok();
        }
        Ok((next, outcome))
    }

    pub(super) async fn set_replicas(
        &self,
        replicas: u8,
    ) -> Result<(Catalog, Outcome), RequestError> {
        if !REPLICA_COUNTS.contains(&replicas) {
            let reason = format!(
                "the replica count must be 1 or 3, not {replicas}: with 2, losing either replica \
                 stops all grants"
            );
            return Err(WireError::CommandRefused { reason }.into());
        }

        let (_turn, rows) = self.take_turn().await?;
        let current = self.read_committed(&rows).await?;
        if current.replicas() == replicas {
            return Ok((current, Outcome::Unchanged));
        }
        let next = current.with_replicas(replicas);
        self.commit_change(&rows, &next).await?;
        Ok((next, Outcome::Changed))
    }

    /// Raises the cluster version. Every node must have promised `version`.
    pub(super) async fn set_cluster_version(
        &self,
        version: ClusterVersion,
    ) -> Result<(Catalog, Outcome), RequestError> {
        let (_turn, rows) = self.take_turn().await?;
        let current = self.read_committed(&rows).await?;
        if current.cluster_version() >= version {
            return Ok((current, Outcome::Unchanged));
        }
        let next = current.with_cluster_version(version);
        self.commit_change(&rows, &next).await?;
        tracing::info!(cluster_version = version.0, "upgrade finalized");
        Ok((next, Outcome::Changed))
    }

    /// The text of a committed version, if it is kept.
    pub(super) async fn text(
        &self,
        version: PolicySetVersion,
    ) -> Result<Option<String>, RequestError> {
        let (_turn, rows) = self.take_turn().await?;
        let current = self.read_committed(&rows).await?;
        let text = current
            .head()
            .find(version)
            .and_then(|entry| rows.text(entry));
        // If the slot has moved away during the read, its rows may be gone. Fail, instead of
        // reporting that the version does not exist.
        if !rows.is_still_served() {
            return Err(Obstacle::NoQuorum.into());
        }
        Ok(text)
    }

    /// Brings the slot and the copies into agreement, if this node serves the slot. That activates
    /// a change whose writer has died, and initializes a slot that is new or has lost data.
    pub(super) async fn reconcile(&self) -> Result<(), RequestError> {
        let Some(rows) = CatalogRows::open(&self.engine) else {
            return Ok(());
        };
        let copy = self.copy.current();
        if rows.head().as_ref() == Some(copy.head()) && !self.has_conflicting_copy(&copy) {
            return Ok(());
        }

        let (_turn, rows) = self.take_turn().await?;
        self.read_committed(&rows).await.map(drop)
    }

    async fn take_turn(
        &self,
    ) -> Result<(tokio::sync::MutexGuard<'_, ()>, CatalogRows<'_>), RequestError> {
        let turn = timeout(TURN_TIMEOUT, self.turn.lock())
            .await
            .map_err(|_| Obstacle::Busy)?;
        if self.engine.fail_stop().is_tripped() {
            return Err(WireError::StorageFailed.into());
        }
        let rows = CatalogRows::open(&self.engine).ok_or(Obstacle::NoQuorum)?;
        Ok((turn, rows))
    }

    /// Returns the latest committed catalog, and installs it.
    ///
    /// Reading the head is not enough. It may come from a write that never reached a quorum, and
    /// this node may have been replaced as the owner without knowing. Writing it back settles both,
    /// as in the read of Attiya, Bar-Noy and Dolev, "Sharing Memory Robustly in Message-Passing
    /// Systems", 1995.
    async fn read_committed(&self, rows: &CatalogRows<'_>) -> Result<Catalog, RequestError> {
        let latest = self.find_latest(rows).await?;
        if rows.text(&latest.head().active).is_none() {
            rows.write_text(latest.version(), &latest.policies().text)
                .await?;
        }
        rows.write_head(latest.head()).await?;
        self.copy.install(&latest).await?;
        Ok(latest)
    }

    /// Returns the catalog in the slot, or the newest copy if the slot has lost it.
    async fn find_latest(&self, rows: &CatalogRows<'_>) -> Result<Catalog, RequestError> {
        let stored = rows.head().and_then(|head| {
            let text = rows.text(&head.active)?;
            Some(RawCatalog { head, text })
        });
        let has_lost_data =
            stored.is_none() || self.engine.table().system_rows().may_have_lost_writes();

        let mut latest = Catalog::clone(&self.copy.current());
        if let Some(stored) = stored
            && stored.head.revision().is_newer_than(latest.revision())
        {
            latest = copy::parse(stored).await?;
        }
        self.check_no_newer_copy(latest.revision(), has_lost_data)?;

        if !latest.is_fetched() {
            // All nodes with a copy were lost before any other had fetched one.
            let author = Author::File(self.engine.info().node);
            latest = latest.with_policies(latest.policies().clone(), author);
        } else if self.has_conflicting_copy(&latest) {
            // Only a newer revision makes that peer give up its copy.
            latest = latest.with_next_settings_version();
        }
        Ok(latest)
    }

    /// Fails while a newer copy is still to be fetched. After a loss, a silent member may have one.
    fn check_no_newer_copy(&self, latest: Revision, has_lost_data: bool) -> Result<(), Obstacle> {
        let newer = self.peers.find(|announced| {
            announced.map_or(has_lost_data, |revision| revision.is_newer_than(latest))
        });
        newer.map_or(Ok(()), |peer| Err(Obstacle::CopyMissing(peer)))
    }

    /// Suppose that the slot loses version 7, and an operator acknowledges the loss while the only
    /// node with a copy of it is down. The next change is then another version 7.
    fn has_conflicting_copy(&self, catalog: &Catalog) -> bool {
        let revision = catalog.revision();
        let conflicting = self
            .peers
            .find(|announced| announced.is_some_and(|other| other.conflicts_with(revision)));
        conflicting.is_some()
    }

    async fn commit_change(
        &self,
        rows: &CatalogRows<'_>,
        next: &Catalog,
    ) -> Result<(), RequestError> {
        match rows.write_head(next.head()).await {
            Ok(()) => Ok(self.copy.install(next).await?),
            Err(WriteError::NotServed) => Err(Obstacle::NoQuorum.into()),
            Err(WriteError::InDoubt) => Err(WireError::ResponseLost.into()),
        }
    }
}

/// Returns what `change`, whose text has these `policies`, makes of `current`.
pub(super) fn evaluate(
    current: &Catalog,
    change: &PolicyChange,
    policies: ParsedPolicies,
) -> Result<(Catalog, Outcome), WireError> {
    let active_set = &current.policies().set;
    if !change.may_replace(current.policy_tag()) {
        return Ok((current.clone(), Outcome::Conflict));
    }
    if find_applied(current.head(), change, policies.hash).is_some() {
        return Ok((current.clone(), Outcome::Unchanged));
    }
    if policies.set == *active_set {
        let file = change.author.file();
        let next = file.and_then(|node| current.with_repeat_by_file(node));
        return Ok((next.unwrap_or_else(|| current.clone()), Outcome::Unchanged));
    }
    if policies.set.is_empty() && !active_set.is_empty() {
        let reason = format!("nothing was applied: {NO_POLICIES_MESSAGE}");
        return Err(WireError::CommandRefused { reason });
    }
    for (setting, is_used, version) in [
        ("tolerance", policies.has_tolerance(), ClusterVersion::V2),
        ("literal", policies.has_literal(), ClusterVersion::V3),
    ] {
        if is_used && current.cluster_version() < version {
            let reason = format!(
                "nothing was applied: the previous release cannot read `{setting}`; finish the \
                 upgrade with `ratelimitctl cluster finalize` first"
            );
            return Err(WireError::CommandRefused { reason });
        }
    }
    let is_rollback = current.head().versions().any(|it| it.hash == policies.hash);
    if !is_rollback {
        // The refusal of a file is logged.
        let may_quote = change.author.file().is_none();
        check_file_overrides(active_set, &policies.set, may_quote).map_err(|error| {
            let reason = format!("nothing was applied: {error}");
            WireError::CommandRefused { reason }
        })?;
    }

    let next = current.with_policies(policies, change.author.clone());
    Ok((next, Outcome::Changed))
}

/// Whether the text of `change` has yet to be checked as a new file. A node has checked its own
/// file, and a rollback to a version that an earlier release has accepted must stay possible.
fn is_new_text(head: &Head, change: &PolicyChange) -> bool {
    let text = change.text.as_bytes();
    change.author.file().is_none() && !head.versions().any(|entry| entry.has_text(text))
}

pub(super) async fn parse(text: &str, is_new: bool) -> Result<ParsedPolicies, WireError> {
    const NAME: &str = "the applied file";
    let text = text.to_owned();
    let parsed = spawn_blocking(move || {
        if is_new {
            PolicyFile::parse(NAME, &text)?;
        }
        ParsedPolicies::parse(NAME, &text)
    });
    parsed
        .await
        .map_err(|_| WireError::Unavailable)?
        .map_err(|error| WireError::Malformed {
            reason: error.to_string(),
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn apply(current: &Catalog, line: &str) -> Result<Catalog, WireError> {
        let change = PolicyChange {
            text: format!("policy.a.limit = '1/s'\n{line}"),
            author: Author::admin("admin"),
            expected: None,
            applied_after: None,
        };
        let policies = ParsedPolicies::parse("f", &change.text).unwrap();
        evaluate(current, &change, policies).map(|(next, _)| next)
    }

    #[test]
    fn an_old_entry_that_matches_nobody_survives_edits_and_rollbacks() {
        let old_entry = "policy.a.override.'*@spam.example' = 'blocked'";
        let text = format!("policy.a.limit = '1/s'\n{old_entry}");
        let policies = ParsedPolicies::parse("f", &text).unwrap();
        let version = PolicySetVersion::FIRST;
        let stored = Catalog::new(version, policies, Author::Restore, 1, ClusterVersion::V2);
        apply(&stored, &format!("{old_entry}\npolicy.b.limit = '1/s'")).unwrap();

        let without = apply(&stored, "").unwrap();
        apply(&without, old_entry).unwrap();
        apply(&without, &format!("{old_entry}\npolicy.b.limit = '1/s'")).unwrap_err();

        let literal = old_entry.replace("'blocked'", "{ limits = 'blocked', literal = true }");
        let error = apply(&without, &literal).unwrap_err().to_string();
        assert!(error.contains("cluster finalize"), "{error}");
        apply(&without.with_cluster_version(ClusterVersion::V3), &literal).unwrap();
    }
}
