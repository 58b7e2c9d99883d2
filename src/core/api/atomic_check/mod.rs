//! Atomic checks and reservations across keys and owners. HTTP, Envoy, the client and the
//! embedded limiter all use this implementation.
//!
//! The checks of an *atomic check* are counted in one batch. If all are allowed, that is all: one
//! round trip, and no state beyond the counts. Otherwise the grants are rolled back. No limit is
//! ever exceeded, because every check is counted before its atomic check is allowed, and no refund
//! is sent twice. A rollback that is lost, or is ignored because of its
//! [tag](crate::types::RefundTag), leaves its permits counted until they leave the window.
//!
//! Until they are rolled back, grants count against other callers. Two rules keep that rare:
//!
//! - A key that [was recently denied](DenialHints) is counted first, alone. If it is denied again,
//!   the other keys are only peeked at, so a flood of denied requests touches no shared key and
//!   writes nothing.
//! - An atomic check that was *displaced* is tried again. Suppose that one call decides A and B,
//!   which share an address that has one permit left. A takes that permit, so B is denied. Then A
//!   is denied on another key and refunds the permit, which B can now have.

mod part;
#[cfg(test)]
mod properties;
pub(super) mod waiter;

use std::collections::HashSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{FutureExt, join, join_all, join3, select};
use siphasher::sip::SipHasher13;

use self::part::{Answer, Counted, Part};
use super::backend::{BackendError, FinishOnDrop, SharedBackend, cleanup_backend, send};
use super::handle::ReservationHandle;
use super::hints::DenialHints;
use super::outcome::{AtomicOutcome, undecided};
use super::stopwatch::Stopwatch;
use super::target::OwnedTarget;
use crate::protocol::batch::CheckKind;
use crate::protocol::call;
use crate::protocol::client::{
    CheckRequest, ReservationTerms, ResponseBody, WireDecision, WireReservation,
};
use crate::protocol::error::WireError;

/// The maximum number of checks in a `check_all` or a `reserve_all`.
pub const MAX_ATOMIC_CHECKS: usize = 16;

/// A rollback gets at least this long, even if the caller has stopped waiting.
const MIN_ROLLBACK_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a reserve request that got no response is given to arrive, after its rollback has
/// overtaken it.
const LATE_REQUEST_WAIT: Duration = Duration::from_secs(1);

/// The least remaining time with which an atomic check is tried again. With less, it would probably
/// time out and leave permits in doubt.
const MIN_RETRY_TIME: Duration = Duration::from_millis(5);

/// The most times that the atomic checks of one call are tried. Without a bound, atomic checks that
/// keep displacing each other would take quadratic work.
const MAX_ROUNDS: usize = 6;

/// One request of a batch.
#[derive(Debug, Clone, Copy)]
pub struct AtomicRequest<'a> {
    /// They are counted together or not at all.
    pub checks: &'a [CheckRequest<'a>],
    /// Without this, the check of a key that has a concurrency limit fails.
    pub permits: Option<PermitRequest<'a>>,
}

/// Asks for a reservation of those keys that have a concurrency limit.
#[derive(Debug, Clone, Copy)]
pub struct PermitRequest<'a> {
    /// As for [`reserve_atomic`].
    pub id: Option<&'a str>,
    /// Whether to ask for the reservation at once. Otherwise each key first gets a plain check,
    /// which is cheaper, and which fails without counting if the key needs a reservation.
    pub is_expected: bool,
}

/// Counts all of `checks` or none.
///
/// If the future is dropped, the call finishes in the background.
pub async fn check_atomic<E: BackendError>(
    backend: SharedBackend<E>,
    checks: &[CheckRequest<'_>],
    timeout: Duration,
) -> AtomicOutcome<E> {
    let request = AtomicRequest {
        checks,
        permits: None,
    };
    let mut results = check_atomic_batch(backend, &[request], "", timeout).await;
    let (outcome, _) = results.swap_remove(0);
    outcome
}

/// Decides independent atomic checks. Returns the outcome of each, with a handle if it holds a
/// concurrency permit. A request repeats only a reservation that was made with the same `id_scope`.
///
/// If the future is dropped, the call finishes in the background, and its reservations are rolled
/// back.
pub async fn check_atomic_batch<E: BackendError>(
    backend: SharedBackend<E>,
    requests: &[AtomicRequest<'_>],
    id_scope: &str,
    timeout: Duration,
) -> Vec<(AtomicOutcome<E>, Option<ReservationHandle>)> {
    let prepare = |request: &AtomicRequest<'_>| {
        let atomic = AtomicCheck::new(request.checks)?;
        Ok(match request.permits {
            Some(permits) => atomic.with_permits(permits, id_scope),
            None => atomic,
        })
    };
    let atomics = requests.iter().map(prepare).collect();
    let (call, atomics) = AtomicCall::new(&backend, timeout).run_to_end(atomics).await;

    let finish = |atomic: Prepared<E>| match atomic {
        Ok(atomic) if atomic.is_reserving() => {
            let (outcome, handle) = call.finish_reservation(atomic);
            (outcome, handle.filter(ReservationHandle::is_counted))
        }
        Ok(atomic) => (atomic.outcome(), None),
        Err(rejected) => (rejected, None),
    };
    atomics.into_iter().map(finish).collect()
}

/// Reserves all of `checks` or none. Returns a handle if they were allowed. Without a `ttl`, each
/// key's owner chooses one.
///
/// While a reservation with the same `id` and checks is open, that one is returned instead. If the
/// future is dropped, the call finishes in the background and is then rolled back.
pub async fn reserve_atomic<E: BackendError>(
    backend: SharedBackend<E>,
    checks: &[CheckRequest<'_>],
    ttl: Option<Duration>,
    id: Option<&str>,
    timeout: Duration,
) -> (AtomicOutcome<E>, Option<ReservationHandle>) {
    if let Err(error) = validate_size(checks.len()) {
        let rejected = AtomicOutcome::rejected(checks.len(), MAX_ATOMIC_CHECKS, error.into());
        return (rejected, None);
    }

    let atomic = AtomicCheck::new(checks).map(|atomic| atomic.into_reservation(ttl, id));
    let call = AtomicCall::new(&backend, timeout);
    let (call, mut atomics) = call.run_to_end(vec![atomic]).await;
    match atomics.swap_remove(0) {
        Ok(atomic) => call.finish_reservation(atomic),
        Err(rejected) => (rejected, None),
    }
}

/// Fails if an atomic check has more than [`MAX_ATOMIC_CHECKS`] checks.
pub(super) fn validate_size(checks: usize) -> Result<(), WireError> {
    if checks <= MAX_ATOMIC_CHECKS {
        return Ok(());
    }
    Err(WireError::BatchTooLarge {
        items: u32::try_from(checks).unwrap_or(u32::MAX),
        max: u32::try_from(MAX_ATOMIC_CHECKS).expect("a small constant"),
    })
}

/// One call, which decides one or more atomic checks under one timeout.
struct AtomicCall<E> {
    backend: SharedBackend<E>,
    /// Started with the call.
    clock: Stopwatch,
    timeout: Duration,
    /// How long the call may wait for its turn. The timeout comes on top.
    max_wait: Duration,
}

impl<E: BackendError> AtomicCall<E> {
    fn new(backend: &SharedBackend<E>, timeout: Duration) -> Self {
        Self {
            backend: Arc::clone(backend),
            clock: Stopwatch::start(),
            timeout,
            max_wait: Duration::ZERO,
        }
    }

    /// Returns what is left of the timeout.
    fn remaining(&self) -> Duration {
        let used = self.clock.now().saturating_sub(self.max_wait);
        self.timeout.saturating_sub(used)
    }

    /// Once an atomic check has failed, further work only refines its response. That gets half of
    /// the remaining time, so that an unresponsive owner cannot make the caller miss a denial.
    fn time_after_denial(&self) -> Duration {
        self.remaining() / 2
    }

    /// Decides `atomics`, in the background if the future is dropped.
    async fn run_to_end(self, mut atomics: Vec<Prepared<E>>) -> (Self, Vec<Prepared<E>>) {
        let backend = Arc::clone(&self.backend);
        let task = async move {
            self.run(atomics.iter_mut().flatten().collect()).await;
            (self, atomics)
        };

        // If the caller has gone away, nobody would ever settle its reservations.
        let task = FinishOnDrop::new(&backend, task).on_abandoned(|(call, mut atomics)| {
            Box::pin(async move {
                let mut parts = Vec::new();
                for atomic in atomics.iter_mut().flatten() {
                    if atomic.is_reserving() && atomic.is_allowed() {
                        parts.extend(&mut atomic.parts);
                    }
                }
                call.roll_back(parts).await;
            })
        });
        task.await
    }

    /// Decides `pending` in rounds. Each round after the first retries displaced atomic checks.
    async fn run(&self, mut pending: Vec<&mut AtomicCheck<E>>) {
        pending.retain_mut(|atomic| !self.grant_from_memory(atomic));
        let mut waiting = Vec::new();
        for _ in 0..MAX_ROUNDS {
            if pending.is_empty() {
                break;
            }
            self.attempt(&mut pending).await;

            let attempted = pending.len();
            let refunded: HashSet<_> = pending
                .iter()
                .flat_map(|atomic| &atomic.parts)
                .filter(|part| part.counted() == Counted::RolledBack)
                .map(|part| part.target.clone())
                .collect();
            pending.retain(|atomic| atomic.was_displaced(&refunded));
            if pending.len() == attempted {
                // No progress: each atomic check was denied because of permits that were then
                // refunded. Running them together again would repeat that, so the next round runs
                // only the first, and the others wait.
                waiting.extend(pending.drain(1..));
            } else {
                pending.append(&mut waiting);
            }
            if self.remaining() < MIN_RETRY_TIME {
                break;
            }
        }
    }

    /// Returns whether the backend has granted all parts of `atomic` by itself. A single check needs
    /// no such step, and a reservation needs its owner.
    fn grant_from_memory(&self, atomic: &mut AtomicCheck<E>) -> bool {
        if atomic.parts.len() == 1 || atomic.is_reserving() || !self.backend.has_tolerance() {
            return false;
        }
        let checks: Vec<_> = atomic.parts.iter().map(Part::request).collect();
        let Some(grants) = self.backend.grant_all_from_memory(&checks) else {
            return false;
        };
        for (part, grant) in atomic.parts.iter_mut().zip(grants) {
            part.begin_request();
            part.finish_request(self.receive(part, Ok((grant, None))));
        }
        true
    }

    /// Decides every part of `atomics`, and rolls back those that are not allowed.
    ///
    /// Atomic checks with a hint take two steps. Each runs by itself, so that another atomic
    /// check's slow owner cannot use up the time for its second step. A reservation is not sent in
    /// a batch, so it runs by itself too, and does not hold a permit while others are slow.
    async fn attempt(&self, atomics: &mut [&mut AtomicCheck<E>]) {
        let mut together = Vec::new();
        let mut alone = Vec::new();
        let mut hinted = Vec::new();
        for atomic in atomics {
            match atomic.begin(self.backend.denial_hints()) {
                Some(first) => hinted.push(self.attempt_in_two_steps(atomic, first)),
                None if atomic.is_reserving() => alone.push(self.attempt_together(vec![atomic])),
                None => together.push(&mut **atomic),
            }
        }
        let together = self.attempt_together(together);
        join3(together, join_all(alone), join_all(hinted)).await;
    }

    async fn attempt_together(&self, mut atomics: Vec<&mut AtomicCheck<E>>) {
        let parts = atomics
            .iter_mut()
            .flat_map(|atomic| &mut atomic.parts)
            .collect();
        self.count(parts).await;
        atomics.retain(|atomic| !atomic.is_allowed());
        let parts = atomics
            .iter_mut()
            .flat_map(|atomic| &mut atomic.parts)
            .collect();
        self.roll_back(parts).await;
    }

    /// Counts the part `first` alone. The other parts are counted if it is allowed, and otherwise
    /// only peeked at, to complete the response.
    async fn attempt_in_two_steps(&self, atomic: &mut AtomicCheck<E>, first: usize) {
        self.count(vec![&mut atomic.parts[first]]).await;
        let is_granted = atomic.parts[first].is_granted();
        let rest = atomic.undecided_parts();
        if is_granted {
            self.count(rest).await;
        } else {
            self.peek(rest).await;
        }
        if !atomic.is_allowed() {
            self.roll_back(atomic.parts.iter_mut().collect()).await;
        }
    }

    async fn count(&self, mut parts: Vec<&mut Part<E>>) {
        self.send_requests(&mut parts).await;
        // An override can give a key a concurrency limit, which only its owner knows.
        parts.retain(|part| part.is_undecided());
        self.send_requests(&mut parts).await;
    }

    async fn send_requests(&self, parts: &mut [&mut Part<E>]) {
        let timeout = self.remaining();
        let mut reservations = Vec::new();
        let mut checks = Vec::new();
        for part in parts {
            part.begin_request();
            match part.reservation {
                Some(terms) => reservations.push(self.reserve(part, terms, timeout)),
                None => checks.push(&mut **part),
            }
        }
        let checking = self.decide(checks, CheckKind::Check, timeout);
        join(join_all(reservations), checking).await;
    }

    /// Completes the response of an atomic check that is not allowed.
    async fn peek(&self, parts: Vec<&mut Part<E>>) {
        let timeout = self.time_after_denial();
        self.decide(parts, CheckKind::Peek, timeout).await;
    }

    async fn decide(&self, parts: Vec<&mut Part<E>>, kind: CheckKind, timeout: Duration) {
        if parts.is_empty() {
            return;
        }
        let checks: Vec<_> = parts.iter().map(|part| part.request()).collect();
        let results = self.backend.decide_batch(&checks, kind, timeout).await;
        assert_eq!(results.len(), parts.len(), "one result per check");
        for (part, result) in parts.into_iter().zip(results) {
            if let Err(error) = &result
                && part.switch_to_reservation(error)
            {
                continue;
            }
            let answer = self.receive(part, result.map(|decision| (decision, None)));
            match kind {
                CheckKind::Check => part.finish_request(answer),
                CheckKind::Peek => part.finish_peek(answer),
            }
        }
    }

    async fn reserve(&self, part: &mut Part<E>, terms: ReservationTerms, timeout: Duration) {
        let if_needed = part.permit.is_some();
        let call = call::key::reserve(part.request(), terms, if_needed);
        let response = send(&*self.backend, call, timeout).await;
        part.finish_request(self.receive(part, response));
    }

    /// Returns the outcome of a decided reservation, and its handle if it was allowed.
    fn finish_reservation(
        &self,
        atomic: AtomicCheck<E>,
    ) -> (AtomicOutcome<E>, Option<ReservationHandle>) {
        if atomic.is_allowed() {
            // A part that failed open may have been reserved, but the handle will not close it.
            let in_doubt = atomic
                .parts
                .iter()
                .filter(|part| part.counted() == Counted::Maybe);
            for rollback in in_doubt.filter_map(|part| self.rollback_task(part)) {
                self.backend.spawn_cleanup(Box::pin(rollback.map(drop)));
            }
        }
        let outcome = atomic.outcome();
        (outcome, atomic.is_allowed().then(|| atomic.into_handle()))
    }

    /// Applies the backend's fallback to the response for a part, and updates its key's denial hint.
    fn receive(
        &self,
        part: &Part<E>,
        response: Result<(WireDecision, Option<WireReservation>), E>,
    ) -> Answer<E> {
        let answer = match response {
            Ok((decision, reservation)) => Answer {
                result: Ok(decision),
                reservation,
                error: None,
            },
            Err(error) => Answer {
                result: match part.hot_key_refusal() {
                    Some(refusal) if error.to_error().is_unavailable() => Err(refusal.clone()),
                    _ => self.backend.fallback(error.clone()),
                },
                reservation: None,
                error: Some(error),
            },
        };

        // Also hint at keys that are used up and checks that are invalid: both will fail next time.
        let retry_after_ms = match &answer.result {
            Ok(decision) if !decision.allowed => Some(decision.retry_after_ms),
            Ok(grant) if grant.is_counted() && grant.remaining < grant.permits_for(part.cost) => {
                Some(0)
            }
            Err(error) if !error.to_error().is_unavailable() => Some(0),
            Ok(_) | Err(_) => None,
        };

        let hints = self.backend.denial_hints();
        match retry_after_ms {
            Some(ms) => hints.insert(&part.target, Duration::from_millis(ms)),
            None if part.is_hinted => hints.remove(&part.target),
            None => {}
        }
        answer
    }

    /// Rolls back what `parts` have counted. Slow rollbacks continue in the background, and their
    /// parts count as unrefunded.
    async fn roll_back(&self, parts: Vec<&mut Part<E>>) {
        let mut rollbacks = Vec::new();
        for part in parts {
            let Some(task) = self.rollback_task(part) else {
                continue;
            };
            let task = FinishOnDrop::new(&self.backend, task);
            part.begin_rollback();
            rollbacks.push(async move {
                match task.await {
                    Ok(ResponseBody::RefundIgnored) => {
                        tracing::debug!("rollback ignored; its permits may stay counted");
                    }
                    Ok(_) => {
                        // Any denial of this key may have been caused by the refunded grant.
                        self.backend.denial_hints().remove(&part.target);
                        part.finish_rollback();
                    }
                    Err(error) => {
                        let error = error.to_error();
                        tracing::debug!(%error, "rollback failed; its permits may stay counted");
                    }
                }
            });
        }

        if !rollbacks.is_empty() {
            let timer = self.backend.sleep(self.time_after_denial());
            select(pin!(join_all(rollbacks)), timer).await;
        }
    }

    /// Returns a task that undoes `part`, or `None` if there is nothing that can be undone.
    fn rollback_task(
        &self,
        part: &Part<E>,
    ) -> Option<impl Future<Output = Result<ResponseBody, E>> + Send + use<E>> {
        let rollback = part.rollback()?;
        let is_in_doubt = part.counted() == Counted::Maybe;
        let target = part.target.clone();
        let backend = cleanup_backend(&self.backend);
        let timeout = self.remaining().max(MIN_ROLLBACK_TIMEOUT);
        Some(async move {
            let body = rollback.request(target.get());
            let result = backend.roll_back(&body, timeout).await;

            // The reserve request may still be on its way, over another connection or node.
            let is_unknown =
                |error: &E| error.to_error().refusal() == Some(&WireError::UnknownReservation);
            if is_in_doubt && result.as_ref().is_err_and(is_unknown) {
                Arc::clone(&backend).spawn_cleanup(Box::pin(async move {
                    backend.sleep(LATE_REQUEST_WAIT).await;
                    let repeat = rollback.request(target.get());
                    _ = backend.roll_back(&repeat, timeout).await;
                }));
            }
            result
        })
    }
}

/// An atomic check, or the outcome of one that is invalid.
type Prepared<E> = Result<AtomicCheck<E>, AtomicOutcome<E>>;

/// Checks that are counted together or not at all.
struct AtomicCheck<E> {
    parts: Vec<Part<E>>,
    /// For each of the caller's checks, the index of its part.
    part_of_check: Vec<usize>,
}

impl<E: BackendError> AtomicCheck<E> {
    fn new(checks: &[CheckRequest<'_>]) -> Prepared<E> {
        let mut parts: Vec<Part<E>> = Vec::with_capacity(checks.len());
        let mut part_of_check = Vec::with_capacity(checks.len());
        for (index, check) in checks.iter().enumerate() {
            let new = Part::new(check);
            let duplicate = parts
                .iter()
                .position(|part| part.target.shares_counts_with(&new.target));
            let Some(part) = duplicate else {
                part_of_check.push(parts.len());
                parts.push(new);
                continue;
            };
            parts[part].is_credential |= new.is_credential;
            parts[part].needs_receipt |= new.needs_receipt;
            if parts[part].target != new.target {
                // The shorter window would erase the history that the longer one needs.
                let error = WireError::InvalidInlineLimit {
                    name: check.target.policy.name().to_owned(),
                    reason: "one request gives it different limits for the same key; send the \
                             limits as one list, or use two names"
                        .to_owned(),
                };
                return Err(AtomicOutcome::rejected(checks.len(), index, error.into()));
            }
            parts[part].cost = parts[part].cost.saturating_add(check.cost);
            part_of_check.push(part);
        }

        let has_several = parts.len() > 1;
        for part in &mut parts {
            part.needs_receipt |= has_several;
        }
        Ok(Self {
            parts,
            part_of_check,
        })
    }

    /// Makes the atomic check reserve its permits.
    ///
    /// An owner counts nothing for a repeated idempotency key, so it is derived from the checks and
    /// their costs as well as from `id`. Each part gets a different one, because two parts can
    /// share their counts, as two addresses of one IPv6 prefix do.
    fn into_reservation(mut self, ttl: Option<Duration>, id: Option<&str>) -> Self {
        let idempotency_key = id.map(|id| {
            // Not the whole `CheckRequest`: the key must stay the same when that gains a field.
            let requests = self.parts.iter().map(Part::request);
            let checks: Vec<_> = requests.map(|check| (check.target, check.cost)).collect();
            let request = postcard::to_vec(&(id, checks)).expect("a vector grows as needed");
            SipHasher13::new().hash(&request)
        });
        for (index, part) in (0..).zip(&mut self.parts) {
            part.reservation = Some(ReservationTerms {
                id: rand::random(),
                idempotency_key: idempotency_key.map(|key| key.wrapping_add(index)),
                ttl_ms: ttl.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)),
            });
        }
        self
    }

    /// Makes the atomic check reserve the keys that have a concurrency limit.
    fn with_permits(self, permits: PermitRequest<'_>, id_scope: &str) -> Self {
        let id = permits.id.map(|id| [id_scope, id].concat());
        let mut atomic = self.into_reservation(None, id.as_deref());
        for part in &mut atomic.parts {
            part.permit = part.reservation;
            if !permits.is_expected {
                part.reservation = None;
            }
        }
        atomic
    }

    fn is_reserving(&self) -> bool {
        self.parts.iter().any(|part| part.reservation.is_some())
    }

    /// Starts an attempt. Returns the part to count before the others, or `None` to count all of
    /// them at once.
    ///
    /// Suppose that a user was recently denied with a retry time of 1 s, and an address with 50 s.
    /// The address is more likely to be denied again, so it goes first.
    fn begin(&mut self, hints: &DenialHints) -> Option<usize> {
        let mut likeliest = None;
        for (index, part) in self.parts.iter_mut().enumerate() {
            let retry_at = hints.retry_at(&part.target);
            part.forget_answer();
            // A rollback that arrives late must not cancel this attempt's reservation.
            if let Some(terms) = &mut part.reservation {
                terms.id = rand::random();
            }
            part.is_hinted = retry_at.is_some();
            likeliest = likeliest.max(retry_at.map(|retry_at| (retry_at, index)));
        }
        let (_, index) = likeliest?;
        (self.parts.len() > 1).then_some(index)
    }

    fn is_allowed(&self) -> bool {
        self.parts.iter().all(Part::is_granted)
    }

    fn undecided_parts(&mut self) -> Vec<&mut Part<E>> {
        let parts = self.parts.iter_mut();
        parts.filter(|part| part.is_undecided()).collect()
    }

    /// Returns whether the atomic check was denied on one of the `refunded` keys, and holds no
    /// permits.
    fn was_displaced(&self, refunded: &HashSet<OwnedTarget>) -> bool {
        let is_displaced =
            |part: &Part<E>| part.denial().is_some() && refunded.contains(&part.target);
        self.parts.iter().any(is_displaced) && self.unrefunded() == 0
    }

    /// Returns the permits that may still be counted although the atomic check was not allowed.
    fn unrefunded(&self) -> u64 {
        if self.is_allowed() {
            return 0;
        }
        let held = self.parts.iter().map(Part::held_permits);
        held.fold(0, u64::saturating_add)
    }

    fn outcome(&self) -> AtomicOutcome<E> {
        let results = match self.grants() {
            Some(grants) => grants.into_iter().map(Ok).collect(),
            None => self.refusal(),
        };
        AtomicOutcome {
            results,
            unrefunded: self.unrefunded(),
            first_error: self.parts.iter().find_map(Part::error).cloned(),
        }
    }

    /// Returns the grant of each of the caller's checks, if every one has a grant.
    fn grants(&self) -> Option<Vec<WireDecision>> {
        self.checks().map(|part| part.grant().cloned()).collect()
    }

    /// Returns the results of an atomic check that is not allowed. At least one of them is a denial
    /// or an error, so that no caller can take them for a grant.
    fn refusal(&self) -> Vec<Result<WireDecision, E>> {
        let has_cause = self.parts.iter().any(Part::is_refused);
        let result = |part: &Part<E>| {
            if !has_cause {
                return Err(WireError::DeadlineExceeded.into());
            }
            part.last_answer().unwrap_or_else(|| Ok(undecided()))
        };
        self.checks().map(result).collect()
    }

    /// Returns the part of each of the caller's checks.
    fn checks(&self) -> impl Iterator<Item = &Part<E>> {
        self.part_of_check.iter().map(|&index| &self.parts[index])
    }

    fn into_handle(self) -> ReservationHandle {
        let ttl = self.parts.iter().filter_map(Part::ttl).min();
        let parts = self.parts.into_iter().map(|part| {
            let id = part.reservation_id();
            (part.target, id)
        });
        ReservationHandle::new(parts.collect(), self.part_of_check, ttl)
    }
}

#[cfg(test)]
mod tests {
    use ratelimit_golden::assert_golden;

    use super::*;

    /// A caller may repeat its request through a node of another release.
    #[test]
    fn idempotency_keys_are_stable() {
        let checks = ["a", "b"].map(|key| CheckRequest::named("api", key, 3));
        let check = AtomicCheck::<WireError>::new(&checks).unwrap();
        let reservation = check.into_reservation(None, Some("order-7"));
        let terms = reservation.parts[1].reservation.unwrap();
        let key = terms.idempotency_key.unwrap();
        assert_golden("derived", "idempotency key", &key.to_be_bytes());
    }
}
