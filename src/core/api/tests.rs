//! Atomic checks against a model of the owners, whose responses take a turn of the runtime.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{FutureExt, join, join_all};
use parking_lot::Mutex;
use tokio::task::yield_now;

use super::atomic_check::{AtomicRequest, PermitRequest, check_atomic_batch, reserve_atomic};
use super::backend::{KeyBackend, SharedBackend};
use super::handle::ReservationHandle;
use super::outcome::{AtomicError, WireAtomicDecision};
use super::{BoxFuture, DenialHints, coop_yield};
use crate::decision::Decision;
use crate::policy::RawLimit;
use crate::protocol::batch::CheckKind;
use crate::protocol::client::{
    CheckRequest, Namespace, PolicyKey, PolicyRef, Receipt, RequestBody, ResponseBody,
    WireDecision, WireReservation, WireSource,
};
use crate::protocol::error::WireError;
use crate::types::RefundTag;

const TIMEOUT: Duration = Duration::from_secs(600);

type AtomicResult = Result<WireAtomicDecision, AtomicError<WireError>>;

/// A policy's name is its limit, and a denial's retry time in milliseconds. Counts never expire.
#[derive(Default)]
struct Owners {
    state: Mutex<State>,
    hints: DenialHints,
}

#[derive(Default)]
struct State {
    used: BTreeMap<String, u64>,
    /// The estimate of each open reservation.
    open: BTreeMap<u64, u64>,
    /// Requests for these keys fail. With `ResponseLost` they take effect first.
    failing: BTreeMap<&'static str, WireError>,
    /// Whether plain checks get no response.
    checks_hang: bool,
    /// The size of each batch of checks.
    batches: Vec<usize>,
    refunds: usize,
    spawned: usize,
}

impl State {
    fn decide(
        &mut self,
        check: &CheckRequest<'_>,
        kind: CheckKind,
    ) -> Result<WireDecision, WireError> {
        let name = check.target.policy.name();
        let cost = check.cost;
        let limit: u64 = name
            .parse()
            .map_err(|_| WireError::UnknownPolicy { name: name.into() })?;
        if cost > limit {
            return Err(WireError::CostAboveLimit { cost, limit });
        }
        let used = self.used.entry(check.target.key.to_owned()).or_default();
        let allowed = *used + cost <= limit;
        let counted = allowed && kind == CheckKind::Check;
        *used += if counted { cost } else { 0 };
        Ok(WireDecision {
            allowed,
            retry_after_ms: if allowed { 0 } else { limit },
            receipt: counted.then_some(Receipt {
                at_ms: 1,
                tag: RefundTag([0; 4]),
            }),
            window_ms: 60_000,
            ..WireDecision::from(&Decision::allow(limit, limit.saturating_sub(*used)))
        })
    }

    fn execute(&mut self, command: &RequestBody<'_>) -> Result<ResponseBody, WireError> {
        let (id, actual) = match *command {
            RequestBody::Reserve {
                ref check, terms, ..
            } => {
                let decision = self.decide(check, CheckKind::Check)?;
                let reservation = decision.allowed.then_some(terms.id);
                self.open.extend(reservation.map(|id| (id, check.cost)));
                return Ok(ResponseBody::Reserved {
                    decision,
                    reservation: reservation.map(|id| WireReservation { id, ttl_ms: 60_000 }),
                });
            }
            RequestBody::Refund {
                ref target, cost, ..
            } => {
                *self.used.get_mut(target.key).unwrap() -= cost;
                self.refunds += 1;
                return Ok(ResponseBody::Refunded { permits: cost });
            }
            RequestBody::Renew { reservation, .. } => {
                let renewed = self.open.get(&reservation).map(|_| ResponseBody::Done);
                return renewed.ok_or(WireError::UnknownReservation);
            }
            RequestBody::Settle {
                reservation,
                actual,
                ..
            } => (reservation, actual),
            RequestBody::Cancel { reservation, .. } | RequestBody::Rollback { reservation, .. } => {
                (reservation, 0)
            }
            _ => unreachable!(),
        };
        let estimate = self.open.remove(&id).ok_or(WireError::UnknownReservation)?;
        let used = self
            .used
            .get_mut(command.command_target().unwrap().key)
            .unwrap();
        *used = *used - estimate + actual;
        Ok(ResponseBody::Done)
    }

    fn unless_failing<T>(
        &mut self,
        key: &str,
        request: impl FnOnce(&mut Self) -> Result<T, WireError>,
    ) -> Result<T, WireError> {
        match self.failing.get(key).cloned() {
            None => request(self),
            Some(WireError::ResponseLost) => request(self).and(Err(WireError::ResponseLost)),
            Some(error) => Err(error),
        }
    }
}

impl KeyBackend<WireError> for Owners {
    fn decide_batch<'a>(
        &'a self,
        checks: &'a [CheckRequest<'a>],
        kind: CheckKind,
        _: Duration,
    ) -> BoxFuture<'a, Vec<Result<WireDecision, WireError>>> {
        let mut state = self.state.lock();
        if state.checks_hang {
            return Box::pin(std::future::pending());
        }
        if kind == CheckKind::Check {
            state.batches.push(checks.len());
        }
        let results = checks
            .iter()
            .map(|check| state.unless_failing(check.target.key, |state| state.decide(check, kind)))
            .collect();
        Box::pin(yield_now().map(|()| results))
    }

    fn execute<'a>(
        &'a self,
        command: &'a RequestBody<'a>,
        _: Duration,
    ) -> BoxFuture<'a, Result<ResponseBody, WireError>> {
        let key = command.command_target().unwrap().key;
        let result = self
            .state
            .lock()
            .unless_failing(key, |state| state.execute(command));
        Box::pin(yield_now().map(|()| result))
    }

    fn denial_hints(&self) -> &DenialHints {
        &self.hints
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.state.lock().spawned += 1;
        tokio::spawn(task);
    }
}

impl Owners {
    fn with_usage(used: &[(&str, u64)]) -> Arc<Self> {
        let owners = Self::default();
        let used = used.iter().map(|&(key, used)| (key.to_owned(), used));
        owners.state.lock().used.extend(used);
        Arc::new(owners)
    }

    fn shared(self: &Arc<Self>) -> SharedBackend<WireError> {
        Arc::<Self>::clone(self)
    }

    fn used<const N: usize>(&self, keys: [&str; N]) -> [u64; N] {
        keys.map(|key| self.state.lock().used.get(key).copied().unwrap_or(0))
    }

    fn fail(&self, key: &'static str, error: WireError) {
        self.state.lock().failing.insert(key, error);
    }

    async fn batch(self: &Arc<Self>, atomics: &[Vec<CheckRequest<'_>>]) -> Vec<AtomicResult> {
        let atomics: Vec<_> = atomics
            .iter()
            .map(|checks| AtomicRequest {
                checks,
                permits: None,
            })
            .collect();
        let outcomes = check_atomic_batch(self.shared(), &atomics, "", TIMEOUT).await;
        outcomes
            .into_iter()
            .map(|(outcome, _)| outcome.into_result())
            .collect()
    }

    async fn check(self: &Arc<Self>, checks: &[(&str, &str, u64)]) -> AtomicResult {
        self.batch(&[atomic(checks)]).await.remove(0)
    }

    async fn reserve(self: &Arc<Self>, checks: &[(&str, &str, u64)]) -> Option<ReservationHandle> {
        reserve_atomic(self.shared(), &atomic(checks), None, None, TIMEOUT)
            .await
            .1
    }

    /// Waits until no background task holds the backend.
    async fn idle(self: &Arc<Self>) {
        while Arc::strong_count(self) > 1 {
            yield_now().await;
        }
    }
}

fn atomic<'a>(checks: &[(&'a str, &'a str, u64)]) -> Vec<CheckRequest<'a>> {
    let request = |&(policy, key, cost)| CheckRequest::named(policy, key, cost);
    checks.iter().map(request).collect()
}

fn summary(atomic: &WireAtomicDecision) -> Vec<(bool, u64)> {
    let decisions = atomic.decisions.iter();
    decisions
        .map(|decision| (decision.allowed, decision.remaining))
        .collect()
}

#[tokio::test]
async fn allowed_atomic_checks_take_one_batch_and_no_task() {
    let owners = Owners::with_usage(&[]);
    let atomics = vec![atomic(&[("100", "user", 1), ("1000", "address", 2)]); 64];
    for result in owners.batch(&atomics).await {
        assert!(result.unwrap().allowed);
    }
    assert!(owners.check(&[]).await.unwrap().allowed);
    assert_eq!(owners.used(["user", "address"]), [64, 128]);
    let state = owners.state.lock();
    assert_eq!((&state.batches[..], state.spawned), (&[128][..], 0));
}

#[tokio::test]
async fn a_denial_refunds_the_others_and_reports_what_they_have_left() {
    let owners = Owners::with_usage(&[("a", 4), ("b", 5), ("c", 7)]);
    // The second time, the denied key is tried first and the others are only peeked at.
    for _ in 0..2 {
        let checks = [("10", "a", 3), ("5", "b", 1), ("7", "c", 1)];
        let denied = owners.check(&checks).await.unwrap();
        assert_eq!(
            (denied.allowed, denied.retry_after_ms, denied.unrefunded),
            (false, 7, 0)
        );
        assert_eq!(summary(&denied), [(true, 6), (false, 0), (false, 0)]);
        assert!(!denied.decisions[0].is_counted());
        assert_eq!((owners.used(["a"]), owners.state.lock().refunds), ([4], 1));
    }
}

#[tokio::test]
async fn a_flood_of_denied_requests_does_not_touch_the_shared_key() {
    let owners = Owners::with_usage(&[]);
    let flood = [("1000", "address", 1), ("100", "flooder", 1)];
    for _ in 0..100 {
        assert!(owners.check(&flood).await.unwrap().allowed);
    }
    // Fewer permits are left than there are concurrent callers.
    owners.state.lock().used.insert("address".into(), 990);
    let flooders = (0..64).map(|_| async {
        for _ in 0..20 {
            assert!(!owners.check(&flood).await.unwrap().allowed);
        }
    });
    let neighbour = async {
        for _ in 0..10 {
            let checks = [("1000", "address", 1), ("100", "neighbour", 1)];
            assert!(owners.check(&checks).await.unwrap().allowed);
        }
    };
    join(join_all(flooders), neighbour).await;
    assert_eq!(owners.used(["address", "flooder"]), [1000, 100]);
    assert_eq!(owners.state.lock().refunds, 0);
}

#[tokio::test]
async fn a_key_that_is_allowed_again_goes_back_to_one_batch() {
    let owners = Owners::with_usage(&[("a", 10)]);
    let checks = [("10", "a", 1), ("10", "b", 1)];
    assert!(!owners.check(&checks).await.unwrap().allowed);
    owners.state.lock().used.clear();
    for _ in 0..2 {
        assert!(owners.check(&checks).await.unwrap().allowed);
    }
    assert_eq!(owners.state.lock().batches, [2, 1, 1, 2]);
    assert_eq!(owners.used(["a", "b"]), [2, 2]);
}

#[tokio::test]
async fn an_atomic_check_is_not_denied_by_permits_that_another_atomic_check_rolls_back() {
    let owners = Owners::with_usage(&[("flooder", 5), ("address", 98)]);
    let mut atomics = vec![atomic(&[("5", "flooder", 1), ("100", "address", 1)]); 62];
    atomics.push(atomic(&[("5", "neighbour", 1), ("100", "address", 1)]));
    atomics.push(atomic(&[("100", "address", 1)]));
    let results = owners.batch(&atomics).await.into_iter().map(Result::unwrap);
    let allowed: Vec<_> = results.map(|atomic| atomic.allowed).collect();
    assert_eq!(allowed, [vec![false; 62], vec![true; 2]].concat());
    assert_eq!(
        owners.used(["flooder", "neighbour", "address"]),
        [5, 1, 100]
    );
    // Two flooding atomic checks held the address, and the neighbour its own key.
    assert_eq!(owners.state.lock().refunds, 3);
}

#[tokio::test]
async fn atomic_checks_that_displace_each_other_are_decided_one_at_a_time() {
    let owners = Owners::with_usage(&[("b", 5)]);
    // Each atomic check is denied on a key that the other is granted and then refunds.
    let atomics = [
        atomic(&[("10", "a", 6), ("10", "b", 6)]),
        atomic(&[("10", "a", 5), ("10", "b", 1)]),
    ];
    for (result, allowed) in owners.batch(&atomics).await.into_iter().zip([false, true]) {
        assert_eq!(result.unwrap().allowed, allowed);
    }
    assert_eq!(owners.used(["a", "b"]), [5, 6]);
}

#[tokio::test]
async fn atomic_checks_that_keep_displacing_each_other_take_linear_work() {
    let owners = Owners::with_usage(&[]);
    // The fake counts by key alone, so each atomic check is denied by its own second check. The
    // first atomic check holds `shared` meanwhile, and displaces all others.
    let atomics = vec![atomic(&[("1", "shared", 1), ("2", "own", 2), ("3", "own", 2)]); 200];
    let results = owners.batch(&atomics).await;
    assert!(results.into_iter().all(|result| !result.unwrap().allowed));
    let checks: usize = owners.state.lock().batches.iter().sum();
    assert!(checks <= 6 * 3 * atomics.len(), "{checks} checks");
}

#[tokio::test]
async fn duplicates_are_counted_together() {
    let owners = Owners::with_usage(&[]);
    let checks = [("10", "a", 2), ("10", "b", 1), ("10", "a", 5)];
    let allowed = owners.check(&checks).await.unwrap();
    assert_eq!(summary(&allowed), [(true, 3), (true, 9), (true, 3)]);
    let denied = owners.check(&checks).await.unwrap();
    assert_eq!(summary(&denied), [(false, 3), (true, 9), (false, 3)]);
    let never = owners.check(&[("10", "c", 6), ("10", "c", 6)]).await;
    assert_eq!(
        never.unwrap_err().error,
        WireError::CostAboveLimit {
            cost: 12,
            limit: 10
        }
    );
    assert_eq!(owners.used(["a", "b", "c"]), [7, 1, 0]);
}

#[tokio::test]
async fn an_invalid_check_counts_nothing_and_fails_only_its_own_atomic_check() {
    let owners = Owners::with_usage(&[("full", 1)]);
    let inline = |window_ms| {
        CheckRequest::new(
            PolicyKey {
                policy: PolicyRef::Inline {
                    namespace: Namespace::Native,
                    name: "10",
                    limits: vec![RawLimit::window(10, window_ms)],
                },
                key: "c",
            },
            1,
        )
    };
    let atomics = [
        atomic(&[("10", "a", 1), ("1", "full", 1), ("unknown", "a", 1)]),
        atomic(&[("10", "a", 1), ("10", "b", 11)]),
        vec![inline(1000), inline(60_000)],
        atomic(&[("10", "d", 1)]),
    ];
    let results = owners.batch(&atomics).await.into_iter();
    let failed: Vec<_> = results.map(|result| Some(result.err()?.index)).collect();
    assert_eq!(failed, [Some(2), Some(1), Some(1), None]);
    assert_eq!(owners.used(["a", "b", "c", "d"]), [0, 0, 0, 1]);
}

#[tokio::test]
async fn a_denial_beats_an_outage_and_an_outage_says_what_may_be_counted() {
    for (outage, in_doubt) in [(WireError::Unavailable, 0), (WireError::ResponseLost, 3)] {
        let owners = Owners::with_usage(&[("full", 1)]);
        owners.fail("down", outage.clone());
        let failed = owners.check(&[("10", "a", 2), ("10", "down", 3)]).await;
        let expected = AtomicError {
            index: 1,
            error: outage,
            unrefunded: in_doubt,
        };
        assert_eq!(failed, Err(expected));
        assert_eq!(
            owners.used(["a", "down"]),
            [0, in_doubt],
            "never refunded blindly"
        );

        let denied = owners
            .check(&[("10", "down", 3), ("1", "full", 1)])
            .await
            .unwrap();
        assert_eq!((denied.allowed, denied.unrefunded), (false, in_doubt));
        let unknown = &denied.decisions[0];
        assert!(unknown.allowed && unknown.source == WireSource::Degraded);
    }
}

#[tokio::test]
async fn a_refund_whose_response_is_lost_is_reported_and_not_repeated() {
    let owners = Owners::with_usage(&[("a", 5), ("full", 1)]);
    let mut call = Box::pin(owners.check(&[("10", "a", 2), ("1", "full", 1)]));
    assert!((&mut call).now_or_never().is_none());
    owners.fail("a", WireError::ResponseLost);
    assert_eq!(call.await.unwrap().unrefunded, 2);
    owners.idle().await;
    assert_eq!(owners.used(["a"]), [5]);
}

#[tokio::test]
async fn a_call_that_is_dropped_at_any_point_still_counts_all_or_none() {
    for polls in 1..=2 {
        for (limit, expected) in [("1", [0, 1]), ("5", [2, 2])] {
            let owners = Owners::with_usage(&[("b", 1)]);
            let checks = [("10", "a", 2), (limit, "b", 1)];
            let mut call = Box::pin(owners.check(&checks));
            let _finished = (0..polls).any(|_| (&mut call).now_or_never().is_some());
            drop(call);
            owners.idle().await;
            assert_eq!(owners.used(["a", "b"]), expected, "{polls} polls");
        }
    }
}

#[tokio::test]
async fn a_reservation_that_is_denied_lost_or_abandoned_leaves_nothing_open() {
    let owners = Owners::with_usage(&[("full", 1)]);
    assert_eq!(
        owners.reserve(&[("10", "a", 2), ("1", "full", 1)]).await,
        None
    );
    let abandoned = owners
        .reserve(&[("10", "a", 2), ("10", "b", 1)])
        .now_or_never();
    assert_eq!(abandoned, None);
    owners.idle().await;
    owners.fail("b", WireError::ResponseLost);
    assert_eq!(
        owners.reserve(&[("10", "a", 2), ("10", "b", 1)]).await,
        None
    );
    assert_eq!(owners.used(["a", "b"]), [0, 0]);
    assert!(owners.state.lock().open.is_empty());
}

#[tokio::test]
async fn a_retry_settles_the_parts_that_are_still_open() {
    let owners = Owners::with_usage(&[]);
    let checks = [("100", "a", 10), ("100", "b", 20), ("100", "a", 30)];
    let handle = owners.reserve(&checks).await.unwrap();
    let settle = async |costs: &[u64]| handle.settle(&*owners, costs, TIMEOUT).await;
    assert!(matches!(
        settle(&[1, 2]).await,
        Err(WireError::Malformed { .. })
    ));
    assert_eq!(handle.renew(&*owners, TIMEOUT).await, Ok(()));
    assert_eq!(owners.used(["a", "b"]), [40, 20]);

    owners.fail("b", WireError::Unavailable);
    assert_eq!(
        handle.renew(&*owners, TIMEOUT).await,
        Err(WireError::Unavailable)
    );
    assert_eq!(settle(&[1, 25, 3]).await, Err(WireError::Unavailable));
    assert_eq!(owners.used(["a", "b"]), [4, 20]);

    owners.state.lock().failing.clear();
    let unknown = Err(WireError::UnknownReservation);
    assert_eq!(handle.renew(&*owners, TIMEOUT).await, unknown);
    assert_eq!(settle(&[1, 25, 3]).await, Ok(()));
    assert_eq!(settle(&[0, 0, 0]).await, unknown);
    assert_eq!(handle.cancel(&*owners, TIMEOUT).await, unknown);
    assert_eq!(owners.used(["a", "b"]), [4, 25]);
}

#[tokio::test]
async fn coop_yield_yields_once_even_if_the_task_never_does() {
    let mut yields = 0;
    for _ in 0..300 {
        let mut future = pin!(coop_yield());
        if future.as_mut().now_or_never().is_none() {
            yields += 1;
            assert_eq!(future.now_or_never(), Some(()));
        }
    }
    assert!(yields > 0);
}

#[tokio::test(start_paused = true)]
async fn a_denied_request_frees_its_permit_while_another_of_its_batch_hangs() {
    let owners = Owners::with_usage(&[("full", 1)]);
    owners.state.lock().checks_hang = true;
    let denied = AtomicRequest {
        checks: &["job", "full"].map(|key| CheckRequest::named("1", key, 1)),
        permits: Some(PermitRequest {
            id: Some("a"),
            is_expected: true,
        }),
    };
    let hanging = AtomicRequest {
        checks: &[CheckRequest::named("1", "other", 1)],
        permits: None,
    };
    let requests = [denied, hanging];
    let batch = check_atomic_batch(owners.shared(), &requests, "", TIMEOUT);
    tokio::time::timeout(TIMEOUT / 10, batch).await.unwrap_err();
    assert_eq!(owners.state.lock().used.get("job"), Some(&0));
}
