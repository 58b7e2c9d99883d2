//! Waiters: checks and reservations that wait for their turn. The call that has waited longest goes
//! first.
//!
//! No task runs a queue. Each waiter is a future that makes its own *attempts*: on arrival, while
//! it is the head of its key's queue, and when its time is up. Only the head's attempt can count
//! permits, and it does so with an ordinary check. So a queue affects who is granted, but never how
//! much, and it need not be stored.

use std::pin::pin;
use std::slice;
use std::time::Duration;

use ratelimit_algorithm::reservation::Purpose;
use ratelimit_core::policy::Policy;
use ratelimit_core::protocol::client::{
    MAX_WAIT_MS, ResponseBody, WaitContext, WaitRequest, WaiterKind, WireReservation,
};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::types::{HumanDuration, MonoTime, StateId};
use tokio::time::sleep;

use crate::clock::mono_now;
use crate::request::check::{Attempt, MAX_LOAD_ATTEMPTS, ResolvedCheck};
use crate::request::command::{CommandHandler, granted_reservation, reservation_request};
use crate::request::key_access::NotExecuted;
use crate::request::shadow::try_shadow_limits;
use crate::request::wait_queues::{Place, Rank};
use crate::response::{PendingDecision, PendingResponse};
use crate::state::state_store::StateUnavailable;
use crate::table::{RequestKind, WaiterQuery};

/// The longest time between the attempts of a head. This is how it notices what sends no wake-up,
/// such as a lost quorum, a step of the wall clock, or a quarantine that an admin has ended.
const MAX_RETRY_MS: u64 = 1000;

/// How late a timer may fire. A head sets its timer this much early, because a full token bucket
/// gains nothing while the head oversleeps: at `250/s burst 1`, that would cost a fifth of the rate.
const TIMER_LATENESS: Duration = Duration::from_millis(2);

/// The shortest sleep. Tokio rounds it up to the next tick of its timer.
const NEXT_TICK: Duration = Duration::from_micros(1);

/// What a waiter does next.
enum Step {
    Answer(PendingResponse),
    /// Sleeps until it is woken or its time is up. A head also has a retry time.
    Sleep(Option<Duration>),
}

pub(crate) struct Waiter<'a> {
    commands: CommandHandler<'a>,
    request: &'a WaitRequest<'a>,
    context: WaitContext,
    arrived_at: MonoTime,
    /// `None` until it has to wait, so that waiters of a key with room never hold each other up.
    place: Option<Place<'a>>,
    is_time_up: bool,
}

impl<'a> Waiter<'a> {
    pub(crate) fn new(
        commands: CommandHandler<'a>,
        request: &'a WaitRequest<'a>,
        context: WaitContext,
    ) -> Self {
        Self {
            commands,
            request,
            context,
            arrived_at: mono_now(),
            place: None,
            is_time_up: false,
        }
    }

    /// See [`Engine::wait`](crate::Engine::wait).
    pub(crate) async fn run(mut self) -> Result<PendingResponse, NotExecuted> {
        let wait_ms = self.request.wait_ms;
        if wait_ms > MAX_WAIT_MS {
            let max = HumanDuration::from_ms(MAX_WAIT_MS.into());
            let reason = format!("the wait is too long; ask for at most {max}");
            return Err(WireError::InvalidArgument { reason }.into());
        }

        let mut deadline = pin!(sleep(Duration::from_millis(wait_ms.into())));
        loop {
            let retry = match self.step().await? {
                Step::Answer(response) => return Ok(response),
                Step::Sleep(retry) => retry,
            };
            let place = self.place.as_ref().expect("it joins before it sleeps");
            tokio::select! {
                biased;
                () = &mut deadline => self.is_time_up = true,
                () = place.woken() => {}
                () = sleep(retry.unwrap_or_default()), if retry.is_some() => {}
            }
        }
    }

    /// Makes attempts until the waiter is decided or must sleep.
    async fn step(&mut self) -> Result<Step, NotExecuted> {
        let CommandHandler {
            resolver, checker, ..
        } = self.commands;
        let request = &self.request.check;
        // The key that was last looked up on disk, and the `absent_at` that this gave.
        let mut last_load = None;
        let mut loads = 0;
        loop {
            // The policy may have changed since the last attempt. A new IPv6 prefix length even
            // changes the key, and the waiter then gives up its place in the old key's queue.
            let policy = self.commands.served_policy(&request.target)?;
            let mut query = resolver.check_query(&policy, request)?;
            let key = query.id;
            self.place.take_if(|place| place.key() != key);
            if self.context.kind == WaiterKind::Placeholder {
                return Ok(self.keep_place(&policy.policy, key)?);
            }
            if let Some((loaded_key, generation)) = last_load
                && loaded_key == key
            {
                query.absent_at = generation;
            }

            let check = ResolvedCheck {
                query,
                policy: &policy,
            };
            let waiter = self.query(&policy.policy, key)?;
            match checker.attempt(&check, &waiter) {
                Attempt::NotServed => return Err(NotExecuted::Deferred),
                Attempt::Decided(mut pending, reservation) => {
                    let request_kind = match waiter.reservation {
                        Some(request) => RequestKind::reserving(request, reservation),
                        None => RequestKind::Check,
                    };
                    let table = self.commands.table;
                    try_shadow_limits(table, checker.now(), &check, request_kind, &mut pending);
                    let granted = waiter
                        .reservation
                        .and_then(|request| granted_reservation(request, reservation));
                    return Ok(self.answer(&check, pending, granted));
                }
                // It tries again after joining: room that appeared just before would not wake it.
                Attempt::NotYet { .. } if self.place.is_none() => self.join(key)?,
                Attempt::NotYet { retry_ms } => {
                    let due_in = Duration::from_millis(retry_ms.min(MAX_RETRY_MS));
                    let retry = due_in.saturating_sub(TIMER_LATENESS).max(NEXT_TICK);
                    return Ok(Step::Sleep(waiter.is_head().then_some(retry)));
                }
                Attempt::NeedsDisk(_) if loads == MAX_LOAD_ATTEMPTS => {
                    return Err(checker.table_full().into());
                }
                Attempt::NeedsDisk(cause) => {
                    // It joins first, so that later waiters do not overtake it during the load.
                    if self.place.is_none() && waiter.left_ms > 0 {
                        self.join(key)?;
                    }
                    loads += 1;
                    match checker.load_off_thread(key, cause).await {
                        Ok(generation) => last_load = Some((key, generation)),
                        Err(StateUnavailable::Damaged) => return Err(NotExecuted::Deferred),
                        Err(cause) => {
                            let pending = checker.unavailable(&check, cause);
                            return Ok(self.answer(&check, pending, None));
                        }
                    }
                }
            }
        }
    }

    /// Stands in the queue until the time is up, without ever looking at the key.
    fn keep_place(&mut self, policy: &Policy, key: StateId) -> Result<Step, WireError> {
        // In shadow mode nobody waits for permits, so there is no place to keep.
        if self.left_ms() == 0 || policy.shadow {
            return Ok(Step::Answer(PendingResponse::new(ResponseBody::Done, None)));
        }
        if self.place.is_none() {
            self.join(key)?;
        }
        Ok(Step::Sleep(None))
    }

    fn join(&mut self, key: StateId) -> Result<(), WireError> {
        // A cost that may be cancelled or rolled back is not known to delay those behind it.
        let may_return =
            self.request.reservation.is_some() || self.context.kind != WaiterKind::Single;
        let known_cost = if may_return {
            0
        } else {
            self.request.check.cost
        };
        self.place = Some(self.commands.waiters.join(key, self.rank(), known_cost)?);
        Ok(())
    }

    fn query(&self, policy: &Policy, key: StateId) -> Result<WaiterQuery, WireError> {
        let reservation = match self.request.reservation {
            Some(terms) => Some(reservation_request(policy, terms, Purpose::Estimate)?),
            None => None,
        };
        let cost_ahead = match &self.place {
            Some(place) => place.cost_ahead(),
            None => self.commands.waiters.cost_ahead(key, self.rank()),
        };
        Ok(WaiterQuery {
            reservation,
            cost_ahead,
            left_ms: self.left_ms(),
            has_tentative_grant: self
                .commands
                .waiters
                .tentative_grants()
                .contains(key, mono_now()),
            is_tentative: self.is_tentative(),
        })
    }

    const fn is_tentative(&self) -> bool {
        matches!(
            self.context.kind,
            WaiterKind::Atomic | WaiterKind::WillRetry
        )
    }

    /// Returns how much longer it may wait.
    fn left_ms(&self) -> u64 {
        if self.is_time_up {
            return 0;
        }
        let waited_ms = u64::try_from(self.waited().as_millis()).unwrap_or(u64::MAX);
        u64::from(self.request.wait_ms).saturating_sub(waited_ms)
    }

    /// Counts the waiter's one outcome, and builds its response.
    fn answer(
        &self,
        check: &ResolvedCheck<'_>,
        pending: PendingDecision,
        reservation: Option<WireReservation>,
    ) -> Step {
        let is_granted = matches!(&pending.decision, Ok(decision) if decision.allowed);
        let is_denied = matches!(&pending.decision, Ok(decision) if !decision.allowed);
        let kind = self.context.kind;
        if is_granted && self.is_tentative() {
            self.commands
                .waiters
                .tentative_grants()
                .insert(check.query.id, mono_now());
        }
        let now = self.commands.checker.now();
        let recorder = self.commands.recorder;
        let decisions = slice::from_ref(&pending);
        if kind == WaiterKind::WillRetry && is_denied {
            recorder.record_without_denials(&[Ok(*check)], decisions, now);
        } else {
            recorder.record(&[Ok(*check)], decisions, now);
        }
        self.commands.waiters.record_waiting_time(self.waited());
        let response = match pending.decision {
            Ok(decision) if self.request.reservation.is_some() => ResponseBody::Reserved {
                decision,
                reservation,
            },
            Ok(decision) => ResponseBody::Decisions(vec![Ok(decision)]),
            Err(error) => ResponseBody::Failed(error),
        };
        Step::Answer(PendingResponse::new(response, pending.barrier))
    }

    fn rank(&self) -> Rank {
        Rank::new(self.arrived_at, self.context.waited_ms)
    }

    fn waited(&self) -> Duration {
        mono_now().since(self.arrived_at)
    }
}
