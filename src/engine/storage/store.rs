//! The [`Store`] trait and its errors.
//!
//! A store holds named meta values, the journal of commit records, and one row per key state. Rows
//! and records are opaque bytes with their own checksums. Once a call has returned, its write
//! survives as follows:
//!
//! | call | `kill -9` | power loss |
//! |---|---|---|
//! | [`Store::put_meta`], [`Store::put_watermark`] | yes | yes |
//! | [`Store::put_acceptor_states`], [`Store::put_slot_manifests`] | yes | yes |
//! | [`Store::install`], [`Store::drop_slots`] | yes | yes |
//! | [`Store::append_commit`], [`Store::put_states`], [`Store::put_acceptor_states_unsynced`] | yes | after the next [`Store::sync`] |
//! | [`Store::drop_journal`] | yes | yes, as do all earlier writes |
//!
//! A crash during a call is atomic per slot. A power loss leaves a prefix of the unsynced writes.
//! After a failed write or sync the store's contents are unknown and nothing may be retried (see
//! [`super::fail_stop`]).

use std::error::Error;
use std::fmt;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use ratelimit_core::types::{ClusterVersion, Slot, SlotSet, StateId};
use strum::Display;

use super::meta;
use super::watermark::{BootId, Watermark};

/// A key state's id and its encoded row.
pub(crate) type StateRow = (StateId, Vec<u8>);

/// Given the range that a repair could not read, returns the rows to write in its place.
pub(crate) type ReplacementRows<'a> = dyn FnMut(ScanOutcome<StateId>) -> Vec<StateRow> + 'a;

/// The range of all state ids.
pub(crate) const ALL_IDS: RangeInclusive<StateId> = StateId(0)..=StateId(u128::MAX);

/// Stores commit records, rows and meta values.
///
/// All methods block. Callbacks are never invoked under one of the table's locks.
pub trait Store: fmt::Debug + Send + Sync + 'static {
    /// The condition in which the store was found when it was opened.
    fn open_state(&self) -> OpenState;

    /// Fails with [`StoreError::Displaced`] if the store has lost its directory. Writes nothing. A
    /// node calls this every second.
    fn check_dir(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// Measures the store's disk. `None` if it has none, or that fails.
    fn disk_usage(&self) -> Option<DiskUsage> {
        None
    }

    /// Frees the disk space, if any, of expired rows and dropped commit records. It may rewrite all
    /// other rows, and must not overlap with [`Store::drop_journal`].
    fn compact(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// Fails with [`StoreError::Unreadable`] if a file of meta values is damaged, even in a part
    /// that has been superseded. That would fail a later compaction, and with it all writes.
    fn check_meta_files(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// Reads a meta value.
    ///
    /// # Errors
    /// [`StoreError::MetaUnreadable`] if its checksum does not match.
    fn meta(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError>;

    /// Writes and syncs a meta value.
    ///
    /// # Errors
    /// This call also detects [`StoreError::Displaced`].
    fn put_meta(&self, name: &str, value: &[u8]) -> Result<(), StoreError>;

    /// The cluster version that a release must support to use this store. `None` if it is new.
    fn promised_version(&self) -> Result<Option<ClusterVersion>, StoreError> {
        let Some(value) = self.meta(meta::PROMISED_VERSION)? else {
            return Ok(None);
        };
        let name = meta::PROMISED_VERSION.to_owned();
        let version = meta::decode_version(&value).ok_or(StoreError::MetaUndecodable { name })?;
        Ok(Some(version))
    }

    /// Writes and syncs the [promised version](Store::promised_version).
    fn put_promised_version(&self, version: ClusterVersion) -> Result<(), StoreError> {
        self.put_meta(meta::PROMISED_VERSION, &version.0.to_le_bytes())
    }

    /// Appends a commit record. `seq` must be above all earlier sequence numbers.
    fn append_commit(&self, seq: u64, record: &[u8]) -> Result<(), StoreError>;

    /// Makes all earlier writes survive a power loss.
    fn sync(&self) -> Result<(), StoreError>;

    /// Writes `rows` atomically.
    fn put_states(&self, rows: &[StateRow]) -> Result<(), StoreError>;

    /// Reads one row.
    ///
    /// # Errors
    /// [`StoreError::Unreadable`] if the row may exist but cannot be read, so that the key's counts
    /// are unknown.
    fn state(&self, id: StateId) -> Result<Option<Vec<u8>>, StoreError>;

    /// Whether the store can rule out a row for `id` without reading from disk.
    fn is_known_absent(&self, id: StateId) -> bool;

    /// Writes and syncs the Paxos acceptor states of slots.
    fn put_acceptor_states(&self, states: &[(Slot, Vec<u8>)]) -> Result<(), StoreError>;

    /// Like [`Store::put_acceptor_states`], but leaves the sync to the caller.
    fn put_acceptor_states_unsynced(&self, states: &[(Slot, Vec<u8>)]) -> Result<(), StoreError>;

    /// Reads all acceptor states, in slot order.
    ///
    /// # Errors
    /// [`StoreError::MetaUnreadable`] names the first damaged one.
    fn acceptor_states(&self) -> Result<Vec<(Slot, Vec<u8>)>, StoreError>;

    /// Reads all [slot manifests](SlotWrite::manifest), in slot order.
    ///
    /// # Errors
    /// [`StoreError::MetaUnreadable`] names the first damaged one.
    fn slot_manifests(&self) -> Result<Vec<(Slot, Vec<u8>)>, StoreError>;

    /// Writes slot manifests, and syncs them along with all earlier writes.
    fn put_slot_manifests(&self, manifests: &[(Slot, Vec<u8>)]) -> Result<(), StoreError>;

    /// Replaces the acceptor state, manifest and rows of each slot atomically, and syncs them along
    /// with all earlier writes.
    ///
    /// Must not overlap with a checkpoint's write; see [`super::row_writer`].
    fn install(&self, slots: &[SlotWrite]) -> Result<(), StoreError>;

    /// Deletes all rows of `slots`, sets their manifests to `manifest`, and syncs. Their acceptor
    /// states remain.
    ///
    /// Must not overlap with a checkpoint's write; see [`super::row_writer`].
    fn drop_slots(&self, slots: &SlotSet, manifest: &[u8]) -> Result<(), StoreError>;

    /// Reads the next page of a slot's rows, in id order, starting after the id `after`. A page has
    /// up to about `max_bytes`, but at least one row if any remain.
    ///
    /// # Errors
    /// [`StoreError::Unreadable`] if a row cannot be read.
    fn slot_rows(
        &self,
        slot: Slot,
        after: Option<StateId>,
        max_bytes: usize,
    ) -> Result<Vec<StateRow>, StoreError>;

    /// Visits the rows in `ids`, in order. Several threads may scan at once.
    fn scan_states(
        &self,
        ids: RangeInclusive<StateId>,
        visit: &mut dyn FnMut(StateId, &[u8]),
    ) -> Result<ScanOutcome<StateId>, StoreError>;

    /// Visits all commit records, in sequence order.
    fn scan_journal(
        &self,
        visit: &mut dyn FnMut(u64, &[u8]),
    ) -> Result<ScanOutcome<u64>, StoreError>;

    /// Drops all commit records up to and including `through`.
    fn drop_journal(&self, through: u64) -> Result<(), StoreError>;

    /// The highest sequence number passed to [`Store::drop_journal`], or 0.
    fn journal_floor(&self) -> Result<u64, StoreError>;

    /// Rewrites all readable rows, plus `replacements`, and discards the damaged files. The result
    /// is synced. More rows may turn out to be unreadable than in an earlier scan.
    ///
    /// No other write may run concurrently.
    fn repair_states(&self, replacements: &mut ReplacementRows<'_>) -> Result<(), StoreError>;

    /// Replaces a damaged journal with an empty one. [`Store::drop_journal`] must have been called
    /// with the last sequence number.
    ///
    /// No other write may run concurrently.
    fn repair_journal(&self) -> Result<(), StoreError>;

    /// Writes the [watermark](super::watermark) with the current boot id.
    fn put_watermark(&self, synced: u64, clean: bool) -> Result<(), StoreError>;

    /// Makes the next start treat all unsynced writes as lost, as after a power loss. See
    /// [`StoreError::may_lose_writes`].
    fn mark_unsynced_lost(&self) -> Result<(), StoreError>;

    /// Syncs and closes the store. Later calls fail with [`StoreError::Closed`].
    fn close(&self) -> Result<(), StoreError>;
}

/// The size of a file system, and how much of it an unprivileged process can still use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskUsage {
    pub(crate) free_bytes: u64,
    pub(crate) total_bytes: u64,
}

impl DiskUsage {
    /// Measures the file system that contains `path`. Some report no size at all.
    pub(super) fn of(path: &std::path::Path) -> Option<Self> {
        let stat = rustix::fs::statvfs(path).ok()?;
        (stat.f_blocks > 0).then(|| Self {
            free_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
            total_bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
        })
    }

    /// How large the log may grow. On a small disk, the usual bounds would let existing keys fill
    /// it.
    pub(crate) const fn max_log_bytes(self) -> u64 {
        self.total_bytes / 8
    }
}

/// Everything that is written when a slot's state is installed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlotWrite {
    pub slot: Slot,
    /// The slot's Paxos acceptor state, encoded by the consensus module.
    pub acceptor_state: Vec<u8>,
    /// Which epoch the rows belong to, encoded by the table.
    pub(crate) manifest: Vec<u8>,
    /// Replaces all rows of the slot. `None` leaves the stored rows unchanged.
    pub(crate) rows: Option<Vec<StateRow>>,
}

impl SlotWrite {
    fn bytes(&self) -> usize {
        let rows = self.rows.iter().flatten();
        let row_bytes: usize = rows.map(|(_, row)| size_of::<StateId>() + row.len()).sum();
        self.acceptor_state.len() + self.manifest.len() + row_bytes
    }
}

/// The size of one write during an installation, unless a single slot is larger. Commits wait behind
/// it.
pub(super) const MAX_INSTALL_BATCH_BYTES: usize = 64 << 10;

/// Splits `slots` into batches of up to [`MAX_INSTALL_BATCH_BYTES`], never within a slot.
pub(super) fn install_batches(slots: &[SlotWrite]) -> impl Iterator<Item = &[SlotWrite]> {
    let mut batch_bytes = 0;
    slots.chunk_by(move |previous, next| {
        batch_bytes += previous.bytes();
        let fits = batch_bytes + next.bytes() <= MAX_INSTALL_BATCH_BYTES;
        if !fits {
            batch_bytes = 0;
        }
        fits
    })
}

/// The condition of a store at the time it was opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpenState {
    /// The store did not exist and was created.
    pub(crate) created: bool,
    /// The watermark that the previous process left; `None` if it is missing or unreadable.
    pub watermark: Option<Watermark>,
    /// The machine's current boot id.
    pub boot: BootId,
    /// RocksDB's WAL was damaged, and the damaged records are lost.
    pub(crate) salvaged: bool,
}

/// Whether a scan could read its whole range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScanOutcome<K> {
    Complete,
    /// An unknown number of rows strictly between two keys could not be read. All other rows were
    /// visited.
    Damaged {
        /// The last key before the damage; `None` if it starts at the beginning of the range.
        after: Option<K>,
        /// The first key after the damage; `None` if it extends to the end of the range.
        before: Option<K>,
    },
}

/// The operation during which the store failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display)]
pub enum StoreOp {
    #[strum(to_string = "reading")]
    Read,
    #[strum(to_string = "writing a meta value")]
    PutMeta,
    #[strum(to_string = "appending a commit")]
    Append,
    #[strum(to_string = "syncing the log")]
    Sync,
    #[strum(to_string = "writing state rows")]
    PutStates,
    #[strum(to_string = "replacing the states of slots")]
    ReplaceSlots,
    #[strum(to_string = "truncating the journal after a checkpoint")]
    DropJournal,
    #[strum(to_string = "compacting the database")]
    Compact,
    #[strum(to_string = "writing the watermark")]
    PutWatermark,
    #[strum(to_string = "repairing damaged files")]
    Repair,
    #[strum(to_string = "handling a request")]
    Request,
    #[strum(to_string = "background maintenance")]
    Maintenance,
    #[strum(to_string = "the cluster controller")]
    Consensus,
    #[strum(to_string = "replication")]
    Replication,
}

/// Advice for an operator whose node has lost its data. It warns against `--create` and backups,
/// because a second cluster or an old copy would grant permits that other nodes have already
/// counted.
pub const REINITIALIZE_HINT: &str = "start with a directory that is empty except for `certs`: \
    pass --create if this was the only node; if there are other nodes, pass --join ADDR, and never \
    use --create or restore a backup";

/// An underlying error from RocksDB or the operating system.
pub(crate) type BoxError = Box<dyn Error + Send + Sync>;

/// Why a store operation failed.
///
/// After `Full`, `Failed` or `Abandoned`, the write may or may not have happened. After the other
/// variants nothing was written.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("{operation} failed: the disk is full; free some space, then restart the node")]
    Full {
        operation: StoreOp,
        source: BoxError,
    },
    /// The disk or the file system failed.
    #[error("{operation} failed; check the disk, then restart the node")]
    Failed {
        operation: StoreOp,
        source: BoxError,
    },
    /// The operation panicked or found a broken invariant. This is a bug.
    #[error("{operation} was aborted by an internal error; restart the node and report this bug")]
    Abandoned { operation: StoreOp },
    #[error(
        "data directory {path} was deleted, moved or replaced while the node was running; if it still \
         exists, move it back and restart the node; otherwise {REINITIALIZE_HINT}"
    )]
    Displaced { path: PathBuf },
    /// A meta value does not match its checksum.
    #[error("meta value `{name}` is damaged; {REINITIALIZE_HINT}")]
    MetaUnreadable { name: String },
    /// A meta value matches its checksum, so it is not damaged.
    #[error("meta value `{name}` has an unknown format; run the version that wrote it")]
    MetaUndecodable { name: String },
    /// A row or commit record is damaged.
    #[error("stored rows cannot be read; `ratelimitctl debug wal verify` lists the damage")]
    Unreadable { source: BoxError },
    /// Stored data has a valid checksum, so it is not damaged, but it cannot be decoded.
    #[error(
        "{what} is intact, but this version cannot decode it and has left it unchanged; run the \
         version that wrote it"
    )]
    UnknownFormat { what: String, source: BoxError },
    #[error("the store is closed")]
    Closed,
}

impl StoreError {
    /// Whether earlier, successful writes may be lost too.
    ///
    /// The kernel reports a failed sync once and then treats the pages as written. RocksDB also
    /// syncs in the background, and reports a failure there on the next write.
    pub(super) const fn may_lose_writes(&self) -> bool {
        match self {
            Self::Full { operation, .. } => matches!(operation, StoreOp::Sync),
            Self::Failed { operation, .. } => !matches!(operation, StoreOp::Read),
            Self::Abandoned { .. }
            | Self::Displaced { .. }
            | Self::MetaUnreadable { .. }
            | Self::MetaUndecodable { .. }
            | Self::Unreadable { .. }
            | Self::UnknownFormat { .. }
            | Self::Closed => false,
        }
    }
}
