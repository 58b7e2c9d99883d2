//! Atomic checks and reservations that wait for their turn.
//!
//! Waiting for one key after another would not do. The first grant ages while the call waits for
//! the second, and calls that were granted seconds apart then go ahead together. So a waiter takes
//! all of its grants within a few round trips, or gives them back:
//!
//! 1. It tries every key that it does not hold, without waiting.
//! 2. If a key refuses, it joins that key's queue, and rolls back the others.
//! 3. When it is granted there, it goes on with step 1.
//!
//! Each request says how long the call has waited, and yields only to calls that have waited
//! longer. So a call keeps its rank from queue to queue.
//!
//! That alone does not prevent starvation. If two keys are each kept busy by callers that do not
//! need the other, whichever key the call has just left is full again when it returns. So a call
//! that has moved often leaves a *placeholder* in the queues in which it has stood. That takes no
//! permits, but younger waiters do not pass it, so there is room when the call comes back.

use std::pin::pin;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, FutureExt, join, join_all, select};
use tokio::sync::{oneshot, watch};

use super::part::{Counted, Part};
use super::{AtomicCall, AtomicCheck};
use crate::api::backend::{BackendError, SharedBackend, send};
use crate::api::handle::ReservationHandle;
use crate::api::outcome::AtomicOutcome;
use crate::api::target::OwnedCheck;
use crate::protocol::call;
use crate::protocol::client::{CheckRequest, MAX_WAIT_MS, WaitContext, WaitRequest, WaiterKind};
use crate::types::Backoff;

/// How long a grant is kept while other keys have not answered, as in a failover. Then it is rolled
/// back, and later asked for again. The bound doubles each time, so that a distant caller gets
/// through.
const MAX_GRANT_AGE: Duration = Duration::from_millis(100);

/// How long a waiter that joins a queue puts off its rollback. It grows with each move.
///
/// Suppose that two keys have one permit each. A holds the first and needs the second, and B the
/// other way round. If both rolled back at once, they would swap queues and collide again. With a
/// random delay, one rolls back first, and the other gets both permits. In the simulator, with two
/// scarce keys, a call then takes 6 requests instead of 23.
const ROLLBACK_DELAY: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(32));

/// A call that changes queues this often in a row, without a real wait in any, backs off.
///
/// It may be in its own way: two addresses of one IPv6 network share their counts.
const MAX_QUICK_MOVES: u32 = 8;

const MOVE_BACKOFF: Backoff = Backoff::up_to(Duration::from_secs(10));

/// How often a call changes queues before it leaves placeholders. A placeholder can leave permits
/// unused, and most calls get through without one.
const MOVES_WITHOUT_PLACEHOLDERS: u32 = 4;

/// A placeholder lasts at most the time that its call has waited, divided by this. That bounds the
/// permits that go unused, and ends any deadlock between placeholders.
const PLACEHOLDER_TIME_DIVISOR: u32 = 4;

/// A placeholder also lasts no more than twice as long as its call last waited in that queue, or
/// than this if that is longer. So a key that is quick to get is never held up for long.
const SHORT_PLACEHOLDER: Duration = Duration::from_secs(2);

/// A placeholder ranks this much behind its call. An owner infers ranks from when requests arrive,
/// so a slow request of the call would otherwise queue behind the call's own placeholder.
const PLACEHOLDER_LAG: Duration = Duration::from_millis(100);

/// The times of a call that waits.
#[derive(Debug, Clone, Copy)]
pub struct WaitTimes {
    /// How long it may wait from now on. It is capped at a day.
    pub max_wait: Duration,
    /// How long it has waited before, which affects only its rank.
    pub waited: Duration,
    /// The ordinary timeout, which comes on top of `max_wait`.
    pub timeout: Duration,
}

/// Counts all of `checks` when their turn comes, or none.
///
/// If the future is dropped, the waiter leaves its queue, and what it holds is rolled back.
pub async fn check_waiting<E: BackendError>(
    backend: SharedBackend<E>,
    checks: &[CheckRequest<'_>],
    times: WaitTimes,
) -> AtomicOutcome<E> {
    let mut atomic = match AtomicCheck::new(checks) {
        Ok(atomic) => atomic,
        Err(rejected) => return rejected,
    };
    WaitingCall::new(&backend, times).decide(&mut atomic).await;
    atomic.outcome()
}

/// Like [`check_waiting`], but reserves, as [`reserve_atomic`](super::reserve_atomic) does.
pub async fn reserve_waiting<E: BackendError>(
    backend: SharedBackend<E>,
    checks: &[CheckRequest<'_>],
    ttl: Option<Duration>,
    id: Option<&str>,
    times: WaitTimes,
) -> (AtomicOutcome<E>, Option<ReservationHandle>) {
    let mut atomic = match AtomicCheck::new(checks) {
        Ok(atomic) => atomic.into_reservation(ttl, id),
        Err(rejected) => return (rejected, None),
    };
    let waiting = WaitingCall::new(&backend, times);
    waiting.decide(&mut atomic).await;
    waiting.call.finish_reservation(atomic)
}

struct WaitingCall<E> {
    call: AtomicCall<E>,
    /// As it was when `call` started. Each request sets its own kind.
    context: WaitContext,
}

impl<E: BackendError> WaitingCall<E> {
    fn new(backend: &SharedBackend<E>, times: WaitTimes) -> Self {
        let call = AtomicCall {
            max_wait: times
                .max_wait
                .min(Duration::from_millis(MAX_WAIT_MS.into())),
            ..AtomicCall::new(backend, times.timeout)
        };
        let context = WaitContext::NEW.after(times.waited);
        Self { call, context }
    }

    fn time_left(&self) -> Duration {
        self.call.max_wait.saturating_sub(self.call.clock.now())
    }

    /// Returns how long the call has waited, including the time before it came here.
    fn waited(&self) -> Duration {
        Duration::from_millis(self.context.waited_ms.into()) + self.call.clock.now()
    }

    /// Waits until every part is granted, or one is refused for good. Then it rolls back the others.
    async fn decide(&self, atomic: &mut AtomicCheck<E>) {
        let mut guard = RollBackOnDrop {
            call: &self.call,
            keys: atomic.parts.iter_mut().map(Key::new).collect(),
        };
        match guard.keys.as_mut_slice() {
            [only] => {
                self.request(
                    only,
                    WaiterKind::Single,
                    self.time_left(),
                    self.call.timeout,
                )
                .await;
            }
            several => self.wait_for_all(several).await,
        }
        guard.disarm();

        if !atomic.is_allowed() {
            self.call.roll_back(atomic.parts.iter_mut().collect()).await;
            self.call.peek(atomic.undecided_parts()).await;
        }
    }

    /// Returns when all keys are granted, or one has been denied or has failed for good.
    async fn wait_for_all(&self, keys: &mut [Key<'_, E>]) {
        let mut max_age = MAX_GRANT_AGE;
        let mut rollback_delay = ROLLBACK_DELAY;
        let mut moves = 0_u32;
        let mut quick_moves = 0;
        loop {
            // Decided before asking, because the owners are told whether a denial is final.
            let may_wait = !self.time_left().is_zero();
            self.try_missing(keys, max_age, may_wait).await;
            forget_leftovers(keys);
            let queue = match next_step(keys, may_wait) {
                Step::Finish => return,
                Step::Join(queue) => queue,
                Step::TryAgain => {
                    max_age = max_age.saturating_mul(2);
                    continue;
                }
            };

            if quick_moves >= MAX_QUICK_MOVES {
                let pause = MOVE_BACKOFF.delay_after(quick_moves - MAX_QUICK_MOVES);
                let pause = self.call.backend.sleep(pause.min(self.time_left()));
                join(self.release(keys), pause).await;
            }

            keys.swap(0, queue);
            let (queued, others) = keys.split_first_mut().expect("one key has refused");
            queued.placeholder = None;
            if moves > MOVES_WITHOUT_PLACEHOLDERS {
                self.leave_placeholders(others, queued.retry_after());
            }
            moves = moves.saturating_add(1);

            let joined_at = self.call.clock.now();
            let delay = rollback_delay.next_jittered_delay(rand::random());
            self.wait_in_queue(queued, others, delay).await;
            if !queued.part.is_granted() {
                return;
            }
            let queued_for = queued.answered_at.saturating_sub(joined_at);
            queued.last_queued_for = Some(queued_for);
            let was_quick = queued_for < MAX_GRANT_AGE;
            quick_moves = if was_quick { quick_moves + 1 } else { 0 };
        }
    }

    /// Tries the keys that are not granted, all at once and without waiting. Releases each grant
    /// that reaches `max_age` before all have answered.
    async fn try_missing(&self, keys: &mut [Key<'_, E>], max_age: Duration, may_wait: bool) {
        let kind = if may_wait {
            WaiterKind::WillRetry
        } else {
            WaiterKind::Atomic
        };
        // The other half is for asking again for the grants that are released.
        let timeout = self.call.remaining() / 2;
        // Each key keeps this channel open until it has its answer.
        let unanswered = &watch::Sender::new(());

        let mut attempts = Vec::new();
        for key in keys {
            let is_unanswered = unanswered.subscribe();
            attempts.push(async move {
                if !key.part.is_granted() {
                    self.request(key, kind, Duration::ZERO, timeout).await;
                }
                drop(is_unanswered);

                let expires_at = key.answered_at.saturating_add(max_age);
                let fresh_for = expires_at.saturating_sub(self.call.clock.now());
                select(
                    pin!(unanswered.closed()),
                    self.call.backend.sleep(fresh_for),
                )
                .await;
                if key.part.is_granted() && self.call.clock.now() >= expires_at {
                    self.release(slice::from_mut(key)).await;
                }
            });
        }
        join_all(attempts).await;
    }

    /// Keeps the call's place at those of `keys` in whose queues it has stood, if it expects to be
    /// back in time. `away_for` is the retry time of the key that it is about to wait for, and
    /// `None` in an outage.
    ///
    /// Suppose that a call needs `20/s` and `1/min`. It keeps its place at the second key while it
    /// waits a moment for the first. But it does not hold up the first key while it waits a minute
    /// for the second.
    fn leave_placeholders(&self, keys: &mut [Key<'_, E>], away_for: Option<Duration>) {
        let bound_by_age = self.waited() / PLACEHOLDER_TIME_DIVISOR;
        for key in keys {
            let Some(queued_for) = key.last_queued_for else {
                continue;
            };
            let bound_by_key = queued_for.saturating_mul(2).max(SHORT_PLACEHOLDER);
            let duration = bound_by_age.min(bound_by_key);
            let is_back_in_time = away_for.is_some_and(|away_for| away_for <= duration);
            key.placeholder = is_back_in_time.then(|| self.send_placeholder(key.part, duration));
        }
    }

    fn send_placeholder(&self, part: &Part<E>, duration: Duration) -> Placeholder {
        let backend = Arc::clone(&self.call.backend);
        let check = OwnedCheck::new(&part.request());
        let waited = self.waited().saturating_sub(PLACEHOLDER_LAG);
        let timeout = self.call.timeout;
        let (sender, dropped) = oneshot::channel();
        self.call.backend.spawn(Box::pin(async move {
            let call = call::key::keep_place(check.get(), waited, duration);
            // If the request fails, the call only loses its place.
            select(dropped, pin!(send(&*backend, call, timeout))).await;
        }));
        Placeholder { _sender: sender }
    }

    /// Waits for the turn of `key`. If that takes longer than `delay`, it releases the `others`.
    async fn wait_in_queue(
        &self,
        key: &mut Key<'_, E>,
        others: &mut [Key<'_, E>],
        delay: Duration,
    ) {
        // The other keys need time too. Without any, they would fail open although they are fine.
        let timeout = self.call.remaining() / 2;
        let turn = pin!(async {
            self.request(key, WaiterKind::Atomic, self.time_left(), timeout)
                .await;
            key.fails_open_in_queue |= key.part.has_failed_open();
        });
        if let Either::Right(((), turn)) = select(turn, self.call.backend.sleep(delay)).await {
            join(turn, self.release(others)).await;
        }
    }

    /// Asks for the permits of `key`, and stores the result.
    async fn request(
        &self,
        key: &mut Key<'_, E>,
        kind: WaiterKind,
        max_wait: Duration,
        timeout: Duration,
    ) {
        let part = &mut *key.part;
        part.begin_request();
        let request = WaitRequest::new(part.request(), part.reservation, max_wait);
        let context = self.context.after(self.call.clock.now());
        let call = call::key::wait(request, WaitContext { kind, ..context });
        let response = send(&*self.call.backend, call, timeout).await;

        part.finish_request(self.call.receive(part, response));
        key.answered_at = self.call.clock.now();
    }

    /// Rolls `keys` back, and forgets their results.
    async fn release(&self, keys: &mut [Key<'_, E>]) {
        let parts = keys.iter_mut().map(|key| &mut *key.part).collect();
        self.call.roll_back(parts).await;
        for key in keys {
            key.part.forget_answer();
            // A rollback that arrives late must not cancel the next attempt's reservation.
            if let Some(terms) = &mut key.part.reservation {
                terms.id = rand::random();
            }
        }
    }
}

/// What a call does once all of its keys have answered.
enum Step {
    /// All keys are granted, or one is refused for good.
    Finish,
    /// Waits in the queue of the key at this position.
    Join(usize),
    /// Asks again for the grants that were released because they were too old.
    TryAgain,
}

fn next_step<E: BackendError>(keys: &[Key<'_, E>], may_wait: bool) -> Step {
    let parts = || keys.iter().map(|key| &*key.part);
    if parts().any(Part::is_invalid) {
        return Step::Finish;
    }

    if may_wait {
        let worth_waiting = (0..keys.len()).filter(|&index| keys[index].is_worth_waiting_for());
        if let Some(slowest) = worth_waiting.max_by_key(|&index| keys[index].retry_after()) {
            return Step::Join(slowest);
        }
    }

    // Even when the time is up, a call that nothing has refused needs a grant for every key.
    if parts().any(Part::is_refused) || parts().all(Part::is_granted) {
        Step::Finish
    } else {
        Step::TryAgain
    }
}

/// Makes a call reserve anew what an earlier attempt with the same `id` has left open, unless that
/// attempt got all of its keys. Such a leftover may be of any age, and cannot be rolled back here.
fn forget_leftovers<E: BackendError>(keys: &mut [Key<'_, E>]) {
    let was_missing = |key: &Key<'_, E>| {
        key.is_worth_waiting_for() || matches!(key.part.counted(), Counted::Reserved(_))
    };
    if !keys.iter().any(was_missing) {
        return;
    }
    for Key { part, .. } in keys {
        if let (Counted::Earlier(_), Some(terms)) = (part.counted(), &mut part.reservation) {
            terms.idempotency_key = None;
            part.forget_answer();
        }
    }
}

/// One part of a call that waits.
struct Key<'a, E> {
    part: &'a mut Part<E>,
    /// When its last result arrived, by the call's clock.
    answered_at: Duration,
    /// Whether even the key's queue has given a degraded grant, as it does in shadow mode. There is
    /// then no point in waiting for its outage to end.
    fails_open_in_queue: bool,
    /// How long the call last stood in the key's queue, if it ever has.
    last_queued_for: Option<Duration>,
    placeholder: Option<Placeholder>,
}

/// Keeps the call's place in a key's queue, until its time is up or it is dropped.
struct Placeholder {
    _sender: oneshot::Sender<()>,
}

impl<'a, E: BackendError> Key<'a, E> {
    const fn new(part: &'a mut Part<E>) -> Self {
        Self {
            part,
            answered_at: Duration::ZERO,
            fails_open_in_queue: false,
            last_queued_for: None,
            placeholder: None,
        }
    }

    /// Whether the key's queue may give a better answer. A call does not fail open while it has time
    /// to wait for the end of the outage.
    fn is_worth_waiting_for(&self) -> bool {
        let is_in_outage = self.part.has_failed_open() && !self.fails_open_in_queue;
        self.part.is_refused() || is_in_outage
    }

    /// Returns the retry time, if the key has been denied.
    fn retry_after(&self) -> Option<Duration> {
        let denial = self.part.denial()?;
        Some(Duration::from_millis(denial.retry_after_ms))
    }
}

/// Rolls back, in the background, the keys of a call whose caller has gone.
struct RollBackOnDrop<'a, E: BackendError> {
    call: &'a AtomicCall<E>,
    keys: Vec<Key<'a, E>>,
}

impl<E: BackendError> RollBackOnDrop<'_, E> {
    fn disarm(mut self) {
        self.keys.clear();
    }
}

impl<E: BackendError> Drop for RollBackOnDrop<'_, E> {
    fn drop(&mut self) {
        for key in &self.keys {
            if let Some(rollback) = self.call.rollback_task(key.part) {
                self.call
                    .backend
                    .spawn_cleanup(Box::pin(rollback.map(drop)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use parking_lot::Mutex;
    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::api::{BoxFuture, DenialHints, KeyBackend};
    use crate::decision::Decision;
    use crate::protocol::batch::CheckKind;
    use crate::protocol::client::{Receipt, RequestBody, ResponseBody, WireDecision};
    use crate::protocol::error::WireError;
    use crate::types::RefundTag;
    use crate::types::Source;

    const MINUTE: Duration = Duration::from_secs(60);

    /// The key `a` always has room. The key `b` answers by a script, and then has room too.
    #[derive(Default)]
    struct Owners {
        /// Each answer's delay in milliseconds, and its decision.
        script: Mutex<VecDeque<(u64, WireDecision)>>,
        /// The answers for `b` before the script begins.
        errors: Mutex<VecDeque<WireError>>,
        log: Mutex<Vec<String>>,
        hints: DenialHints,
    }

    fn grant() -> WireDecision {
        WireDecision {
            receipt: Some(Receipt {
                at_ms: 1,
                tag: RefundTag([0; 4]),
            }),
            ..WireDecision::from(&Decision::allow(9, 8))
        }
    }

    fn denial() -> WireDecision {
        WireDecision::from(&Decision::deny(9, MINUTE))
    }

    fn failed_open() -> WireDecision {
        WireDecision::from(&Decision::new(true, 0, 0, Source::Degraded))
    }

    const HOT_KEY: WireError = WireError::KeyOverloaded { retry_ms: 3000 };

    const TIMES: WaitTimes = WaitTimes {
        max_wait: MINUTE,
        waited: Duration::ZERO,
        timeout: MINUTE,
    };

    impl KeyBackend<WireError> for Owners {
        fn decide_batch<'a>(
            &'a self,
            checks: &'a [CheckRequest<'a>],
            kind: CheckKind,
            _: Duration,
        ) -> BoxFuture<'a, Vec<Result<WireDecision, WireError>>> {
            assert_eq!(kind, CheckKind::Peek);
            Box::pin(async { vec![Ok(grant()); checks.len()] })
        }

        fn execute<'a>(
            &'a self,
            command: &'a RequestBody<'a>,
            _: Duration,
        ) -> BoxFuture<'a, Result<ResponseBody, WireError>> {
            let key = command.command_target().unwrap().key;
            let Some((request, context)) = command.as_wait() else {
                self.log.lock().push(format!("refund {key}"));
                let response = ResponseBody::Refunded { permits: 1 };
                return Box::pin(sleep(Duration::from_millis(20)).map(|()| Ok(response)));
            };

            let verb = match (request.wait_ms, context.kind) {
                (0, WaiterKind::WillRetry) => "try",
                (0, _) => "finally try",
                _ => "wait",
            };
            self.log.lock().push(format!("{verb} {key}"));
            if key == "b"
                && let Some(error) = self.errors.lock().pop_front()
            {
                return Box::pin(async { Err(error) });
            }
            let scripted = (key == "b")
                .then(|| self.script.lock().pop_front())
                .flatten();
            let (delay_ms, decision) = scripted.unwrap_or_else(|| (0, grant()));
            let response = ResponseBody::Decisions(vec![Ok(decision)]);
            Box::pin(sleep(Duration::from_millis(delay_ms)).map(|()| Ok(response)))
        }

        fn denial_hints(&self) -> &DenialHints {
            &self.hints
        }

        fn fallback(&self, error: WireError) -> Result<WireDecision, WireError> {
            match error {
                WireError::Unavailable => Ok(failed_open()),
                other => Err(other),
            }
        }
    }

    /// Waits for both keys, and gives up after `patience`. Returns the requests that were sent.
    async fn requests(script: &[(u64, WireDecision)], patience: Duration) -> String {
        let owners = Arc::new(Owners::default());
        owners.script.lock().extend(script.iter().cloned());
        requests_to(owners, patience).await
    }

    async fn requests_to(owners: Arc<Owners>, patience: Duration) -> String {
        let checks = ["a", "b"].map(|key| CheckRequest::named("api", key, 1));
        drop(timeout(patience, check_waiting(owners.clone(), &checks, TIMES)).await);
        sleep(MINUTE).await;
        owners.log.lock().join(", ")
    }

    #[tokio::test(start_paused = true)]
    async fn a_denial_or_an_outage_is_waited_out_without_holding_the_other_key() {
        for refusal in [denial(), failed_open()] {
            let sent = requests(&[(0, refusal), (5000, grant())], MINUTE).await;
            assert_eq!(sent, "try a, try b, wait b, refund a, try a");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_refusal_of_a_hot_key_is_waited_out() {
        let owners = Arc::new(Owners::default());
        owners.errors.lock().push_back(HOT_KEY);
        owners.script.lock().push_back((5000, grant()));
        let sent = requests_to(owners, MINUTE).await;
        assert_eq!(sent, "try a, try b, wait b, refund a, try a");
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_that_was_refused_as_hot_does_not_fail_open_in_a_later_outage() {
        let checks = ["a", "b"].map(|key| CheckRequest::named("api", key, 1));
        for (first_error, expected) in [(WireError::Unavailable, Ok(true)), (HOT_KEY, Err(HOT_KEY))]
        {
            let owners = Arc::new(Owners::default());
            *owners.errors.lock() = [first_error, WireError::Unavailable].into();
            let outcome = check_waiting(owners, &checks, TIMES).await;
            let result = outcome.into_result().map(|decision| decision.allowed);
            assert_eq!(result.map_err(|failure| failure.error), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_grant_that_ages_while_another_key_is_slow_is_taken_again() {
        // The second answer comes after the time is up.
        for (delay_ms, again) in [(150, "try a"), (61_000, "finally try a")] {
            let sent = requests(&[(delay_ms, grant())], 2 * MINUTE).await;
            assert_eq!(sent, format!("try a, try b, refund a, {again}"));
        }
    }

    /// Otherwise no node would record that the call was denied.
    #[tokio::test(start_paused = true)]
    async fn a_first_try_is_not_the_last_even_if_the_time_runs_out_meanwhile() {
        let sent = requests(&[(61_000, denial()), (0, denial())], 2 * MINUTE).await;
        assert_eq!(sent, "try a, try b, refund a, finally try b");
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_key_that_is_as_slow_to_get_as_the_next_one_keeps_a_placeholder() {
        let backend: SharedBackend<WireError> = Arc::new(Owners::default());
        let checks = ["quick", "slow", "new"].map(|key| CheckRequest::named("api", key, 1));
        let mut atomic = AtomicCheck::<WireError>::new(&checks).unwrap();
        let times = WaitTimes {
            max_wait: MINUTE,
            waited: 60 * MINUTE,
            timeout: MINUTE,
        };
        let call = WaitingCall::new(&backend, times);
        let mut keys: Vec<_> = atomic.parts.iter_mut().map(Key::new).collect();
        keys[0].last_queued_for = Some(Duration::from_millis(30));
        keys[1].last_queued_for = Some(MINUTE);

        for (away_for, expected) in [
            (Some(Duration::from_secs(1)), [true, true, false]),
            (Some(MINUTE), [false, true, false]),
            (None, [false, false, false]),
        ] {
            call.leave_placeholders(&mut keys, away_for);
            let is_kept: Vec<_> = keys.iter().map(|key| key.placeholder.is_some()).collect();
            assert_eq!(is_kept, expected, "{away_for:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_that_is_dropped_at_any_moment_refunds_exactly_once() {
        for patience_ms in 1..50 {
            let patience = Duration::from_millis(patience_ms);
            let sent = requests(&[(10, denial()), (5000, grant())], patience).await;
            assert_eq!(sent.matches("refund a").count(), 1, "{sent}");
        }
    }
}
