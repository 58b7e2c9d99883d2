//! Group commit under `shuttle`, with threads that decide, commit, sync and cancel.
//!
//! The [`Table`] and the [`GroupCommit`] are real; the journal and the sync thread are models. A
//! schedule in which a task waits forever fails as a deadlock.
//!
//! These tests were verified to catch each of the following bugs in the table: reading the
//! commit sequence number before locking the stripe, or before marking it dirty; reading the dirty
//! bitmap before incrementing the sequence number; clearing a stripe's dirty bit after collecting
//! its changes.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;

use ratelimit_core::policy::{Limit, Limits};
use ratelimit_core::types::{DurabilityLevel, Epoch, NodeId, Slot, SlotTime, StateId};
use shuttle::sync::atomic::{AtomicU64, Ordering};
use shuttle::sync::{Condvar, Mutex};
use shuttle::{future, thread};

use crate::storage::fail_stop::StorageFailed;
use crate::storage::group_commit::{GroupCommit, Leader};
use crate::storage::mutex::ShuttleMutex;
use crate::storage::sequence_watch::Wakers;
use crate::table::codec::commit_record;
use crate::table::slot_clocks::SlotClocks;
use crate::table::{KeyQuery, StampedVerdict, Table, TableCapacity, Tenure};

/// All checks happen at this time, so each state has a single bucket.
const NOW: SlotTime = SlotTime::from_ms(1000);

/// High enough that no check is denied.
const PERMITS: u64 = 1000;

/// Slots in three stripes. The first two stripes are in the same range, and are encoded together.
const SLOTS: [u16; 3] = [3, 16, 3000];

/// A state's id and its total of granted permits.
type Count = (StateId, u64);

struct Harness {
    table: Table,
    limits: Limits,
    /// The counts that commits have written, in order.
    journal: Mutex<Vec<Count>>,
    /// The sequence number of the next commit.
    next_seq: AtomicU64,
    /// How many entries of `journal` are synced.
    synced: Mutex<usize>,
    group: GroupCommit<ShuttleMutex<Wakers>>,
    sync_requests: Arc<SyncRequests>,
    /// Commits from this sequence number on fail.
    first_failing_commit: Option<u64>,
}

/// The channel to the sync thread.
#[derive(Default)]
struct SyncRequests {
    /// Whether a sync is requested, and whether the thread must stop.
    pending: Mutex<(bool, bool)>,
    changed: Condvar,
}

impl SyncRequests {
    fn request(&self) {
        self.pending.lock().unwrap().0 = true;
        self.changed.notify_one();
    }

    fn stop(&self) {
        self.pending.lock().unwrap().1 = true;
        self.changed.notify_one();
    }

    /// Waits for a request. Returns `false` if the thread must stop.
    fn next(&self) -> bool {
        let mut pending = self.pending.lock().unwrap();
        while *pending == (false, false) {
            pending = self.changed.wait(pending).unwrap();
        }
        let stopped = pending.1;
        pending.0 = false;
        !stopped
    }
}

impl Harness {
    fn new(first_failing_commit: Option<u64>) -> Arc<Self> {
        let sync_requests = Arc::new(SyncRequests::default());
        let requester = Arc::clone(&sync_requests);
        let limits = Limits::new(vec![Limit::from_millis(PERMITS, 60_000).unwrap()]).unwrap();
        let table = table();
        Arc::new(Self {
            table,
            limits,
            journal: Mutex::default(),
            next_seq: AtomicU64::new(1),
            synced: Mutex::default(),
            group: GroupCommit::new(0, Box::new(move || requester.request())),
            sync_requests,
            first_failing_commit,
        })
    }

    /// Grants one permit. Returns the state's new count and its commit sequence number.
    fn decide(&self, change: u64) -> (Count, u64) {
        let id = state_of(change);
        let query = KeyQuery {
            name: ratelimit_algorithm::KeyNameRef::default(),
            id,
            policy: &ratelimit_core::policy::Policy::new(self.limits.clone()),
            limits: &self.limits,
            budget: &crate::table::KeyBudget::new(),
            held_tolerance: &crate::table::HeldTolerance::new(),
            cost: 1,
            journaled: true,
            is_inline: false,
            trial_started_ms: None,
            absent_at: None,
        };
        let outcome = match self.table.check_prefetched(NOW, &query) {
            Some(decided) => Ok(decided),
            None => self.table.check(NOW, &query),
        };
        let Ok(StampedVerdict {
            verdict,
            commit_seq: Some(seq),
            ..
        }) = outcome
        else {
            panic!("{outcome:?}");
        };
        ((id, PERMITS - verdict.remaining), seq)
    }

    fn commit(&self, leader: Leader<'_, ShuttleMutex<Wakers>>) -> Result<(), StorageFailed> {
        let mut record = Vec::new();
        let taken = self.table.commits().take(NOW, &mut record);
        self.next_seq.store(taken.seq + 1, Ordering::SeqCst);
        if self
            .first_failing_commit
            .is_some_and(|first| taken.seq >= first)
        {
            self.group.close();
            return Err(StorageFailed);
        }
        let mut journal = self.journal.lock().unwrap();
        let read = commit_record::for_each_entry(&record, |entry| {
            let permits = entry.state.key.buckets(0).into_iter();
            journal.push((entry.id, permits.map(|bucket| bucket.permits).sum()));
        });
        drop(journal);
        assert_eq!(read.unwrap().seq, taken.seq);
        leader.finish(taken.seq);
        Ok(())
    }

    fn sync_until_stopped(&self) {
        while self.sync_requests.next() {
            let committed = self.group.committed();
            let length = self.journal.lock().unwrap().len();
            *self.synced.lock().unwrap() = length;
            self.group.publish_synced(committed);
        }
    }

    async fn wait_durable(&self, seq: u64, level: DurabilityLevel) -> Result<(), StorageFailed> {
        let commit = |leader| self.commit(leader);
        let assist = || self.table.commits().assist();
        self.group.wait_durable(seq, level, commit, assist).await
    }

    /// Decides `change`, waits for it, and asserts that it is durable by then.
    async fn check(&self, change: u64, level: DurabilityLevel) -> Result<(), StorageFailed> {
        let ((id, count), seq) = self.decide(change);
        self.wait_durable(seq, level).await?;
        let length = match level {
            DurabilityLevel::Appended => usize::MAX,
            DurabilityLevel::Synced => *self.synced.lock().unwrap(),
        };
        let journal = self.journal.lock().unwrap();
        let is_durable = journal
            .iter()
            .take(length)
            .any(|&(written_id, permits)| written_id == id && permits >= count);
        assert!(
            is_durable,
            "change {change} was released before it was {level:?}"
        );
        Ok(())
    }

    /// Decides `change`, calls `commit_all`, and asserts that the change is committed by then.
    async fn check_and_commit_all(&self, change: u64) {
        let (_, seq) = self.decide(change);
        let commit_all = self.group.commit_all(|leader| self.commit(leader));
        commit_all.await.unwrap();
        assert!(self.group.committed() >= seq);
    }

    /// Decides `change`, polls its wait `polls` times, and cancels it.
    async fn check_and_cancel(&self, change: u64, level: DurabilityLevel, polls: usize) {
        let (_, seq) = self.decide(change);
        poll_up_to(&mut Box::pin(self.wait_durable(seq, level)), polls).await;
    }

    /// Decides `change` and polls its wait `polls` times, then neglects it until `other` is
    /// durable.
    async fn check_and_neglect(&self, change: u64, other: u64, polls: usize) {
        let (_, seq) = self.decide(change);
        let mut wait = Box::pin(self.wait_durable(seq, DurabilityLevel::Appended));
        let is_done = poll_up_to(&mut wait, polls).await;
        self.check(other, DurabilityLevel::Appended).await.unwrap();
        if !is_done {
            wait.await.unwrap();
        }
    }
}

/// Polls `wait` up to `polls` times. Returns whether it completed.
async fn poll_up_to<T>(wait: &mut Pin<Box<impl Future<Output = T>>>, polls: usize) -> bool {
    for _ in 0..polls {
        if poll_fn(|cx| Poll::Ready(wait.as_mut().poll(cx).is_ready())).await {
            return true;
        }
        future::yield_now().await;
    }
    false
}

/// A table that serves [`SLOTS`].
fn table() -> Table {
    let capacity = TableCapacity {
        max_keys: 100,
        max_bytes: u64::MAX,
        has_store: true,
    };
    let table = Table::new(capacity, 1, NodeId(1), Arc::new(SlotClocks::default()));
    let epoch = Epoch {
        counter: 1,
        node: NodeId(1),
    };
    for slot in SLOTS.map(|number| Slot::new(number).unwrap()) {
        table.slots().load_without_manifest(slot);
        table.slots().serve_standalone(slot, epoch, Tenure(0));
    }
    table
}

/// The state that `change` increments. There are two per slot.
fn state_of(change: u64) -> StateId {
    let slot = SLOTS[usize::try_from(change).unwrap() % SLOTS.len()];
    let first = StateId::first_in_slot(Slot::new(slot).unwrap());
    StateId(first.0 + u128::from(change % 2))
}

/// Runs each list of tasks on its own thread, alongside the sync thread.
fn run<F>(harness: &Arc<Harness>, tasks: Vec<Vec<F>>)
where
    F: Future<Output = ()> + Send + 'static,
{
    let syncer = {
        let harness = Arc::clone(harness);
        thread::spawn(move || harness.sync_until_stopped())
    };
    let threads: Vec<_> = tasks
        .into_iter()
        .map(|tasks| {
            thread::spawn(move || {
                let spawned: Vec<_> = tasks.into_iter().map(future::spawn).collect();
                for task in spawned {
                    future::block_on(task).unwrap();
                }
            })
        })
        .collect();
    for thread in threads {
        thread.join().unwrap();
    }
    harness.sync_requests.stop();
    syncer.join().unwrap();
}

type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

fn check_task(harness: &Arc<Harness>, change: u64, level: DurabilityLevel) -> Task {
    let harness = Arc::clone(harness);
    Box::pin(async move { harness.check(change, level).await.unwrap() })
}

fn commit_all_task(harness: &Arc<Harness>, change: u64) -> Task {
    let harness = Arc::clone(harness);
    Box::pin(async move { harness.check_and_commit_all(change).await })
}

fn cancel_task(harness: &Arc<Harness>, change: u64, level: DurabilityLevel, polls: usize) -> Task {
    let harness = Arc::clone(harness);
    Box::pin(async move { harness.check_and_cancel(change, level, polls).await })
}

fn neglect_task(harness: &Arc<Harness>, change: u64, other: u64, polls: usize) -> Task {
    let harness = Arc::clone(harness);
    Box::pin(async move { harness.check_and_neglect(change, other, polls).await })
}

fn explore(scenario: impl Fn() + Send + Sync + Clone + 'static) {
    shuttle::check_random(scenario.clone(), 3000);
    shuttle::check_pct(scenario, 3000, 3);
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn no_grant_is_released_before_it_is_durable_and_no_wait_hangs() {
    explore(|| {
        let harness = Harness::new(None);
        let tasks = vec![
            vec![
                check_task(&harness, 0, DurabilityLevel::Appended),
                check_task(&harness, 1, DurabilityLevel::Synced),
            ],
            vec![
                check_task(&harness, 2, DurabilityLevel::Appended),
                check_task(&harness, 3, DurabilityLevel::Appended),
            ],
            vec![
                check_task(&harness, 4, DurabilityLevel::Synced),
                commit_all_task(&harness, 5),
            ],
        ];
        run(&harness, tasks);
    });
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn cancelled_waits_block_no_other_task() {
    explore(|| {
        let harness = Harness::new(None);
        let tasks = vec![
            vec![
                cancel_task(&harness, 0, DurabilityLevel::Appended, 1),
                check_task(&harness, 1, DurabilityLevel::Appended),
            ],
            vec![
                cancel_task(&harness, 2, DurabilityLevel::Synced, 2),
                check_task(&harness, 3, DurabilityLevel::Synced),
            ],
            vec![
                cancel_task(&harness, 4, DurabilityLevel::Appended, 3),
                check_task(&harness, 5, DurabilityLevel::Appended),
            ],
        ];
        run(&harness, tasks);
    });
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn a_wait_that_is_not_polled_blocks_no_other_task() {
    explore(|| {
        let harness = Harness::new(None);
        let tasks = vec![
            vec![neglect_task(&harness, 0, 1, 2)],
            vec![neglect_task(&harness, 2, 3, 3)],
            vec![
                check_task(&harness, 4, DurabilityLevel::Appended),
                check_task(&harness, 5, DurabilityLevel::Appended),
            ],
        ];
        run(&harness, tasks);
    });
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn after_a_failed_commit_every_wait_ends() {
    explore(|| {
        let harness = Harness::new(Some(2));
        let task = |change, level| -> Task {
            let harness = Arc::clone(&harness);
            Box::pin(async move {
                // `check` either verifies durability or fails, and may fail only after the bad
                // commit.
                let result = harness.check(change, level).await;
                assert!(result.is_ok() || harness.next_seq.load(Ordering::SeqCst) > 2);
            })
        };
        let tasks = vec![
            vec![
                task(0, DurabilityLevel::Appended),
                task(1, DurabilityLevel::Synced),
            ],
            vec![
                task(2, DurabilityLevel::Appended),
                task(3, DurabilityLevel::Appended),
            ],
            vec![
                task(4, DurabilityLevel::Appended),
                cancel_task(&harness, 5, DurabilityLevel::Appended, 1),
            ],
        ];
        run(&harness, tasks);
    });
}
