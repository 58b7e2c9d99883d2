//! Takes what is recovered into the table. With many keys most of a start goes by in loading rows and in
//! replaying commits, so several threads share both.

use std::ops::RangeInclusive;
use std::panic::resume_unwind;
use std::{iter, thread};

use crate::storage::recovery::{BadRecord, RecoverySink, RowScan};
use crate::storage::store::{Store, StoreError};
use crate::table::{Table, TableLoadError, commit_record};
use crate::types::{SLOT_COUNT, Slot, SlotTime, StateId};

/// Records are replayed when there are so many bytes of them: enough that starting threads costs nothing
/// beside it.
const REPLAY_BATCH_BYTES: usize = 4 << 20;

/// Threads that load and replay, on a machine with as many processors: more would wait for memory.
const MAX_THREADS: usize = 8;

/// How often a row is read until its counts are given up: one failed read does not tell that they are lost.
const MAX_READ_ATTEMPTS: usize = 3;

/// Takes what is recovered into the table.
pub(crate) struct TableLoader<'a> {
    table: &'a Table,
    store: &'a dyn Store,
    /// What the slot clock is known to be at least: rows that ended before are left out.
    now: SlotTime,
    newest_stamp: SlotTime,
    /// Commit records to be replayed, back to back, each with its number and where it ends.
    waiting: Vec<u8>,
    ends: Vec<(u64, usize)>,
    failed: Result<(), (u64, TableLoadError)>,
    /// See [`RecoverySink::unread`].
    unread: Vec<StateId>,
    threads: usize,
}

/// What became of a share of the commits, and the states whose rows could not be read for them.
type Replayed = (Result<(), (u64, TableLoadError)>, Vec<StateId>);

impl<'a> TableLoader<'a> {
    pub(crate) fn new(table: &'a Table, store: &'a dyn Store, now: SlotTime) -> Self {
        let processors = thread::available_parallelism().map_or(1, usize::from);
        Self {
            table,
            store,
            now,
            newest_stamp: SlotTime::ZERO,
            waiting: Vec::new(),
            ends: Vec::new(),
            failed: Ok(()),
            unread: Vec::new(),
            threads: processors.min(MAX_THREADS),
        }
    }

    /// The newest stamp of a commit record.
    pub(crate) const fn newest_stamp(&self) -> SlotTime {
        self.newest_stamp
    }

    fn replay_buffered(&mut self) {
        let shares = self.threads.min(self.ends.len()).max(1);
        for (replayed, unread) in for_each_partition(shares, |ids| self.replay_partition(&ids)) {
            self.failed = self.failed.and(replayed);
            self.unread.extend(unread);
        }
        self.waiting.clear();
        self.ends.clear();
    }

    /// Replays what waits of the slots with these ids.
    fn replay_partition(&self, ids: &RangeInclusive<StateId>) -> Replayed {
        let is_ours = |slot| ids.contains(&StateId::first_in_slot(slot));
        let mut unread = Vec::new();
        let mut fetch = |id| {
            let read = (0..MAX_READ_ATTEMPTS).find_map(|_| self.store.state(id).ok());
            if read.is_none() {
                // The commit alone would make the key begin anew.
                unread.push(id);
            }
            read.flatten()
        };
        let (mut from, mut replayed) = (0, Ok(()));
        for (number, end) in &self.ends {
            let record = self.waiting.get(from..*end).unwrap_or_default();
            from = *end;
            let this = commit_record::parse_unchecked(record)
                .map_err(TableLoadError::from)
                .and_then(|(_, groups)| self.table.replay(groups, is_ours, &mut fetch))
                .map_err(|error| (*number, error));
            replayed = replayed.and(this);
        }
        (replayed, unread)
    }
}

impl RecoverySink for TableLoader<'_> {
    fn load_row(&mut self, id: StateId, row: &[u8]) -> Result<(), BadRecord> {
        let loaded = self.table.load_row(id, row, self.now);
        loaded.map_err(|error| bad(&error))
    }

    fn load_rows<S: Store + ?Sized>(&mut self, store: &S) -> Result<Vec<RowScan>, StoreError> {
        // Rows leave nothing in a sink, so each thread has one of its own.
        let load = |ids| {
            let mut sink = Self::new(self.table, self.store, self.now);
            RowScan::read(store, ids, &mut sink)
        };
        for_each_partition(self.threads, load).into_iter().collect()
    }

    fn replay(&mut self, number: u64, record: &[u8]) -> Result<(), BadRecord> {
        let (head, _) = commit_record::parse(record).map_err(|error| bad(&error))?;
        self.newest_stamp = self.newest_stamp.max(head.stamp);
        self.waiting.extend_from_slice(record);
        self.ends.push((number, self.waiting.len()));
        if self.waiting.len() >= REPLAY_BATCH_BYTES {
            self.replay_buffered();
        }
        Ok(())
    }

    fn finish(&mut self) -> Result<(), (u64, BadRecord)> {
        self.replay_buffered();
        self.failed.map_err(|(number, error)| (number, bad(&error)))
    }

    fn unreadable_states(&mut self) -> Vec<StateId> {
        std::mem::take(&mut self.unread)
    }
}

/// Shares all ids out among so many threads, this one included; what each returns, in order.
fn for_each_partition<T: Send>(
    shares: usize,
    work: impl Fn(RangeInclusive<StateId>) -> T + Sync,
) -> Vec<T> {
    let work = |share| work(partition_ids(share, shares));
    thread::scope(|scope| {
        let helper = |share| {
            let thread = thread::Builder::new().name("recovery".to_owned());
            (share, thread.spawn_scoped(scope, move || work(share)))
        };
        let helpers: Vec<_> = (1..shares).map(helper).collect();
        let own = work(0);
        let theirs = helpers.into_iter().map(|(share, helper)| match helper {
            Ok(helper) => helper.join().unwrap_or_else(|panic| resume_unwind(panic)),
            Err(_no_thread) => work(share),
        });
        iter::once(own).chain(theirs).collect()
    })
}

/// The ids of one of so many equal shares. They are those of neighbouring slots, so that no two threads want
/// the same lock.
fn partition_ids(share: usize, shares: usize) -> RangeInclusive<StateId> {
    let first = |share: usize| {
        let slot = Slot::all().nth(usize::from(SLOT_COUNT) * share / shares);
        slot.map_or(0, |slot| StateId::first_in_slot(slot).0)
    };
    // Behind the last id comes the first one again.
    StateId(first(share))..=StateId(first(share + 1).wrapping_sub(1))
}

fn bad(error: &impl ToString) -> BadRecord {
    BadRecord {
        reason: error.to_string(),
    }
}

#[cfg(test)]
#[path = "loader_tests.rs"]
mod tests;
