//! Which set is in force.
//!
//! - A node that is **alone** follows its file: what the file says when the node starts, and each
//!   time that changes, is the next version. Between, what was applied is in force.
//! - In a cluster of **several** nodes the stored set is in force on all of them. A file that says
//!   something else is reported and changes nothing, until it is applied.
//! - A file that **cannot be used** changes nothing: the set in force stays, at a start the stored one.
//!   One without any policy is such a file while there are policies in force: so looks a file that is
//!   about to be written, or was not synced before a power loss. Nor can it be applied then.
//! - A node that **joins** has no stored set. Its file holds as version 0 until the cluster has told
//!   its own, which any other version beats.
//! - Of two sets the one of higher [`VersionedPolicies::rank`] wins. It is an order on sets alone, so all
//!   nodes come to the same one, in whatever order they hear of them.
//! - The **version** of a new set is the time in seconds since 1970, or one more than that of the set in
//!   force if that is later: a hybrid logical clock (Kulkarni et al., "Logical Physical Clocks", 2014). So
//!   if two sets were applied on nodes that did not reach each other, the one applied last wins, whoever
//!   comes back. After a clock that was ahead, versions count on from what it said.
//! - That others came or left changes no policy: only a start, a file, an applied or a received set
//!   does.

use std::cmp::Ordering;
use std::sync::Arc;

use super::change::{PolicyChange, PolicyOrigin};
use super::versioned::{MAX_POLICY_TEXT_BYTES, VersionedPolicies};
use crate::config::ConfigError;
use crate::types::NodeId;

/// Why a text without any policy is not used.
const NO_POLICIES_MESSAGE: &str = "the file has no policy, and all checks would fail; if the policies in force are to go, \
                     leave one that no check names";

/// Whether the cluster has other nodes; those that are down count, those that have left do not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClusterSize {
    /// None.
    SingleNode,
    /// One or more.
    MultiNode,
}

/// What is to be done, in the order given.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PolicyEffect {
    /// Write it to `meta` and sync, before what follows.
    Store(VersionedPolicies),
    /// Let it decide.
    Activate(PolicyChange),
    /// Tell all other nodes this version and hash; who lacks it asks for it.
    Broadcast(VersionedPolicies),
    /// What the file is to the set in force, where that is news: for the log.
    LogFileState(PolicyFileState),
    /// The file has replaced another set, which may have been applied: for the log.
    LogReplaced {
        /// The version that was in force.
        old: u64,
        /// The version that the file is.
        new: u64,
    },
}

/// What the node's file is to the set in force.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PolicyFileState {
    /// It says the same.
    Same,
    /// It says something else, and does not hold.
    Differs,
    /// It cannot be used, for this reason.
    Invalid(Arc<str>),
}

/// Why a text is not applied. Nothing has changed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PolicyApplyError {
    /// It has mistakes.
    #[error(transparent)]
    Invalid(#[from] ConfigError),
    /// It is too long to be sent to other nodes.
    #[error("the policies have {bytes} bytes; a cluster takes {MAX_POLICY_TEXT_BYTES} at most")]
    TooLong {
        /// How long it is.
        bytes: usize,
    },
    /// The cluster's set was not heard of yet.
    #[error("this node has just joined and does not know the cluster's policies; ask again soon")]
    NotJoined,
    /// It has no policy, and there are some in force.
    #[error("nothing was applied: {NO_POLICIES_MESSAGE}")]
    Empty,
    /// The set in force is not the one that the admin has seen.
    #[error(
        "another policy set, version {version}, was put in force meanwhile; look again at what yours \
         would change"
    )]
    Conflict {
        /// The version in force.
        version: u64,
    },
}

/// The set in force, and what the file says.
#[derive(Debug, Clone)]
pub(crate) struct PolicySelector {
    peers: ClusterSize,
    active: VersionedPolicies,
    /// Or why it cannot be read.
    file: Result<VersionedPolicies, Arc<str>>,
    /// What the file said when it could be used last; none if it never could in this life.
    last_valid_file: Option<VersionedPolicies>,
    logged_state: PolicyFileState,
}

impl PolicySelector {
    /// A node starts with what it has stored, if anything, and its file; the effects come first of
    /// all. The version of `file` is when it was read, in seconds since 1970.
    pub(crate) fn start(
        peers: ClusterSize,
        stored: Option<VersionedPolicies>,
        file: VersionedPolicies,
    ) -> (Self, Vec<PolicyEffect>) {
        let mut sets = Self {
            peers,
            active: stored.unwrap_or_else(|| file.with_version(0)),
            file: Ok(file),
            last_valid_file: None,
            logged_state: PolicyFileState::Same,
        };
        let mut effects = sets.follow_file();
        if effects.is_empty() {
            effects.push(sets.activate_initial());
        }
        effects.extend(sets.log_file_state());
        (sets, effects)
    }

    /// The same with a file that cannot be used for the reason `why`.
    pub(crate) fn start_without_file(
        peers: ClusterSize,
        stored: VersionedPolicies,
        why: Arc<str>,
    ) -> (Self, Vec<PolicyEffect>) {
        let mut sets = Self {
            peers,
            active: stored,
            file: Err(why),
            last_valid_file: None,
            logged_state: PolicyFileState::Same,
        };
        let mut effects = vec![sets.activate_initial()];
        effects.extend(sets.log_file_state());
        (sets, effects)
    }

    /// Lets the set decide with which the node starts.
    fn activate_initial(&self) -> PolicyEffect {
        let from = match self.active.version {
            0 => PolicyOrigin::File,
            _ => PolicyOrigin::Stored,
        };
        PolicyEffect::Activate(PolicyChange {
            set: self.active.clone(),
            origin: from,
            replaced: None,
        })
    }

    /// The set in force.
    pub(crate) const fn active(&self) -> &VersionedPolicies {
        &self.active
    }

    /// What the file is to it.
    pub(crate) fn file_state(&self) -> PolicyFileState {
        match self.usable_file() {
            Ok(file) if file.set == self.active.set => PolicyFileState::Same,
            Ok(_) => PolicyFileState::Differs,
            Err(why) => PolicyFileState::Invalid(why),
        }
    }

    /// What the file says, or why it cannot be used.
    fn usable_file(&self) -> Result<&VersionedPolicies, Arc<str>> {
        match &self.file {
            Ok(file) if file.set.is_empty() && !self.active.set.is_empty() => {
                Err(NO_POLICIES_MESSAGE.into())
            }
            Ok(file) => Ok(file),
            Err(why) => Err(Arc::clone(why)),
        }
    }

    /// Other nodes came, or all have left. A node that never heard of a cluster's set then begins
    /// with its file.
    pub(crate) fn peers(&mut self, peers: ClusterSize) -> Vec<PolicyEffect> {
        self.peers = peers;
        if peers == ClusterSize::SingleNode && self.active.version == 0 {
            // Not the time: it may have heard only of those that left so far, and must not overrule the rest.
            let first = self
                .last_valid_file
                .as_ref()
                .unwrap_or(&self.active)
                .with_version(1);
            return self.activate(first, PolicyOrigin::File);
        }
        Vec::new()
    }

    /// The file was read, and says this now; its version is as in [`PolicySelector::start`]. If that does not
    /// hold it is told each time, or whoever has changed the file would take it for done.
    pub(crate) fn on_file_loaded(&mut self, file: VersionedPolicies) -> Vec<PolicyEffect> {
        self.file = Ok(file);
        let mut effects = self.follow_file();
        self.logged_state = PolicyFileState::Same;
        effects.extend(self.log_file_state());
        effects
    }

    /// The file was read, and cannot be used for this reason; told each time too.
    pub(crate) fn on_file_invalid(&mut self, why: Arc<str>) -> Vec<PolicyEffect> {
        self.file = Err(why);
        self.logged_state = PolicyFileState::Same;
        self.log_file_state().into_iter().collect()
    }

    /// An admin wants the set of this text in force, at this time in seconds since 1970. What says the same
    /// as the set in force changes nothing, not even the version.
    ///
    /// # Errors
    /// [`PolicyApplyError`].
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

    /// The same for an admin who has seen what the text changes in the set of this version and hash.
    ///
    /// # Errors
    /// [`PolicyApplyError`].
    pub(crate) fn replace(
        &mut self,
        seen: (u64, u64),
        text: &str,
        now_s: u64,
    ) -> Result<Vec<PolicyEffect>, PolicyApplyError> {
        let (version, hash) = (self.active.version, self.active.hash);
        if (version, hash) != seen {
            return Err(PolicyApplyError::Conflict { version });
        }
        self.apply(text, now_s)
    }

    /// The node `from` has this set.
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

    /// Whether a set of this version and hash, which another node has told of, should be asked for.
    pub(crate) fn should_fetch(&self, version: u64, hash: u64) -> bool {
        (version, hash) > (self.active.version, self.active.hash)
    }

    /// Puts in force what the file says, if the node is alone and the file said something else before.
    fn follow_file(&mut self) -> Vec<PolicyEffect> {
        let Ok(file) = self.usable_file() else {
            return Vec::new();
        };
        let old = self.active.version;
        let new = self.next_version(file.version);
        let next = file.with_version(new);
        let last = self.last_valid_file.replace(next.clone());
        let changed = last.as_ref().is_none_or(|last| last.set != next.set);
        let holds = old > 0 && next.set == self.active.set;
        if self.peers != ClusterSize::SingleNode || !changed || holds {
            return Vec::new();
        }
        let mut effects = self.activate(next, PolicyOrigin::File);
        if last.is_none() && old > 0 {
            effects.push(PolicyEffect::LogReplaced { old, new });
        }
        effects
    }

    /// The version of a set that is made at this time; see the module.
    fn next_version(&self, now_s: u64) -> u64 {
        self.active.version.saturating_add(1).max(now_s)
    }

    /// Durable first: what was enforced or told of must not be forgotten by a restart.
    fn activate(&mut self, next: VersionedPolicies, from: PolicyOrigin) -> Vec<PolicyEffect> {
        assert!(
            next.precedence(&self.active) == Ordering::Greater,
            "the set in force only rises"
        );
        let before = std::mem::replace(&mut self.active, next.clone());
        let change = PolicyChange {
            set: next.clone(),
            origin: from,
            replaced: Some(before).filter(|it| it.version > 0),
        };
        vec![
            PolicyEffect::Store(next.clone()),
            PolicyEffect::Activate(change),
            PolicyEffect::Broadcast(next),
        ]
    }

    /// The file's state, if it is another one than was told last.
    fn log_file_state(&mut self) -> Option<PolicyEffect> {
        let state = self.file_state();
        let changed = state != self.logged_state;
        self.logged_state = state.clone();
        changed.then_some(PolicyEffect::LogFileState(state))
    }
}
