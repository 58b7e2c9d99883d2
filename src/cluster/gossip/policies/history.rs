//! What a node with `follow_policies` remembers about its policy file, also across restarts.

use serde::{Deserialize, Serialize};

/// The history's key in `meta`.
pub(crate) const HISTORY_META_NAME: &str = "policy_file_history";

const FORMAT: u8 = 1;

/// Bounds the history of a node whose file is never updated.
const MAX_MISSED_SETS: usize = 64;

/// Tells a new policy file from one that is unchanged, or is only catching up with the cluster.
///
/// Sets are identified by their hash, so comments and formatting do not count as changes.
///
/// Suppose that all files change from A to B to C, and that this node's file lags. The node
/// receives B and C from its peers. When its own file then becomes B, it must not take the cluster
/// back to B.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileHistory {
    /// The last usable contents of the file.
    file: Option<u64>,
    /// The sets received from peers since the file last matched the active set, oldest first.
    ///
    /// This is empty on the node whose file became the active set, which therefore applies the next
    /// change of its file. So once all files are equal, the cluster uses that file.
    missed: Vec<u64>,
}

impl FileHistory {
    /// Records the file's contents, and returns whether they should be applied to the cluster. The
    /// first file that a node sees is not, because it may be of any age.
    pub(super) fn on_file_loaded(&mut self, hash: u64, is_active: bool) -> bool {
        let changed = self.file.replace(hash).is_some_and(|last| last != hash);
        if is_active {
            self.missed.clear();
        }
        changed && !is_active && !self.missed.contains(&hash)
    }

    pub(super) fn on_activated(&mut self, hash: u64, from_peer: bool) {
        // An operator's set leaves the history alone, or a lagging file could undo it.
        if self.file == Some(hash) {
            self.missed.clear();
        } else if from_peer && !self.missed.contains(&hash) {
            if self.missed.len() >= MAX_MISSED_SETS {
                self.missed.remove(0);
            }
            self.missed.push(hash);
        }
    }

    /// Encodes [`FORMAT`] and the fields with postcard.
    pub(crate) fn encode(&self) -> Vec<u8> {
        postcard::to_stdvec(&(FORMAT, self)).unwrap_or_default()
    }

    /// Anything unreadable is an empty history, with which the node applies nothing until its file
    /// changes.
    pub(crate) fn decode(bytes: &[u8]) -> Self {
        match postcard::from_bytes::<(u8, Self)>(bytes) {
            Ok((FORMAT, history)) => history,
            _ => Self::default(),
        }
    }
}
