//! Decides when the node's own policy file is applied. Sans-IO.
//!
//! - A **single node** applies the contents at startup, and each later change. So policies that an
//!   admin applies stay active until the file changes or the node restarts. Those from a backup also
//!   outlast restarts.
//! - In a **larger cluster**, a file that differs is only reported.
//! - With **`follow_policies`**, a node applies each change, unless the file [`is_catching_up`].
//!   The first file that it ever sees is not a change, because it may be of any age. A change
//!   found at startup is applied only if the cluster still has the version that the node had.
//! - An **invalid file** changes nothing. A file without policies is invalid while policies are
//!   active, because that is what a half-written or unsynced file looks like.
//! - Nodes joining or leaving never change the policies.

use std::sync::Arc;

use ratelimit_core::types::NodeId;
use serde::{Deserialize, Serialize};

use super::contents::{Author, Catalog, Head, MAX_POLICY_TEXT_BYTES, ParsedPolicies};
use super::message::PolicyChange;

pub(super) const NO_POLICIES_MESSAGE: &str = "the file has no policies, so all checks would fail; \
    to remove the active policies, keep one unused policy in the file";

/// Whether the cluster has other members. Members that are down count; those that have left do not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClusterSize {
    SingleNode,
    MultiNode,
}

/// How the policy file relates to the active policies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PolicyFileState {
    Same,
    /// The file has different policies, which are not active.
    Differs,
    /// The file cannot be used, for the given reason.
    Invalid(Arc<str>),
}

/// The contents of the file, or why it cannot be read.
pub(super) type FileContents = Result<ParsedPolicies, Arc<str>>;

/// Why the file was read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LoadReason {
    /// The first start on a data directory. Its policies may come from a backup.
    FirstStart,
    Restart,
    Reload,
}

/// What a node knows about its earlier files.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileProgress {
    /// The hash of the last usable contents.
    hash: Option<u64>,
    /// The last version that the file matched.
    matched: u64,
}

#[derive(Debug)]
pub(super) struct FileTracker {
    node: NodeId,
    is_following: bool,
    cluster_size: ClusterSize,
    contents: FileContents,
    progress: FileProgress,
    /// The change that the catalog's owner has yet to answer.
    pending: Option<PolicyChange>,
}

impl FileTracker {
    pub(super) fn new(node: NodeId, cluster_size: ClusterSize, is_following: bool) -> Self {
        Self {
            node,
            is_following,
            cluster_size,
            contents: Err("it has not been read".into()),
            progress: FileProgress::default(),
            pending: None,
        }
    }

    /// Continues from the progress that [`Self::advance`] returned before a restart.
    pub(super) fn resume(&mut self, stored: FileProgress, active: &Catalog) {
        self.progress = stored;
        if self.is_single_node() && !active.is_restored() {
            self.progress.hash = None;
        }
    }

    pub(super) const fn set_cluster_size(&mut self, cluster_size: ClusterSize) {
        self.cluster_size = cluster_size;
    }

    pub(super) fn is_single_node(&self) -> bool {
        self.cluster_size == ClusterSize::SingleNode
    }

    pub(super) const fn is_following(&self) -> bool {
        self.is_following
    }

    pub(super) fn on_loaded(
        &mut self,
        contents: FileContents,
        reason: LoadReason,
        active: &Catalog,
    ) {
        self.contents = contents;
        let Ok(file) = self.usable_contents(active).cloned() else {
            return;
        };
        let previous = self.progress.hash.replace(file.hash);
        if previous == Some(file.hash) || reason == LoadReason::FirstStart {
            return;
        }
        // The first start after a restore may have crashed before it stored the file's hash.
        if reason == LoadReason::Restart && previous.is_none() && active.is_restored() {
            return;
        }

        // Even a file that equals the copy goes to the owner, since the copy may be out of date.
        let change = PolicyChange {
            text: file.text.as_ref().to_owned(),
            author: Author::File(self.node),
            expected: None,
            file_matched: None,
        };
        self.pending = if self.is_single_node() {
            Some(change)
        } else if self.is_following && previous.is_some() && active.version() > 0 {
            let active_tag = (active.version(), active.policy_hash());
            Some(PolicyChange {
                expected: (reason == LoadReason::Restart).then(|| vec![active_tag]),
                file_matched: Some(self.progress.matched),
                ..change
            })
        } else {
            None
        };
    }

    pub(super) const fn pending(&self) -> Option<&PolicyChange> {
        self.pending.as_ref()
    }

    /// Records that the owner has applied or refused `change`.
    pub(super) fn on_answered(&mut self, change: &PolicyChange) {
        self.pending.take_if(|pending| pending == change);
    }

    /// Updates the progress, and returns it if it is to be stored. It is not while a change is
    /// pending, so that a restart finds that change again.
    pub(super) fn advance(&mut self, active: &Catalog) -> Option<FileProgress> {
        let is_needed = self.is_following || active.is_restored();
        if self.pending.is_some() || !is_needed {
            return None;
        }
        if self.progress.hash == Some(active.policies().hash) {
            self.progress.matched = active.version();
        }
        Some(self.progress)
    }

    pub(super) fn state(&self, active: &Catalog) -> PolicyFileState {
        match self.usable_contents(active) {
            Ok(file) if file.hash == active.policies().hash => PolicyFileState::Same,
            Ok(_) => PolicyFileState::Differs,
            Err(reason) => PolicyFileState::Invalid(reason),
        }
    }

    fn usable_contents(&self, active: &Catalog) -> Result<&ParsedPolicies, Arc<str>> {
        let file = self.contents.as_ref().map_err(Arc::clone)?;
        if file.set.is_empty() && !active.policies().set.is_empty() {
            return Err(NO_POLICIES_MESSAGE.into());
        }
        if self.is_following && !self.is_single_node() {
            check_length(&file.text)?;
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

/// Whether `change` only repeats what other nodes' files have applied since this one last matched.
///
/// Suppose that all files change from A to B to C, and that one lags. When it becomes B, it must
/// not take the cluster back. But if it becomes B again after it has reached C, that is a revert.
pub(super) fn is_catching_up(head: &Head, change: &PolicyChange, hash: u64) -> bool {
    let Some(matched) = change.file_matched else {
        return false;
    };
    for entry in head.versions().take_while(|entry| entry.version > matched) {
        if matches!(entry.author, Author::File(_)) && entry.hash == hash {
            return true;
        }
        // The file matched this version too, although its node may not have got the response.
        if entry.author == change.author {
            break;
        }
    }
    false
}
