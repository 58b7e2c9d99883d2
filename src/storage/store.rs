//! What the rest of the node may ask of its storage, and how that can fail.
//!
//! A store holds three things: a few named `meta` values, the journal of commit records in order
//! of their numbers, and one row a state. Rows and records are opaque bytes with checksums of
//! their own. The contract is told by what survives:
//!
//! | call returned | survives `kill -9` | survives power loss |
//! |---|---|---|
//! | [`Store::put_meta`], [`Store::put_watermark`] | yes | yes |
//! | [`Store::put_registers`], [`Store::put_slot_marks`] | yes | yes |
//! | [`Store::install`], [`Store::drop_slots`] | yes | yes |
//! | [`Store::append_commit`], [`Store::put_states`], [`Store::write_registers`] | yes | once [`Store::sync`] was called and returned |
//! | [`Store::drop_journal`] | yes | yes, and all that was written before it |
//!
//! A crash in the middle of a call leaves of each slot that it concerns either all or nothing.
//! Writes that a power loss may take are lost from the end only: what is left is a prefix of them.
//! After a failed write or sync the store's content is unknown; nothing may be retried (see
//! [`super::fail_stop`]).

use std::error::Error;
use std::fmt;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use super::watermark::{BootId, Watermark};
use crate::types::{Slot, SlotSet, StateId};

/// One state's id and its row.
pub(crate) type StateRow = (StateId, Vec<u8>);

/// Says which rows to put beside those that could be read, once it is known which could not.
pub(crate) type ReplacementRows<'a> = dyn FnMut(ScanOutcome<StateId>) -> Vec<StateRow> + 'a;

/// The ids of all states.
pub(crate) const ALL_IDS: RangeInclusive<StateId> = StateId(0)..=StateId(u128::MAX);

/// Keeps commits, states and meta values. All methods block; none calls back under a lock of the
/// limiter.
pub(crate) trait Store: Send + Sync + 'static {
    /// What was there when the store was opened.
    fn open_state(&self) -> OpenState;

    /// The meta value of this name, if it was ever put.
    ///
    /// # Errors
    /// [`StoreError::MetaUnreadable`] if its checksum does not match.
    fn meta(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError>;

    /// Puts a meta value; when this returns it survives power loss.
    ///
    /// # Errors
    /// [`StoreError::Displaced`] too: a node puts its clock every second, and so notices it soon.
    fn put_meta(&self, name: &str, value: &[u8]) -> Result<(), StoreError>;

    /// Appends the record of commit `number`, which is above all numbers appended before.
    fn append_commit(&self, number: u64, record: &[u8]) -> Result<(), StoreError>;

    /// When this returns, all that was written before the call survives power loss.
    fn sync(&self) -> Result<(), StoreError>;

    /// Puts these rows, all or none of them.
    fn put_states(&self, rows: &[StateRow]) -> Result<(), StoreError>;

    /// The row of a state, if there is one.
    ///
    /// # Errors
    /// [`StoreError::Unreadable`] if the row may be there but cannot be read: that state's counts
    /// are unknown.
    fn state(&self, id: StateId) -> Result<Option<Vec<u8>>, StoreError>;

    /// Whether there is certainly no row of a state, as far as can be told without reading from disk.
    fn is_known_absent(&self, id: StateId) -> bool;

    /// Puts the registers of slots; when this returns they survive power loss.
    fn put_acceptor_states(&self, registers: &[(Slot, Vec<u8>)]) -> Result<(), StoreError>;

    /// As [`Store::put_registers`], but they survive power loss only once [`Store::sync`] was called and
    /// returned.
    ///
    /// # Errors
    /// [`StoreError`].
    fn put_acceptor_states_unsynced(&self, registers: &[(Slot, Vec<u8>)])
    -> Result<(), StoreError>;

    /// All registers that were put, in order.
    ///
    /// # Errors
    /// [`StoreError::MetaUnreadable`], which names the register, if one is damaged.
    fn acceptor_states(&self) -> Result<Vec<(Slot, Vec<u8>)>, StoreError>;

    /// All marks of slots, in order; see [`SlotInstall::mark`].
    ///
    /// # Errors
    /// As [`Store::registers`].
    fn slot_manifests(&self) -> Result<Vec<(Slot, Vec<u8>)>, StoreError>;

    /// Puts the marks of slots; when this returns they survive power loss, and all that was written
    /// before.
    fn put_slot_manifests(&self, marks: &[(Slot, Vec<u8>)]) -> Result<(), StoreError>;

    /// Puts register and mark of slots, and replaces all their rows; when this returns all survives
    /// power loss, and so does all that was written before. Each slot is written whole or not at all.
    ///
    /// No checkpoint may run meanwhile; see [`super::row_writer`].
    fn install(&self, slots: &[SlotInstall]) -> Result<(), StoreError>;

    /// Deletes all rows of these slots and puts `mark` as the mark of each; when this returns it
    /// survives power loss. Registers stay. No checkpoint may run meanwhile.
    fn drop_slots(&self, slots: &SlotSet, mark: &[u8]) -> Result<(), StoreError>;

    /// Rows of a slot in order of their ids, behind `after`, of at most about `bytes_max` but at
    /// least one if there is one.
    ///
    /// # Errors
    /// [`StoreError::Unreadable`] if some cannot be read.
    fn slot_rows(
        &self,
        slot: Slot,
        after: Option<StateId>,
        bytes_max: usize,
    ) -> Result<Vec<StateRow>, StoreError>;

    /// Visits all rows with these ids, in order. Several threads may do so at once.
    fn scan_states(
        &self,
        ids: RangeInclusive<StateId>,
        visit: &mut dyn FnMut(StateId, &[u8]),
    ) -> Result<ScanOutcome<StateId>, StoreError>;

    /// Visits all commit records in order of their numbers.
    fn scan_journal(
        &self,
        visit: &mut dyn FnMut(u64, &[u8]),
    ) -> Result<ScanOutcome<u64>, StoreError>;

    /// Drops all commit records up to and including `through`.
    fn drop_journal(&self, through: u64) -> Result<(), StoreError>;

    /// The highest number that [`Store::drop_journal`] was called with; 0 if it never was.
    fn journal_floor(&self) -> Result<u64, StoreError>;

    /// Writes all states that can be read anew, and `rows` with them, so that damage to the others is gone.
    /// Some that could be read a moment ago may be lost by now. When this returns it survives power loss.
    /// Nothing else may write meanwhile.
    fn repair_states(&self, rows: &mut ReplacementRows<'_>) -> Result<(), StoreError>;

    /// Has the journal begin anew, so that damage to it is gone. No record may be needed any more:
    /// [`Store::drop_journal`] was called with the last number. Nothing else may write meanwhile.
    fn repair_journal(&self) -> Result<(), StoreError>;

    /// Puts the watermark (see [`super::watermark`]) with the boot id of now.
    fn put_watermark(&self, synced: u64, clean: bool) -> Result<(), StoreError>;

    /// Has the next start take all that is not synced for lost, as after a power loss; see
    /// [`StoreError::may_lose_writes`].
    fn mark_unsynced_lost(&self) -> Result<(), StoreError>;

    /// Syncs and closes; every later call fails with [`StoreError::Closed`].
    fn close(&self) -> Result<(), StoreError>;
}

/// What is written of a slot whose state is installed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SlotInstall {
    /// Which slot.
    pub(crate) slot: Slot,
    /// Who owns it, for the ownership's eyes.
    pub(crate) acceptor_state: Vec<u8>,
    /// Whose state the rows are, for the limiter's.
    pub(crate) manifest: Vec<u8>,
    /// All its rows from now on; `None` leaves those that are there.
    pub(crate) rows: Option<Vec<StateRow>>,
}

impl SlotInstall {
    fn bytes(&self) -> usize {
        let rows = self.rows.iter().flatten().map(|(_, row)| row.len() + 16);
        self.acceptor_state.len() + self.manifest.len() + rows.sum::<usize>()
    }
}

/// Bytes that are written at once, unless one slot has more.
const MAX_INSTALL_BATCH_BYTES: usize = 4 << 20;

/// Cuts `slots` into writes of whole slots, each of about 4 MiB at most.
pub(super) fn install_batches(slots: &[SlotInstall]) -> impl Iterator<Item = &[SlotInstall]> {
    let mut bytes = 0_usize;
    slots.chunk_by(move |before, next| {
        bytes += before.bytes();
        let fits = bytes + next.bytes() <= MAX_INSTALL_BATCH_BYTES;
        if !fits {
            bytes = 0;
        }
        fits
    })
}

/// What a store found when it was opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct OpenState {
    /// There was nothing, and the store was created.
    pub(crate) created: bool,
    /// The watermark as the last process left it; `None` if it is missing or unreadable.
    pub(crate) watermark: Option<Watermark>,
    /// The boot id of now.
    pub(crate) boot: BootId,
    /// The write-ahead log was damaged; it was kept up to the damage, the rest is lost.
    pub(crate) salvaged: bool,
}

/// How far a scan came.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ScanOutcome<K> {
    /// Everything was read.
    Complete,
    /// Between these keys, both exclusive, an unknown number of rows could not be read; `None`
    /// means from the first or up to the last key that was asked for. All else was visited.
    Damaged {
        /// Last key read before the damage.
        after: Option<K>,
        /// First key read behind it.
        before: Option<K>,
    },
}

/// What the store was doing when it failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StoreOp {
    /// Reading a value or row.
    Read,
    /// Putting a meta value.
    PutMeta,
    /// Appending a commit.
    Append,
    /// Syncing the log.
    Sync,
    /// Putting or deleting state rows.
    PutStates,
    /// Replacing or deleting all rows of slots.
    ReplaceSlots,
    /// Dropping the journal behind a checkpoint.
    DropJournal,
    /// Putting the watermark.
    PutWatermark,
    /// Writing damaged files anew.
    Repair,
}

impl fmt::Display for StoreOp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Read => "reading",
            Self::PutMeta => "writing a meta value",
            Self::Append => "appending a commit",
            Self::Sync => "syncing the log",
            Self::PutStates => "writing state rows",
            Self::ReplaceSlots => "replacing the states of slots",
            Self::DropJournal => "dropping the journal behind a checkpoint",
            Self::PutWatermark => "writing the watermark",
            Self::Repair => "writing damaged files anew",
        })
    }
}

/// What to do where a node's state is lost. A second cluster, or an old copy, would grant again what the other
/// nodes have counted.
pub(crate) const REINITIALIZE_HINT: &str = "begin anew in a directory that is empty but for `certs`: with \
                                     --create if this was the only node; if there are others, with \
                                     --join ADDR, never with --create or a restored copy";

/// A cause from below the store.
pub(crate) type BoxError = Box<dyn Error + Send + Sync>;

/// Why a store could not do what it was asked. After a failed write or sync (all variants but
/// `Displaced`, `MetaUnreadable`, `Unreadable` and `Closed`) the write may or may not be there.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StoreError {
    /// No space is left; normal when a disk runs full.
    #[error("{operation} failed: the disk is full; make space, then restart the node")]
    Full {
        /// What was being done.
        operation: StoreOp,
        /// The system's words.
        #[source]
        source: BoxError,
    },
    /// The disk or the file system failed.
    #[error("{operation} failed; check the disk, then restart the node")]
    Failed {
        /// What was being done.
        operation: StoreOp,
        /// The system's words.
        #[source]
        source: BoxError,
    },
    /// The task that was writing was torn down in the middle, or lacked what to write; a bug in this program.
    #[error("{operation} was abandoned half-way; restart the node and report this")]
    Abandoned {
        /// What was being done.
        operation: StoreOp,
    },
    /// The directory was deleted, moved or replaced while it was used. Nothing was written.
    #[error(
        "data directory {path} was deleted, moved or replaced while the node ran; if it still exists, put it \
         back in its place and restart the node; else {REINITIALIZE_HINT}"
    )]
    Displaced {
        /// Where it was.
        path: PathBuf,
    },
    /// A meta value does not match its checksum. Nothing was written.
    #[error("meta value `{name}` is damaged; {REINITIALIZE_HINT}")]
    MetaUnreadable {
        /// Its name.
        name: String,
    },
    /// A row or record is there but damaged. Nothing was written.
    #[error("stored rows cannot be read; `ratelimitctl wal verify` lists the damage")]
    Unreadable {
        /// RocksDB's words.
        #[source]
        source: BoxError,
    },
    /// The store was closed before.
    #[error("the store is closed")]
    Closed,
}

impl StoreError {
    /// Whether earlier writes may be gone too, or will be: a system whose sync has failed tells it once, and
    /// then takes them for written. RocksDB syncs by itself too, and tells of it at the next write.
    pub(super) const fn may_lose_writes(&self) -> bool {
        match self {
            Self::Full { operation, .. } => matches!(operation, StoreOp::Sync),
            Self::Failed { operation, .. } => !matches!(operation, StoreOp::Read),
            Self::Abandoned { .. }
            | Self::Displaced { .. }
            | Self::MetaUnreadable { .. }
            | Self::Unreadable { .. }
            | Self::Closed => false,
        }
    }
}
