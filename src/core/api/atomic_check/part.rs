//! One key of an atomic check: what its owner has answered, and what it has counted.

use std::mem;
use std::time::Duration;

use crate::api::backend::BackendError;
use crate::api::error::Error;
use crate::api::target::OwnedTarget;
use crate::protocol::client::{
    CheckRequest, PolicyKey, RequestBody, ReservationTerms, WireDecision, WireReservation,
    WireSource,
};
use crate::protocol::error::WireError;
use crate::types::Grant;

/// The checks of an atomic check that have the same policy and key, with their costs added.
pub(super) struct Part<E> {
    pub(super) target: OwnedTarget,
    pub(super) cost: u64,
    pub(super) is_credential: bool,
    /// Whether its caller may refund it, or another part of its call can cause its rollback.
    pub(super) needs_receipt: bool,
    /// `None` for a plain check.
    pub(super) reservation: Option<ReservationTerms>,
    /// The reservation to make if the key has a concurrency limit, for a part whose cost is final.
    pub(super) permit: Option<ReservationTerms>,
    /// Whether the key had a denial hint when the attempt began.
    pub(super) is_hinted: bool,
    /// The error of the last request, even if a degraded decision has taken its place.
    error: Option<E>,
    /// The last refusal of the key for its own flood. After that, the part does not fail open.
    hot_key_refusal: Option<E>,
    state: State<E>,
    counted: Counted,
    /// The permits that earlier requests of a waiter may have left counted.
    lost: u64,
}

/// Where a part stands. A call is allowed if, and only if, all of its parts are `Granted`.
enum State<E> {
    /// It has not been asked for yet, or must be asked for again.
    Undecided,
    /// It has been counted, needs no count, or has failed open.
    Granted(WireDecision),
    /// It has room, but holds nothing: it was only peeked at, or its grant was rolled back.
    Available(WireDecision),
    Denied(WireDecision),
    Failed(E),
}

/// The response to one request for a part.
pub(super) struct Answer<E> {
    /// The owner's decision, or the backend's fallback for an error.
    pub(super) result: Result<WireDecision, E>,
    /// The reservation for which permits are counted.
    pub(super) reservation: Option<WireReservation>,
    /// The error, even if `result` has a degraded decision in its place.
    pub(super) error: Option<E>,
}

impl<E: BackendError> Part<E> {
    pub(super) fn new(check: &CheckRequest<'_>) -> Self {
        Self {
            target: OwnedTarget::new(&check.target),
            cost: check.cost,
            is_credential: check.is_credential,
            needs_receipt: check.needs_receipt,
            reservation: None,
            permit: None,
            is_hinted: false,
            error: None,
            hot_key_refusal: None,
            state: State::Undecided,
            counted: Counted::No,
            lost: 0,
        }
    }

    pub(super) fn request(&self) -> CheckRequest<'_> {
        CheckRequest {
            target: self.target.get(),
            cost: self.cost,
            is_credential: self.is_credential,
            needs_receipt: self.needs_receipt,
        }
    }

    /// Returns the decision that lets the call go ahead, as far as this part is concerned.
    pub(super) const fn grant(&self) -> Option<&WireDecision> {
        match &self.state {
            State::Granted(decision) => Some(decision),
            _ => None,
        }
    }

    pub(super) const fn is_granted(&self) -> bool {
        self.grant().is_some()
    }

    pub(super) const fn is_undecided(&self) -> bool {
        matches!(self.state, State::Undecided)
    }

    /// Whether it has been denied, or has failed.
    pub(super) const fn is_refused(&self) -> bool {
        matches!(self.state, State::Denied(_) | State::Failed(_))
    }

    pub(super) fn has_failed_open(&self) -> bool {
        self.grant()
            .is_some_and(|grant| grant.source == WireSource::Degraded)
    }

    /// Whether it has failed in a way that waiting cannot mend.
    pub(super) fn is_invalid(&self) -> bool {
        let State::Failed(error) = &self.state else {
            return false;
        };
        !error.to_error().is_unavailable() && !is_hot_key(error)
    }

    pub(super) const fn denial(&self) -> Option<&WireDecision> {
        match &self.state {
            State::Denied(decision) => Some(decision),
            _ => None,
        }
    }

    /// Returns what the owner has last said of the key, for a call that is not allowed.
    pub(super) fn last_answer(&self) -> Option<Result<WireDecision, E>> {
        match &self.state {
            State::Undecided => None,
            State::Granted(decision) | State::Available(decision) | State::Denied(decision) => {
                Some(Ok(decision.clone()))
            }
            State::Failed(error) => Some(Err(error.clone())),
        }
    }

    /// Returns the id of the reservation that holds its permits.
    pub(super) fn reservation_id(&self) -> Option<u64> {
        self.open_reservation().map(|open| open.id)
    }

    /// Returns the time to live that the owner has granted, or else the one that was asked for.
    pub(super) fn ttl(&self) -> Option<Duration> {
        let ttl_ms = match self.open_reservation() {
            Some(open) => open.ttl_ms,
            None => self.reservation?.ttl_ms?,
        };
        Some(Duration::from_millis(ttl_ms))
    }

    const fn open_reservation(&self) -> Option<WireReservation> {
        match self.counted {
            Counted::Reserved(open) | Counted::Earlier(open) => Some(open),
            Counted::No
            | Counted::Granted(_)
            | Counted::Maybe
            | Counted::RollbackSent
            | Counted::RolledBack => None,
        }
    }

    pub(super) const fn error(&self) -> Option<&E> {
        self.error.as_ref()
    }

    pub(super) const fn hot_key_refusal(&self) -> Option<&E> {
        self.hot_key_refusal.as_ref()
    }

    pub(super) const fn counted(&self) -> Counted {
        self.counted
    }

    /// Returns the permits that may still be counted.
    pub(super) const fn held_permits(&self) -> u64 {
        if self.counted.is_held() {
            self.lost.saturating_add(self.cost)
        } else {
            self.lost
        }
    }

    /// Notes that a request which counts is about to be sent. Until it is answered, the part may
    /// have been counted, so a reservation whose caller hangs up is rolled back in any case.
    pub(super) fn begin_request(&mut self) {
        self.forget_answer();
        self.counted = Counted::Maybe;
    }

    /// Stores the answer to a request which counts.
    pub(super) fn finish_request(&mut self, answer: Answer<E>) {
        self.counted = self.counted_by(&answer);
        self.state = State::new(answer.result, State::Granted);
        if answer.error.as_ref().is_some_and(is_hot_key) {
            self.hot_key_refusal.clone_from(&answer.error);
        }
        self.error = answer.error;
    }

    /// Turns a plain check into a reservation, if it has failed for lack of one and may hold a
    /// permit. Returns whether it did, in which case the part is still undecided.
    pub(super) fn switch_to_reservation(&mut self, error: &E) -> bool {
        let is_required = error.to_error().refusal() == Some(&WireError::ReservationRequired);
        if !is_required || self.permit.is_none() {
            return false;
        }
        self.reservation = self.permit;
        self.counted = Counted::No;
        true
    }

    pub(super) fn finish_peek(&mut self, answer: Answer<E>) {
        self.state = State::new(answer.result, State::Available);
        self.error = answer.error;
    }

    fn counted_by(&self, answer: &Answer<E>) -> Counted {
        let error = answer.error.as_ref();
        if error.is_some_and(|error| error.to_error().may_have_counted()) {
            return Counted::Maybe;
        }
        match (self.reservation, answer.reservation, &answer.result) {
            (Some(terms), Some(open), _) if open.id == terms.id => Counted::Reserved(open),
            (Some(_), Some(open), _) => Counted::Earlier(open),
            (_, None, Ok(decision)) if self.cost > 0 => {
                let grant = decision.grant(self.cost);
                grant.map_or(Counted::No, Counted::Granted)
            }
            _ => Counted::No,
        }
    }

    /// Forgets the answer, so that the part is asked for again. What has not been rolled back by now
    /// stays counted.
    pub(super) fn forget_answer(&mut self) {
        self.lost = self.held_permits();
        self.counted = Counted::No;
        self.state = State::Undecided;
    }

    /// Returns how to undo the part. A check whose response was lost cannot be undone, because a
    /// refund of permits that were never granted would let the key exceed its limit.
    pub(super) fn rollback(&self) -> Option<Rollback> {
        match (self.counted, self.reservation) {
            (Counted::Granted(grant), _) => Some(Rollback::Grant(grant)),
            (Counted::Reserved(_) | Counted::Maybe, Some(request)) => {
                Some(Rollback::Reservation(request.id))
            }
            _ => None,
        }
    }

    /// Notes that the rollback is on its way. From now on, the part has no grant.
    pub(super) fn begin_rollback(&mut self) {
        self.counted = Counted::RollbackSent;
        self.state = match mem::replace(&mut self.state, State::Undecided) {
            State::Granted(decision) => State::Available(decision),
            other => other,
        };
    }

    /// Corrects the part's decision, which the owner made before the refund.
    pub(super) fn finish_rollback(&mut self) {
        self.counted = Counted::RolledBack;
        if let State::Available(decision) = &mut self.state {
            decision.receipt = None;
            let refunded = decision.permits_for(self.cost);
            decision.remaining = decision
                .remaining
                .saturating_add(refunded)
                .min(decision.limit);
            if decision.remaining == decision.limit {
                decision.reset_after_ms = 0;
                decision.replenish_after_ms = 0;
            }
        }
    }
}

fn is_hot_key(error: &impl BackendError) -> bool {
    matches!(
        error.to_error(),
        Error::Refused(WireError::KeyOverloaded { .. })
    )
}

impl<E> State<E> {
    /// `if_allowed` makes the state of a decision that allows.
    fn new(result: Result<WireDecision, E>, if_allowed: fn(WireDecision) -> Self) -> Self {
        match result {
            Ok(decision) if decision.allowed => if_allowed(decision),
            Ok(decision) => Self::Denied(decision),
            Err(error) => Self::Failed(error),
        }
    }
}

/// Whether the last request has counted a part's cost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Counted {
    No,
    /// By a check.
    Granted(Grant),
    /// Under the part's own reservation id.
    Reserved(WireReservation),
    /// An earlier call with the same idempotency key has counted it, under its reservation id.
    Earlier(WireReservation),
    /// The response has not arrived, or was lost.
    Maybe,
    /// Its rollback is not confirmed, and must not be sent again.
    RollbackSent,
    RolledBack,
}

impl Counted {
    const fn is_held(self) -> bool {
        matches!(
            self,
            Self::Granted(_) | Self::Reserved(_) | Self::Maybe | Self::RollbackSent
        )
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Rollback {
    Grant(Grant),
    Reservation(u64),
}

impl Rollback {
    pub(super) const fn request(self, target: PolicyKey<'_>) -> RequestBody<'_> {
        match self {
            Self::Grant(grant) => RequestBody::refund(target, grant),
            Self::Reservation(reservation) => RequestBody::Rollback {
                target,
                reservation,
            },
        }
    }
}
