//! Checks the grants that clients have received (I1, I2, I6).
//!
//! A client knows only that a grant was made between its request and the response. A grant
//! therefore counts towards a window only if that whole interval lies within it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use ratelimit_core::policy::Durability;
use ratelimit_core::types::{ClusterVersion, SlotTime};

use super::ErasedWrites;
use crate::hardware::network::MachineId;
use crate::recorder::violation;
use crate::time::{Millis, now};

/// What a policy guarantees throughout a run, whichever of its versions is active.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PolicySpec {
    pub(crate) name: &'static str,
    /// The highest limit of any version.
    pub(crate) limit: u64,
    /// The shortest window of any version.
    pub(crate) window: Millis,
    pub(crate) durability: Durability,
}

/// An acknowledged grant.
#[derive(Debug, Clone)]
pub(crate) struct GrantRecord {
    pub(crate) policy: PolicySpec,
    pub(crate) key: String,
    pub(crate) requested: Millis,
    pub(crate) acknowledged: Millis,
    pub(crate) cost: u64,
    /// The key's usage according to the response, including this grant.
    pub(crate) used: u64,
    pub(crate) slot_time: Option<SlotTime>,
    pub(crate) refund: Option<Refund>,
}

/// A refund that a client has requested.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Refund {
    requested: Millis,
    permits: u64,
}

/// A grant of the same key that was acknowledged before the one being checked.
struct EarlierGrant<'a> {
    record: &'a GrantRecord,
    may_be_lost: bool,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct GrantId(usize);

#[derive(Debug, Default)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "independent facts about the run"
)]
pub(crate) struct History {
    /// In order of acknowledgement.
    grants: Vec<GrantRecord>,
    /// The grants of each policy and key.
    by_key: BTreeMap<(&'static str, String), Vec<GrantId>>,
    /// Likewise, for the policies that may have a tolerance.
    tolerant_by_key: BTreeMap<(&'static str, String), Vec<GrantId>>,
    /// For each power loss, the machine and the period whose writes it may have lost.
    lost_writes: Vec<(MachineId, RangeInclusive<Millis>)>,
    /// The machines whose disk was destroyed, restored from a backup, or corrupted.
    bad_disks: BTreeSet<MachineId>,
    erased: Option<ErasedWrites>,
    /// When a node's process last ended.
    last_exit: Option<Millis>,
    /// When a slot last restarted in quarantine, possibly with a new clock.
    last_slot_lost: Option<Millis>,
    was_replicated: bool,
    was_unreplicated: bool,
    /// Whether nodes quarantine what a power loss may have lost, so that no limit may be exceeded.
    quarantines: bool,
    /// Whether the cluster has begun at a version that quarantines nothing after a power loss.
    began_at_version_1: bool,
    /// Whether a random fault has put a wall clock beyond its error bound.
    has_wrong_clock: bool,
    /// Until this time, a node may not know that it has lost its slots.
    unstable_until: Millis,
}

impl History {
    /// Checks a grant against all earlier ones, and adds it.
    pub(crate) fn record_grant(&mut self, grant: GrantRecord) -> GrantId {
        tracing::debug!("{}", describe(&grant));
        let id = GrantId(self.grants.len());
        let key = (grant.policy.name, grant.key.clone());
        let mut earlier = self.earlier_grants(self.by_key.get(&key));
        check_limit(&grant, &earlier);
        check_usage(&grant, &earlier);

        // A lost slot may have restarted with a new clock.
        earlier.retain(|other| Some(other.record.requested) > self.last_slot_lost);
        check_slot_clock(&grant, &earlier);

        self.by_key.entry(key).or_default().push(id);
        self.grants.push(grant);
        id
    }

    /// Like [`Self::record_grant`], but only I1 applies. The reserve stands in for a grant that no
    /// table has.
    pub(crate) fn record_tolerant_grant(&mut self, grant: GrantRecord) {
        tracing::debug!("{}", describe(&grant));
        let key = (grant.policy.name, grant.key.clone());
        check_limit(&grant, &self.earlier_grants(self.tolerant_by_key.get(&key)));
        let id = GrantId(self.grants.len());
        self.tolerant_by_key.entry(key).or_default().push(id);
        self.grants.push(grant);
    }

    fn earlier_grants(&self, ids: Option<&Vec<GrantId>>) -> Vec<EarlierGrant<'_>> {
        let records = ids.into_iter().flatten().map(|id| &self.grants[id.0]);
        let with_fate = |record| EarlierGrant {
            record,
            may_be_lost: self.may_be_lost(record),
        };
        records.map(with_fate).collect()
    }

    /// Call this before the refund is sent: it may take effect even if it fails.
    pub(crate) fn record_refund(&mut self, grant: GrantId, permits: u64) {
        self.grants[grant.0].refund = Some(Refund {
            requested: now(),
            permits,
        });
    }

    /// H2. Call this when the first settlement of a reservation finds it unknown.
    pub(crate) fn check_reservation_is_gone(&self, grant: GrantId, ttl: Millis) {
        let grant = &self.grants[grant.0];
        let may_have_expired = now() + 1 >= grant.requested + ttl;
        let was_slot_lost = self.last_slot_lost >= Some(grant.requested);
        // After a power loss, a quarantine stands in for the unsynced counts of a slot's only
        // copy. Nothing stands in for its unsynced reservations: they no longer exist.
        let was_unsynced = self.was_unreplicated
            && grant.policy.durability == Durability::Process
            && self.machines_that_lost(grant.requested..=grant.acknowledged) > 0;
        if !may_have_expired && !was_slot_lost && !was_unsynced && !self.may_be_lost(grant) {
            violation("H2: an open reservation is found", describe(grant));
        }
    }

    pub(crate) fn record_lost_writes(
        &mut self,
        machine: MachineId,
        period: RangeInclusive<Millis>,
    ) {
        self.lost_writes.push((machine, period));
    }

    /// Records that a machine may lose any write made up to `until`, even if it was synced.
    pub(crate) fn record_bad_disk(&mut self, machine: MachineId, until: Millis) {
        self.bad_disks.insert(machine);
        self.record_lost_writes(machine, 0..=until);
    }

    /// Records a restore that may go unnoticed. A run has at most one.
    pub(crate) fn record_erased(&mut self, erased: ErasedWrites) {
        assert!(self.erased.is_none(), "a second restore");
        self.erased = Some(erased);
    }

    pub(crate) const fn erased_mut(&mut self) -> Option<&mut ErasedWrites> {
        self.erased.as_mut()
    }

    /// Whether a restore may have erased a change of `key` that was made during `made`.
    pub(super) fn may_have_erased(&self, key: &str, made: &RangeInclusive<Millis>) -> bool {
        let erased = self.erased.as_ref();
        erased.is_some_and(|erased| erased.may_include(key, made))
    }

    pub(crate) fn record_slot_lost(&mut self) {
        self.last_slot_lost = Some(now());
    }

    /// Whether an override that was requested at `requested` may be gone.
    ///
    /// It is not enough that a node has declared a slot lost, because the node may be wrong. The
    /// faults must also have been able to leave a slot without a quorum of good copies.
    pub(super) fn may_have_lost_override(&self, requested: Millis) -> bool {
        let is_replicated = self.was_replicated && !self.was_unreplicated;
        let has_good_quorum = is_replicated && self.bad_disks.len() < 2;
        !has_good_quorum && self.last_slot_lost >= Some(requested)
    }

    pub(crate) const fn record_wrong_clock(&mut self) {
        self.has_wrong_clock = true;
    }

    pub(crate) const fn has_wrong_clock(&self) -> bool {
        self.has_wrong_clock
    }

    pub(crate) const fn record_start_of_faults(&mut self) {
        self.unstable_until = Millis::MAX;
    }

    /// Call this once the cluster has recovered from the random faults.
    pub(crate) fn record_recovery(&mut self) {
        self.unstable_until = now();
    }

    pub(super) const fn is_stable_since(&self, time: Millis) -> bool {
        self.unstable_until <= time
    }

    pub(crate) fn record_exit(&mut self) {
        self.last_exit = Some(now());
    }

    /// Call this before the cluster's replica count becomes `replicas`.
    pub(crate) const fn record_replicas(&mut self, replicas: u8, quarantines: bool) {
        self.was_replicated |= replicas > 1;
        self.was_unreplicated |= replicas == 1;
        self.quarantines = quarantines;
    }

    pub(crate) fn record_first_version(&mut self, version: ClusterVersion) {
        self.began_at_version_1 = version == ClusterVersion::V1;
    }

    /// What a policy without a `durability` promises for its windows, buckets and quotas. A grant is
    /// either synced or covered by a quarantine, which callers cannot tell apart by their limits.
    pub(super) const fn default_durability(&self) -> Durability {
        if self.began_at_version_1 {
            Durability::Process
        } else {
            Durability::Fsync
        }
    }

    /// For each journaled policy and each key that `is_selected`, the permits that its slot must
    /// count now.
    pub(super) fn live_permits(
        &self,
        is_selected: impl Fn(&str) -> bool,
    ) -> Vec<(PolicySpec, &str, u64)> {
        let mut live = Vec::new();
        for ((_, key), ids) in self.by_key.iter().filter(|((_, key), _)| is_selected(key)) {
            let policy = self.grants[ids[0].0].policy;
            let mut granted = 0;
            for grant in ids.iter().map(|id| &self.grants[id.0]) {
                if !self.may_be_lost(grant) && grant.requested + policy.window > now() + 1 {
                    granted += grant.cost - grant.refund.map_or(0, |refund| refund.permits);
                }
            }
            if granted > 0 && policy.durability != Durability::None {
                live.push((policy, key.as_str(), granted));
            }
        }
        live
    }

    fn may_be_lost(&self, grant: &GrantRecord) -> bool {
        self.may_have_lost(
            &grant.key,
            grant.policy.durability,
            grant.requested..=grant.acknowledged,
        )
    }

    /// How many machines may have lost a write that was made during `made`.
    fn machines_that_lost(&self, made: RangeInclusive<Millis>) -> usize {
        let (earliest, latest) = made.into_inner();
        let losses = self
            .lost_writes
            .iter()
            .filter(|(_, period)| *period.start() <= latest && earliest <= *period.end());
        let machines: BTreeSet<_> = losses.map(|(machine, _)| machine).collect();
        machines.len()
    }

    /// Whether the faults exceeded what `durability` promises for a change made during `made`.
    pub(super) fn may_have_lost(
        &self,
        key: &str,
        durability: Durability,
        made: RangeInclusive<Millis>,
    ) -> bool {
        if self.may_have_erased(key, &made) {
            return true;
        }
        match durability {
            Durability::None => self.was_replicated || self.last_exit >= Some(*made.start()),
            Durability::Process if !self.quarantines => {
                let quorum = if self.was_unreplicated { 1 } else { 2 };
                self.machines_that_lost(made) >= quorum
            }
            Durability::Process | Durability::Fsync => false,
        }
    }
}

/// Whether `other` certainly lies in the window that ends with `grant`.
const fn is_in_window(other: &GrantRecord, grant: &GrantRecord) -> bool {
    // Times are rounded down to the millisecond.
    other.requested + grant.policy.window > grant.acknowledged + 1
}

/// The permits of `grant`, and those of the selected grants in its window that must still count.
fn permits_with(
    grant: &GrantRecord,
    earlier: &[EarlierGrant<'_>],
    is_selected: impl Fn(&GrantRecord) -> bool,
) -> u64 {
    let kept = |other: &GrantRecord| match other.refund {
        Some(refund) if refund.requested <= grant.acknowledged => other.cost - refund.permits,
        _ => other.cost,
    };
    let stored = earlier
        .iter()
        .filter(|it| !it.may_be_lost)
        .map(|it| it.record);
    let counting = stored.filter(|other| is_in_window(other, grant) && is_selected(other));
    grant.cost + counting.map(kept).sum::<u64>()
}

/// I1, which bounds all grants in the window.
fn check_limit(grant: &GrantRecord, earlier: &[EarlierGrant<'_>]) {
    let in_window = permits_with(grant, earlier, |_| true);
    if is_in_window(grant, grant) && in_window > grant.policy.limit {
        let details = format!("{in_window} permits in one window with {}", describe(grant));
        violation("I1: the limit holds", details);
    }
}

/// I2, which covers only the grants that certainly preceded this one.
fn check_usage(grant: &GrantRecord, earlier: &[EarlierGrant<'_>]) {
    let preceding = permits_with(grant, earlier, |other| other.acknowledged < grant.requested);
    if grant.used < preceding {
        let details = format!("expected {preceding} used or more in {}", describe(grant));
        violation("I2: no grant is lost", details);
    }
}

/// I6, against the key's previous grant.
fn check_slot_clock(grant: &GrantRecord, earlier: &[EarlierGrant<'_>]) {
    let previous = earlier.iter().rfind(|other| {
        other.record.slot_time.is_some() && other.record.acknowledged < grant.requested
    });

    let previous = match previous {
        Some(previous) if !previous.may_be_lost => previous.record,
        _ => return,
    };

    let max_elapsed = grant.acknowledged - previous.requested + 1;
    if let Some(start) = previous.slot_time
        && let Some(end) = grant.slot_time
        && end.ms_since(start) > max_elapsed
    {
        let details = format!("{}, then {}", describe(previous), describe(grant));
        violation("I6: the slot clock never runs fast", details);
    }
}

fn describe(grant: &GrantRecord) -> String {
    format!(
        "grant of {} to {}/{} between {} and {} ms (used {}, slot time {:?})",
        grant.cost,
        grant.policy.name,
        grant.key,
        grant.requested,
        grant.acknowledged,
        grant.used,
        grant.slot_time.map(SlotTime::as_ms),
    )
}
