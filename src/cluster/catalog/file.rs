//! Decides when the node's own policy file is applied. Sans-IO.
//!
//! A node either **follows** its file, or uses it only to **initialize** a new cluster. A node that
//! follows it sends each change to the catalog's owner, which [applies it once](find_applied),
//! however many nodes receive it.
//!
//! - A file has changed if its policies differ from those of the last usable file, which the node
//!   remembers across restarts. The file of a node's first start is no change: it may be of any age.
//! - A change that is found at startup may be old too. It is applied only if the cluster still has
//!   the version that the node had.
//! - An invalid file changes nothing. A file without policies is invalid while policies are active,
//!   because that is what a half-written or unsynced file looks like.
//! - A change that would orphan overrides is *held*. It stays pending, and is tried again.

use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::protocol::admin::PolicyFileState;
use ratelimit_core::types::{MonoTime, NodeId};
use serde::{Deserialize, Serialize};

use super::contents::{Author, Catalog, Head, MAX_POLICY_TEXT_BYTES, ParsedPolicies, encode};
use super::message::PolicyChange;
use crate::revision::PolicySetVersion;

pub(super) const NO_POLICIES_MESSAGE: &str = "the file has no policies, so all checks would fail; \
    to remove the active policies, keep one unused policy in the file";

/// The contents of the file, or why it cannot be read.
pub(super) type FileContents = Result<ParsedPolicies, Arc<str>>;

/// Why the file was read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LoadReason {
    Startup,
    Reload,
}

/// What a node does with the file that it has read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FileAction {
    /// The file is unchanged or invalid.
    None,
    /// The file has changed, but the node does not follow it.
    IgnoreChange,
    /// The change is [pending](FileTracker::due_change).
    Apply,
}

/// What a node remembers about its file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileProgress {
    /// The hash of the last usable contents whose change, if any, has been dealt with.
    hash: Option<u64>,
    /// The version as which the file's last change was applied, by any node. It is the first
    /// version if the history does not say, and `None` until the history has been seen.
    ///
    /// A rollback to the file's contents does not move it: the file has yet to receive the change
    /// that was rolled back.
    last_applied: Option<PolicySetVersion>,
    /// The exact hash of the same contents. It is stored after the other fields, where a release
    /// that does not know it ignores it, and drops it with its next write.
    #[serde(skip)]
    exact_hash: Option<u64>,
}

impl FileProgress {
    /// The progress of a node that has none stored.
    pub(super) fn first(contents: &FileContents) -> Self {
        let mut progress = Self::default();
        if let Ok(file) = contents {
            progress.set_contents(file);
        }
        progress
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (progress, rest) = postcard::take_from_bytes(bytes).ok()?;
        Some(Self {
            exact_hash: postcard::from_bytes(rest).unwrap_or(None),
            ..progress
        })
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        encode(&(self, self.exact_hash))
    }

    const fn set_contents(&mut self, file: &ParsedPolicies) {
        self.hash = Some(file.hash);
        self.exact_hash = Some(file.exact_hash);
    }
}

/// A change of the file that the catalog's owner has yet to answer.
#[derive(Debug, Clone)]
pub(super) struct PendingChange {
    pub(super) change: PolicyChange,
    pub(super) policies: ParsedPolicies,
    hold: Option<Hold>,
}

/// Why a pending change was not sent, and when to try again.
#[derive(Debug, Clone)]
pub(super) struct Hold {
    pub(super) reason: Arc<str>,
    /// The change is tried again at once if the active policies no longer have this version.
    pub(super) version: PolicySetVersion,
    pub(super) retry_at: MonoTime,
}

#[derive(Debug)]
pub(super) struct FileTracker {
    node: NodeId,
    is_following: bool,
    contents: FileContents,
    progress: FileProgress,
    pending: Option<PendingChange>,
    /// See [`Self::track_difference`].
    differs_since: Option<MonoTime>,
}

impl FileTracker {
    pub(super) fn new(node: NodeId, is_following: bool, progress: FileProgress) -> Self {
        Self {
            node,
            is_following,
            contents: Err("it has not been read".into()),
            progress,
            pending: None,
            differs_since: None,
        }
    }

    pub(super) fn on_loaded(
        &mut self,
        contents: FileContents,
        reason: LoadReason,
        active: &Catalog,
    ) -> FileAction {
        self.contents = contents;
        let Ok(file) = self.usable_contents(active).cloned() else {
            return FileAction::None;
        };
        if self.needs_restating(&file, active) {
            // Whenever it was loaded, it may replace only the active version.
            self.pending = Some(self.change_to(&file, LoadReason::Startup, active));
            return FileAction::Apply;
        }
        self.progress.exact_hash.get_or_insert(file.exact_hash);

        let pending = self.pending.as_ref();
        let pending_hash = pending.map(|pending| pending.policies.exact_hash);
        // While a change is pending, a return to the earlier contents is a change too.
        let is_unchanged = pending_hash.is_none()
            && self.progress.hash == Some(file.hash)
            && self.progress.exact_hash == Some(file.exact_hash);

        if is_unchanged {
            FileAction::None
        } else if pending_hash == Some(file.exact_hash) {
            FileAction::Apply
        } else if self.is_following {
            // Send the file even if it equals this node's catalog, which may be out of date.
            self.pending = Some(self.change_to(&file, reason, active));
            FileAction::Apply
        } else {
            self.progress.set_contents(&file);
            FileAction::IgnoreChange
        }
    }

    /// Whether the `active` policies are those of `file`, as a release without exact hashes has
    /// stored them.
    ///
    /// That release has spelled out its own defaults, and left out `secret_keys = false`. Applying the
    /// file again restores what it says, and undoes nobody's change. So a node does that even if it
    /// does not follow the file.
    fn needs_restating(&self, file: &ParsedPolicies, active: &Catalog) -> bool {
        let stored = active.policies();
        self.progress.exact_hash.is_none()
            && active.head().active.author.file().is_some()
            && stored.hash == file.hash
            && stored.exact_hash != file.exact_hash
    }

    fn change_to(&self, file: &ParsedPolicies, why: LoadReason, active: &Catalog) -> PendingChange {
        let last_applied = self.progress.last_applied;
        let change = PolicyChange {
            text: file.text.as_ref().to_owned(),
            author: Author::File(self.node),
            expected: (why == LoadReason::Startup).then(|| vec![active.policy_tag()]),
            applied_after: Some(last_applied.unwrap_or(PolicySetVersion::UNFETCHED)),
        };
        PendingChange {
            change,
            policies: file.clone(),
            hold: None,
        }
    }

    /// The pending change, unless it is held and not to be tried again yet.
    pub(super) fn due_change(&self, active: &Catalog, now: MonoTime) -> Option<&PendingChange> {
        let is_due = |hold: &Hold| now >= hold.retry_at || hold.version != active.version();
        let pending = self.pending.as_ref()?;
        pending.hold.as_ref().is_none_or(is_due).then_some(pending)
    }

    /// Holds the pending change. Returns whether the reason is new.
    pub(super) fn on_held(&mut self, hold: Hold) -> bool {
        let is_new = self.hold().is_none_or(|old| old.reason != hold.reason);
        if let Some(pending) = &mut self.pending {
            pending.hold = Some(hold);
        }
        is_new
    }

    fn hold(&self) -> Option<&Hold> {
        self.pending.as_ref()?.hold.as_ref()
    }

    /// Records that the owner has answered the pending change with `catalog`. Returns the version
    /// as which the change was applied, now or earlier.
    pub(super) fn on_answered(&mut self, catalog: &Catalog) -> Option<PolicySetVersion> {
        let pending = self.pending.take()?;
        self.progress.set_contents(&pending.policies);
        let version = find_applied(catalog.head(), &pending.change, pending.policies.hash)?;
        self.progress.last_applied = Some(version);
        Some(version)
    }

    /// Gives up the pending change, and treats the file as invalid.
    pub(super) fn on_refused(&mut self, reason: &str) {
        self.pending = None;
        self.contents = Err(reason.into());
    }

    /// Returns the progress to store.
    ///
    /// A file that has never changed is looked up in the history, but only once. Suppose that it
    /// stays at A while the other files go from A to B and back. A second look would find the newer
    /// A, and when this file became B at last, it would take the cluster to B again.
    pub(super) fn advance(&mut self, active: &Catalog) -> FileProgress {
        if self.progress.last_applied.is_none() && self.pending.is_none() && active.is_fetched() {
            self.progress.last_applied = Some(self.version_in_history(active.head()));
        }
        self.progress
    }

    /// The newest version that came from this file, or from another file with the same contents.
    fn version_in_history(&self, head: &Head) -> PolicySetVersion {
        let newest = head.versions().find(|entry| match entry.file() {
            Some(node) => node == self.node || self.progress.hash == Some(entry.hash),
            None => false,
        });
        newest.map_or(PolicySetVersion::FIRST, |entry| entry.version)
    }

    pub(super) fn state(&self, active: &Catalog) -> PolicyFileState {
        match self.usable_contents(active) {
            Ok(file) if file.exact_hash == active.policies().exact_hash => PolicyFileState::Same,
            Ok(_) => self.hold().map_or(PolicyFileState::Differs, |hold| {
                PolicyFileState::Invalid(hold.reason.to_string())
            }),
            Err(reason) => PolicyFileState::Invalid(reason.to_string()),
        }
    }

    /// Notes whether a followed file differs from the `active` policies, and returns how long ago a
    /// call first saw that.
    pub(super) fn track_difference(&mut self, active: &Catalog, now: MonoTime) -> Option<Duration> {
        let file = self.usable_contents(active);
        let differs = file.is_ok_and(|file| file.exact_hash != active.policies().exact_hash);
        if !self.is_following || !differs {
            self.differs_since = None;
            return None;
        }
        Some(now.since(*self.differs_since.get_or_insert(now)))
    }

    fn usable_contents(&self, active: &Catalog) -> Result<&ParsedPolicies, Arc<str>> {
        let file = self.contents.as_ref().map_err(Arc::clone)?;
        if file.set.is_empty() && !active.policies().set.is_empty() {
            return Err(NO_POLICIES_MESSAGE.into());
        }
        Ok(file)
    }
}

pub(super) fn check_length(text: &str) -> Result<(), String> {
    let bytes = text.len();
    if bytes <= MAX_POLICY_TEXT_BYTES {
        return Ok(());
    }
    Err(format!(
        "the policy file has {bytes} bytes, but a cluster accepts at most {MAX_POLICY_TEXT_BYTES}"
    ))
}

/// The version that already contains a file's `change`, if any. That is the oldest version with
/// this `hash` that came from any node's file after this file's previous change.
///
/// Suppose that all files change from A to B to C, and that one lags. When it becomes B, it must
/// not take the cluster back. But if it becomes B again after it has reached C, that is a revert.
pub(super) fn find_applied(
    head: &Head,
    change: &PolicyChange,
    hash: u64,
) -> Option<PolicySetVersion> {
    let after = change.applied_after?;
    let mut oldest = None;
    // The history runs from the newest version to the oldest.
    for entry in head.versions().take_while(|entry| entry.version > after) {
        if entry.file().is_some() && entry.hash == hash {
            oldest = Some(entry.version);
        }
        // The file has reached this version, although its node may not have got the response.
        if entry.file() == change.author.file() {
            break;
        }
    }
    oldest
}
