//! Group commit under `shuttle`: many schedules of threads that decide, commit, sync and give up.
//!
//! The journal and the sync thread are models. The real [`Table`] decides, marks its stripes, gives
//! out tickets and packs commits, and who waits and whose turn it is are the real [`GroupCommit`]. A
//! schedule in which somebody waits for ever ends as a deadlock.
//!
//! Each of these changes of the table's order was tried and is found: the ticket read before the
//! stripe is locked; the ticket read before the stripe is marked; the marks read before the number
//! is raised; a stripe's mark cleared after it was swept.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;

use shuttle::sync::atomic::{AtomicU64, Ordering};
use shuttle::sync::{Condvar, Mutex};
use shuttle::{future, thread};

use crate::algorithm::layout::{LayoutId, WindowLayout};
use crate::policy::{Limit, Limits};
use crate::storage::fail_stop::StorageFailed;
use crate::storage::group_commit::{GroupCommit, Leader, Places};
use crate::table::slot_clocks::SlotClocks;
use crate::table::{CheckOutcome, KeyQuery, Table, TableCapacity, commit_record};
use crate::types::{DurabilityLevel, Epoch, NodeId, ShuttleMutex, Slot, SlotTime, StateId};

/// All that is decided is decided at this time, so that a state has one bucket.
const NOW: SlotTime = SlotTime::from_ms(1000);

/// More than is ever asked for.
const PERMITS: u64 = 1000;

/// Slots of three stripes, two of which share a word of the bitmap.
const SLOTS: [u16; 3] = [3, 16, 3000];

/// A state and its permits, by what a decision counted or a commit wrote.
type Count = (StateId, u64);

/// Changes are dirty, then appended, then synced.
struct World {
    table: Table,
    limits: Limits,
    shape: LayoutId,
    /// What the commits wrote, in order.
    journal: Mutex<Vec<Count>>,
    /// The next commit, as far as is known outside of the table.
    commits: AtomicU64,
    synced: Mutex<usize>,
    tickets: GroupCommit<ShuttleMutex<Places>>,
    calls: Arc<Calls>,
    fail_commit: Option<u64>,
}

/// What the sync thread is told.
#[derive(Default)]
struct Calls {
    pending: Mutex<(bool, bool)>,
    called: Condvar,
}

impl Calls {
    fn ask(&self) {
        self.pending.lock().unwrap().0 = true;
        self.called.notify_one();
    }

    fn stop(&self) {
        self.pending.lock().unwrap().1 = true;
        self.called.notify_one();
    }

    /// Waits for a call; false when told to stop.
    fn next(&self) -> bool {
        let mut pending = self.pending.lock().unwrap();
        while *pending == (false, false) {
            pending = self.called.wait(pending).unwrap();
        }
        let stopped = pending.1;
        pending.0 = false;
        !stopped
    }
}

impl World {
    fn new(fail_commit: Option<u64>) -> Arc<Self> {
        let calls = Arc::new(Calls::default());
        let ask = Arc::clone(&calls);
        let limits = Limits::new(vec![Limit::from_millis(PERMITS, 60_000).unwrap()]).unwrap();
        let table = table();
        let shape = table
            .layouts
            .intern(WindowLayout::from_limits(&limits))
            .unwrap();
        Arc::new(Self {
            table,
            limits,
            shape,
            journal: Mutex::default(),
            commits: AtomicU64::new(1),
            synced: Mutex::default(),
            tickets: GroupCommit::new(0, Box::new(move || ask.ask())),
            calls,
            fail_commit,
        })
    }

    /// Has the table count `change`; the state's count with it, and the ticket.
    fn decide(&self, change: u64) -> (Count, u64) {
        let id = state_of(change);
        let asked = KeyQuery {
            id,
            limits: &self.limits,
            layout: self.shape,
            cost: 1,
            journaled: true,
            absent_at: None,
        };
        let outcome = match self.table.check_fast_path(NOW, &asked) {
            Some(outcome) => outcome,
            None => self.table.check(NOW, &asked),
        };
        let CheckOutcome::Decided {
            verdict,
            commit_seq: Some(ticket),
            ..
        } = outcome
        else {
            panic!("{outcome:?}");
        };
        ((id, PERMITS - verdict.remaining), ticket)
    }

    fn commit(&self, turn: Leader<'_, ShuttleMutex<Places>>) -> Result<(), StorageFailed> {
        let mut record = Vec::new();
        let taken = self.table.take_commit(NOW, &mut record);
        self.commits.store(taken.seq + 1, Ordering::SeqCst);
        if self.fail_commit.is_some_and(|first| taken.seq >= first) {
            self.tickets.close();
            return Err(StorageFailed);
        }
        let mut journal = self.journal.lock().unwrap();
        let read = commit_record::for_each_entry(&record, |entry| {
            let permits = entry.state.buckets.list(0).iter();
            journal.push((entry.id, permits.map(|bucket| bucket.permits).sum()));
        });
        drop(journal);
        assert_eq!(read.unwrap().seq, taken.seq);
        turn.end(taken.seq);
        Ok(())
    }

    fn sync_until_stopped(&self) {
        while self.calls.next() {
            let committed = self.tickets.committed();
            let length = self.journal.lock().unwrap().len();
            *self.synced.lock().unwrap() = length;
            self.tickets.publish_synced(committed);
        }
    }

    async fn kept(&self, ticket: u64, goal: DurabilityLevel) -> Result<(), StorageFailed> {
        self.tickets
            .kept(ticket, goal, |turn| self.commit(turn))
            .await
    }

    /// Decides `change`, waits for it, and demands that it is kept once the wait is over.
    async fn check(&self, change: u64, goal: DurabilityLevel) -> Result<(), StorageFailed> {
        let ((id, count), ticket) = self.decide(change);
        self.kept(ticket, goal).await?;
        let length = match goal {
            DurabilityLevel::Appended => usize::MAX,
            DurabilityLevel::Synced => *self.synced.lock().unwrap(),
        };
        let journal = self.journal.lock().unwrap();
        let mut kept = journal.iter().take(length);
        let kept = kept.any(|&(of, permits)| of == id && permits >= count);
        assert!(
            kept,
            "answer {change} was released before its change was kept for {goal:?}"
        );
        Ok(())
    }

    /// Decides `change`, has all committed, and demands that this is.
    async fn check_all(&self, change: u64) {
        let (_, ticket) = self.decide(change);
        let all = self.tickets.all_committed(|turn| self.commit(turn));
        all.await.unwrap();
        assert!(self.tickets.is_reached(ticket, DurabilityLevel::Appended));
    }

    /// Decides `change`, looks at the wait `looks` times, and goes away.
    async fn give_up(&self, change: u64, goal: DurabilityLevel, looks: usize) {
        let (_, ticket) = self.decide(change);
        look(&mut Box::pin(self.kept(ticket, goal)), looks).await;
    }

    /// Decides `change`, looks at the wait `looks` times, and again only once `other` is kept.
    async fn rest(&self, change: u64, other: u64, looks: usize) {
        let (_, ticket) = self.decide(change);
        let mut kept = Box::pin(self.kept(ticket, DurabilityLevel::Appended));
        let is_over = look(&mut kept, looks).await;
        self.check(other, DurabilityLevel::Appended).await.unwrap();
        if !is_over {
            kept.await.unwrap();
        }
    }
}

/// Looks at a wait so many times, or until it is over; whether it is.
async fn look<T>(kept: &mut Pin<Box<impl Future<Output = T>>>, looks: usize) -> bool {
    for _ in 0..looks {
        if poll_fn(|cx| Poll::Ready(kept.as_mut().poll(cx).is_ready())).await {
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
        can_evict: true,
    };
    let table = Table::new(capacity, 1, NodeId(1), Arc::new(SlotClocks::default()));
    let epoch = Epoch {
        counter: 1,
        node: NodeId(1),
    };
    for slot in SLOTS.map(|number| Slot::new(number).unwrap()) {
        table.load_without_manifest(slot);
        table.serve_standalone(slot, epoch);
    }
    table
}

/// The state that a change counts in: two of each three changes have one of their own.
fn state_of(change: u64) -> StateId {
    let slot = SLOTS[usize::try_from(change).unwrap() % SLOTS.len()];
    let first = StateId::first_in_slot(Slot::new(slot).unwrap());
    StateId(first.0 + u128::from(change % 2))
}

/// Runs `tasks` on two threads of their own, or more, and the sync thread beside them.
fn run<F>(world: &Arc<World>, tasks: Vec<Vec<F>>)
where
    F: Future<Output = ()> + Send + 'static,
{
    let syncer = {
        let world = Arc::clone(world);
        thread::spawn(move || world.sync_until_stopped())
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
    world.calls.stop();
    syncer.join().unwrap();
}

type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

fn checks(world: &Arc<World>, change: u64, goal: DurabilityLevel) -> Task {
    let world = Arc::clone(world);
    Box::pin(async move { world.check(change, goal).await.unwrap() })
}

fn checks_all(world: &Arc<World>, change: u64) -> Task {
    let world = Arc::clone(world);
    Box::pin(async move { world.check_all(change).await })
}

fn gives_up(world: &Arc<World>, change: u64, goal: DurabilityLevel, looks: usize) -> Task {
    let world = Arc::clone(world);
    Box::pin(async move { world.give_up(change, goal, looks).await })
}

fn rests(world: &Arc<World>, change: u64, other: u64, looks: usize) -> Task {
    let world = Arc::clone(world);
    Box::pin(async move { world.rest(change, other, looks).await })
}

fn explore(scenario: impl Fn() + Send + Sync + Clone + 'static) {
    shuttle::check_random(scenario.clone(), 3000);
    shuttle::check_pct(scenario, 3000, 3);
}

#[test]
fn no_answer_is_released_before_its_change_is_kept_and_nobody_waits_for_ever() {
    explore(|| {
        let world = World::new(None);
        let tasks = vec![
            vec![
                checks(&world, 0, DurabilityLevel::Appended),
                checks(&world, 1, DurabilityLevel::Synced),
            ],
            vec![
                checks(&world, 2, DurabilityLevel::Appended),
                checks(&world, 3, DurabilityLevel::Appended),
            ],
            vec![
                checks(&world, 4, DurabilityLevel::Synced),
                checks_all(&world, 5),
            ],
        ];
        run(&world, tasks);
    });
}

#[test]
fn waits_that_are_given_up_strand_nobody() {
    explore(|| {
        let world = World::new(None);
        let tasks = vec![
            vec![
                gives_up(&world, 0, DurabilityLevel::Appended, 1),
                checks(&world, 1, DurabilityLevel::Appended),
            ],
            vec![
                gives_up(&world, 2, DurabilityLevel::Synced, 2),
                checks(&world, 3, DurabilityLevel::Synced),
            ],
            vec![
                gives_up(&world, 4, DurabilityLevel::Appended, 3),
                checks(&world, 5, DurabilityLevel::Appended),
            ],
        ];
        run(&world, tasks);
    });
}

#[test]
fn a_wait_that_rests_holds_nobody_up() {
    explore(|| {
        let world = World::new(None);
        let tasks = vec![
            vec![rests(&world, 0, 1, 2)],
            vec![rests(&world, 2, 3, 3)],
            vec![
                checks(&world, 4, DurabilityLevel::Appended),
                checks(&world, 5, DurabilityLevel::Appended),
            ],
        ];
        run(&world, tasks);
    });
}

#[test]
fn after_a_failed_commit_every_wait_ends() {
    explore(|| {
        let world = World::new(Some(2));
        let task = |change, goal| -> Task {
            let world = Arc::clone(&world);
            Box::pin(async move {
                // Either it was kept, which `check` demands, or it failed.
                let ended = world.check(change, goal).await;
                assert!(ended.is_ok() || world.commits.load(Ordering::SeqCst) > 2);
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
                gives_up(&world, 5, DurabilityLevel::Appended, 1),
            ],
        ];
        run(&world, tasks);
    });
}
