//! Atomic checks, reservations and waiters against owners that answer by a script, so that the
//! answers, the timeouts and the caller's hanging up come in every order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use proptest::prelude::*;
use proptest::{collection, option};
use tokio::time::{sleep, timeout};

use super::waiter::{WaitTimes, check_waiting, reserve_waiting};
use super::{check_atomic, reserve_atomic};
use crate::api::target::OwnedTarget;
use crate::api::{AtomicOutcome, BoxFuture, DenialHints, KeyBackend, ReservationHandle, Stopwatch};
use crate::decision::Decision;
use crate::protocol::batch::CheckKind;
use crate::protocol::client::{
    CheckRequest, Receipt, RequestBody, ResponseBody, WaiterKind, WireDecision, WireReservation,
    WireSource,
};
use crate::protocol::error::WireError;
use crate::types::{RefundTag, Source};

const KEYS: [&str; 4] = ["a", "b", "c", "d"];

/// Longer than any call, and than anything that it leaves to the background.
const HOUR: Duration = Duration::from_secs(3600);

/// The delay of an owner that is frozen.
const NEVER: u64 = 100_000;

/// Tokio's timers fire on whole milliseconds.
const TICK: Duration = Duration::from_millis(1);

/// How an owner answers a request that counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reply {
    Grant,
    Deny,
    /// Allows without counting, because the policy is in shadow mode.
    ShadowDeny,
    FailOpen,
    Unavailable,
    ResponseLost,
    Invalid,
}

/// How an owner answers a rollback.
#[derive(Debug, Clone, Copy)]
enum RollbackReply {
    Done,
    Ignored,
    ResponseLost,
}

/// One key's owner. Each answer has a delay in milliseconds. Beyond its script, it agrees at once.
#[derive(Debug, Clone, Default)]
struct Script {
    replies: VecDeque<(u64, Reply)>,
    rollback_replies: VecDeque<(u64, RollbackReply)>,
    /// Whether a request that times out gets a degraded grant instead of an error.
    fails_open: bool,
    /// Whether the key has a denial hint when the call begins.
    is_hinted: bool,
}

#[derive(Debug, Clone)]
struct Call {
    scripts: Vec<Script>,
    reserves: bool,
    /// `None` if the call is no waiter.
    wait_ms: Option<u64>,
    timeout_ms: u64,
    hangs_up_after_ms: Option<u64>,
    /// Whether the backend turns outages into degraded grants, as a client can.
    has_fallback: bool,
}

/// A grant that the call has received.
#[derive(Debug)]
struct Received {
    key: String,
    reservation: Option<u64>,
    rollbacks: u32,
    is_cancelled: bool,
}

#[derive(Debug, Default)]
struct State {
    scripts: BTreeMap<&'static str, Script>,
    /// A grant's receipt has its position in this list in place of a time.
    grants: Vec<Received>,
    /// The keys that have been allowed without being counted.
    uncounted: BTreeSet<String>,
}

struct Owners {
    state: Mutex<State>,
    has_fallback: bool,
    hints: DenialHints,
}

fn degraded_grant() -> WireDecision {
    WireDecision::from(&Decision::new(true, 0, 0, Source::Degraded))
}

impl Owners {
    fn new(call: &Call) -> Arc<Self> {
        let hints = DenialHints::default();
        let scripts: BTreeMap<_, _> = KEYS.into_iter().zip(call.scripts.clone()).collect();
        for (key, _) in scripts.iter().filter(|(_, script)| script.is_hinted) {
            let check = CheckRequest::named("api", key, 1);
            hints.insert(&OwnedTarget::new(&check.target), Duration::ZERO);
        }
        let state = State {
            scripts,
            ..State::default()
        };
        Arc::new(Self {
            state: Mutex::new(state),
            has_fallback: call.has_fallback,
            hints,
        })
    }

    fn script<T>(&self, key: &str, read: impl FnOnce(&mut Script) -> T) -> T {
        read(self.state.lock().scripts.get_mut(key).unwrap())
    }

    /// Answers one request for `key`, after its delay or at the end of `time`.
    async fn decide(
        &self,
        key: &str,
        kind: CheckKind,
        reservation: Option<u64>,
        time: Duration,
    ) -> Result<WireDecision, WireError> {
        let scripted = self.script(key, |script| script.replies.pop_front());
        let (delay_ms, reply) = scripted.unwrap_or((0, Reply::Grant));
        let reply = if pass(delay_ms, time).await {
            reply
        } else if self.script(key, |script| script.fails_open) {
            Reply::FailOpen
        } else {
            Reply::ResponseLost
        };

        let has_room = WireDecision::from(&Decision::allow(9, 8));
        let decision = match reply {
            Reply::Deny => return Ok(WireDecision::from(&Decision::deny(9, TICK))),
            Reply::Invalid => return Err(WireError::KeyEmpty),
            Reply::Unavailable => Err(WireError::Unavailable),
            Reply::ResponseLost => Err(WireError::ResponseLost),
            _ if kind == CheckKind::Peek => return Ok(has_room),
            Reply::FailOpen => Ok(degraded_grant()),
            Reply::ShadowDeny => Ok(WireDecision {
                shadow_denied: true,
                ..has_room
            }),
            Reply::Grant => {
                let receipt = Some(self.count(key, reservation));
                return Ok(WireDecision {
                    receipt,
                    ..has_room
                });
            }
        };
        if kind == CheckKind::Check && (decision.is_ok() || self.has_fallback) {
            self.state.lock().uncounted.insert(key.to_owned());
        }
        decision
    }

    fn count(&self, key: &str, reservation: Option<u64>) -> Receipt {
        let grants = &mut self.state.lock().grants;
        let at_ms = grants.len() as u64;
        grants.push(Received {
            key: key.to_owned(),
            reservation,
            rollbacks: 0,
            is_cancelled: false,
        });
        let tag = RefundTag([0; 4]);
        Receipt { at_ms, tag }
    }

    async fn reserve(&self, key: &str, id: u64, time: Duration) -> Result<ResponseBody, WireError> {
        let decision = self.decide(key, CheckKind::Check, Some(id), time).await?;
        Ok(ResponseBody::Reserved {
            reservation: decision.is_counted().then_some(WireReservation {
                id,
                ttl_ms: 3_600_000,
            }),
            decision,
        })
    }

    fn change_reservation(&self, id: u64, change: fn(&mut Received)) -> Result<(), WireError> {
        let grants = &mut self.state.lock().grants;
        let grant = grants
            .iter_mut()
            .find(|grant| grant.reservation == Some(id));
        grant.map(change).ok_or(WireError::UnknownReservation)
    }

    async fn answer_rollback(&self, key: &str, time: Duration) -> Result<ResponseBody, WireError> {
        let scripted = self.script(key, |script| script.rollback_replies.pop_front());
        let (delay_ms, reply) = scripted.unwrap_or((0, RollbackReply::Done));
        let is_in_time = pass(delay_ms, time).await;
        match reply {
            RollbackReply::Done if is_in_time => Ok(ResponseBody::Done),
            RollbackReply::Ignored if is_in_time => Ok(ResponseBody::RefundIgnored),
            _ => Err(WireError::ResponseLost),
        }
    }

    async fn run(
        &self,
        command: &RequestBody<'_>,
        time: Duration,
    ) -> Result<ResponseBody, WireError> {
        let key = command.command_target().unwrap().key;
        if let Some((request, context)) = command.as_wait() {
            if context.kind == WaiterKind::Placeholder {
                // It stays until the call takes it away.
                return pending().await;
            }
            let time = time + Duration::from_millis(request.wait_ms.into());
            if let Some(terms) = request.reservation {
                return self.reserve(key, terms.id, time).await;
            }
            let decision = self.decide(key, CheckKind::Check, None, time).await?;
            return Ok(ResponseBody::Decisions(vec![Ok(decision)]));
        }

        match *command {
            RequestBody::Reserve { terms, .. } => self.reserve(key, terms.id, time).await,
            RequestBody::Refund { receipt, .. } => {
                let index = usize::try_from(receipt.at_ms).unwrap();
                self.state.lock().grants[index].rollbacks += 1;
                self.answer_rollback(key, time).await
            }
            RequestBody::Rollback { reservation, .. } => {
                self.change_reservation(reservation, |grant| grant.rollbacks += 1)?;
                self.answer_rollback(key, time).await
            }
            RequestBody::Cancel { reservation, .. } => {
                self.change_reservation(reservation, |grant| grant.is_cancelled = true)?;
                Ok(ResponseBody::Done)
            }
            _ => panic!("unexpected: {command:?}"),
        }
    }
}

/// Lets `delay_ms` pass, or the whole milliseconds of `time`. Returns whether it was the delay.
async fn pass(delay_ms: u64, time: Duration) -> bool {
    let time_ms = u64::try_from(time.as_millis()).unwrap();
    sleep(Duration::from_millis(delay_ms.min(time_ms))).await;
    delay_ms <= time_ms
}

impl KeyBackend<WireError> for Owners {
    fn decide_batch<'a>(
        &'a self,
        checks: &'a [CheckRequest<'a>],
        kind: CheckKind,
        time: Duration,
    ) -> BoxFuture<'a, Vec<Result<WireDecision, WireError>>> {
        let decide = |check: &CheckRequest<'a>| self.decide(check.target.key, kind, None, time);
        Box::pin(join_all(checks.iter().map(decide)))
    }

    fn execute<'a>(
        &'a self,
        command: &'a RequestBody<'a>,
        time: Duration,
    ) -> BoxFuture<'a, Result<ResponseBody, WireError>> {
        Box::pin(self.run(command, time))
    }

    fn denial_hints(&self) -> &DenialHints {
        &self.hints
    }

    fn fallback(&self, error: WireError) -> Result<WireDecision, WireError> {
        if self.has_fallback && error != WireError::KeyEmpty {
            return Ok(degraded_grant());
        }
        Err(error)
    }
}

impl Call {
    fn keys(&self) -> &[&'static str] {
        &KEYS[..self.scripts.len()]
    }

    async fn send(
        &self,
        owners: Arc<Owners>,
    ) -> (AtomicOutcome<WireError>, Option<ReservationHandle>) {
        let keys = self.keys().iter();
        let checks: Vec<_> = keys.map(|key| CheckRequest::named("api", key, 1)).collect();
        let timeout = Duration::from_millis(self.timeout_ms);
        let times = self.wait_ms.map(|wait_ms| WaitTimes {
            max_wait: Duration::from_millis(wait_ms),
            waited: Duration::ZERO,
            timeout,
        });
        match (times, self.reserves) {
            (Some(times), true) => reserve_waiting(owners, &checks, Some(HOUR), None, times).await,
            (Some(times), false) => (check_waiting(owners, &checks, times).await, None),
            (None, true) => reserve_atomic(owners, &checks, Some(HOUR), None, timeout).await,
            (None, false) => (check_atomic(owners, &checks, timeout).await, None),
        }
    }

    /// Makes the call, and asserts all properties. Returns whether it was allowed.
    async fn verify(&self) -> bool {
        let owners = Owners::new(self);
        let clock = Stopwatch::start();
        let patience = self.hangs_up_after_ms.map_or(HOUR, Duration::from_millis);
        let response = timeout(patience, self.send(Arc::clone(&owners))).await;
        let deadline = Duration::from_millis(self.wait_ms.unwrap_or(0) + self.timeout_ms);
        assert!(clock.now() <= deadline + TICK, "took {:?}", clock.now());

        if let Ok((_, Some(handle))) = &response {
            handle.cancel(&*owners, HOUR).await.unwrap();
        }
        sleep(HOUR).await;
        assert_eq!(Arc::strong_count(&owners), 1, "a task is still running");

        let state = owners.state.lock();
        let Ok((outcome, handle)) = response else {
            self.verify_hung_up(&state);
            return false;
        };
        // No owner sends this error. It stands for a call that has stopped without a reason.
        assert!(!outcome.results.contains(&Err(WireError::DeadlineExceeded)));

        let allowed = outcome.into_result().ok().filter(|atomic| atomic.allowed);
        assert_eq!(handle.is_some(), self.reserves && allowed.is_some());
        match &allowed {
            Some(atomic) => self.verify_allowed(&state, &atomic.decisions),
            None => assert_rolled_back_except(&state, &[]),
        }
        allowed.is_some()
    }

    /// Every key has a grant that still stands, or has been allowed without being counted.
    fn verify_allowed(&self, state: &State, decisions: &[WireDecision]) {
        let mut kept = Vec::new();
        assert_eq!(decisions.len(), self.keys().len());
        for (&key, decision) in self.keys().iter().zip(decisions) {
            let Some(Receipt { at_ms, .. }) = decision.receipt else {
                assert!(decision.source == WireSource::Degraded || decision.shadow_denied);
                assert!(state.uncounted.contains(key), "{key} was never allowed");
                continue;
            };
            let index = usize::try_from(at_ms).unwrap();
            let grant = &state.grants[index];
            assert_eq!(grant.key, key);
            assert_eq!(grant.is_cancelled, self.reserves, "the handle closes it");
            kept.push(index);
        }
        assert_rolled_back_except(state, &kept);
    }

    /// A plain check finishes in the background, and may be allowed there. No other call is.
    fn verify_hung_up(&self, state: &State) {
        let is_counted = |key: &str| {
            let mut grants = state.grants.iter();
            grants.any(|grant| grant.key == key && grant.rollbacks == 0)
        };
        let is_allowed = |key: &&str| is_counted(key) || state.uncounted.contains(*key);
        let is_plain_check = !self.reserves && self.wait_ms.is_none();
        let has_rollback = state.grants.iter().any(|grant| grant.rollbacks > 0);
        if is_plain_check && !has_rollback && self.keys().iter().all(is_allowed) {
            return;
        }
        assert_rolled_back_except(state, &[]);
    }
}

fn assert_rolled_back_except(state: &State, kept: &[usize]) {
    for (index, grant) in state.grants.iter().enumerate() {
        let expected = u32::from(!kept.contains(&index));
        assert_eq!(grant.rollbacks, expected, "{grant:?}");
    }
}

fn delay_ms() -> impl Strategy<Value = u64> {
    prop_oneof![4 => 0..5_u64, 4 => 0..400_u64, 1 => Just(NEVER)]
}

fn script() -> impl Strategy<Value = Script> {
    let reply = prop_oneof![
        12 => Just(Reply::Grant),
        6 => Just(Reply::Deny),
        1 => Just(Reply::ShadowDeny),
        6 => Just(Reply::FailOpen),
        2 => Just(Reply::Unavailable),
        2 => Just(Reply::ResponseLost),
        1 => Just(Reply::Invalid),
    ];
    let rollback_reply = prop_oneof![
        4 => Just(RollbackReply::Done),
        1 => Just(RollbackReply::Ignored),
        1 => Just(RollbackReply::ResponseLost),
    ];
    let replies = collection::vec_deque((delay_ms(), reply), 0..8);
    let rollback_replies = collection::vec_deque((delay_ms(), rollback_reply), 0..3);
    let fields = (replies, rollback_replies, any::<bool>(), any::<bool>());
    fields.prop_map(
        |(replies, rollback_replies, fails_open, is_hinted)| Script {
            replies,
            rollback_replies,
            fails_open,
            is_hinted,
        },
    )
}

prop_compose! {
    fn call()(
        scripts in collection::vec(script(), 1..=KEYS.len()),
        reserves in any::<bool>(),
        wait_ms in option::weighted(0.7, prop_oneof![Just(0), 0..400_u64, 0..5000_u64]),
        timeout_ms in 0..2000_u64,
        hangs_up_after_ms in option::weighted(0.3, 0..1000_u64),
        has_fallback in any::<bool>(),
    ) -> Call {
        Call { scripts, reserves, wait_ms, timeout_ms, hangs_up_after_ms, has_fallback }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(10_000))]

    #[test]
    fn a_call_ends_in_time_and_counts_all_of_its_keys_or_none(call in call()) {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        runtime.block_on(call.verify());
    }
}

/// The first key is granted, and the second fails open. The third is so slow that the first is
/// rolled back, and that the wait is over when it answers.
#[tokio::test(start_paused = true)]
async fn a_key_that_was_rolled_back_is_counted_again_after_the_wait_has_ended() {
    let script = |delay_ms, reply| Script {
        replies: [(delay_ms, reply)].into(),
        fails_open: true,
        ..Script::default()
    };
    for (reserves, third_delay_ms) in [(false, NEVER), (true, 300)] {
        let call = Call {
            scripts: vec![
                script(0, Reply::Grant),
                script(0, Reply::FailOpen),
                script(third_delay_ms, Reply::Grant),
            ],
            reserves,
            wait_ms: Some(200),
            timeout_ms: 1000,
            hangs_up_after_ms: None,
            has_fallback: false,
        };
        assert!(call.verify().await);
    }
}
