//! [`LockedKey`]: the lock on one key, its record, and the commit that a change belongs to.

use std::fmt::Debug;
use std::sync::{Arc, OnceLock};

use ratelimit_algorithm::margin::SyncStatus;
use ratelimit_algorithm::{
    CounterSpec, KeyState, Layers, LimitContext, RetiredCapacity, WallClock, WallTime,
};
use ratelimit_core::policy::{Durability, Limits, MAX_UNSYNCED_WINDOW_MS, Policy, Tolerance};
use ratelimit_core::types::{ClusterVersion, RefundTag, Slot, SlotTime};

use super::unsynced::{ONLY_WITHIN_MARGINS, UnsyncedGrants};
use crate::table::commit::CommitSequencer;
use crate::table::evictor::Evictor;
use crate::table::query::{KeyQuery, KeyUnavailable};
use crate::table::stripe::record_map::{RecordIndex, StateFlags};
use crate::table::stripes::{StripeGuard, Stripes};
use crate::table::versions::NodeVersions;

/// What a node must be for a slot, so that it may use a key.
#[derive(Debug, Clone, Copy)]
pub(in crate::table) enum SlotRole {
    Owner,
    /// Its owner, or a node that follows the owner. It must not change the key.
    Replica,
}

/// Knows which commits are synced. It is asked under a stripe's lock.
pub(crate) trait SyncedCommits: Debug + Send + Sync {
    fn status(&self, slot: Slot, commit: u64) -> SyncStatus;
}

/// What operations on any key need to know about their node.
#[derive(Debug, Default)]
pub(in crate::table) struct NodeFacts {
    pub(in crate::table) wall_clock: OnceLock<Arc<dyn WallClock>>,
    pub(in crate::table) versions: OnceLock<Arc<NodeVersions>>,
    pub(in crate::table) synced: OnceLock<Box<dyn SyncedCommits>>,
    pub(in crate::table) unsynced: UnsyncedGrants,
}

impl NodeFacts {
    #[inline]
    pub(in crate::table) fn version(&self) -> ClusterVersion {
        self.versions.get().map_or_default(|it| it.active())
    }

    pub(in crate::table) fn promised_version(&self) -> ClusterVersion {
        self.versions.get().map_or_default(|it| it.promised())
    }

    /// See [`UnsyncedGrants::ttl_at_risk_ms`].
    pub(in crate::table) fn ttl_at_risk_ms(
        &self,
        tag: Option<u32>,
        policy: &Policy,
        now: SlotTime,
    ) -> Option<u64> {
        // Another node may use margins before this one has heard that their version is active.
        let promised = self.promised_version();
        let ttl_ms = self.unsynced.ttl_at_risk_ms(tag, policy, now);
        ttl_ms.filter(|&ttl_ms| ttl_ms != ONLY_WITHIN_MARGINS || promised >= ClusterVersion::V3)
    }
}

/// Exclusive access to one key in a served slot. The slot cannot be frozen while this exists.
pub(crate) struct LockedKey<'a> {
    pub(super) stripe: StripeGuard<'a>,
    pub(super) query: &'a KeyQuery<'a>,
    /// The slot's time.
    pub(super) now: SlotTime,
    /// Read once, so that all steps of an operation keep the same reserve.
    tolerance: Option<Tolerance>,
    evictor: &'a Evictor,
    commits: &'a CommitSequencer,
    node: &'a NodeFacts,
    node_now: SlotTime,
}

impl<'a> LockedKey<'a> {
    /// Locks the key's stripe. Returns `None` if this node does not have that `role` in its slot.
    #[inline]
    pub(in crate::table) fn acquire(
        stripes: &'a Stripes,
        evictor: &'a Evictor,
        commits: &'a CommitSequencer,
        node: &'a NodeFacts,
        query: &'a KeyQuery<'a>,
        node_now: SlotTime,
        role: SlotRole,
    ) -> Option<Self> {
        let mut stripe = stripes.lock(query.id.slot());
        let now = match role {
            SlotRole::Owner => stripe.served_time(query.id.slot(), node_now)?,
            SlotRole::Replica => stripe.copied_time(query.id.slot(), node_now)?,
        };
        Some(Self {
            stripe,
            query,
            now,
            tolerance: query.held_tolerance.get(),
            evictor,
            commits,
            node,
            node_now,
        })
    }

    /// The context of a key that has only sliding windows and token buckets.
    #[inline]
    pub(super) fn context(&self) -> LimitContext<'a> {
        let retired_capacity = if self.query.is_inline || self.node.version() < ClusterVersion::V3 {
            RetiredCapacity::Small
        } else {
            RetiredCapacity::Large
        };
        LimitContext {
            tolerance: self.tolerance,
            retired_capacity,
            ..self.now.into()
        }
    }

    /// Finds the key's record. `Ok(None)` means that the key has no live state anywhere.
    #[inline]
    pub(super) fn find(&self) -> Result<Option<RecordIndex>, KeyUnavailable> {
        if let Some(index) = self.stripe.records().find(self.query.id) {
            return Ok(Some(index));
        }
        if self.stripe.has_evicted(self.query.id.slot()) {
            let generation = self.stripe.eviction_generation(self.query.id);
            if self.query.absent_at != Some(generation) {
                return Err(KeyUnavailable::NotLoaded { generation });
            }
        }
        Ok(None)
    }

    /// The key's state as it is stored, which is empty if the key has no record.
    #[inline]
    pub(super) fn state(&self, index: impl Into<Option<RecordIndex>>) -> &KeyState {
        static EMPTY: KeyState = KeyState::new();
        index
            .into()
            .map_or(&EMPTY, |index| &self.stripe.records()[index].state)
    }

    #[inline]
    pub(super) fn layers(&self, index: Option<RecordIndex>) -> &Layers {
        self.state(index).layers()
    }

    /// Whether the key has live counts or open reservations.
    pub(super) fn has_usage(&self, index: RecordIndex) -> bool {
        if self.state(index).counts_expire_at() > self.now {
            return true;
        }
        let reservations = self.stripe.reservations(self.query.id);
        reservations.summary(self.now).count > 0
    }

    /// The tag of the grants that the key now gets, if it has these `counters`.
    #[inline]
    pub(super) fn refund_tag(
        &self,
        counters: impl Iterator<Item = CounterSpec>,
    ) -> Option<RefundTag> {
        let id = self.query.id;
        let tenure = self.stripe.slots().tenure(id.slot())?;
        Some(tenure.tag(id, counters))
    }

    /// Reads the wall clock, if it is trusted.
    ///
    /// It must be read under the lock. A reading from before it could be so old that its period has
    /// ended and been forgotten, and would start again from zero.
    pub(super) fn wall_time(&self) -> Option<WallTime> {
        self.node.wall_clock.get().and_then(|clock| clock.read())
    }

    /// How durable a change of the key must be, if it has `limits`.
    #[inline]
    pub(super) fn durability(&self, limits: &Limits) -> Durability {
        let unsynced = &self.node.unsynced;
        unsynced.durability(self.query, limits, self.node_now)
    }

    /// The same, for a change that opens or renews a reservation. By default, one that would outlast
    /// the quarantine after a power loss is synced.
    pub(super) fn reservation_durability(&self, limits: &Limits, ttl_ms: u64) -> Durability {
        if self.query.policy.durability.is_none() && ttl_ms > MAX_UNSYNCED_WINDOW_MS {
            return Durability::Fsync;
        }
        self.durability(limits)
    }

    /// See [`UnsyncedGrants::ttl_at_risk_ms`].
    pub(super) fn ttl_at_risk_ms(&self) -> Option<u64> {
        let tag = (!self.query.is_inline).then(|| self.query.id.policy_tag());
        self.node
            .ttl_at_risk_ms(tag, self.query.policy, self.node_now)
    }

    /// The time of the key's slot at its owner, as far as this node can tell. It may be ahead.
    pub(super) fn estimated_time(&self) -> Option<SlotTime> {
        let slot = self.query.id.slot();
        self.stripe.slots().estimated_time(slot, self.node_now)
    }

    /// Whether the key may use the margin that its `limits` give it.
    #[inline]
    pub(super) fn may_have_margin(&self, limits: &Limits) -> bool {
        let unsynced = &self.node.unsynced;
        self.node.version() >= ClusterVersion::V3
            && self.node.synced.get().is_some()
            && unsynced.allows_margin(self.query, limits, self.node_now)
    }

    /// Returns a function that tells whether a commit of the key's slot is synced.
    pub(super) fn sync_status(&self) -> impl FnOnce(u64) -> SyncStatus + use<'a> {
        let synced = self.node.synced.get();
        let slot = self.query.id.slot();
        move |commit| synced.map_or(SyncStatus::Pending, |it| it.status(slot, commit))
    }

    /// Has `commit` synced on this node and on the replicas, although no response waits for that.
    pub(super) fn request_sync(&self, commit: u64) {
        self.commits.request_sync(commit);
    }

    /// Makes room for the key's record. Returns `false` if the table is full.
    #[inline]
    pub(super) fn ensure_capacity(&mut self) -> bool {
        self.evictor
            .ensure_capacity(&mut self.stripe, self.query.id)
    }

    #[inline]
    pub(super) fn is_replicated(&self) -> bool {
        self.commits.is_replicated(self.query.id.slot())
    }

    /// Returns a commit whose acknowledgement shows that this node still owns the key's slot, if
    /// the slot is replicated.
    #[inline]
    pub(super) fn confirm_ownership(&mut self) -> Option<u64> {
        self.commits.confirm(&mut self.stripe, self.query.id.slot())
    }

    /// Marks the state as changed. Returns the commit that will contain it, if it is journaled.
    #[inline]
    pub(super) fn record_change(&mut self, index: RecordIndex, flags: StateFlags) -> Option<u64> {
        self.stripe.mark_unsaved(index, flags);
        if !self.query.journaled && !self.is_replicated() {
            return None;
        }
        self.stripe.mark_dirty(index, self.now);
        let seq = self.commits.register_change(self.stripe.index());
        let slot = self.query.id.slot();
        self.stripe.slots_mut().set_last_change(slot, seq);
        Some(seq)
    }

    /// Like [`Self::record_change`], for a change that a delta cannot express, and after which the
    /// stored row could outlive the state.
    pub(super) fn record_rewrite(&mut self, index: RecordIndex) -> Option<u64> {
        self.record_change(index, StateFlags::NEEDS_FULL_COMMIT | StateFlags::SHRUNK)
    }
}
