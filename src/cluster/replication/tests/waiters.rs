//! Who waits, under `shuttle`: many schedules of waits, watermarks and waits that are given up. A
//! schedule in which somebody waits for ever ends as a deadlock.

use std::future::{Future, poll_fn};
use std::sync::Arc;
use std::task::Poll;

use shuttle::{future, thread};

use crate::cluster::replication::{Queue, Waiters, Watermarks};
use crate::types::{DurabilityLevel, ShuttleMutex};

type Shared = Arc<Waiters<ShuttleMutex<Queue>>>;

async fn waits(waiters: Shared, ticket: u64, goal: DurabilityLevel) {
    waiters.reached(ticket, goal).await;
    assert!(waiters.marks().get(goal) >= ticket, "released too early");
}

/// Looks at the wait once or twice, and goes away.
async fn gives_up(waiters: Shared, ticket: u64, looks: usize) {
    let mut reached = Box::pin(waiters.reached(ticket, DurabilityLevel::Appended));
    for _ in 0..looks {
        poll_fn(|cx| Poll::Ready(reached.as_mut().poll(cx).is_ready())).await;
        future::yield_now().await;
    }
}

fn explore(scenario: impl Fn() + Send + Sync + Clone + 'static) {
    shuttle::check_random(scenario.clone(), 2000);
    shuttle::check_pct(scenario, 2000, 3);
}

#[test]
fn every_wait_ends_once_its_mark_is_reached_and_none_before() {
    explore(|| {
        let waiters: Shared = Arc::new(Waiters::new());
        let tasks = [
            (1, DurabilityLevel::Appended),
            (2, DurabilityLevel::Synced),
            (2, DurabilityLevel::Appended),
            (3, DurabilityLevel::Appended),
        ];
        let threads = tasks.map(|(ticket, goal)| {
            let waiters = Arc::clone(&waiters);
            thread::spawn(move || {
                let other = future::spawn(gives_up(Arc::clone(&waiters), ticket, 2));
                future::block_on(waits(waiters, ticket, goal));
                future::block_on(other).unwrap();
            })
        });
        let publishers = [(2, 1), (1, 0), (3, 3)].map(|(appended, synced)| {
            let waiters = Arc::clone(&waiters);
            thread::spawn(move || waiters.publish(Watermarks { appended, synced }, &mut Vec::new()))
        });
        for it in publishers {
            it.join().unwrap();
        }
        for it in threads {
            it.join().unwrap();
        }
        assert!(
            !waiters.is_waited_for(DurabilityLevel::Appended)
                && !waiters.is_waited_for(DurabilityLevel::Synced)
        );
    });
}
