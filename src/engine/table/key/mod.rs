//! Operations on one key. Each is a function over a [`LockedKey`], so it is atomic.
//!
//! Start with `checks.rs`. The other operations are:
//!
//! | file | operations |
//! |---|---|
//! | `leases.rs`, `reservations.rs`, `waiters.rs` | checks that take more permits, settle later, or wait |
//! | `copies.rs` | checks that a replica decides by its own copy |
//! | `adjustments.rs` | charges, reports, refunds, settlements, resets, and setting the usage |
//! | `overrides.rs` | overrides and pauses |
//! | `reads.rs` | usage and inspection |
//! | `shadow.rs` | counting under shadow limits, once one of the above is done |
//!
//! They share these steps:
//!
//! | file | question |
//! |---|---|
//! | `effective_limits.rs` | Which limits apply to the key? |
//! | `blocks.rs` | Is it blocked? |
//! | `quarantine.rs` | Can its counts be trusted? |
//! | `records.rs` | Does it have a record that fits those limits? |
//! | `conversion.rs` | How does its usage carry over to them? |
//! | `names.rs` | Must its record store its name? |
//! | `outcomes.rs` | Which commit must the response wait for? |
//! | `unsynced.rs` | Must that commit be synced? |
//! | `margins.rs` | If so, can the response go ahead of the sync? |

mod adjustments;
mod blocks;
mod checks;
mod conversion;
mod copies;
mod effective_limits;
mod leases;
mod locked;
mod margins;
mod names;
mod outcomes;
mod overrides;
mod quarantine;
mod reads;
mod records;
mod reservations;
mod shadow;
mod unsynced;
mod waiters;

#[cfg(test)]
pub(crate) use adjustments::refund_with_current_tag;
pub(crate) use adjustments::{charge, count_report, set_usage, update};
pub(crate) use blocks::known_block;
pub(crate) use checks::{check, check_prefetched, peek};
pub(crate) use copies::{CopyAnswer, CopyGrant, check_copy, hash_of_windows};
pub(crate) use leases::lease;
pub(crate) use locked::{LockedKey, SyncedCommits};
pub(super) use locked::{NodeFacts, SlotRole};
pub(crate) use margins::charge_margin;
pub(crate) use names::refresh_name;
pub(crate) use overrides::{
    change_override, lift_denial_block, lift_inline_pause, meets, override_entries,
    overrides_in_force, pause,
};
pub(crate) use quarantine::may_be_quarantined;
pub(crate) use reads::{inspect, limits, usage, wait_beneath_block_ms};
pub(crate) use reservations::reserve;
pub(crate) use shadow::{decide_shadow, update_shadow};
pub(crate) use unsynced::{MAX_STAMP_AGE_MS, UnsyncedGrants, UnsyncedRecord};
pub(crate) use waiters::take_turn;
