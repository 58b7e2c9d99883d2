//! The admin messages of backups and restores. A backup file stores the header, the slot parts and
//! the policies as they were received, so a change to those needs a new version of the file format.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::encoding::bounded;
use crate::types::{ClusterVersion, SLOT_COUNT, Slot};

const MAX_SLOTS: usize = SLOT_COUNT as usize;

/// Identifies a backup and its cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupHeader {
    /// The version of the rows and policies, at which a restored cluster starts.
    pub cluster_version: ClusterVersion,
    pub cluster: u128,
    /// The secret under which keys were hashed into the ids of the rows.
    pub key_secret: [u8; 16],
    /// When the backup began, in Unix time.
    pub taken_at_ms: u64,
}

impl fmt::Debug for BackupHeader {
    /// Omits the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackupHeader")
            .field("cluster", &format_args!("{:032x}", self.cluster))
            .field("taken_at_ms", &self.taken_at_ms)
            .finish_non_exhaustive()
    }
}

/// Asks a node for one page of rows. It chooses among the slots that it serves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupPageRequest {
    /// The cluster of the backup's header.
    pub cluster: u128,
    /// For each slot that the backup still lacks, the lowest state id that it has not read.
    #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_SLOTS>")]
    pub cursors: Vec<u128>,
    /// The version of the newest policies that the backup has, if it has any.
    pub policy_version: Option<u64>,
    /// The cluster version of the backup's header.
    pub cluster_version: ClusterVersion,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupPage {
    pub parts: Vec<SlotPart>,
    /// The node's policies, if they are newer than the backup's.
    pub policies: Option<BackupPolicies>,
}

/// A version of the policy set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupPolicies {
    pub version: u64,
    /// The text of a `limits.toml`.
    pub text: String,
}

/// The rows of one slot from a cursor on. All but very large slots have a single part.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotPart {
    pub slot: Slot,
    /// In ascending order of their ids.
    pub rows: Vec<BackupRow>,
    /// The cursor of the next part, or `None` if this is the slot's last.
    pub next: Option<u128>,
    /// The slot's time after the rows were read.
    pub clock_ms: u64,
    /// The latest Unix time at which that can have been. `None` if the owner does not trust its
    /// wall clock.
    pub latest_wall_ms: Option<u64>,
}

/// The state of one key, or the quarantine of a slot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRow {
    /// A [`StateId`](crate::types::StateId).
    pub id: u128,
    /// The row as it is stored.
    pub bytes: Vec<u8>,
}

/// The steps, in order, by which an operator sends a backup file to the founder of a new cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreStep<'a> {
    /// Discards any unfinished upload.
    Begin {
        /// The address at which the operator has reached the founder.
        founder: &'a str,
        accept_stale_usage: bool,
        /// The Unix time on the operator's machine.
        wall_ms: u64,
    },
    /// The next bytes of the file.
    Data(#[serde(borrow, serialize_with = "bounded::raw")] &'a [u8]),
    /// Creates the cluster, if the file is complete and intact.
    Finish,
}
