//! One key of an atomic check: what its owner has answered, and what it has counted.

use crate::api::backend::BackendError;
use crate::api::target::OwnedTarget;
use crate::protocol::client::{
    CheckRequest, PolicyKey, Receipt, RequestBody, ReservationTerms, WireDecision,
};
use crate::types::Grant;

/// The checks of an atomic check that have the same policy and key, with their costs added.
pub(super) struct Part<E> {
    pub(super) target: OwnedTarget,
    pub(super) cost: u64,
    /// `None` for a plain check.
    pub(super) reservation: Option<ReservationTerms>,
    /// Whether the key had a denial hint when the attempt began.
    pub(super) is_hinted: bool,
    /// `None` until the current attempt has decided the part.
    pub(super) result: Option<Result<WireDecision, E>>,
    /// The error of the last request, even if `result` has a degraded decision in its place.
    pub(super) error: Option<E>,
    pub(super) counted: Counted,
    /// The permits that earlier attempts of a waiter may have left counted.
    pub(super) lost: u64,
}

impl<E: BackendError> Part<E> {
    pub(super) fn new(check: &CheckRequest<'_>) -> Self {
        Self {
            target: OwnedTarget::new(&check.target),
            cost: check.cost,
            reservation: None,
            is_hinted: false,
            result: None,
            error: None,
            counted: Counted::No,
            lost: 0,
        }
    }

    pub(super) fn request(&self) -> CheckRequest<'_> {
        CheckRequest {
            target: self.target.get(),
            cost: self.cost,
        }
    }

    /// Returns what a request for the part has counted, given its decision and reservation id.
    pub(super) fn counted_by(&self, result: &Result<(WireDecision, Option<u64>), E>) -> Counted {
        match (result, self.reservation) {
            (Ok((decision, _)), None) => {
                let grant = decision.receipt.grant(self.cost);
                grant.map_or(Counted::No, Counted::Granted)
            }
            (Ok((_, None)), Some(_)) => Counted::No,
            (Ok((_, Some(id))), Some(terms)) if *id == terms.id => Counted::Reserved,
            (Ok((_, Some(id))), Some(_)) => Counted::Earlier(*id),
            (Err(error), _) => Counted::after(error),
        }
    }

    /// Returns how to undo the part. A check whose response was lost cannot be undone, because a
    /// refund of permits that were never granted would let the key exceed its limit.
    pub(super) fn rollback(&self) -> Option<Rollback> {
        match (self.counted, self.reservation) {
            (Counted::Granted(grant), _) => Some(Rollback::Grant(grant)),
            (Counted::Reserved | Counted::Maybe, Some(request)) => {
                Some(Rollback::Reservation(request.id))
            }
            _ => None,
        }
    }

    /// Corrects the part's decision, which the owner made before the refund.
    pub(super) fn mark_rolled_back(&mut self) {
        self.counted = Counted::RolledBack;
        if let Some(Ok(decision)) = &mut self.result {
            decision.receipt = Receipt::None;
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

/// Whether the current attempt has counted a part's cost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Counted {
    No,
    /// By a check.
    Granted(Grant),
    /// Under the part's own reservation id.
    Reserved,
    /// An earlier call with the same idempotency key has counted it, under this reservation id.
    Earlier(u64),
    /// The response was lost.
    Maybe,
    /// Its rollback is not confirmed, and must not be sent again.
    RollbackSent,
    RolledBack,
}

impl Counted {
    pub(super) fn after(error: &impl BackendError) -> Self {
        if error.to_error().may_have_counted() {
            Self::Maybe
        } else {
            Self::No
        }
    }

    pub(super) const fn is_held(self) -> bool {
        matches!(
            self,
            Self::Granted(_) | Self::Reserved | Self::Maybe | Self::RollbackSent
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
