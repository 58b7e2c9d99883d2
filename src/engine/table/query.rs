//! The arguments and results of operations on one key.

use ratelimit_algorithm::reservation::{ReservationEntry, ReservationRequest, UnknownReservation};
use ratelimit_algorithm::window::Bucket;
use ratelimit_algorithm::{CostAboveLimit, KeyNameRef, LimitUsage, Verdict};
use ratelimit_core::policy::{DenialCause, Durability, KeyOverride, Limits, OverrideLayer, Policy};
use ratelimit_core::protocol::client::{self, Cleared, WireBlock};
use ratelimit_core::protocol::error::KeyRefusal;
use ratelimit_core::types::{Grant, RefundTag, ReservationId, SlotTime, StateId};

use super::held_tolerance::HeldTolerance;
use super::key_budget::KeyBudget;

/// Identifies a key's state and the limits that apply to it.
#[derive(Debug, Clone, Copy)]
pub struct KeyQuery<'a> {
    pub id: StateId,
    pub(crate) name: KeyNameRef<'a>,
    pub(crate) policy: &'a Policy,
    /// The limits that `policy` has for the key: those of a file override, or else its default.
    /// They apply unless an override is stored with the key.
    pub(crate) limits: &'a Limits,
    /// Decides whether a check may create the key.
    pub(crate) budget: &'a KeyBudget,
    /// Says which reserve the key's sliding windows keep.
    pub(crate) held_tolerance: &'a HeldTolerance,
    /// The number of permits requested.
    pub(crate) cost: u64,
    /// Whether the policy needs its changes in the WAL. Changes in replicated slots always go
    /// there.
    pub(crate) journaled: bool,
    /// Whether the request supplied `limits`. Reads and resets then leave the key under the windows
    /// that it was counted with, because a shorter one would expire its counts early.
    pub(crate) is_inline: bool,
    /// When the policy got its present shadow limits, if it has any.
    pub(crate) trial_started_ms: Option<u64>,
    /// The eviction generation at which the store was found to have no live row for the key.
    pub(crate) absent_at: Option<u64>,
}

/// The result of a check, peek or reservation.
pub(crate) type CheckOutcome = Result<StampedVerdict, NoVerdict>;

/// The verdict of a key's counts, stamped with what only the table knows: its time and its commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StampedVerdict {
    pub verdict: Verdict,
    /// The slot time of the decision.
    pub at: SlotTime,
    /// What a refund must name, if permits were counted.
    pub tag: Option<RefundTag>,
    /// The commit that must be durable before the decision is sent. It has the decision's change,
    /// or else confirms the state on which the decision rests.
    pub commit_seq: Option<u64>,
    /// How durable that commit must be, if it has the decision's change.
    pub durability: Durability,
    /// The limits that were applied, unless the verdict says enough about them.
    pub limits: Option<Box<Limits>>,
}

impl StampedVerdict {
    /// A verdict under `limits` of `policy` that has counted nothing, and waits for no commit.
    #[inline]
    pub(crate) fn new(verdict: Verdict, policy: &Policy, limits: &Limits, at: SlotTime) -> Self {
        // An HTTP response lists several limits by name, and a denial has its limit as its cause.
        // `100/min` follows from the verdict's numbers, but `10/s burst 50` does not.
        let has_several = limits.as_slice().len() > 1;
        let needs_spelling = !verdict.granted && !limits.is_windows_only();
        Self {
            verdict,
            at,
            tag: None,
            commit_seq: None,
            durability: policy.durability_for(limits),
            limits: (has_several || needs_spelling).then(|| Box::new(limits.clone())),
        }
    }
}

/// Why a key's counts cannot be used now. Checks, updates and reads all fail in these ways.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum KeyUnavailable {
    #[error("the key's slot is not served by this node")]
    NotServed,
    /// The state may have been evicted. Pass its row to
    /// [`super::persistence::load::reload_evicted`] and retry.
    #[error("the state must be read from the store first")]
    NotLoaded {
        /// The key's eviction generation.
        generation: u64,
    },
    /// The key is new, and nothing can be evicted right now.
    #[error("the table is full")]
    Full,
    /// The key is new, and its policy's [`KeyBudget`] is used up.
    #[error("there is no room for a new key")]
    NewKeyRefused(KeyRefusal),
    /// The key is denied until the lost counts would have expired.
    #[error("the key's counts were lost")]
    Quarantined { retry_after_ms: u64 },
    /// The key has a calendar quota, which needs the date.
    #[error("the wall clock cannot be trusted")]
    UntrustedClock,
}

impl KeyUnavailable {
    /// Whether a retry can succeed after loading the key, or after evicting others.
    pub(crate) const fn needs_disk(self) -> bool {
        matches!(self, Self::NotLoaded { .. } | Self::Full)
    }
}

/// Why the key's counts have not decided a request. Nothing was counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoVerdict {
    Unavailable(KeyUnavailable),
    /// The key's limits allow everything.
    Unlimited {
        /// The commit that confirms the key's stored override, if one is needed.
        commit_seq: Option<u64>,
    },
    /// A block or a pause denies everything.
    Blocked {
        /// The block that ends last.
        cause: DenialCause,
        /// The time until that block expires, if it does.
        expires_in_ms: Option<u64>,
    },
    CostAboveLimit(CostAboveLimit),
    /// The key has a concurrency limit, which only a reservation can pass.
    ReservationRequired,
    /// The key has [`MAX_RESERVATIONS`](ratelimit_algorithm::reservation::MAX_RESERVATIONS) open
    /// reservations.
    TooManyReservations,
    /// The request is a waiter that cannot be granted now, but has time for another attempt.
    NotYet {
        retry_ms: u64,
    },
}

impl From<KeyUnavailable> for NoVerdict {
    fn from(cause: KeyUnavailable) -> Self {
        Self::Unavailable(cause)
    }
}

/// What a waiter's attempt needs in addition to its [`KeyQuery`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct WaiterQuery {
    pub(crate) reservation: Option<ReservationRequest>,
    /// The permits that the waiters before it are known to need. `None` if there are no such waiters.
    pub(crate) cost_ahead: Option<u64>,
    /// How much longer it may wait. With 0, the attempt is its last.
    pub(crate) left_ms: u64,
    /// Whether a recent grant of the key may be about to be rolled back.
    pub(crate) has_tentative_grant: bool,
    /// Whether its own grant is rolled back if another key of its call refuses.
    pub(crate) is_tentative: bool,
}

impl WaiterQuery {
    /// The attempt of a waiter that is next in turn, and has no time left.
    pub(crate) const fn at_once(self) -> Self {
        Self {
            cost_ahead: None,
            left_ms: 0,
            ..self
        }
    }

    pub(crate) const fn is_head(&self) -> bool {
        self.cost_ahead.is_none()
    }

    /// Whether it has time for something that takes at least `ms`.
    pub(crate) const fn can_wait(&self, ms: u64) -> bool {
        self.left_ms > 0 && self.left_ms >= ms
    }
}

/// A change to a key other than a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyUpdate {
    /// Refunds a grant, unless that could [take from another](super::stripe::tenure).
    Refund(Grant),
    /// Refunds this many of the oldest permits that still count, whichever grants they belong to.
    RefundOldest(u64),
    /// Replaces a reservation's estimate with the actual cost. Zero cancels it.
    Settle(ReservationId, u64),
    /// Cancels a reservation, unless it has been returned to another attempt.
    Rollback(ReservationId),
    /// Restarts a reservation's time to live.
    Renew(ReservationId),
    /// Clears the key's counts, reservations, quarantine and automatic block.
    Reset,
}

/// The result of a charge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AppliedCharge {
    /// Whether the cost has fitted, in the terms of a check. This is never an outage.
    pub(crate) outcome: CheckOutcome,
    /// The commit to wait for, unless nothing was counted or the change is not journaled.
    pub(crate) commit_seq: Option<u64>,
    /// How durable that commit must be.
    pub(crate) durability: Durability,
}

impl AppliedCharge {
    pub(super) const fn uncounted(outcome: CheckOutcome) -> Self {
        Self {
            outcome,
            commit_seq: None,
            durability: Durability::None,
        }
    }
}

/// An admin's change to one layer of a key.
#[derive(Debug, Clone, Copy)]
pub(crate) enum LayerChange<'a> {
    Set(&'a KeyOverride),
    Lift(OverrideLayer),
}

/// The result of a [`KeyUpdate`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AppliedUpdate {
    /// The number of permits refunded.
    pub(crate) permits: u64,
    /// What a reset has removed.
    pub(crate) cleared: Cleared,
    /// The commit to wait for, unless nothing has changed or the change is not journaled.
    pub(crate) commit_seq: Option<u64>,
    /// How durable that commit must be.
    pub(crate) durability: Durability,
    /// It was a refund that could have taken from other grants. Its permits may stay counted.
    pub(crate) is_ignored: bool,
}

impl AppliedUpdate {
    pub(super) const NO_CHANGE: Self = Self {
        permits: 0,
        cleared: Cleared::NOTHING,
        commit_seq: None,
        durability: Durability::None,
        is_ignored: false,
    };

    pub(super) const IGNORED: Self = Self {
        is_ignored: true,
        ..Self::NO_CHANGE
    };
}

/// Why a key could not be updated or read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum UpdateError {
    #[error(transparent)]
    Unavailable(#[from] KeyUnavailable),
    #[error(
        "the key has {limits} limits with a usage; send one value or null for each, in their order"
    )]
    LimitCount { limits: usize },
    #[error("the usage of a concurrency limit cannot be set; send null for it")]
    ConcurrencyUsage,
    #[error("every value is null, so no usage would be set; send a number, such as 0")]
    NoUsage,
    #[error(
        "the key was counted under other limits than the policy's, and its hash does not say \
         whether a range applies to it; name the key by its text, or reset it first, which \
         erases all of its usage"
    )]
    NeedsText,
    #[error(transparent)]
    UnknownReservation(#[from] UnknownReservation),
}

/// How much of its limits a key has used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyUsage {
    /// Those beneath any block. Empty if they are `unlimited` or `blocked`.
    pub(crate) limits: Vec<LimitUsage>,
    pub(crate) block: Option<WireBlock>,
    /// The tier from which the key has its limits.
    pub(crate) tier: Option<String>,
}

impl From<KeyUsage> for client::KeyUsage {
    fn from(usage: KeyUsage) -> Self {
        Self {
            limits: usage.limits.into_iter().map(Into::into).collect(),
            block: usage.block,
            tier: usage.tier,
        }
    }
}

/// A key's usage of one limit, and its live buckets.
pub(crate) type LimitDetails = (LimitUsage, Vec<Bucket>);

/// A key's state, as shown to operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyDetails {
    /// The slot time of the inspection.
    pub(crate) at: SlotTime,
    pub(crate) usage: KeyUsage,
    /// The live buckets of each limit.
    pub(crate) buckets: Vec<Vec<Bucket>>,
    pub(crate) shadow_limits: Vec<LimitDetails>,
    pub(crate) reservations: Vec<ReservationEntry>,
    /// From the top layer down.
    pub(crate) overrides: Vec<KeyOverride>,
    /// The time left in quarantine, or 0.
    pub(crate) quarantine_ms: u64,
    /// The same, for the quarantine of the key's slot alone.
    pub(crate) slot_quarantine_ms: u64,
}
