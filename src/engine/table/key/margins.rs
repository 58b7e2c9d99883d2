//! Acknowledging a quota's grant before it is synced, within the key's [margin].

use ratelimit_algorithm::KeyState;
use ratelimit_algorithm::margin::{self, CountedGrant, Coverage};
use ratelimit_core::policy::Limits;
use ratelimit_core::runtime::simulation;

use super::locked::LockedKey;
use crate::table::stripe::record_map::{RecordIndex, StateFlags};

/// Returns whether the margin covers the grant that has just been counted in `commit`. The grant also
/// sets, changes or ends the margin, as the key's `limits` require.
pub(super) fn cover_grant(
    key: &mut LockedKey<'_>,
    index: RecordIndex,
    limits: &Limits,
    commit: u64,
) -> bool {
    let slot = key.query.id.slot();
    let Some(tenure) = key.stripe.slots().tenure(slot) else {
        return false;
    };
    let permits = margin::permits_for(limits);
    let has_margin = permits > 0 && key.may_have_margin(limits);
    let grant = CountedGrant {
        cost: key.query.cost,
        commit,
        margin: if has_margin { permits } else { 0 },
        last_loss: key.stripe.quarantine().last_power_loss(slot),
        tenure: tenure.0,
    };

    let status_of = key.sync_status();
    let coverage = key
        .stripe
        .modify(index, |state| state.cover_grant(&grant, status_of));
    match coverage {
        Coverage::Covered { needs_sync_soon } => {
            simulation::observe(&"early grant");
            if needs_sync_soon {
                key.request_sync(commit);
            }
            true
        }
        Coverage::Uncovered => false,
        Coverage::MarginChanged => {
            key.record_change(index, StateFlags::NEEDS_FULL_COMMIT);
            false
        }
    }
}

/// Ends a margin that is too large for the key's new `limits`, so that a power loss after a downgrade
/// cannot use up the smaller quota.
#[inline]
pub(super) fn end_if_outdated(key: &mut LockedKey<'_>, index: RecordIndex, limits: &Limits) {
    let permits = key.state(index).margin();
    if permits > 0 && permits > margin::permits_for(limits) {
        key.stripe.modify(index, KeyState::end_margin);
        key.record_change(index, StateFlags::NEEDS_FULL_COMMIT);
    }
}

/// Counts the key's margin as used, if its slot has lost power since it was set. This must precede
/// every operation on a key.
#[inline]
pub(crate) fn charge_margin(key: &mut LockedKey<'_>) {
    let id = key.query.id;
    let Some(last_loss) = key.stripe.quarantine().last_power_loss(id.slot()) else {
        return;
    };
    let Some(index) = key.stripe.records().find(id) else {
        return;
    };
    let stripe = &mut key.stripe;
    if stripe.modify(index, |state| state.charge_margin(last_loss)) {
        // A delta would bring the charge to the replicas, but leave them the margin to charge again.
        key.record_change(index, StateFlags::NEEDS_FULL_COMMIT);
    }
}
