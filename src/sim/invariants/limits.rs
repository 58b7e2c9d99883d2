//! Checks what clients see of each type of limit, and of overrides, blocks, leases and charges
//! (L1 to L10).
//!
//! As in [`super::history`], a grant counts towards an interval only if the whole time from its
//! request to its response lies within it. A leased permit counts when it is spent.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use ratelimit_core::api::Usage;
use ratelimit_core::decision::Decision;
use ratelimit_core::policy::{MAX_LEASE_MS, OverrideLayer};
use ratelimit_core::runtime::simulation::{LeaseChange, LeaseEvent};
use ratelimit_core::types::Source;

use super::History;
use crate::recorder;
use crate::recorder::violation;
use crate::time::{MIDNIGHT, Millis, SECOND, now};

/// How long a client may serve a denial from its cache.
const DENIAL_CACHE_TTL: Millis = SECOND;

/// A `retry_after` is converted from the slot clock, and rounded up by less than this.
const RETRY_ROUNDING: Millis = 5;

const OVERRIDE_APPLIES: &str = "L4: an acknowledged override applies";

/// A policy with durability `process`, and what it guarantees for each key.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LimitSpec {
    pub(crate) name: &'static str,
    /// The contents of its table in the policy file.
    pub(crate) fields: &'static str,
    pub(crate) guarantees: &'static [Guarantee],
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Guarantee {
    /// I1.
    Window { limit: u64, window: Millis },
    /// L1.
    Bucket { burst: u64, per_second: u64 },
    /// L2, in a zone that is `utc_offset` ahead of UTC.
    Quota {
        limit: u64,
        period: Millis,
        utc_offset: Millis,
    },
    /// L3.
    Concurrency { limit: u64 },
    /// L4 and L5. The policy and all overrides are sliding windows of at least this length.
    Overrides { default: u64, window: Millis },
    /// L6.
    Block { duration: Millis },
}

impl Guarantee {
    /// For a window or a quota: the time since which whatever was counted still counts now, and the
    /// limit. A quota promises nothing once a clock has been wrong.
    fn current_span(self, faults: &History) -> Option<(Millis, u64)> {
        match self {
            Self::Window { limit, window } => Some((window_start(window), limit)),
            Self::Quota {
                limit,
                period,
                utc_offset,
            } if !faults.has_wrong_clock() => Some((period_start(period, utc_offset), limit)),
            _ => None,
        }
    }
}

/// The start of the window that ends now. Times are rounded down to the millisecond.
fn window_start(window: Millis) -> Millis {
    (now() + 2).saturating_sub(window)
}

/// The start of the current period, in a zone that is `utc_offset` ahead of UTC.
fn period_start(period: Millis, utc_offset: Millis) -> Millis {
    let elapsed = (now() + utc_offset + period - MIDNIGHT) % period;
    now().saturating_sub(elapsed)
}

/// The history of each key of the [`LimitSpec`]s.
#[derive(Debug, Default)]
pub(crate) struct LimitHistory {
    keys: BTreeMap<(String, String), KeyHistory>,
}

impl LimitHistory {
    pub(crate) fn key(&mut self, policy: LimitSpec, key: &str) -> &mut KeyHistory {
        let entry = self.keys.entry((policy.name.to_owned(), key.to_owned()));
        entry.or_insert_with(|| KeyHistory {
            name: format!("{}/{key}", policy.name),
            key: key.to_owned(),
            guarantees: policy.guarantees,
            ..KeyHistory::default()
        })
    }

    /// Clients send and refund leases unseen, so their owners report them.
    pub(crate) fn observe(&mut self, event: &LeaseEvent) {
        let key = (event.policy.clone(), event.key.clone());
        if let Some(history) = self.keys.get_mut(&key) {
            history.record_lease_change(event.change);
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct KeyHistory {
    name: String,
    key: String,
    guarantees: &'static [Guarantee],
    grants: Vec<Grant>,
    /// Only those that were acknowledged. The others can only add to the key's usage.
    charges: Vec<Charge>,
    overrides: Vec<OverrideChange>,
    /// From the arrival of each denial to the end of the block that it has announced.
    blocks: Vec<RangeInclusive<Millis>>,
    /// Whether an admin may have lowered the usage. No limit holds after that.
    was_lowered: bool,
    /// When each reset was acknowledged, or `None` while it is in doubt. A reset ends a pause.
    resets: Vec<Option<Millis>>,
    /// The leased permits that no client has spent or refunded. `None` before the first lease.
    unspent: Option<u64>,
    lease_valid_until: Millis,
}

#[derive(Debug)]
struct Grant {
    requested: Millis,
    acknowledged: Millis,
    /// When the owner can have counted it.
    counted: RangeInclusive<Millis>,
    cost: u64,
    /// The window of the limit that its decision has stated.
    window: Duration,
    /// The permits for which the client has requested a refund.
    refunded: u64,
    /// Whether the client relies on the grant's permit of a concurrency limit.
    is_held: bool,
}

impl Grant {
    fn is_within(&self, interval: &RangeInclusive<Millis>) -> bool {
        interval.contains(&self.requested) && interval.contains(&self.acknowledged)
    }
}

#[derive(Debug)]
struct Charge {
    /// From its request to its response.
    counted: RangeInclusive<Millis>,
    cost: u64,
}

#[derive(Debug)]
struct OverrideChange {
    requested: Millis,
    /// `None` while it is in doubt. It may then take effect at any time.
    acknowledged: Option<Millis>,
    /// `None` for a deletion, and 0 for a block.
    limit: Option<u64>,
    expires_in: Option<Millis>,
    layer: OverrideLayer,
    is_pause: bool,
}

impl OverrideChange {
    fn is_done_by(&self, time: Millis) -> bool {
        self.acknowledged
            .is_some_and(|acknowledged| acknowledged <= time)
    }
}

impl KeyHistory {
    /// Checks a decision that has just arrived. Returns the index of the grant, if it is one. Its
    /// permit counts as held until [`Self::record_release`].
    pub(crate) fn record_decision(
        &mut self,
        requested: Millis,
        cost: u64,
        decision: &Decision,
        faults: &History,
    ) -> Option<usize> {
        tracing::debug!("{cost} of {} at {requested} ms: {decision:?}", self.name);
        if !decision.allowed {
            // A denial needs no quorum, so an owner that has been replaced can still send one.
            if faults.is_stable_since(requested) {
                self.check_denial(requested, decision, faults);
            }
            return None;
        }

        let is_leased = decision.source == Source::Leased;
        let mut decided_since = requested;
        if is_leased {
            // The permit is spent now, but the owner counted it up to one lease ago.
            self.use_leased(cost, "spent");
            decided_since = now().saturating_sub(MAX_LEASE_MS + 1);
        }

        self.grants.push(Grant {
            requested: if is_leased { now() } else { requested },
            acknowledged: now(),
            counted: decided_since..=now(),
            cost,
            window: decision.window,
            refunded: 0,
            is_held: true,
        });

        for &guarantee in self.guarantees {
            if let Guarantee::Overrides { default, .. } = guarantee {
                self.check_override(decided_since, decision.limit, default, faults);
                // Others may have been granted more since the lease, under a higher limit.
                if is_leased {
                    continue;
                }
            }
            if !self.was_lowered {
                self.check_grant(guarantee, decision.limit, faults);
                self.check_grant_after_charges(guarantee, decided_since, cost, faults);
            }
        }
        Some(self.grants.len() - 1)
    }

    /// Call this when a charge has been acknowledged.
    pub(crate) fn record_charge(&mut self, requested: Millis, cost: u64) {
        tracing::debug!("{cost} charged to {} at {requested} ms", self.name);
        let counted = requested..=now();
        self.charges.push(Charge { counted, cost });
    }

    /// L9. Checks the `usage` that has just arrived, of a policy with one guarantee for each limit.
    pub(crate) fn check_usage(&self, requested: Millis, usage: &[Usage], faults: &History) {
        assert_eq!(usage.len(), self.guarantees.len(), "{usage:?}");
        if self.was_lowered {
            return;
        }
        for (guarantee, usage) in self.guarantees.iter().zip(usage) {
            let Some((start, _)) = guarantee.current_span(faults) else {
                continue;
            };
            let counted = self.counted_between(start, requested, faults);
            if usage.used < counted {
                let details = format!("{}: {usage:?}, but {counted} since {start} ms", self.name);
                violation("L9: a charge stays counted", details);
            }
        }
    }

    /// L10. Checks a grant of `cost` that was decided at `decided_since` or later. Charges that
    /// overlap it may have come after it, so only earlier ones must have left room for it.
    fn check_grant_after_charges(
        &self,
        guarantee: Guarantee,
        decided_since: Millis,
        cost: u64,
        faults: &History,
    ) {
        if self.charges.is_empty() {
            return;
        }
        let Some((start, limit)) = guarantee.current_span(faults) else {
            return;
        };
        let counted = self.counted_between(start, decided_since, faults);
        if counted + cost > limit {
            let details = format!(
                "{}: {cost} granted after {counted} of {limit} since {start} ms",
                self.name
            );
            violation("L10: a key over its limit is granted nothing", details);
        }
    }

    /// The least that grants and charges have counted from `start` until before `end`.
    fn counted_between(&self, start: Millis, end: Millis, faults: &History) -> u64 {
        let interval = start..=end.saturating_sub(1);
        let is_within = |charge: &&Charge| {
            interval.contains(charge.counted.start()) && interval.contains(charge.counted.end())
        };
        let charged: u64 = self
            .charges
            .iter()
            .filter(is_within)
            .filter(|charge| {
                !faults.may_have_lost(
                    &self.key,
                    faults.default_durability(),
                    charge.counted.clone(),
                )
            })
            .map(|charge| charge.cost)
            .sum();
        charged + self.permits_during(&interval, faults)
    }

    fn record_lease_change(&mut self, change: LeaseChange) {
        tracing::debug!("{}: {change:?}", self.name);
        match change {
            LeaseChange::Granted {
                extra,
                remaining,
                valid_for_ms,
            } => {
                if extra > remaining {
                    let details = format!("{}: {change:?}", self.name);
                    violation("L7: a lease takes at most half", details);
                }
                *self.unspent.get_or_insert(0) += extra;
                self.lease_valid_until = now() + valid_for_ms;
            }
            LeaseChange::Refunded(permits) if self.unspent.is_some() => {
                recorder::count("lease: refunded");
                self.use_leased(permits, "refunded");
            }
            LeaseChange::Refunded(_) => {}
        }
    }

    fn use_leased(&mut self, permits: u64, how: &str) {
        let unspent = self.unspent.unwrap_or(0);
        if permits > unspent {
            let details = format!("{}: {permits} {how}, but {unspent} left", self.name);
            violation("L8: a leased permit is used once", details);
        }
        self.unspent = Some(unspent.saturating_sub(permits));
    }

    /// When the newest lease ends, according to the owner.
    pub(crate) const fn lease_valid_until(&self) -> Millis {
        self.lease_valid_until
    }

    /// Call this before the refund is sent: it may take effect even if it fails.
    pub(crate) fn record_refund(&mut self, grant: usize, permits: u64) {
        self.grants[grant].refunded = permits;
    }

    pub(crate) fn record_release(&mut self, grant: usize) {
        self.grants[grant].is_held = false;
    }

    /// The holder of `grant` relies on it again, because a renewal has succeeded.
    pub(crate) fn record_renewal(&mut self, grant: usize, faults: &History) {
        self.grants[grant].is_held = true;
        for &guarantee in self.guarantees {
            if let Guarantee::Concurrency { limit } = guarantee {
                self.check_holders(limit, faults);
            }
        }
    }

    pub(crate) const fn record_lowered_usage(&mut self) {
        self.was_lowered = true;
    }

    /// Call this before the reset is sent. Returns its index.
    pub(crate) fn record_reset(&mut self) -> usize {
        self.record_lowered_usage();
        self.resets.push(None);
        self.resets.len() - 1
    }

    pub(crate) fn record_reset_acknowledged(&mut self, reset: usize) {
        self.resets[reset] = Some(now());
    }

    /// Like [`Self::record_override`], for a block that lasts for `duration` or until a reset.
    pub(crate) fn record_pause(&mut self, duration: Millis) -> usize {
        let change = self.record_override(OverrideLayer::Block, Some(0), Some(duration));
        self.overrides[change].is_pause = true;
        change
    }

    /// Call this before the change is sent. Returns its index.
    pub(crate) fn record_override(
        &mut self,
        layer: OverrideLayer,
        limit: Option<u64>,
        expires_in: Option<Millis>,
    ) -> usize {
        self.overrides.push(OverrideChange {
            requested: now(),
            acknowledged: None,
            limit,
            expires_in,
            layer,
            is_pause: false,
        });
        self.overrides.len() - 1
    }

    pub(crate) fn record_override_acknowledged(&mut self, change: usize) {
        self.overrides[change].acknowledged = Some(now());
    }

    /// H2. Checks the `limit` that was read from a layer, or with `None` that it is empty.
    pub(crate) fn check_read_override(
        &self,
        requested: Millis,
        layer: OverrideLayer,
        limit: Option<u64>,
        faults: &History,
    ) {
        let possible = self.possible_limits(layer, requested, faults);
        if !possible.contains(&limit) {
            let details = format!(
                "{}: the {layer} layer has {limit:?}, not one of {possible:?}",
                self.name
            );
            violation(OVERRIDE_APPLIES, details);
        }
    }

    fn check_denial(&mut self, requested: Millis, denial: &Decision, faults: &History) {
        for &guarantee in self.guarantees {
            match (guarantee, denial.source) {
                (Guarantee::Overrides { default, .. }, Source::Cached) => {
                    let earliest = requested.saturating_sub(DENIAL_CACHE_TTL + 1);
                    self.check_override(earliest, denial.limit, default, faults);
                }
                (Guarantee::Overrides { default, .. }, _) => {
                    self.check_override(requested, denial.limit, default, faults);
                }
                (Guarantee::Block { duration }, Source::Owner | Source::Forwarded) => {
                    let left = Millis::try_from(denial.retry_after.as_millis());
                    let until = requested + left.unwrap_or(duration).min(duration);
                    self.blocks.push(now()..=until - RETRY_ROUNDING);
                }
                _ => {}
            }
        }
    }

    /// Checks the newest grant, which was made under a limit of `stated_limit`.
    fn check_grant(&self, guarantee: Guarantee, stated_limit: u64, faults: &History) {
        let grant = self.grants.last().expect("it has just been added");
        let check = |invariant, during: RangeInclusive<Millis>, limit| {
            let permits = self.permits_during(&during, faults);
            if permits > limit {
                let details = format!("{permits} permits, not {limit}, during {during:?} ms");
                violation(invariant, format!("{}: {details}", self.name));
            }
        };
        match guarantee {
            Guarantee::Window { limit, window } => {
                check("I1: the limit holds", window_start(window)..=now(), limit);
            }
            Guarantee::Bucket { burst, per_second } => {
                for start in self.grants.iter().map(|first| first.requested) {
                    let limit = burst + per_second * (now() - start + 2) / SECOND;
                    check("L1: a token bucket holds", start..=now(), limit);
                }
            }
            Guarantee::Quota { .. } if faults.has_wrong_clock() => {}
            Guarantee::Quota {
                limit,
                period,
                utc_offset,
            } => {
                let start = period_start(period, utc_offset);
                check("L2: a calendar quota holds", start..=now(), limit);
            }
            Guarantee::Concurrency { limit } => self.check_holders(limit, faults),
            Guarantee::Overrides { window, .. } => {
                // Grants that overlap this one may have been made later, under a higher limit.
                let before = window_start(window)..=grant.requested;
                let left = stated_limit.saturating_sub(grant.cost);
                check("L5: an override keeps the usage", before, left);
            }
            Guarantee::Block { .. } => {
                if let Some(block) = self.blocks.iter().find(|block| grant.is_within(block)) {
                    let details = format!("{}: {grant:?} during {block:?} ms", self.name);
                    violation("L6: a block lasts", details);
                }
            }
        }
    }

    /// The least that the key can have been granted, and not refunded, during `interval`.
    fn permits_during(&self, interval: &RangeInclusive<Millis>, faults: &History) -> u64 {
        // A limit bounds what was granted under it. Overrides change a key's only limit, so the
        // window tells which limit that was.
        let has_fixed_limits = self
            .overrides
            .iter()
            .all(|it| it.layer == OverrideLayer::Block);
        let newest_window = self.grants.last().map(|grant| grant.window);
        self.grants
            .iter()
            .filter(|grant| has_fixed_limits || Some(grant.window) == newest_window)
            .filter(|grant| grant.is_within(interval))
            .filter(|grant| {
                !faults.may_have_lost(
                    &self.key,
                    faults.default_durability(),
                    grant.counted.clone(),
                )
            })
            .map(|grant| grant.cost - grant.refunded)
            .sum()
    }

    fn check_holders(&self, limit: u64, faults: &History) {
        // A holder also depends on its renewals, which the client makes unseen.
        let is_safe = |it: &Grant| {
            !faults.may_have_lost(&self.key, faults.default_durability(), it.requested..=now())
        };
        let holders: Vec<_> = self
            .grants
            .iter()
            .filter(|it| it.is_held && is_safe(it))
            .collect();
        if holders.len() as u64 > limit {
            let details = format!("{} is held by {holders:?}", self.name);
            violation("L3: a concurrency limit holds", details);
        }
    }

    /// Checks that the key's top layer, or else the `default`, can have given it this `limit`
    /// between `since` and now.
    fn check_override(&self, since: Millis, limit: u64, default: u64, faults: &History) {
        // From the bottom up: a limit shows through only if every layer above it can be empty.
        let mut visible = vec![default];
        for layer in OverrideLayer::ALL.into_iter().rev() {
            let possible = self.possible_limits(layer, since, faults);
            if !possible.contains(&None) {
                visible.clear();
            }
            visible.extend(possible.into_iter().flatten());
        }
        if !visible.contains(&limit) {
            let details = format!(
                "{} has a limit of {limit}, not one of {visible:?}",
                self.name
            );
            violation(OVERRIDE_APPLIES, details);
        }
    }

    /// The limits that `layer` can have held between `since` and now. `None` is an empty layer.
    fn possible_limits(
        &self,
        layer: OverrideLayer,
        since: Millis,
        faults: &History,
    ) -> Vec<Option<u64>> {
        let changes = self.overrides.iter().filter(|change| change.layer == layer);

        // A change is certainly replaced if another one began after it, and ended before `since`.
        let latest = changes
            .clone()
            .filter(|change| change.is_done_by(since))
            .map(|change| change.requested)
            .max();
        let is_replaced = |change: &OverrideChange| latest.is_some_and(|at| change.is_done_by(at));

        let mut possible = Vec::new();
        if latest.is_none() {
            possible.push(None);
        }
        for change in changes.clone().filter(|change| !is_replaced(change)) {
            let made = change.requested..=change.acknowledged.unwrap_or_else(now);
            if faults.may_have_lost_override(change.requested)
                || faults.may_have_erased(&self.key, &made)
            {
                // The surviving copy of a lost slot may have any earlier override, or none.
                return changes.map(|change| change.limit).chain([None]).collect();
            }
            possible.push(change.limit);
            if self.may_have_ended(change) {
                possible.push(None);
            }
        }
        possible
    }

    fn may_have_ended(&self, change: &OverrideChange) -> bool {
        let has_expired = change
            .expires_in
            .is_some_and(|span| change.requested + span <= now());
        let may_be_later = |reset: &Option<Millis>| reset.is_none_or(|at| at > change.requested);
        has_expired || (change.is_pause && self.resets.iter().any(may_be_later))
    }
}
