//! The retry loop. It follows a request's slots from owner to owner until the request's deadline.
//!
//! | outcome of an attempt | executed? | next |
//! |---|---|---|
//! | slot not served, `NotOwner`, `Unavailable`, not sent | no | retry |
//! | connection lost, no response, `ResponseLost` | maybe | retry, unless it is [at most once] |
//! | no quorum, unless it is the first attempt or the outage is lasting | no | retry |
//! | the queue to the owner is full | no | wait briefly for room, then `Overloaded` |
//! | the queue to a relay, or a queue or the table at the owner, is full | no | retry briefly, then `Overloaded` |
//! | any other response, such as the refusal of an owner that sheds load | | pass it on |
//!
//! A retry starts as soon as a slot moves, or else after a backoff. The loop gives up early only if
//! waiting cannot help: this node is removed, the slot is [unavailable], or its owner is
//! unreachable and [will not be replaced].
//!
//! When the time is up, the policy's `on_failure` applies only on evidence of an outage: the owner
//! has left pings or a handshake unanswered, it has reported an outage, or the slot is not served. Any
//! other timeout is an error, because a flood can cause it.
//!
//! Only the first attempt of a check goes through [its zone's replica].
//!
//! A waiter is retried through any outage while it has time left. Then the rules above apply.
//!
//! [at most once]: SideEffect::AtMostOnce
//! [its zone's replica]: Forwarder::zone_relay
//! [unavailable]: Forwarder::set_unavailable_slots
//! [will not be replaced]: Forwarder::can_fail_over

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select;
use ratelimit_client::internal::{ForwardError, ForwardPermit, deadline_slack, response_margin};
use ratelimit_core::protocol::client::{RequestBody, ResponseBody};
use ratelimit_core::protocol::error::{LASTING_OUTAGE_RETRY_MS, Outage, WireError};
use ratelimit_core::routing::slot_map::SlotRoute;
use ratelimit_core::runtime::simulation;
use ratelimit_core::types::{Backoff, MAX_QUEUE_WAIT, MonoTime, NodeId, Slot, max_queue_wait};
use ratelimit_engine::{CheckMode, OnEvicted, clock};

use super::deferred::{BoxedTask, DeferredCheck, DeferredResults, Hop, with_margin};
use super::forwarder::{ForwardRequest, Forwarder};
use super::local::{LocalExecutor, LocalLimiter};
use super::request::{Checks, Command, Failure, Request, SideEffect, command_result};
use super::waiter::Waiter;

/// Evicted keys that one blocking thread reads in sequence. Large enough to amortize the hand-over
/// to the thread, and small enough to keep several reads in flight on a slow disk. A read exceeds
/// this to keep one slot's checks together.
const CHECKS_PER_READ: usize = 16;

/// The longest pause between two attempts while no slot moves.
const MAX_BACKOFF: Duration = Duration::from_millis(400);

/// With less time left, a retry could be counted but its response would come too late.
const MIN_RETRY_TIME: Duration = Duration::from_millis(2);

/// The error for a request that finds a queue full. The retry delay spans a few commits or fsyncs.
pub const OVERLOADED: WireError = WireError::Overloaded { retry_ms: 20 };

/// Where the next attempt goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Destination {
    Remote(NodeId),
    /// The slot is served here, though the key may be on disk.
    Local,
    /// The slot is frozen, or its owner is not known yet.
    Unserved,
    /// This node is removed or the slot is unavailable, so waiting cannot help.
    Nowhere,
}

impl Destination {
    const fn remote(self) -> Option<NodeId> {
        match self {
            Self::Remote(owner) => Some(owner),
            _ => None,
        }
    }
}

/// The part of a request that concerns one key.
#[derive(Debug, Clone, Copy)]
struct Part {
    /// Index in the server's list of deferred checks.
    index: usize,
    slot: Slot,
    /// An earlier attempt may have taken effect.
    in_doubt: bool,
    /// An earlier attempt has failed.
    is_retry: bool,
}

impl Part {
    const fn new(index: usize, slot: Slot) -> Self {
        Self {
            index,
            slot,
            in_doubt: false,
            is_retry: false,
        }
    }

    /// Returns `not_executed`, unless an earlier attempt may have taken effect.
    fn error(self, not_executed: WireError) -> WireError {
        if self.in_doubt {
            WireError::ResponseLost
        } else {
            not_executed
        }
    }
}

/// What an attempt did to one part.
#[derive(Debug)]
enum Outcome<T> {
    Final(Result<T, WireError>),
    NotExecuted,
    /// Not executed, because the owner cannot use the slot for now.
    Unavailable,
    InDoubt,
    /// Not executed, and a retry cannot succeed in time.
    Hopeless,
    /// Not executed, because a queue is full, on this node or on another. That is no outage, so
    /// `on_failure` does not apply.
    Overloaded,
}

impl<T> Outcome<T> {
    const fn is_overloaded(&self) -> bool {
        matches!(self, Self::Overloaded)
    }

    /// Turns a failure that may be temporary into a reason to retry.
    fn retry_outage(self) -> Self {
        match self {
            Self::Hopeless
            | Self::Overloaded
            | Self::Final(Err(
                WireError::CountsUnavailable { .. }
                | WireError::Overloaded { .. }
                | WireError::KeyOverloaded { .. },
            )) => Self::NotExecuted,
            Self::Final(Err(WireError::StorageFailed)) => Self::InDoubt,
            other => other,
        }
    }
}

/// A request on its way to an owner.
#[derive(Debug)]
struct Job<R> {
    request: R,
    parts: Vec<Part>,
    hop: Hop,
    /// The replica through which the next attempt goes, instead of straight to the owner.
    zone_relay: Option<NodeId>,
    /// A little before the caller's deadline, so that the result still reaches it.
    deadline: MonoTime,
    /// When the job stops waiting for room in a full queue. Set when it first meets one.
    queue_deadline: Option<MonoTime>,
    /// An owner has reported that it has no quorum, or cannot use the slot.
    has_met_outage: bool,
    /// The checks that the caller has outstanding.
    load: usize,
    backoff: Backoff,
}

impl<R: Request> Job<R> {
    const fn new(request: R, parts: Vec<Part>, hop: Hop, deadline: MonoTime, load: usize) -> Self {
        Self {
            request,
            parts,
            hop,
            zone_relay: None,
            deadline,
            queue_deadline: None,
            has_met_outage: false,
            load,
            backoff: Backoff::up_to(MAX_BACKOFF),
        }
    }

    /// The job for the parts at `positions`, unless there are none.
    fn select(&self, positions: &[usize]) -> Option<Self> {
        (!positions.is_empty()).then(|| Self {
            request: self.request.select(positions),
            parts: positions.iter().map(|&n| self.parts[n]).collect(),
            backoff: self.backoff.clone(),
            ..*self
        })
    }

    fn remaining(&self) -> Duration {
        self.deadline.since(clock::mono_now())
    }

    /// Returns how much longer the job may wait for room in a queue that it has found full.
    fn queue_time_left(&mut self) -> Duration {
        let now = clock::mono_now();
        let max_wait = max_queue_wait(self.remaining());
        self.queue_deadline
            .get_or_insert_with(|| now.plus(max_wait))
            .since(now)
    }

    /// The same outcome for every part.
    fn all<T>(&self, outcome: impl Fn() -> Outcome<T>) -> Vec<Outcome<T>> {
        self.parts.iter().map(|_| outcome()).collect()
    }
}

/// Checks that are being gathered into one job.
struct Batch {
    destination: Destination,
    /// See [`Forwarder::replica_group`].
    replicas: Option<u128>,
    /// The timeout of the first check.
    timeout: Duration,
    job: Job<Checks>,
}

impl Batch {
    fn is_full_read(&self) -> bool {
        self.destination == Destination::Local && self.job.parts.len() >= CHECKS_PER_READ
    }

    /// Adds a check, unless its mode or timeout is too different, or the frame is full.
    fn try_add(&mut self, check: &DeferredCheck<'_>, part: Part, deadline: MonoTime) -> bool {
        if self.job.request.mode() != check.mode
            || self.timeout.abs_diff(check.timeout) > deadline_slack(self.timeout)
        {
            return false;
        }
        if !self.job.request.push(check.request) {
            return false;
        }
        self.job.parts.push(part);
        self.job.deadline = self.job.deadline.min(deadline);
        true
    }
}

/// Completes deferred requests by forwarding them, reading their keys, or waiting for their slots.
#[derive(Debug)]
pub struct RetryLoop {
    local: LocalExecutor,
    forwarder: Arc<Forwarder>,
}

impl RetryLoop {
    pub(super) const fn new(local: LocalExecutor, forwarder: Arc<Forwarder>) -> Self {
        Self { local, forwarder }
    }

    /// Returns one task per batch of checks with the same destination and mode, and similar
    /// deadlines. A batch is answered as a whole, so its slots also have the same replicas: a slot
    /// without a quorum must not delay others.
    ///
    /// The tasks run concurrently. So a check joins the earlier ones of its slot, even if the slot
    /// has moved since. If their batch is full, it starts another that uses the same relay. The
    /// checks of one key thus keep their order, unless one is refused and sent again.
    pub(super) fn start_checks(
        self: &Arc<Self>,
        checks: &[DeferredCheck<'_>],
        hop: Hop,
    ) -> Vec<BoxedTask<DeferredResults>> {
        let now = clock::mono_now();
        let mut batches: Vec<Batch> = Vec::new();
        let mut batch_of_slot = BTreeMap::<Slot, usize>::new();
        let mut tasks: Vec<BoxedTask<DeferredResults>> = Vec::new();
        for (index, check) in checks.iter().enumerate() {
            let slot = self.local.limiter().slot_of(check.request.target.key);
            let part = Part::new(index, slot);
            let deadline = now.plus(with_margin(check.timeout));
            let earlier = batch_of_slot.get(&slot).copied();
            if let Some(earlier) = earlier
                && batches[earlier].try_add(check, part, deadline)
            {
                continue;
            }

            // Join the newest batch of the same kind if possible, or else start another.
            let destination = self.destination(slot);
            let replicas = self.forwarder.replica_group(slot);
            let zone_relay = match earlier {
                Some(earlier) => batches[earlier].job.zone_relay,
                None => self.zone_relay_for_check(slot, check, hop),
            };
            let newest = batches.iter().rposition(|batch| {
                batch.destination == destination
                    && batch.replicas == replicas
                    && batch.job.zone_relay == zone_relay
                    && batch.job.request.mode() == check.mode
            });
            if let Some(newest) = newest
                && !batches[newest].is_full_read()
                && batches[newest].try_add(check, part, deadline)
            {
                batch_of_slot.insert(slot, newest);
                continue;
            }
            let mut request = Checks::new(check.mode);
            if request.push(check.request) {
                let job = Job {
                    zone_relay,
                    ..Job::new(request, vec![part], hop, deadline, check.load)
                };
                batch_of_slot.insert(slot, batches.len());
                batches.push(Batch {
                    destination,
                    replicas,
                    timeout: check.timeout,
                    job,
                });
            } else {
                let reason = "the check is too large to forward".to_owned();
                let failed = vec![(index, Err(WireError::Malformed { reason }))];
                tasks.push(Box::pin(std::future::ready(failed.into())));
            }
        }

        tasks.extend(batches.into_iter().map(|batch| self.task(batch.job)));
        tasks
    }

    /// A peek needs no quorum, and so would gain nothing. Relaying another node's check could loop.
    fn zone_relay_for_check(
        &self,
        slot: Slot,
        check: &DeferredCheck<'_>,
        hop: Hop,
    ) -> Option<NodeId> {
        if check.mode == CheckMode::Peek || hop != Hop::Client {
            return None;
        }
        self.forwarder.zone_relay(slot, with_margin(check.timeout))
    }

    /// Returns the task that executes `body`, a command for a key in `slot`.
    pub fn start_command(
        self: &Arc<Self>,
        body: &RequestBody<'_>,
        slot: Slot,
        timeout: Duration,
        hop: Hop,
    ) -> BoxedTask<ResponseBody> {
        let command = match Command::new(body) {
            Ok(command) => command,
            Err(error) => return Box::pin(std::future::ready(ResponseBody::Failed(error))),
        };
        let deadline = clock::mono_now().plus(with_margin(timeout));
        let parts = vec![Part::new(0, slot)];
        let load = 1;
        let job = Job::new(command, parts, hop, deadline, load);
        let task = Arc::clone(self).run(job);
        Box::pin(async move { only_response(task.await) })
    }

    /// Returns the task that answers `waiter`, whose key is in `slot`.
    pub(super) fn start_waiter(
        self: &Arc<Self>,
        mut waiter: Waiter,
        slot: Slot,
        hop: Hop,
    ) -> BoxedTask<ResponseBody> {
        let this = Arc::clone(self);
        Box::pin(async move {
            let finished = this.run_waiter(&mut waiter, slot, hop).await;
            waiter.answer(only_response(finished))
        })
    }

    fn task<R: Request>(self: &Arc<Self>, job: Job<R>) -> BoxedTask<DeferredResults<R::Response>> {
        Box::pin(Arc::clone(self).run(job))
    }

    /// Retries `job` until some of its parts are finished or have different destinations. The
    /// unfinished parts then continue in tasks of their own.
    async fn run<R: Request>(self: Arc<Self>, mut job: Job<R>) -> DeferredResults<R::Response> {
        loop {
            let destination = self.destination(job.parts[0].slot);
            if self.has_moved(&job.parts[1..], destination) {
                return self.split(&job, destination);
            }

            // Held from the first failure until the next attempt.
            let mut permit = None;
            let margin = response_margin(job.remaining());
            let outcomes = match destination {
                Destination::Remote(owner) => self.forward(&job, owner, &mut permit).await,
                Destination::Local => self.execute_locally(&job).await,
                Destination::Unserved => job.all(|| Outcome::NotExecuted),
                Destination::Nowhere => job.all(|| Outcome::Hopeless),
            };
            job.zone_relay = None;
            let is_overloaded = outcomes.iter().any(Outcome::is_overloaded);
            if let Some(results) = self.conclude(&mut job, outcomes) {
                return results;
            }

            // An owner gives up on a late commit this long before the deadline. Sending the request
            // again would only count it twice.
            if job.remaining() <= margin && !is_overloaded {
                return self.time_out(&job, destination).into();
            }

            // Every part is to be retried. Waiting takes room in the owner's bounded queue.
            let owner = destination.remote();
            let permit =
                permit.or_else(|| self.forwarder.admit_retry(owner, job.parts.len(), job.load));
            let Some(_permit) = permit else {
                return self.shed(&job).into();
            };

            // Only the queue to the owner says when it has room again. If another one was full,
            // waiting for this one would end at once, and the loop would spin.
            match owner {
                Some(owner) if is_overloaded && self.forwarder.is_queue_full(owner, job.load) => {
                    self.wait_for_room(&mut job, owner).await;
                }
                _ => self.back_off(&mut job, destination, is_overloaded).await,
            }

            if job.remaining() < MIN_RETRY_TIME {
                if is_overloaded {
                    return self.shed(&job).into();
                }
                return self.time_out(&job, destination).into();
            }
        }
    }

    /// Waits until the queue to `owner` may have room, a slot moves, or `job` can wait no longer.
    async fn wait_for_room<R: Request>(&self, job: &mut Job<R>, owner: NodeId) {
        let time_left = job.queue_time_left();
        let moved = pin!(self.moved(&job.parts, Destination::Remote(owner)));
        let room = pin!(self.forwarder.wait_for_room(owner));
        drop(tokio::time::timeout(time_left, select(moved, room)).await);
    }

    /// Waits for the next backoff, or until a slot moves away from `destination`.
    async fn back_off<R: Request>(
        &self,
        job: &mut Job<R>,
        destination: Destination,
        is_overloaded: bool,
    ) {
        let time_left = if is_overloaded {
            job.queue_time_left()
        } else {
            job.remaining()
        };
        let pause = job.backoff.next_jittered_delay(rand::random());
        let moved = self.moved(&job.parts, destination);
        drop(tokio::time::timeout(pause.min(time_left), moved).await);
    }

    /// Takes `waiter` to one owner after another, until one of them decides it.
    ///
    /// The first poll goes all the way to the local queue or the owner's connection, so waiters
    /// keep their order.
    async fn run_waiter(
        self: &Arc<Self>,
        waiter: &mut Waiter,
        slot: Slot,
        hop: Hop,
    ) -> DeferredResults<ResponseBody> {
        let parts = vec![Part::new(0, slot)];
        let load = 1;
        let deadline = waiter.attempt_deadline();
        let mut job = Job::new(waiter.to_command(), parts, hop, deadline, load);
        loop {
            let destination = self.destination(slot);
            let mut outcome = match destination {
                Destination::Remote(owner) => self.forward(&job, owner, &mut None).await.remove(0),
                Destination::Local => self.wait_locally(waiter).await,
                Destination::Unserved => Outcome::NotExecuted,
                // A removed node never reaches an owner again, so waiting is futile. Fail now, so
                // that the caller tries another node.
                Destination::Nowhere
                    if self.forwarder.is_removed() && !waiter.time_left().is_zero() =>
                {
                    Outcome::Final(Err(WireError::Unavailable))
                }
                Destination::Nowhere => Outcome::Hopeless,
            };

            waiter.end_attempt();
            job.deadline = waiter.attempt_deadline();
            let time_left = waiter.time_left();
            let max_delay = if time_left.is_zero() {
                // The wait is over, so it is retried like any other request, within its timeout.
                job.remaining()
            } else {
                outcome = outcome.retry_outage();
                time_left
            };
            if outcome.is_overloaded() {
                return self.shed(&job).into();
            }
            if let Some(results) = self.conclude(&mut job, vec![outcome]) {
                return results;
            }

            let delay = job
                .backoff
                .next_jittered_delay(rand::random())
                .min(max_delay);
            drop(tokio::time::timeout(delay, self.moved(&job.parts, destination)).await);

            waiter.begin_retry();
            job.request = waiter.to_command();
            job.deadline = waiter.attempt_deadline();
            if waiter.time_left() + job.remaining() < MIN_RETRY_TIME {
                return self.time_out(&job, destination).into();
            }
        }
    }

    async fn wait_locally(&self, waiter: &Waiter) -> Outcome<ResponseBody> {
        let response = waiter.wait_locally(self.local.limiter()).await;
        match response.map(command_result) {
            None | Some(Err(WireError::Unavailable)) => Outcome::NotExecuted,
            Some(Err(WireError::ResponseLost)) => Outcome::InDoubt,
            Some(result) => Outcome::Final(result),
        }
    }

    fn destination(&self, slot: Slot) -> Destination {
        if self.forwarder.is_removed() {
            return Destination::Nowhere;
        }
        match self.forwarder.route(slot) {
            SlotRoute::Forward(owner) => Destination::Remote(owner),
            _ if self.local.limiter().serves(slot) => Destination::Local,
            _ if self.forwarder.is_unavailable(slot) => Destination::Nowhere,
            SlotRoute::Local | SlotRoute::Unknown => Destination::Unserved,
        }
    }

    fn has_moved(&self, parts: &[Part], from: Destination) -> bool {
        parts.iter().any(|part| self.destination(part.slot) != from)
    }

    /// Resolves when any of `parts` has a destination other than `from`.
    async fn moved(&self, parts: &[Part], from: Destination) {
        let mut changes = self.forwarder.subscribe();
        while !self.has_moved(parts, from) {
            changes.changed().await.expect("the forwarder is alive");
        }
    }

    /// Separates the parts that go to `destination` from the others.
    fn split<R: Request>(
        self: &Arc<Self>,
        job: &Job<R>,
        destination: Destination,
    ) -> DeferredResults<R::Response> {
        let (staying, moved): (Vec<_>, Vec<_>) =
            (0..job.parts.len()).partition(|&n| self.destination(job.parts[n].slot) == destination);
        let jobs = [job.select(&staying), job.select(&moved)].into_iter();
        DeferredResults {
            results: Vec::new(),
            remaining: jobs.flatten().map(|job| self.task(job)).collect(),
        }
    }

    /// Applies the outcomes of an attempt. Returns `None` if every part is to be retried.
    fn conclude<R: Request>(
        self: &Arc<Self>,
        job: &mut Job<R>,
        outcomes: Vec<Outcome<R::Response>>,
    ) -> Option<DeferredResults<R::Response>> {
        let mut results = Vec::with_capacity(outcomes.len());
        let mut retry = Vec::new();
        let mut failed = Vec::new();
        let mut shed = Vec::new();
        let is_overloaded = outcomes.iter().any(Outcome::is_overloaded);
        let may_queue = is_overloaded && !job.queue_time_left().is_zero();

        for (position, (part, outcome)) in job.parts.iter_mut().zip(outcomes).enumerate() {
            let is_retry = std::mem::replace(&mut part.is_retry, true);
            match outcome {
                // A slot that has just failed over may need a moment to regain its quorum.
                Outcome::Final(Err(WireError::CountsUnavailable {
                    cause: Outage::NoQuorum,
                    retry_ms: ..LASTING_OUTAGE_RETRY_MS,
                })) if is_retry => {
                    job.has_met_outage = true;
                    retry.push(position);
                }
                // After an attempt that may have taken effect, no error may claim that none did.
                // That includes a settlement that finds its reservation closed.
                Outcome::Final(Err(
                    WireError::CountsUnavailable { .. } | WireError::UnknownReservation,
                )) if part.in_doubt => failed.push(position),
                Outcome::Final(Err(
                    WireError::Overloaded { .. } | WireError::KeyOverloaded { .. },
                )) if part.in_doubt => shed.push(position),
                Outcome::Final(result) => results.push((part.index, result)),
                Outcome::NotExecuted => retry.push(position),
                Outcome::Unavailable => {
                    job.has_met_outage = true;
                    retry.push(position);
                }
                Outcome::Overloaded if may_queue => retry.push(position),
                Outcome::Overloaded => shed.push(position),
                Outcome::Hopeless => failed.push(position),
                Outcome::InDoubt => {
                    let side_effect = job.request.side_effect();
                    part.in_doubt = side_effect != SideEffect::None;
                    match side_effect {
                        SideEffect::None | SideEffect::Repeatable => retry.push(position),
                        SideEffect::AtMostOnce => failed.push(position),
                    }
                }
            }
        }

        if retry.len() == job.parts.len() {
            return None;
        }
        let give_up = |job| self.give_up(job, Failure::Outage);
        results.extend(job.select(&failed).iter().flat_map(give_up));
        results.extend(job.select(&shed).iter().flat_map(|job| self.shed(job)));
        let remaining = job.select(&retry).map(|job| self.task(job));
        Some(DeferredResults {
            results,
            remaining: remaining.into_iter().collect(),
        })
    }

    /// Fails a job because a queue has no room for it.
    fn shed<R: Request>(&self, job: &Job<R>) -> Vec<(usize, Result<R::Response, WireError>)> {
        self.local.limiter().record_overload();
        let result = |part: &Part| (part.index, Err(part.error(OVERLOADED)));
        job.parts.iter().map(result).collect()
    }

    /// Fails a job whose time is up.
    fn time_out<R: Request>(
        &self,
        job: &Job<R>,
        destination: Destination,
    ) -> Vec<(usize, Result<R::Response, WireError>)> {
        let seems_up = match destination {
            Destination::Remote(owner) => self.forwarder.seems_up(owner),
            Destination::Local => true,
            Destination::Unserved | Destination::Nowhere => false,
        };
        if seems_up && !job.has_met_outage {
            return self.give_up(job, Failure::Timeout);
        }
        self.forwarder
            .record_timeout(destination.remote(), job.parts.len());
        self.give_up(job, Failure::Outage)
    }

    fn give_up<R: Request>(
        &self,
        job: &Job<R>,
        failure: Failure,
    ) -> Vec<(usize, Result<R::Response, WireError>)> {
        let results = job.request.on_failure(self.local.limiter(), failure);
        job.parts
            .iter()
            .zip(results)
            .map(|(part, result)| (part.index, result.map_err(|error| part.error(error))))
            .collect()
    }

    /// Sends `job` to `owner` through the replica in this node's zone, or else directly. If this
    /// node cannot reach the owner, it goes through any other replica.
    async fn forward<R: Request>(
        &self,
        job: &Job<R>,
        owner: NodeId,
        permit: &mut Option<ForwardPermit>,
    ) -> Vec<Outcome<R::Response>> {
        let forwarder = &self.forwarder;
        let parts = &job.parts;
        if job.hop == Hop::Forwarded {
            let redirect = |part: &Part| Outcome::Final(Err(forwarder.not_owner(part.slot)));
            return parts.iter().map(redirect).collect();
        }

        if job.hop == Hop::Relayed {
            simulation::observe(&"relay");
            // The sender may well reach the owner, so a relay does not keep trying a broken link.
            if parts[0].is_retry && forwarder.is_unresponsive(owner) {
                let hand_back =
                    |part: &Part| Outcome::Final(Err(part.error(WireError::Unavailable)));
                return parts.iter().map(hand_back).collect();
            }
        }

        let request = ForwardRequest {
            encoded: job.request.encode(),
            slot: parts[0].slot,
            deadline: job.deadline,
            load: job.load,
        };
        if let Some(relay) = job.zone_relay
            && let Some(response) = forwarder.send_via_zone_relay(relay, owner, &request).await
        {
            return self.outcomes_of(response, job, owner);
        }

        let moved = || self.moved(parts, Destination::Remote(owner));
        // Relaying another node's request could loop.
        let may_relay = job.hop == Hop::Client;
        // The pings reveal a broken link seconds before the connection to the owner fails.
        if may_relay
            && forwarder.is_unresponsive(owner)
            && let Some(response) = forwarder.send_via_any_replica(owner, &request, moved).await
        {
            return self.outcomes_of(response, job, owner);
        }

        let mut response = forwarder.forward(owner, &request, moved()).await;
        if let Err(ForwardError::NotSent { down_for }) = response {
            *permit = forwarder.admit_retry(Some(owner), request.encoded.checks(), job.load);
            if permit.is_none() {
                // Only a failed connection attempt shows that the queue is full due to an outage.
                if down_for.is_none() {
                    return job.all(|| Outcome::Overloaded);
                }
                forwarder.log_unreachable(owner, parts.len());
                return job.all(|| Outcome::Hopeless);
            }
            if may_relay {
                let relayed = forwarder.send_via_any_replica(owner, &request, moved).await;
                response = relayed.unwrap_or(response);
            }
        }
        self.outcomes_of(response, job, owner)
    }

    /// What the response to a forwarded job means for each of its parts.
    fn outcomes_of<R: Request>(
        &self,
        response: Result<ResponseBody, ForwardError>,
        job: &Job<R>,
        owner: NodeId,
    ) -> Vec<Outcome<R::Response>> {
        let forwarder = &self.forwarder;
        let parts = &job.parts;
        let results = match response {
            Ok(ResponseBody::Failed(error)) => parts.iter().map(|_| Err(error.clone())).collect(),
            Ok(body) => R::decode_response(body),
            Err(ForwardError::Overloaded) => return job.all(|| Outcome::Overloaded),
            Err(ForwardError::InDoubt) => return job.all(|| Outcome::InDoubt),
            Err(ForwardError::NotSent { down_for: None }) => {
                return job.all(|| Outcome::NotExecuted);
            }
            Err(ForwardError::NotSent {
                down_for: Some(down_for),
            }) => {
                let outcome = |part: &Part| {
                    if forwarder.can_fail_over(part.slot, owner, down_for) {
                        Outcome::NotExecuted
                    } else {
                        forwarder.log_unreachable(owner, 1);
                        Outcome::Hopeless
                    }
                };
                return parts.iter().map(outcome).collect();
            }
        };

        // The response does not fit the request, so nothing is known about what was executed.
        if results.len() != parts.len() {
            return job.all(|| Outcome::InDoubt);
        }
        results
            .into_iter()
            .map(|result| match result {
                Err(WireError::NotOwner { slot, epoch, owner }) => {
                    forwarder.on_not_owner(slot, epoch, NodeId(owner));
                    Outcome::NotExecuted
                }
                Err(WireError::Unavailable) => Outcome::Unavailable,
                Err(WireError::DeadlineExceeded) => Outcome::NotExecuted,
                Err(WireError::ResponseLost) => Outcome::InDoubt,
                Err(error) if lacks_room(&error) => Outcome::Overloaded,
                result => Outcome::Final(result),
            })
            .collect()
    }

    /// Executes `job` on the local limiter, and waits until its changes are durable.
    async fn execute_locally<R: Request>(&self, job: &Job<R>) -> Vec<Outcome<R::Response>> {
        let limiter = self.local.limiter();
        let mut executed = job.request.execute(limiter, OnEvicted::Defer);
        // Parts that are in memory do not wait for the others' reads.
        if executed.iter().all(Option::is_none) {
            let request = job.request.clone();
            let load = move |limiter: &dyn LocalLimiter| request.execute(limiter, OnEvicted::Load);
            executed = match self.local.run_blocking(job.remaining(), load).await {
                Ok(executed) => executed,
                Err(WireError::ResponseLost) => return job.all(|| Outcome::InDoubt),
                // No blocking thread became free in time. Report overload instead of queueing
                // again.
                Err(_) => {
                    let shed = self.shed(job).into_iter();
                    return shed.map(|(_, result)| Outcome::Final(result)).collect();
                }
            };
        }

        let barriers: Vec<_> = executed
            .iter()
            .flatten()
            .flat_map(R::barriers)
            .copied()
            .collect();
        let durable = limiter.wait_durable(&barriers, None);
        tokio::time::timeout(job.remaining(), durable).await.ok();

        let release = |pending| match R::release(pending, limiter) {
            Err(WireError::ResponseLost) => Outcome::InDoubt,
            Err(error) if lacks_room(&error) => Outcome::Overloaded,
            result => Outcome::Final(result),
        };
        executed
            .into_iter()
            .map(|pending| pending.map_or(Outcome::NotExecuted, release))
            .collect()
    }
}

/// Whether an owner has found a queue or its table full, which may pass in a moment. One that sheds
/// load asks for longer than any request waits for room.
fn lacks_room(error: &WireError) -> bool {
    matches!(error, WireError::Overloaded { retry_ms }
        if Duration::from_millis((*retry_ms).into()) <= MAX_QUEUE_WAIT)
}

/// Returns the response to a job that has one part.
fn only_response(mut finished: DeferredResults<ResponseBody>) -> ResponseBody {
    let (_, result) = finished.results.pop().expect("one part is never split");
    result.unwrap_or_else(ResponseBody::Failed)
}
