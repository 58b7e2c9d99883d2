//! Replicated records, interleaved with the committer's own commits.

use std::sync::Arc;
use std::task::Poll;

use parking_lot::Mutex;
use ratelimit_core::policy::Durability;
use ratelimit_core::types::{MonoTime, NodeId};

use super::committer::{ByteSource, NEVER, Replayed, block_on};
use crate::storage::committer::Committer;
use crate::storage::fail_stop::{FailStop, StorageFailed};
use crate::storage::memory::MemoryStore;
use crate::storage::recovery::recover;
use crate::storage::replicated::{QueuedRecord, ReplicatedRecord};

/// A one-byte record, which logs that it was appended. Its owner is `byte / 100`.
struct Record {
    byte: u8,
    appended: Arc<Mutex<Vec<u8>>>,
}

impl ReplicatedRecord for Record {
    fn owner(&self) -> NodeId {
        NodeId(u128::from(self.byte / 100))
    }

    fn groups(&self) -> &[u8] {
        std::slice::from_ref(&self.byte)
    }

    fn encode(&self, _seq: u64, merged: &[QueuedRecord], record: &mut Vec<u8>) {
        record.push(self.byte);
        for (other, _) in merged {
            record.extend(other.groups());
        }
    }

    fn on_appended(&self) {
        self.appended.lock().push(self.byte);
    }
}

struct Harness {
    store: Arc<MemoryStore>,
    committer: Committer<ByteSource>,
    appended: Arc<Mutex<Vec<u8>>>,
}

impl Harness {
    fn new() -> Self {
        let store = Arc::new(MemoryStore::new());
        let committer = Committer::start(
            ByteSource::after(0),
            store.clone(),
            Arc::new(FailStop::new()),
            0,
            NEVER,
            MonoTime::default,
        );
        Self {
            store,
            committer: committer.unwrap(),
            appended: Arc::default(),
        }
    }

    fn record(&self, byte: u8) -> Box<dyn ReplicatedRecord> {
        let appended = Arc::clone(&self.appended);
        Box::new(Record { byte, appended })
    }

    /// The bytes that recovery replays, in order. Asserts that none are lost.
    fn replayed(store: &MemoryStore) -> Vec<u8> {
        let mut replayed = Replayed::default();
        let recovery = recover(store, &mut replayed).unwrap();
        assert_eq!(recovery.lost_commits, None);
        replayed.bytes
    }
}

async fn poll_once<F: Future + Unpin>(future: &mut F) -> Poll<F::Output> {
    std::future::poll_fn(|cx| Poll::Ready(std::pin::Pin::new(&mut *future).poll(cx))).await
}

#[test]
fn records_are_appended_in_order_and_synced_on_request() {
    let harness = Harness::new();
    let seqs = block_on(async {
        let first = harness.committer.append_replicated(harness.record(1)).await;
        let local_seq = harness.committer.source().change(2);
        // All three wait for the same round. The first two have the same owner.
        let mut queued = Box::pin(harness.committer.append_replicated(harness.record(3)));
        let mut same_owner = Box::pin(harness.committer.append_replicated(harness.record(4)));
        let mut other_owner = Box::pin(harness.committer.append_replicated(harness.record(105)));
        harness
            .committer
            .wait_durable(local_seq, Durability::Process)
            .await
            .unwrap();
        let Poll::Ready(second) = poll_once(&mut queued).await else {
            panic!("the record should be appended")
        };
        let Poll::Ready(merged) = poll_once(&mut same_owner).await else {
            panic!("the record should be appended")
        };
        let Poll::Ready(third) = poll_once(&mut other_owner).await else {
            panic!("the record should be appended")
        };
        assert_eq!(second, merged, "records of one owner should be merged");
        [first, second, third].map(Result::unwrap)
    });
    assert!(seqs.is_sorted_by(|a, b| a < b), "{seqs:?}");
    assert_eq!(*harness.appended.lock(), [1, 3, 4, 105]);
    assert!(harness.committer.synced() < seqs[0]);
    block_on(harness.committer.wait_durable(seqs[2], Durability::Fsync)).unwrap();
    assert!(harness.committer.synced() >= seqs[2]);
    assert_eq!(
        Harness::replayed(&harness.store.power_loss(3)),
        [1, 3, 4, 105, 2]
    );
}

#[test]
fn a_record_is_appended_even_if_its_future_is_dropped() {
    let harness = Harness::new();
    let queued = harness.committer.append_replicated(harness.record(1));
    drop(queued);
    let seq = block_on(harness.committer.append_replicated(harness.record(2))).unwrap();
    assert!(seq <= harness.committer.committed());
    assert_eq!(*harness.appended.lock(), [1, 2]);
    drop(harness.committer.append_replicated(harness.record(3)));
    block_on(harness.committer.flush()).unwrap();
    assert_eq!(Harness::replayed(&harness.store.power_loss(1)), [1, 2, 3]);
}

#[test]
fn a_sync_between_a_replicated_record_and_the_local_commit_releases_nothing_early() {
    // A local change can share its sequence number with a replicated record. It must not be
    // released until the local commit after that record is synced.
    let harness = Harness::new();
    for round in 0..20 {
        let local_seq = harness.committer.source().change(round);
        block_on(async {
            let durable = harness.committer.wait_durable(local_seq, Durability::Fsync);
            let queued = harness
                .committer
                .append_replicated(harness.record(100 + round));
            let (durable, queued) = tokio::join!(durable, queued);
            durable.unwrap();
            assert!(queued.unwrap() >= local_seq);
        });
        let replayed = Harness::replayed(&harness.store);
        assert!(replayed.contains(&round) && replayed.contains(&(100 + round)));
    }
}

#[test]
fn concurrent_appends_and_commits_all_complete() {
    let harness = Harness::new();
    let harness = &harness;
    std::thread::scope(|scope| {
        for thread in 0..4_u8 {
            let append = async move |n| {
                let record = harness.record(n);
                harness.committer.append_replicated(record).await.unwrap();
            };
            let commit = async move |n| {
                let local_seq = harness.committer.source().change(n);
                let durable = harness
                    .committer
                    .wait_durable(local_seq, Durability::Process);
                durable.await.unwrap();
            };
            scope.spawn(move || {
                for n in 0..50 {
                    if thread < 2 {
                        block_on(append(n));
                    } else {
                        block_on(commit(n));
                    }
                }
            });
        }
    });
    assert_eq!(harness.appended.lock().len(), 100);
    assert_eq!(Harness::replayed(&harness.store.kill()).len(), 200);
}

#[test]
fn no_record_is_reported_as_appended_after_a_failure() {
    let harness = Harness::new();
    block_on(harness.committer.append_replicated(harness.record(1))).unwrap();
    harness.store.fail_write(1);
    let failed = block_on(harness.committer.append_replicated(harness.record(2)));
    assert_eq!(failed, Err(StorageFailed));
    let failed = block_on(harness.committer.append_replicated(harness.record(3)));
    assert_eq!(failed, Err(StorageFailed));
    assert_eq!(*harness.appended.lock(), [1]);
    assert_eq!(Harness::replayed(&harness.store.kill()), [1]);
}
