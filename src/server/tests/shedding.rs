//! What an overloaded worker refuses, and what it does not. The simulator tests how much.

use ratelimit_core::protocol::client::{WaitContext, WaitRequest};
use ratelimit_core::protocol::error::WireError;
use ratelimit_engine::{CheckMode, CheckResult};

use super::*;
use crate::dispatch::activity::Frontend;
use crate::dispatch::poll_once;

const TIMEOUT: Duration = Duration::from_secs(1);
const OVERLOADED: WireError = WireError::Overloaded { retry_ms: 3000 };
const KEY_OVERLOADED: WireError = WireError::KeyOverloaded { retry_ms: 3000 };

/// A worker that has decided a flood of the key `hot`, and whose marker never gets its turn.
async fn flooded_worker() -> (Arc<FakeBackend>, Dispatcher) {
    let backend = FakeBackend::granting("free");
    let clock = || MonoTime::from_ns(NOW_MS.get() * 1_000_000);
    let dispatcher = Dispatcher::new(Arc::clone(&backend), ServerLimits::default(), clock);
    poll_once(dispatcher.clone().run_marker(0)).await;

    let results = decide(&dispatcher, &["hot"; 1000]).await;
    assert!(results.iter().all(Result::is_ok));
    (backend, dispatcher)
}

async fn overloaded_worker() -> (Arc<FakeBackend>, Dispatcher) {
    let worker = flooded_worker().await;
    advance_ms(300);
    worker
}

fn checks_of(keys: &[&'static str]) -> Vec<CheckRequest<'static>> {
    keys.iter().map(|key| single_check("free", key)).collect()
}

async fn decide(dispatcher: &Dispatcher, keys: &[&'static str]) -> Vec<CheckResult> {
    let checks = checks_of(keys);
    let results = dispatcher.decide(&checks, CheckMode::Consume, TIMEOUT);
    results.await
}

#[tokio::test]
async fn a_shed_check_is_not_started_and_a_hot_key_gets_an_error_of_its_own() {
    let (backend, dispatcher) = overloaded_worker().await;
    let results = decide(&dispatcher, &["other", "hot"]).await;
    assert_eq!(results, [Err(OVERLOADED), Err(KEY_OVERLOADED)]);

    assert_eq!(backend.batches.lock().len(), 1, "only the flood");
    assert_eq!(backend.overloads(), 2);
    let latencies = dispatcher.recorder().activity().latencies(Frontend::Quic);
    assert_eq!(latencies.counts.iter().sum::<u64>(), 1, "only the flood");
}

#[tokio::test]
async fn a_check_with_enough_time_is_not_shed_by_one_long_round() {
    let (_backend, dispatcher) = overloaded_worker().await;
    let checks = checks_of(&["other"]);
    let results = dispatcher.decide(&checks, CheckMode::Consume, 10 * TIMEOUT);
    assert!(results.await[0].is_ok());
}

#[tokio::test]
async fn an_atomic_check_is_shed_as_a_whole_and_does_not_fail_open_with_a_hot_key() {
    let (_backend, dispatcher) = overloaded_worker().await;
    for (keys, error) in [(["a", "b"], OVERLOADED), (["a", "hot"], KEY_OVERLOADED)] {
        let results = dispatcher.check_atomic(&checks_of(&keys), TIMEOUT).await;
        assert_eq!(results, [Err(error.clone()), Err(error)]);
    }
}

#[tokio::test]
async fn new_work_is_shed_but_work_that_has_begun_is_not() {
    let (_backend, dispatcher) = overloaded_worker().await;
    let check = || single_check("free", "hot");
    let lease = RequestBody::Lease {
        check: check(),
        want: 2,
    };
    let waiter = RequestBody::Wait {
        request: WaitRequest {
            check: check(),
            wait_ms: 1000,
            reservation: None,
            caller: None,
        },
        context: WaitContext::NEW,
    };
    let cancel = RequestBody::Cancel {
        target: check().target,
        reservation: 1,
    };

    for (command, expected) in [
        (lease, Some(KEY_OVERLOADED)),
        (waiter, Some(KEY_OVERLOADED)),
        (cancel, None),
        (RequestBody::Charge(check()), None),
    ] {
        let response = dispatcher.command(&command, TIMEOUT).await;
        assert_eq!(response.into_error(), expected, "{command:?}");
    }
}

#[tokio::test]
async fn a_hot_key_does_not_fail_open_at_the_ceiling_either() {
    let (_backend, dispatcher) = flooded_worker().await;
    let ceiling = dispatcher.limits().max_total_in_flight;
    let _permit = dispatcher.admission().track_in_flight(ceiling);
    let results = decide(&dispatcher, &["other", "hot"]).await;
    let retry_ms = 20;
    let errors = [
        WireError::Overloaded { retry_ms },
        WireError::KeyOverloaded { retry_ms },
    ];
    assert_eq!(results, errors.map(Err));
}

#[tokio::test]
async fn one_release_admits_all_waiting_requests_that_fit() {
    let (_backend, dispatcher) = flooded_worker().await;
    let dispatcher = dispatcher.for_frontend(Frontend::Http);
    let ceiling = dispatcher.limits().max_total_in_flight;
    let permit = dispatcher.admission().track_in_flight(ceiling);

    // With the clock paused, a request that is not woken times out at once.
    tokio::time::pause();
    let waiting = futures_util::future::join_all([["a"], ["b"], ["c"]].map(|keys| {
        let dispatcher = &dispatcher;
        async move { decide(dispatcher, &keys).await }
    }));
    let (results, ()) = futures_util::future::join(waiting, async { drop(permit) }).await;
    assert!(results.iter().flatten().all(Result::is_ok), "{results:?}");
}
