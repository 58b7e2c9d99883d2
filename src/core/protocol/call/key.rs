//! The calls that read and change keys. [`RequestBody`] says what each of them does.
//!
//! Checks and peeks are not here, because they are [encoded in batches](crate::protocol::batch).

use std::time::Duration;

use super::{CallError, ClientCall};
use crate::policy::{
    KeyOverride, OverrideChange, OverrideEntry, OverrideLayer, OverridePatch, Precondition,
};
use crate::protocol::client::{
    CheckRequest, Cleared, KeyUsage, PolicyKey, RequestBody, ReservationTerms, ResponseBody,
    WaitContext, WaitRequest, WaiterKind, WireDecision, WireReservation,
};
use crate::protocol::error::WireError;
use crate::protocol::explanation::KeyExplanation;
use crate::protocol::listing::{Cursor, ListEntry, ListRequest};
use crate::types::Grant;

/// The fields of [`ResponseBody::Leased`].
#[derive(Debug, Clone)]
pub struct Leased {
    pub decision: WireDecision,
    pub extra: u64,
    pub valid_for_ms: u64,
}

/// The result includes the reservation, if any permits are counted for it.
pub fn reserve(
    check: CheckRequest<'_>,
    terms: ReservationTerms,
    if_needed: bool,
) -> ClientCall<'_, (WireDecision, Option<WireReservation>)> {
    call! {
        RequestBody::Reserve { check, terms, if_needed },
        ResponseBody::Reserved { decision, reservation } => (decision, reservation),
    }
}

pub fn settle(target: PolicyKey<'_>, reservation: u64, actual: u64) -> ClientCall<'_, ()> {
    call! {
        RequestBody::Settle { target, reservation, actual },
        ResponseBody::Done => (),
    }
}

pub fn cancel(target: PolicyKey<'_>, reservation: u64) -> ClientCall<'_, ()> {
    call! {
        RequestBody::Cancel { target, reservation },
        ResponseBody::Done => (),
    }
}

pub fn renew(target: PolicyKey<'_>, reservation: u64) -> ClientCall<'_, ()> {
    call! {
        RequestBody::Renew { target, reservation },
        ResponseBody::Done => (),
    }
}

/// The result is that of [`reserve`]. A check has no reservation.
pub fn wait(
    request: WaitRequest<'_>,
    context: WaitContext,
) -> ClientCall<'_, (WireDecision, Option<WireReservation>)> {
    if request.reservation.is_some() {
        return call! {
            RequestBody::Wait { request, context },
            ResponseBody::Reserved { decision, reservation } => (decision, reservation),
        };
    }
    call! {
        RequestBody::Wait { request, context },
        ResponseBody::Decisions(results) => (only_decision(&results)?, None),
    }
}

/// Keeps a place in a key's queue for `duration`, at the rank of a call that has `waited`.
pub fn keep_place(
    check: CheckRequest<'_>,
    waited: Duration,
    duration: Duration,
) -> ClientCall<'_, ()> {
    let context = WaitContext {
        kind: WaiterKind::Placeholder,
        ..WaitContext::NEW.after(waited)
    };
    let request = WaitRequest::new(check, None, duration);
    call! {
        RequestBody::Wait { request, context },
        ResponseBody::Done => (),
    }
}

pub fn lease(check: CheckRequest<'_>, want: u64) -> ClientCall<'_, Leased> {
    call! {
        RequestBody::Lease { check, want },
        ResponseBody::Leased { decision, extra, valid_for_ms } => {
            Leased { decision, extra, valid_for_ms }
        },
    }
}

/// The result says whether the cost has fitted.
pub fn charge(check: CheckRequest<'_>) -> ClientCall<'_, WireDecision> {
    call! {
        RequestBody::Charge(check),
        ResponseBody::Charged { decision } => decision,
    }
}

/// The result is the number of permits refunded.
pub fn refund(target: PolicyKey<'_>, grant: Grant) -> ClientCall<'_, u64> {
    call! {
        RequestBody::refund(target, grant),
        ResponseBody::Refunded { permits } => permits,
        ResponseBody::RefundIgnored => 0,
    }
}

/// The result is the number of permits refunded.
pub fn refund_oldest(target: PolicyKey<'_>, cost: u64) -> ClientCall<'_, u64> {
    call! {
        RequestBody::RefundOldest { target, cost },
        ResponseBody::Refunded { permits } => permits,
    }
}

pub fn reset(target: PolicyKey<'_>) -> ClientCall<'_, Cleared> {
    call! {
        RequestBody::Reset { target },
        ResponseBody::Cleared(cleared) => cleared,
    }
}

/// The result is how long this pause lasts, in milliseconds.
pub fn pause(target: PolicyKey<'_>, duration_ms: u64, literal: bool) -> ClientCall<'_, u64> {
    call! {
        RequestBody::Pause { target, duration_ms, literal },
        ResponseBody::Paused { duration_ms } => duration_ms,
    }
}

pub fn usage(target: PolicyKey<'_>) -> ClientCall<'_, KeyUsage> {
    call! {
        RequestBody::Usage { target },
        ResponseBody::Usage { limits, block, tier } => KeyUsage { limits, block, tier },
    }
}

pub fn explain(target: PolicyKey<'_>) -> ClientCall<'_, KeyExplanation> {
    call! {
        RequestBody::Explain { target },
        ResponseBody::Explanation(explanation) => *explanation,
    }
}

pub fn set_usage(
    target: PolicyKey<'_>,
    used: Vec<Option<u64>>,
    literal: bool,
) -> ClientCall<'_, ()> {
    call! {
        RequestBody::SetUsage { target, used, literal },
        ResponseBody::ReplacedUsage(_) => (),
    }
}

/// The result lists the key's layers from the top down.
pub fn get_overrides(target: PolicyKey<'_>) -> ClientCall<'_, Vec<OverrideEntry>> {
    call! {
        RequestBody::GetOverride { target },
        ResponseBody::Overrides { entries } => entries,
    }
}

/// The result is what the layer held before.
pub fn set_override(
    target: PolicyKey<'_>,
    value: KeyOverride,
) -> ClientCall<'_, Option<KeyOverride>> {
    call! {
        RequestBody::SetOverride { target, value },
        ResponseBody::ReplacedOverride(old) => old,
    }
}

pub fn patch_override(
    target: PolicyKey<'_>,
    patch: OverridePatch,
) -> ClientCall<'_, OverrideChange> {
    call! {
        RequestBody::PatchOverride { target, patch },
        ResponseBody::PatchedOverride(change) => *change,
    }
}

/// The result is what the layer held before.
pub fn delete_override(
    target: PolicyKey<'_>,
    layer: OverrideLayer,
) -> ClientCall<'_, Option<KeyOverride>> {
    call! {
        RequestBody::DeleteOverride { target, layer },
        ResponseBody::ReplacedOverride(old) => old,
    }
}

/// The result is `None` if the layer is not as `expected`.
pub fn patch_override_if(
    target: PolicyKey<'_>,
    patch: OverridePatch,
    expected: Precondition,
) -> ClientCall<'_, Option<OverrideChange>> {
    call! {
        RequestBody::PatchOverrideIf { target, patch, expected: expected.into() },
        ResponseBody::PatchedOverride(change) => Some(*change),
        ResponseBody::PreconditionFailed => None,
    }
}

/// The result is `None` if the layer is not as `expected`.
pub fn delete_override_if(
    target: PolicyKey<'_>,
    layer: OverrideLayer,
    expected: Precondition,
) -> ClientCall<'_, Option<()>> {
    call! {
        RequestBody::DeleteOverrideIf { target, layer, expected: expected.into() },
        ResponseBody::ReplacedOverride(_) => Some(()),
        ResponseBody::PreconditionFailed => None,
    }
}

/// The result is whether `block_for` had blocked the key.
pub fn lift_denial_block(target: PolicyKey<'_>) -> ClientCall<'_, bool> {
    call! {
        RequestBody::LiftDenialBlock { target },
        ResponseBody::ReplacedOverride(old) => old.is_some(),
    }
}

/// The result is a page's entries, and the cursor of the next page.
pub fn list(request: ListRequest) -> ClientCall<'static, (Vec<ListEntry>, Option<Cursor>)> {
    call! {
        RequestBody::List(request),
        ResponseBody::Page { entries, next } => (entries, next),
    }
}

fn only_decision(results: &[Result<WireDecision, WireError>]) -> Result<WireDecision, CallError> {
    match results {
        [result] => Ok(result.clone()?),
        _ => Err(CallError::UnexpectedResponse),
    }
}
