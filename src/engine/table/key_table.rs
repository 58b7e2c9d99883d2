//! [`Table`]: owns the parts of the table, and decides checks.

use std::sync::Arc;

use ratelimit_algorithm::{WallClock, WallTime};
use ratelimit_core::policy::Policy;
use ratelimit_core::types::{AtomicSlotSet, ClusterVersion, NodeId, Slot, SlotTime, StateId};

use super::commit::CommitSequencer;
use super::evictor::{Evictor, TableCapacity};
use super::key::{self, LockedKey, NodeFacts, SlotRole, SyncedCommits, UnsyncedGrants};
use super::quarantines::Quarantines;
use super::query::{KeyQuery, KeyUnavailable, NoVerdict, StampedVerdict};
use super::slot_clocks::SlotClocks;
use super::slots::Slots;
use super::stripe::memory::TableMemory;
use super::stripe::slot_states::STRIPE_COUNT;
use super::stripes::Stripes;
use super::system_rows::SystemRows;
use super::versions::NodeVersions;

/// The table's size and activity since the start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TableCounters {
    /// Key states in memory.
    pub keys: u64,
    pub(crate) bytes: u64,
    pub grants: u64,
    pub denials: u64,
    /// Live states evicted to the store.
    pub(crate) evictions: u64,
}

/// All key states of a node. The [parent module](super) documents its invariants.
///
/// Parameters named `now` are readings of the node's clock. Other times are slot times.
#[derive(Debug)]
pub struct Table {
    node: NodeId,
    stripes: Stripes,
    commits: CommitSequencer,
    evictor: Evictor,
    memory: Arc<TableMemory>,
    clocks: Arc<SlotClocks>,
    facts: NodeFacts,
    /// The slots whose commits are sent to other nodes. Every change in them is journaled,
    /// regardless of its policy's durability. The set is read under the stripe's lock, so a change
    /// made before a slot was added is in any snapshot taken afterwards.
    pub(crate) replicated_slots: Arc<AtomicSlotSet>,
}

impl Table {
    /// Creates a table without any slots. It publishes the state of its slots to `clocks`.
    pub(crate) fn new(
        capacity: TableCapacity,
        first_commit_seq: u64,
        node: NodeId,
        clocks: Arc<SlotClocks>,
    ) -> Self {
        let replicated_slots = Arc::<AtomicSlotSet>::default();
        let memory = Arc::new(TableMemory::new(STRIPE_COUNT));
        let stripes = Stripes::new(memory.clone(), &clocks, capacity.has_store);
        Self {
            node,
            commits: CommitSequencer::new(
                stripes.clone(),
                node,
                first_commit_seq,
                replicated_slots.clone(),
            ),
            evictor: Evictor::new(stripes.clone(), capacity, memory.clone()),
            stripes,
            memory,
            clocks,
            facts: NodeFacts::default(),
            replicated_slots,
        }
    }

    /// Provides the clock of calendar quotas, which are unavailable until then. Call it once.
    pub(crate) fn set_wall_clock(&self, clock: Arc<dyn WallClock>) {
        let is_first = self.facts.wall_clock.set(clock).is_ok();
        assert!(is_first, "the table already has a wall clock");
    }

    /// Lets grants use their keys' margins, which until then are all synced. Call it once.
    pub(crate) fn set_synced_commits(&self, synced: Box<dyn SyncedCommits>) {
        let is_first = self.facts.synced.set(synced).is_ok();
        assert!(is_first, "the table already knows its synced commits");
    }

    /// The newest version that any node of the cluster may be using.
    pub(crate) fn promised_version(&self) -> ClusterVersion {
        self.facts.promised_version()
    }

    /// See [`UnsyncedGrants::ttl_at_risk_ms`].
    pub(crate) fn ttl_at_risk_ms(
        &self,
        tag: Option<u32>,
        policy: &Policy,
        now: SlotTime,
    ) -> Option<u64> {
        self.facts.ttl_at_risk_ms(tag, policy, now)
    }

    /// Lets the table write the rows of later cluster versions, once those are active. Call it once.
    pub(crate) fn set_versions(&self, versions: &Arc<NodeVersions>) {
        let is_first = self.facts.versions.set(Arc::clone(versions)).is_ok();
        assert!(is_first, "the table already has its versions");
        #[cfg(any(test, feature = "test-util"))]
        for mut stripe in self.stripes.lock_each() {
            stripe.set_versions(versions);
        }
    }

    /// Returns `None` while the wall clock cannot be trusted.
    pub(crate) fn wall_time(&self) -> Option<WallTime> {
        self.facts.wall_clock.get()?.read()
    }

    pub fn counters(&self) -> TableCounters {
        let mut counters = TableCounters {
            keys: self.memory.keys(),
            bytes: self.memory.bytes(),
            evictions: self.evictor.evictions(),
            ..TableCounters::default()
        };
        for stripe in self.stripes.lock_each() {
            counters.grants += stripe.grants();
            counters.denials += stripe.denials();
        }
        counters
    }

    /// The number of key states in memory. Takes no lock.
    pub fn key_count(&self) -> u64 {
        self.memory.keys()
    }

    /// Whether this node has any key: in memory, evicted to the store, or under a shadow limit.
    pub fn holds_keys(&self) -> bool {
        let mut stripes = self.stripes.lock_each();
        self.memory.keys() > 0
            || self.evictor.has_evicted()
            || stripes.any(|stripe| !stripe.shadow_counts().is_empty())
    }

    /// The number of states that changed since they were last collected.
    pub fn unsaved_count(&self) -> u64 {
        let stripes = self.stripes.lock_each();
        stripes.map(|stripe| stripe.unsaved().count()).sum()
    }

    /// The size of the queues of unsaved keys, which only a checkpoint empties.
    pub(crate) fn unsaved_queue_bytes(&self) -> u64 {
        let stripes = self.stripes.lock_each();
        let ids: usize = stripes.map(|stripe| stripe.unsaved().queue_len()).sum();
        (ids * size_of::<StateId>()) as u64
    }

    /// The longest window of any state that has come from the store or from another node.
    pub(crate) fn longest_loaded_window_ms(&self) -> u64 {
        let stripes = self.stripes.lock_each();
        let windows = stripes.map(|stripe| stripe.longest_loaded_window_ms());
        windows.max().unwrap_or(0)
    }

    /// Sweeps the whole table, and returns the number of states dropped.
    #[cfg(test)]
    pub(crate) fn sweep(&self, now: SlotTime) -> u64 {
        let budget = super::SweepBudget {
            visits: u64::MAX,
            drops: u64::MAX,
        };
        super::Sweep::default().advance(self, now, budget)
    }

    pub(crate) fn purge_expired_shadow_counts(&self, now: SlotTime) {
        for mut stripe in self.stripes.lock_each() {
            stripe.purge_expired_shadow_counts(now);
        }
    }

    /// Since when no shadow counts have been lost, by the boot clock.
    pub(crate) fn shadow_counts_complete_since_ms(&self) -> u64 {
        let stripes = self.stripes.lock_each();
        let times = stripes.map(|stripe| stripe.shadow_counts().complete_since_ms());
        times.max().unwrap_or(0)
    }

    // The parts

    pub fn slots(&self) -> Slots<'_> {
        Slots::new(&self.stripes, &self.clocks, self.node)
    }

    pub fn quarantines(&self) -> Quarantines<'_> {
        Quarantines::new(&self.stripes, &self.clocks, &self.commits)
    }

    pub(crate) const fn unsynced(&self) -> &UnsyncedGrants {
        &self.facts.unsynced
    }

    pub fn system_rows(&self) -> SystemRows<'_> {
        SystemRows::new(&self.stripes, &self.commits, self.quarantines())
    }

    pub const fn commits(&self) -> &CommitSequencer {
        &self.commits
    }

    pub const fn evictor(&self) -> &Evictor {
        &self.evictor
    }

    pub(crate) const fn stripes(&self) -> &Stripes {
        &self.stripes
    }

    #[cfg(test)]
    pub(super) fn clocks(&self) -> &SlotClocks {
        &self.clocks
    }

    // Decisions

    /// Decides a check, and counts its cost if it is granted.
    pub fn check(&self, now: SlotTime, query: &KeyQuery<'_>) -> Result<StampedVerdict, NoVerdict> {
        key::check(&mut self.lock_key(now, query)?)
    }

    /// Decides a check if that needs only the cache line loaded by [`Stripes::prefetch_home`].
    /// Otherwise prefetches what [`Self::check`] will need, and returns `None`.
    ///
    /// A batch overlaps its cache misses by making three passes: `prefetch_home` for every key,
    /// this method for every key, and `check` for those that remain.
    #[inline]
    pub(crate) fn check_prefetched(
        &self,
        now: SlotTime,
        query: &KeyQuery<'_>,
    ) -> Option<StampedVerdict> {
        let mut key = self.lock_key(now, query).ok()?;
        key::check_prefetched(&mut key, &self.stripes)
    }

    /// Returns what [`Self::check`] would decide, without counting or inserting anything.
    pub(crate) fn peek(
        &self,
        now: SlotTime,
        query: &KeyQuery<'_>,
    ) -> Result<StampedVerdict, NoVerdict> {
        key::peek(&mut self.lock_key(now, query)?)
    }

    /// Runs `operation` under the key's lock, which is released before this returns.
    pub(crate) fn with_key<T, E: From<KeyUnavailable>>(
        &self,
        now: SlotTime,
        query: &KeyQuery<'_>,
        operation: impl FnOnce(&mut LockedKey<'_>) -> Result<T, E>,
    ) -> Result<T, E> {
        operation(&mut self.lock_key(now, query)?)
    }

    /// Locks a key for any operation on it. Fails if its slot is not served.
    #[inline]
    pub(crate) fn lock_key<'a>(
        &'a self,
        now: SlotTime,
        query: &'a KeyQuery<'a>,
    ) -> Result<LockedKey<'a>, KeyUnavailable> {
        let key = self.lock_as(SlotRole::Owner, now, query);
        let mut key = key.ok_or(KeyUnavailable::NotServed)?;
        key::charge_margin(&mut key);
        Ok(key)
    }

    /// Adds a denial by [`key::check_copy`] to the table's counters.
    pub(crate) fn count_denial(&self, slot: Slot) {
        self.stripes.lock(slot).count_decision(false);
    }

    /// Locks a key for [`key::check_copy`], if its slot is served or followed.
    pub(crate) fn lock_copy<'a>(
        &'a self,
        now: SlotTime,
        query: &'a KeyQuery<'a>,
    ) -> Option<LockedKey<'a>> {
        self.lock_as(SlotRole::Replica, now, query)
    }

    #[inline]
    fn lock_as<'a>(
        &'a self,
        role: SlotRole,
        now: SlotTime,
        query: &'a KeyQuery<'a>,
    ) -> Option<LockedKey<'a>> {
        LockedKey::acquire(
            &self.stripes,
            &self.evictor,
            &self.commits,
            &self.facts,
            query,
            now,
            role,
        )
    }
}
