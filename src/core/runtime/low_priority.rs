//! The tasks that serve clients, and so must not hold up a thread's other work.
//!
//! tokio has no priorities, and its queue is first in, first out. Behind 10,000 ready connections, a
//! replica's acknowledgement or a ping would wait for half a second at each of its steps. But a
//! [`LocalSet`] has a queue of its own, which gets a *turn* only between the ordinary tasks.
//!
//! tokio ends a turn after 61 tasks, however long they take. If each reads 256 pipelined checks, and
//! the node has a small share of a core, its peers would hear nothing from it for seconds. So a turn
//! also ends after [`MAX_TURN`].
#![expect(
    clippy::disallowed_methods,
    reason = "the node's clock belongs to the engine crate"
)]

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt as _, pending, poll};
use tokio::runtime::Runtime;
use tokio::sync::Mutex;
use tokio::task::{JoinSet, LocalSet, yield_now};
use tokio::time::Instant;

/// A packet can wait for two turns, one before the socket is polled and one after. A ping and its
/// reply can therefore be delayed by four turns, or 40 ms, which is far below a ping's timeout.
const MAX_TURN: Duration = Duration::from_millis(10);

thread_local! {
    /// Set while the thread is in [`block_on`].
    static QUEUE: RefCell<Option<Queue>> = const { RefCell::new(None) };

    /// `None` unless a task has run in the current turn.
    static TURN_ENDS_AT: Cell<Option<Instant>> = const { Cell::new(None) };
}

#[derive(Clone, Default)]
struct Queue {
    tasks: Rc<LocalSet>,
    /// Held by the task that is running, or that will be the first of the next turn. The lock is
    /// fair, so the tasks that miss a turn keep their order.
    head: Rc<Mutex<()>>,
}

/// Runs `main` on `runtime`, together with the tasks of low priority that it spawns.
pub(super) fn block_on(runtime: &Runtime, main: impl Future<Output = ()>) {
    let queue = Queue::default();
    QUEUE.set(Some(queue.clone()));
    // A `LocalSet` polls its main future whenever one of its tasks is woken. On a worker, that would
    // poll every accept loop before each check. This wrapper polls `main` only if `main` was woken.
    let mut main = FuturesUnordered::from_iter([main]);
    runtime.block_on(async {
        let mut turns = pin!(queue.tasks.run_until(main.next()));
        poll_fn(|cx| {
            let poll = turns.as_mut().poll(cx);
            TURN_ENDS_AT.set(None);
            poll
        })
        .await
    });

    // The destructors of unfinished tasks may need the runtime.
    let _guard = runtime.enter();
    QUEUE.set(None);
    drop(queue);
}

/// Spawns a task that serves a client. It runs only in short turns between the ordinary tasks.
///
/// Outside a [`Thread`](super::Thread), and in the simulator, this spawns an ordinary task.
pub fn spawn_low_priority<T: Send + 'static>(
    tasks: &mut JoinSet<T>,
    task: impl Future<Output = T> + Send + 'static,
) {
    match QUEUE.with_borrow(Option::clone) {
        Some(queue) => tasks.spawn_local_on(run_in_turns(queue.head, Box::pin(task)), &queue.tasks),
        None => tasks.spawn(task),
    };
}

/// Lets a task of [low priority](spawn_low_priority) make way if it has used up the turn. A loop
/// needs this if a client can keep it busy without a pause. In any other task, it does nothing.
pub async fn yield_if_turn_is_over() {
    if is_turn_over() {
        yield_now().await;
    }
}

/// `task` is boxed because this future would otherwise have room for two copies of it.
async fn run_in_turns<T>(head: Rc<Mutex<()>>, mut task: Pin<Box<impl Future<Output = T>>>) -> T {
    loop {
        let guard = head.lock().await;
        while is_turn_over() {
            yield_now().await;
        }
        if TURN_ENDS_AT.get().is_none() {
            TURN_ENDS_AT.set(Some(Instant::now() + MAX_TURN));
        }
        if let Poll::Ready(output) = poll!(&mut task) {
            return output;
        }
        drop(guard);
        // Until `task` is woken.
        pending!();
    }
}

fn is_turn_over() -> bool {
    TURN_ENDS_AT.get().is_some_and(|end| Instant::now() >= end)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::FutureExt as _;
    use tokio::runtime::Builder;
    use tokio::time::{advance, sleep};

    use super::*;

    /// What a pipeline of checks takes on a small node.
    const STEP: Duration = Duration::from_millis(4);

    fn run_with_paused_time(main: impl Future<Output = ()>) {
        let mut builder = Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).build().unwrap();
        block_on(&runtime, main);
    }

    /// Uses up time without yielding.
    fn work(time: Duration) {
        advance(time).now_or_never();
    }

    /// Returns the longest delay of an ordinary task's timer while `clients` run.
    async fn longest_delay(clients: JoinSet<()>) -> Duration {
        let longest = Arc::new(parking_lot::Mutex::new(Duration::ZERO));
        let shared = Arc::clone(&longest);
        let start = Instant::now();
        let interval = Duration::from_millis(1);
        tokio::spawn(async move {
            let mut previous = start;
            loop {
                sleep(interval).await;
                let mut longest = shared.lock();
                *longest = longest.max(previous.elapsed());
                previous = Instant::now();
            }
        });
        clients.join_all().await;
        sleep(MAX_TURN).await;
        *longest.lock()
    }

    #[test]
    fn many_slow_clients_delay_an_ordinary_task_by_only_a_few_turns() {
        run_with_paused_time(async {
            let mut clients = JoinSet::new();
            for _ in 0..200 {
                spawn_low_priority(&mut clients, async { work(STEP) });
            }
            let delay = longest_delay(clients).await;
            assert!((STEP..4 * MAX_TURN).contains(&delay), "{delay:?}");
        });
    }

    #[test]
    fn a_client_that_never_pauses_delays_an_ordinary_task_by_only_a_few_turns() {
        run_with_paused_time(async {
            let mut clients = JoinSet::new();
            spawn_low_priority(&mut clients, async {
                for _ in 0..200 {
                    yield_if_turn_is_over().await;
                    work(STEP);
                }
            });
            let delay = longest_delay(clients).await;
            assert!((STEP..4 * MAX_TURN).contains(&delay), "{delay:?}");
        });
    }

    #[test]
    fn clients_that_miss_a_turn_keep_their_order_even_if_the_first_is_aborted() {
        run_with_paused_time(async {
            let order = Arc::new(parking_lot::Mutex::new(Vec::new()));
            let mut aborted = JoinSet::new();
            let mut clients = JoinSet::new();
            for number in 0..200 {
                let order = Arc::clone(&order);
                let tasks = if number == 1 {
                    &mut aborted
                } else {
                    &mut clients
                };
                spawn_low_priority(tasks, async move {
                    work(MAX_TURN);
                    order.lock().push(number);
                });
            }
            clients.join_next().await;
            drop(aborted);
            clients.join_all().await;
            let expected: Vec<_> = (0..200).filter(|&number| number != 1).collect();
            assert_eq!(*order.lock(), expected);
        });
    }
}
