//! The committer on a `MemoryStore`: what is durable when, and what happens after a failure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use ratelimit_core::policy::Durability;
use ratelimit_core::types::{MonoTime, StateId};

use crate::storage::committer::{CommitSource, Committer};
use crate::storage::fail_stop::{FailStop, StorageFailed};
use crate::storage::memory::MemoryStore;
use crate::storage::recovery::{BadRecord, RecoveryReport, RecoverySink, recover};
use crate::storage::store::{Store, StoreError};
use crate::table::TakenCommit;

/// A sync interval that never elapses, so that only the test's own calls sync.
pub(super) const NEVER: Duration = Duration::from_secs(3600);

/// A commit source in which each change is one byte. It holds the open commit's sequence number and
/// contents.
#[derive(Debug)]
pub(super) struct ByteSource(Mutex<(u64, Vec<u8>)>);

impl ByteSource {
    pub(super) fn after(recovered: u64) -> Self {
        Self(Mutex::new((recovered + 1, Vec::new())))
    }

    /// Makes a change, and returns the sequence number of its commit.
    pub(super) fn change(&self, byte: u8) -> u64 {
        let mut open = self.0.lock();
        open.1.push(byte);
        open.0
    }
}

impl CommitSource for ByteSource {
    fn take_commit(&self, record: &mut Vec<u8>) -> Result<TakenCommit, StoreError> {
        let mut open = self.0.lock();
        let seq = open.0;
        open.0 += 1;
        let empty = open.1.is_empty();
        record.append(&mut open.1);
        Ok(TakenCommit {
            seq,
            empty,
            needs_sync: false,
        })
    }

    fn reserve_seq(&self) -> u64 {
        let mut open = self.0.lock();
        open.0 += 1;
        open.0 - 1
    }
}

/// What recovery reads back.
#[derive(Debug, Default)]
pub(super) struct Replayed {
    pub(super) rows: BTreeMap<StateId, Vec<u8>>,
    pub(super) bytes: Vec<u8>,
}

impl RecoverySink for Replayed {
    fn load_row(&mut self, id: StateId, row: &[u8]) -> Result<(), BadRecord> {
        self.rows.insert(id, row.to_vec());
        Ok(())
    }

    fn replay(&mut self, _seq: u64, record: &[u8]) -> Result<(), BadRecord> {
        self.bytes.extend_from_slice(record);
        Ok(())
    }
}

fn start(store: MemoryStore) -> (Arc<MemoryStore>, Arc<FailStop>, Committer<ByteSource>) {
    let store = Arc::new(store);
    let fail_stop = Arc::new(FailStop::new());
    let committer = Committer::start(
        ByteSource::after(0),
        store.clone(),
        Arc::clone(&fail_stop),
        0,
        NEVER,
        MonoTime::default,
    );
    (store, fail_stop, committer.unwrap())
}

fn replay(store: &MemoryStore) -> (RecoveryReport, Replayed) {
    let mut replayed = Replayed::default();
    let recovery = recover(store, &mut replayed).unwrap();
    (recovery, replayed)
}

pub(super) fn block_on<F: Future>(future: F) -> F::Output {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    runtime.block_on(future)
}

#[test]
fn a_change_survives_exactly_what_its_durability_promises() {
    for (durability, survives_kill, survives_power_loss) in [
        (Durability::None, false, false),
        (Durability::Process, true, false),
        (Durability::Fsync, true, true),
    ] {
        // A power loss drops a random suffix of the unsynced writes, so try many seeds.
        let mut lost_to_power = false;
        for seed in 0..20 {
            let (store, _, committer) = start(MemoryStore::new());
            let seq = committer.source().change(7);
            block_on(committer.wait_durable(seq, durability)).unwrap();
            let (_, after) = replay(&store.power_loss(seed));
            lost_to_power |= after.bytes != [7];
            drop(committer);
        }
        assert_eq!(lost_to_power, !survives_power_loss, "{durability:?}");
        let (store, _, committer) = start(MemoryStore::new());
        let seq = committer.source().change(7);
        block_on(committer.wait_durable(seq, durability)).unwrap();
        let (_, after) = replay(&store.kill());
        assert_eq!(after.bytes == [7], survives_kill, "{durability:?}");
    }
}

#[test]
fn ready_tasks_of_a_runtime_share_one_commit() {
    let (_, _, committer) = start(MemoryStore::new());
    let committer = Arc::new(committer);
    block_on(async {
        let tasks: Vec<_> = (0..100)
            .map(|byte| {
                let committer = Arc::clone(&committer);
                tokio::spawn(async move {
                    let seq = committer.source().change(byte);
                    committer.wait_durable(seq, Durability::Process).await
                })
            })
            .collect();
        for task in tasks {
            task.await.unwrap().unwrap();
        }
    });
    assert_eq!(committer.commits(), 1);
    assert_eq!(committer.committed(), 1);
}

#[test]
fn waits_on_several_runtimes_all_complete() {
    const CHANGES: u8 = 50;
    let (store, _, committer) = start(MemoryStore::new());
    let change_all = async |runtime: u8| {
        for byte in 0..CHANGES {
            let seq = committer.source().change(byte);
            let durability = match (byte + runtime) % 5 {
                0 => Durability::Fsync,
                _ => Durability::Process,
            };
            committer.wait_durable(seq, durability).await.unwrap();
        }
    };
    let change_all = &change_all;
    std::thread::scope(|scope| {
        for runtime in 0..4 {
            scope.spawn(move || block_on(change_all(runtime)));
        }
    });
    let (recovery, after) = replay(&store.kill());
    assert_eq!(after.bytes.len(), 4 * usize::from(CHANGES));
    assert_eq!(recovery.lost_commits, None);
}

#[test]
fn a_commit_without_changes_is_published_but_not_written() {
    let (store, _, committer) = start(MemoryStore::new());
    block_on(committer.wait_durable(1, Durability::Fsync)).unwrap();
    block_on(committer.flush()).unwrap();
    let seq = committer.source().change(1);
    block_on(committer.wait_durable(seq, Durability::Process)).unwrap();
    block_on(committer.flush()).unwrap();
    assert_eq!(
        (
            committer.commits(),
            committer.committed(),
            committer.synced()
        ),
        (1, 4, 4)
    );
    block_on(committer.close()).unwrap();
    let (recovery, after) = replay(&store.kill());
    assert!(recovery.is_intact() && !recovery.unclean, "{recovery:?}");
    assert_eq!((recovery.records, recovery.next_commit), (1, 4));
    assert_eq!(after.bytes, [1]);
}

#[test]
fn after_a_failed_write_or_sync_every_wait_fails_and_nothing_is_retried() {
    for (fail_write, fail_sync) in [(2, 0), (0, 1)] {
        let (store, fail_stop, committer) = start(MemoryStore::new());
        let change_and_wait = |byte, durability| {
            let seq = committer.source().change(byte);
            block_on(committer.wait_durable(seq, durability))
        };
        store.fail_write(fail_write);
        store.fail_sync(fail_sync);
        change_and_wait(1, Durability::Process).unwrap();
        assert_eq!(change_and_wait(2, Durability::Fsync), Err(StorageFailed));
        assert!(matches!(fail_stop.cause(), Some(StoreError::Failed { .. })));
        // The store would work again by now.
        for durability in [Durability::Process, Durability::Fsync] {
            assert_eq!(change_and_wait(3, durability), Err(StorageFailed));
        }
        assert_eq!(block_on(committer.flush()), Err(StorageFailed));
        assert_eq!(block_on(committer.close()), Err(StorageFailed));
        let (recovery, after) = replay(&store.kill());
        assert!(recovery.unclean);
        // Unsynced writes may be lost, although the machine did not reboot.
        assert!(recovery.may_have_lost_power());
        assert!(!after.bytes.contains(&3));
    }
}

#[test]
fn tripping_the_latch_from_outside_fails_pending_waits() {
    let (_, fail_stop, committer) = start(MemoryStore::new());
    block_on(async {
        let seq = committer.source().change(1);
        let mut first = Box::pin(committer.wait_durable(seq, Durability::Process));
        let mut second = Box::pin(committer.wait_durable(seq, Durability::Process));
        // Both yield before they try to lead.
        for wait in [&mut first, &mut second] {
            let polled = std::future::poll_fn(|cx| std::task::Poll::Ready(wait.as_mut().poll(cx)));
            assert!(polled.await.is_pending());
        }
        fail_stop.trip(StoreError::Closed);
        assert_eq!(second.await, Err(StorageFailed));
        assert_eq!(first.await, Err(StorageFailed));
    });
}

#[test]
fn a_clean_close_is_recorded_in_the_watermark() {
    let (store, _, committer) = start(MemoryStore::new());
    committer.source().change(1);
    block_on(committer.close()).unwrap();
    assert_eq!(
        block_on(committer.wait_durable(9, Durability::Process)),
        Err(StorageFailed)
    );
    let after = store.power_loss(1);
    let (recovery, replayed) = replay(&after);
    assert_eq!(replayed.bytes, [1]);
    assert!(!recovery.unclean && recovery.rebooted && recovery.is_intact());
    assert_eq!(after.open_state().watermark.unwrap().synced, 1);
}

#[test]
fn each_commit_write_and_sync_is_timed_once_and_empty_commits_are_not() {
    let (_, _, committer) = start(MemoryStore::new());
    let sample_counts = || {
        let timings = committer.timings();
        [timings.commits(), timings.writes(), timings.syncs()]
            .map(|histogram| histogram.counts.iter().sum::<u64>())
    };
    block_on(committer.commit_all()).unwrap();
    assert_eq!(sample_counts(), [0, 0, 0], "there was nothing to commit");
    for n in 1..=3 {
        committer.source().change(7);
        block_on(committer.commit_all()).unwrap();
        assert_eq!(sample_counts(), [n, n, 0]);
    }
    block_on(committer.flush()).unwrap();
    assert_eq!(sample_counts(), [3, 3, 1]);
}

#[test]
fn a_tick_syncs_and_writes_the_watermark_without_any_request() {
    let store = Arc::new(MemoryStore::new());
    let fail_stop = Arc::new(FailStop::new());
    let tick = Duration::from_millis(1);
    let committer = Committer::start(
        ByteSource::after(0),
        store.clone(),
        fail_stop,
        0,
        tick,
        MonoTime::default,
    )
    .unwrap();
    let seq = committer.source().change(7);
    block_on(committer.wait_durable(seq, Durability::Process)).unwrap();
    // This hangs if the sync thread never writes the watermark.
    while store
        .watermark()
        .is_none_or(|watermark| watermark.synced < 1)
    {
        std::thread::yield_now();
    }
    assert_eq!(committer.synced(), 1);
    assert_eq!(replay(&store.power_loss(0)).1.bytes, [7]);
}

#[test]
fn a_sync_interval_of_zero_does_not_spin() {
    static CLOCK_READS: AtomicU64 = AtomicU64::new(0);
    let clock = || {
        CLOCK_READS.fetch_add(1, Ordering::Relaxed);
        MonoTime::default()
    };
    let store = Arc::new(MemoryStore::new());
    let fail_stop = Arc::new(FailStop::new());
    let committer = Committer::start(
        ByteSource::after(0),
        store,
        fail_stop,
        0,
        Duration::ZERO,
        clock,
    );
    std::thread::sleep(Duration::from_millis(50));
    drop(committer.unwrap());
    // The clock is read twice per tick.
    let reads = CLOCK_READS.load(Ordering::Relaxed);
    assert!(reads < 1000, "{reads}");
}
