//! Reporting a verdict, with the commit that its response must wait for.

use ratelimit_algorithm::{CounterSpec, Verdict};
use ratelimit_core::policy::Limits;

use super::blocks;
use super::locked::LockedKey;
use crate::table::query::StampedVerdict;

#[inline]
pub(super) fn decided(
    key: &LockedKey<'_>,
    verdict: Verdict,
    limits: &Limits,
    commit_seq: Option<u64>,
) -> StampedVerdict {
    StampedVerdict {
        commit_seq,
        durability: key.durability(limits),
        ..StampedVerdict::new(verdict, key.query.policy, limits, key.now)
    }
}

/// Reports permits that have just been counted under `limits`.
#[inline]
pub(super) fn granted(
    key: &LockedKey<'_>,
    verdict: Verdict,
    limits: &Limits,
    commit_seq: Option<u64>,
) -> StampedVerdict {
    StampedVerdict {
        tag: key.refund_tag(CounterSpec::all_of(limits)),
        ..decided(key, verdict, limits, commit_seq)
    }
}

/// Reports a verdict that has changed nothing, with the commit on which its truth depends.
///
/// This node may have been replaced as the slot's owner without knowing it. A new owner has all
/// acknowledged counts, and would deny the key too. So a denial waits only until the slot's
/// changes are acknowledged.
///
/// But the new owner may have counted more since, or settled the key's reservations. So a
/// grant, or any verdict on a key with open reservations, needs a quorum's confirmation.
#[inline]
pub(super) fn decided_without_change(
    key: &mut LockedKey<'_>,
    verdict: Verdict,
    limits: &Limits,
) -> StampedVerdict {
    let id = key.query.id;
    if !key.is_replicated() {
        return decided(key, verdict, limits, None);
    }
    // A block must not depend on a commit whose failure would let `on_failure` allow the key.
    let policy = key.query.policy;
    if policy.block_for.is_some()
        && policy.fails_open()
        && blocks::blocked_ms(key, key.stripe.records().find(id)) > 0
    {
        return decided(key, verdict, limits, None);
    }
    let reservations = key.stripe.reservations(id);
    let has_reservations = reservations.open_at(key.now).next().is_some();
    let commit_seq = if verdict.granted || has_reservations {
        key.confirm_ownership()
    } else {
        key.stripe.slots().last_change(id.slot())
    };
    decided(key, verdict, limits, commit_seq)
}
