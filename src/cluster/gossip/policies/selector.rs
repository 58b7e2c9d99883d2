//! The rules that select the active policy set.
//!
//! - A **single node** follows its file. The contents at startup, and each later change, become the
//!   next version. A set that an operator applies stays active until the file changes.
//! - In a **multi-node** cluster the stored set is active on all nodes. A file that differs is
//!   reported, and has no effect until it is applied.
//! - With **`follow_policies`**, a node applies its file to the cluster when the contents change,
//!   unless [`FileHistory`] shows that the file is only catching up. A change found at startup is
//!   of unknown age. It gets the stored version plus one, so it loses to any set that the cluster
//!   has activated in the meantime.
//! - An **invalid file** changes nothing. A file without policies is invalid while policies are
//!   active, because that is what a half-written or unsynced file looks like. It cannot be applied
//!   either.
//! - A **joining node** has no stored set. It uses its file as version 0 until it receives the
//!   cluster's set.
//! - Of two sets, the one with the higher [`VersionedPolicies::precedence`] wins. This is a total
//!   order, so all nodes converge.
//! - A new set's **version** is the Unix time in seconds, or the active version plus one if that is
//!   higher: a hybrid logical clock (Kulkarni et al., "Logical Physical Clocks", 2014). If sets
//!   were applied on both sides of a partition, the later one wins.
//! - Nodes joining or leaving never change the policies.

use std::cmp::Ordering;
use std::sync::Arc;

use ratelimit_core::types::NodeId;
use ratelimit_engine::config::ConfigError;

use super::change::{PolicyChange, PolicyOrigin};
use super::history::FileHistory;
use super::versioned::{MAX_POLICY_TEXT_BYTES, VersionedPolicies};

const NO_POLICIES_MESSAGE: &str = "the file has no policies, so all checks would fail; to remove \
    the active policies, keep one unused policy in the file";

/// Whether the cluster has other members. Members that are down count; those that have left do not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClusterSize {
    SingleNode,
    MultiNode,
}

/// An action for the controller. Effects must be executed in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PolicyEffect {
    /// Write the set to `meta` and sync before executing later effects.
    Store(VersionedPolicies),
    /// Write the history to `meta` and sync.
    StoreHistory(FileHistory),
    /// Use the set for checks.
    Activate(PolicyChange),
    /// Advertise the set's version and hash to all peers, which fetch it if they need it.
    Broadcast(VersionedPolicies),
    /// Log how the file now relates to the active set.
    LogFileState(PolicyFileState),
    /// Log that the file, as version `new`, has replaced version `old`, which an operator may have
    /// applied.
    LogReplaced { old: u64, new: u64 },
}

/// How the policy file relates to the active set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PolicyFileState {
    Same,
    /// The file has different policies, which are not active.
    Differs,
    /// The file cannot be used, for the given reason.
    Invalid(Arc<str>),
}

/// Why policies were not applied. The active set is unchanged.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PolicyApplyError {
    #[error(transparent)]
    Invalid(#[from] ConfigError),
    #[error(
        "the policy file has {bytes} bytes, but a cluster accepts at most {MAX_POLICY_TEXT_BYTES}"
    )]
    TooLong { bytes: usize },
    #[error(
        "this node has just joined and does not have the cluster's policies yet; retry shortly"
    )]
    NotJoined,
    /// The new set has no policies, but the active one does.
    #[error("nothing was applied: {NO_POLICIES_MESSAGE}")]
    Empty,
    /// The active set is not the one that the operator reviewed.
    #[error(
        "another policy set (version {version}) was applied in the meantime; review your changes \
             against it and retry"
    )]
    Conflict { version: u64 },
}

/// Tracks the active policy set and the contents of the policy file.
#[derive(Debug, Clone)]
pub struct PolicySelector {
    cluster_size: ClusterSize,
    active: VersionedPolicies,
    /// The contents of the file, or why it cannot be read.
    file: Result<VersionedPolicies, Arc<str>>,
    /// The last usable contents of the file since the node started.
    last_valid_file: Option<VersionedPolicies>,
    /// `None` without `follow_policies`.
    history: Option<FileHistory>,
    logged_state: PolicyFileState,
}

impl PolicySelector {
    /// Creates the selector at startup. The returned effects must be executed first.
    ///
    /// The version of `file` is the Unix time in seconds at which it was read. `history` is given
    /// if the node has `follow_policies`.
    pub(crate) fn start(
        cluster_size: ClusterSize,
        stored: Option<VersionedPolicies>,
        mut file: VersionedPolicies,
        history: Option<FileHistory>,
    ) -> (Self, Vec<PolicyEffect>) {
        if cluster_size == ClusterSize::MultiNode {
            // The file may have changed long ago, and the cluster may have moved on since.
            file.version = 0;
        }
        let mut selector = Self {
            cluster_size,
            active: stored.unwrap_or_else(|| file.with_version(0)),
            file: Ok(file),
            last_valid_file: None,
            history,
            logged_state: PolicyFileState::Same,
        };

        // The engine needs an `Activate` even if the file does not replace the stored set.
        let mut effects = selector.follow_file();
        if !effects
            .iter()
            .any(|effect| matches!(effect, PolicyEffect::Activate(_)))
        {
            effects.insert(0, selector.activate_initial());
        }
        effects.extend(selector.log_file_state());
        (selector, effects)
    }

    /// Like [`PolicySelector::start`], with a file that is invalid for `reason`.
    pub(crate) fn start_without_file(
        cluster_size: ClusterSize,
        stored: VersionedPolicies,
        reason: Arc<str>,
        history: Option<FileHistory>,
    ) -> (Self, Vec<PolicyEffect>) {
        let mut selector = Self {
            cluster_size,
            active: stored,
            file: Err(reason),
            last_valid_file: None,
            history,
            logged_state: PolicyFileState::Same,
        };
        let mut effects = vec![selector.activate_initial()];
        effects.extend(selector.log_file_state());
        (selector, effects)
    }

    fn activate_initial(&self) -> PolicyEffect {
        let origin = match self.active.version {
            0 => PolicyOrigin::File,
            _ => PolicyOrigin::Stored,
        };
        PolicyEffect::Activate(PolicyChange {
            set: self.active.clone(),
            origin,
            replaced: None,
        })
    }

    pub(crate) const fn active(&self) -> &VersionedPolicies {
        &self.active
    }

    /// Whether the node has `follow_policies`.
    pub(crate) const fn is_following(&self) -> bool {
        self.history.is_some()
    }

    pub(crate) fn file_state(&self) -> PolicyFileState {
        match self.usable_file() {
            Ok(file) if file.set == self.active.set => PolicyFileState::Same,
            Ok(_) => PolicyFileState::Differs,
            Err(reason) => PolicyFileState::Invalid(reason),
        }
    }

    /// The contents of the file, or why they cannot be used.
    fn usable_file(&self) -> Result<&VersionedPolicies, Arc<str>> {
        match &self.file {
            Ok(file) if file.set.is_empty() && !self.active.set.is_empty() => {
                Err(NO_POLICIES_MESSAGE.into())
            }
            Ok(file)
                if self.is_following()
                    && self.cluster_size == ClusterSize::MultiNode
                    && file.text.len() > MAX_POLICY_TEXT_BYTES =>
            {
                let bytes = file.text.len();
                Err(PolicyApplyError::TooLong { bytes }.to_string().into())
            }
            Ok(file) => Ok(file),
            Err(reason) => Err(Arc::clone(reason)),
        }
    }

    /// Updates the cluster size. A node that is left alone before it has received the cluster's set
    /// activates its file.
    pub(crate) fn set_cluster_size(&mut self, cluster_size: ClusterSize) -> Vec<PolicyEffect> {
        self.cluster_size = cluster_size;
        if cluster_size == ClusterSize::SingleNode && self.active.version == 0 {
            // Use version 1 instead of the time. There may be members that this node has not heard
            // of yet, and it must not override their set.
            let first = self
                .last_valid_file
                .as_ref()
                .unwrap_or(&self.active)
                .with_version(1);
            return self.activate(first, PolicyOrigin::File);
        }
        Vec::new()
    }

    /// Handles a reload of the file, versioned as in [`PolicySelector::start`].
    ///
    /// A file that does not become active is logged on every reload, so that its editor notices.
    pub fn on_file_loaded(&mut self, file: VersionedPolicies) -> Vec<PolicyEffect> {
        self.file = Ok(file);
        let mut effects = self.follow_file();
        self.logged_state = PolicyFileState::Same;
        effects.extend(self.log_file_state());
        effects
    }

    /// Handles a failed reload of the file. It is logged every time.
    pub fn on_file_invalid(&mut self, reason: Arc<str>) -> Vec<PolicyEffect> {
        self.file = Err(reason);
        self.logged_state = PolicyFileState::Same;
        self.log_file_state().into_iter().collect()
    }

    /// Applies an operator's policy text at Unix time `now_s`. If it is equivalent to the active
    /// set, nothing changes, not even the version.
    ///
    /// # Errors
    /// See [`PolicyApplyError`].
    pub(crate) fn apply(
        &mut self,
        text: &str,
        now_s: u64,
    ) -> Result<Vec<PolicyEffect>, PolicyApplyError> {
        if text.len() > MAX_POLICY_TEXT_BYTES {
            return Err(PolicyApplyError::TooLong { bytes: text.len() });
        }
        if self.active.version == 0 {
            return Err(PolicyApplyError::NotJoined);
        }

        let next = VersionedPolicies::parse(self.next_version(now_s), "the applied file", text)?;
        if next.set == self.active.set {
            return Ok(Vec::new());
        }
        if next.set.is_empty() && !self.active.set.is_empty() {
            return Err(PolicyApplyError::Empty);
        }
        let mut effects = self.activate(next, PolicyOrigin::Operator);
        effects.extend(self.log_file_state());
        Ok(effects)
    }

    /// Like [`PolicySelector::apply`], but only if the active set has the `expected` version and
    /// hash.
    ///
    /// # Errors
    /// See [`PolicyApplyError`].
    pub(crate) fn replace(
        &mut self,
        expected: (u64, u64),
        text: &str,
        now_s: u64,
    ) -> Result<Vec<PolicyEffect>, PolicyApplyError> {
        let version = self.active.version;
        let hash = self.active.hash;
        if (version, hash) != expected {
            return Err(PolicyApplyError::Conflict { version });
        }
        self.apply(text, now_s)
    }

    /// Activates a peer's set if it takes precedence.
    pub(crate) fn on_received(
        &mut self,
        other: VersionedPolicies,
        from: NodeId,
    ) -> Vec<PolicyEffect> {
        if other.precedence(&self.active) != Ordering::Greater {
            return Vec::new();
        }
        let mut effects = self.activate(other, PolicyOrigin::Node(from));
        effects.extend(self.log_file_state());
        effects
    }

    /// Whether a set that a peer advertises should be fetched.
    pub(crate) fn should_fetch(&self, version: u64, hash: u64) -> bool {
        (version, hash) > (self.active.version, self.active.hash)
    }

    /// Activates the file if its contents have changed, on a single node or one that follows it.
    fn follow_file(&mut self) -> Vec<PolicyEffect> {
        let Ok(file) = self.usable_file() else {
            return Vec::new();
        };
        let old = self.active.version;
        let new = self.next_version(file.version);
        let next = file.with_version(new);
        let last = self.last_valid_file.replace(next.clone());

        // Version 0 means that the node has no stored set yet.
        let is_active = old > 0 && next.set == self.active.set;
        let history_before = self.history.clone();
        let is_new = self
            .history
            .as_mut()
            .is_some_and(|history| history.on_file_loaded(next.hash, is_active));

        let is_single = self.cluster_size == ClusterSize::SingleNode;
        let should_activate = if is_single {
            !is_active && last.as_ref().is_none_or(|last| last.set != next.set)
        } else {
            is_new && old > 0
        };
        if !should_activate {
            return match &self.history {
                Some(history) if self.history != history_before => {
                    vec![PolicyEffect::StoreHistory(history.clone())]
                }
                Some(_) | None => Vec::new(),
            };
        }

        let mut effects = self.activate(next, PolicyOrigin::File);
        if is_single && last.is_none() && old > 0 {
            effects.push(PolicyEffect::LogReplaced { old, new });
        }
        effects
    }

    fn next_version(&self, now_s: u64) -> u64 {
        self.active.version.saturating_add(1).max(now_s)
    }

    /// The set is stored first, so that a restart cannot forget one that was used or advertised.
    fn activate(&mut self, next: VersionedPolicies, origin: PolicyOrigin) -> Vec<PolicyEffect> {
        assert!(
            next.precedence(&self.active) == Ordering::Greater,
            "the active policy set must only advance"
        );
        let before = std::mem::replace(&mut self.active, next.clone());
        let change = PolicyChange {
            set: next.clone(),
            origin,
            replaced: Some(before).filter(|before| before.version > 0),
        };

        let hash = next.hash;
        let mut effects = vec![
            PolicyEffect::Store(next.clone()),
            PolicyEffect::Activate(change),
            PolicyEffect::Broadcast(next),
        ];
        // After the set, so that a crash in between cannot lose a change of the file.
        if let Some(history) = &mut self.history {
            history.on_activated(hash, matches!(origin, PolicyOrigin::Node(_)));
            effects.push(PolicyEffect::StoreHistory(history.clone()));
        }
        effects
    }

    /// Logs the file's state if it has changed since it was last logged.
    fn log_file_state(&mut self) -> Option<PolicyEffect> {
        let state = self.file_state();
        let changed = state != self.logged_state;
        self.logged_state = state.clone();
        changed.then_some(PolicyEffect::LogFileState(state))
    }
}
