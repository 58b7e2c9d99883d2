//! Online backups, and data directories that are restored from them.
//!
//! 1. [`read_page`] takes fuzzy snapshots of some slots on their owner. Nodes keep no state between
//!    pages, so the operator's tool simply asks other nodes for a slot that has moved.
//! 2. [`BackupCollector`] puts the pages into one file, and [`BackupDecoder`] verifies it.
//! 3. [`Restore`] turns the file into the data directory of a new cluster's first node. The other
//!    nodes then receive their slots as they do in any cluster.
//!
//! A backup is consistent per key, not across keys: each row is its key's state at some moment
//! during the backup. Rows are copied as they are stored.

use ratelimit_core::types::StateId;

mod collector;
mod file;
mod page;
mod restore;
#[cfg(test)]
mod tests;

pub use self::collector::{BackupCollector, PageError};
pub use self::file::{
    BackupDecoder, BackupFileError, BackupSummary, BackupWriter, cluster_of_backup,
};
pub use self::page::{header, read_page};
pub use self::restore::{
    Restore, RestoreError, RestoreOptions, SimulatedRestore, restored_policies,
};

/// From cluster version 3 on, this row of a backup has the [marks](crate::CredentialMarks) of the
/// policies, if there are any. No slot stores a row with this id.
const MARKS_ROW: StateId = StateId::system(u32::MAX);
