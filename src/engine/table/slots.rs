//! The life cycle of the table's slots. [`super::stripe::slot_states`] has the state diagram.

use ratelimit_core::protocol::replication::SlotClock;
use ratelimit_core::types::{Epoch, NodeId, Position, Slot, SlotPosition, SlotSet, SlotTime};

use super::codec::manifest::InstalledSlot;
use super::slot_clocks::SlotClocks;
use super::stripe::MAX_ROWS_PER_LOCK;
use super::stripe::slot_states::NotInstalled;
use super::stripe::tenure::Tenure;
use super::stripes::{Stripes, slots_in_stripe, stripe_of};

/// Reads and changes the slots of a table, each under its stripe's lock.
///
/// Parameters named `now` are readings of the node's clock. Other times are slot times.
#[derive(Debug, Clone, Copy)]
pub struct Slots<'a> {
    stripes: &'a Stripes,
    clocks: &'a SlotClocks,
    node: NodeId,
}

impl<'a> Slots<'a> {
    pub(super) const fn new(stripes: &'a Stripes, clocks: &'a SlotClocks, node: NodeId) -> Self {
        Self {
            stripes,
            clocks,
            node,
        }
    }

    /// Whether the slot is served. Takes no lock; every decision checks again under the stripe's.
    pub fn is_served(self, slot: Slot) -> bool {
        self.clocks.is_served(slot)
    }

    /// Whether the slot applies the commits of an owner on another node.
    pub fn is_followed(self, slot: Slot) -> bool {
        self.stripes.lock(slot).slots().is_followed(slot)
    }

    /// Whether this node has the slot's data.
    pub fn contains(self, slot: Slot) -> bool {
        self.stripes.lock(slot).slots().contains(slot)
    }

    /// The slots whose data this node has.
    pub fn local(self) -> SlotSet {
        let mut local = SlotSet::EMPTY;
        for stripe in self.stripes.lock_each() {
            let slots = slots_in_stripe(stripe.index());
            local.extend(slots.filter(|&slot| stripe.slots().contains(slot)));
        }
        local
    }

    /// The slot's current time, which is at least as late as any decision made in it.
    pub fn time(self, slot: Slot, now: SlotTime) -> SlotTime {
        let mut stripe = self.stripes.lock(slot);
        stripe.advance(now);
        stripe.slot_time(slot)
    }

    /// The current times of those `slots` that are still at the given epoch, for their replicas.
    /// Locks each stripe once if the slots are in order.
    pub fn clocks(self, slots: &[(Slot, Epoch)], now: SlotTime) -> Vec<SlotClock> {
        let mut clocks = Vec::with_capacity(slots.len());
        for in_stripe in slots.chunk_by(|(a, _), (b, _)| stripe_of(*a) == stripe_of(*b)) {
            let (first_slot, _) = in_stripe[0];
            let mut stripe = self.stripes.lock(first_slot);
            stripe.advance(now);
            for &(slot, epoch) in in_stripe {
                if stripe.slots().position(slot).epoch == epoch {
                    clocks.push(SlotClock {
                        slot,
                        epoch_counter: epoch.counter,
                        time: stripe.slot_time(slot),
                    });
                }
            }
        }
        clocks
    }

    /// The slot's log position, including commits not yet in the WAL. The default if it is not
    /// local.
    pub fn position(self, slot: Slot) -> Position {
        self.stripes.lock(slot).slots().position(slot)
    }

    /// Like [`Self::position`], but `None` unless the slot is served.
    pub(crate) fn served_position(self, slot: Slot) -> Option<Position> {
        let stripe = self.stripes.lock(slot);
        let slots = stripe.slots();
        slots.is_served(slot).then(|| slots.position(slot))
    }

    /// The clock of every local slot, and the log position that it would recover after a crash,
    /// given that the commits up to `appended_seq` are in the WAL.
    pub(crate) fn durable_positions(self, appended_seq: u64) -> Vec<SlotPosition> {
        let positions = Slot::all().filter_map(|slot| {
            let stripe = self.stripes.lock(slot);
            Some(SlotPosition {
                slot,
                position: stripe.slots().durable_position(slot, appended_seq)?,
                clock: stripe.slot_time(slot),
            })
        });
        positions.collect()
    }

    /// The highest epoch counter found in any manifest, installation or WAL record.
    pub(crate) fn max_epoch_counter(self) -> u64 {
        let stripes = self.stripes.lock_each();
        let counters = stripes.map(|stripe| stripe.slots().max_epoch_counter());
        counters.max().unwrap_or(0)
    }

    // Recovery, in the order of use

    /// Adds a slot from its stored manifest. It must be installed again before it can be served.
    pub(crate) fn load_manifest(self, slot: Slot, installed: &InstalledSlot) {
        let mut stripe = self.stripes.lock(slot);
        stripe.slots_mut().load_manifest(slot, installed);
    }

    /// Adds a slot that has never been installed or dropped, so that all its stored data is local.
    pub(crate) fn load_without_manifest(self, slot: Slot) {
        self.load_manifest(slot, &InstalledSlot::INITIAL);
    }

    /// Advances a local slot to the position and clock stored by the last checkpoint.
    pub(crate) fn restore_position(self, slot: Slot, position: Position, clock: SlotTime) {
        let mut stripe = self.stripes.lock(slot);
        stripe.slots_mut().record_recovered(slot, position, clock);
    }

    // Serving

    /// Starts serving a slot that was installed at `epoch` and has not been frozen since.
    /// `tenure` must be freshly drawn.
    pub(crate) fn serve(
        self,
        slot: Slot,
        epoch: Epoch,
        tenure: Tenure,
    ) -> Result<(), NotInstalled> {
        let mut stripe = self.stripes.lock(slot);
        // Another node may have decided the slot's requests until now.
        stripe.shadow_counts_mut().remove_slot(slot);
        stripe.shadow_counts_mut().mark_incomplete();
        stripe.slots_mut().serve(slot, epoch, tenure)
    }

    /// Starts serving a local slot at `epoch` without an installation, keeping its clock. Safe only
    /// on a node whose slots cannot be owned by any other.
    pub(crate) fn serve_standalone(self, slot: Slot, epoch: Epoch, tenure: Tenure) {
        let mut stripe = self.stripes.lock(slot);
        stripe.slots_mut().serve_standalone(slot, epoch, tenure);
    }

    /// Stops serving or following `slots`, and stops their clocks. Nothing is granted in them once
    /// this returns.
    pub(crate) fn freeze(self, slots: &SlotSet, now: SlotTime) {
        for slot in slots.iter() {
            let mut stripe = self.stripes.lock(slot);
            let now = stripe.advance(now);
            stripe.slots_mut().freeze(slot, now);
        }
    }

    // Installing and removing slots. The store must be updated first, and no checkpoint may run
    // concurrently.

    /// Builds the manifest of a slot at `position`. Its clock runs only if the epoch is this
    /// node's. See [`InstalledSlot::owned`] for `clock` and `now`.
    pub(crate) fn manifest(
        self,
        position: Position,
        replay_after: Position,
        clock: SlotTime,
        now: SlotTime,
    ) -> InstalledSlot {
        if position.epoch.node == self.node {
            InstalledSlot::owned(position, replay_after, clock, now)
        } else {
            InstalledSlot::replica(position, replay_after, clock)
        }
    }

    /// Builds the manifest for [`Self::install_local_state`]. Within the slot's current epoch, it
    /// claims no more than is durable once the commits up to `appended_seq` are in the WAL.
    pub(crate) fn manifest_for_local_state(
        self,
        slot: Slot,
        position: Position,
        appended_seq: u64,
        clock: SlotTime,
        now: SlotTime,
    ) -> InstalledSlot {
        let stripe = self.stripes.lock(slot);
        let position = match stripe.slots().durable_position(slot, appended_seq) {
            Some(durable) if durable.epoch == position.epoch => position.min(durable),
            _ => position,
        };
        let replay_after = stripe.slots().replay_after(slot).unwrap_or(position);
        self.manifest(position, replay_after, clock, now)
    }

    /// Installs a slot with the data that the table already has.
    pub(crate) fn install_local_state(self, slot: Slot, installed: &InstalledSlot) {
        let mut stripe = self.stripes.lock(slot);
        stripe.slots_mut().install_local_state(slot, installed);
    }

    /// Removes all data of a slot.
    pub(crate) fn remove(self, slot: Slot) {
        let ids = self.stripes.lock(slot).detach_slot(slot);
        for batch in ids.chunks(MAX_ROWS_PER_LOCK) {
            let mut stripe = self.stripes.lock(slot);
            for &id in batch {
                stripe.remove(id);
            }
        }
        self.stripes.lock(slot).shrink_if_sparse();
    }

    // Following

    /// Makes a slot that is at another node's `epoch`, and not served, accept that node's commits.
    pub fn follow(self, slot: Slot, epoch: Epoch) -> Result<(), NotInstalled> {
        let mut stripe = self.stripes.lock(slot);
        if epoch.node == self.node {
            return Err(stripe.slots().not_installed(slot, epoch));
        }
        stripe.slots_mut().follow(slot, epoch)
    }

    /// Stops accepting commits for a slot whose data is about to be replaced.
    pub fn unfollow(self, slot: Slot) {
        self.stripes.lock(slot).slots_mut().unfollow(slot);
    }

    /// Records that the groups of a followed slot up to `position` are in the local WAL.
    pub(crate) fn mark_journaled(self, slot: Slot, position: Position) {
        let mut stripe = self.stripes.lock(slot);
        stripe.slots_mut().mark_journaled(slot, position);
    }

    /// Advances slots to the [clocks](Self::clocks) that `owner` has reported, if they are following
    /// those epochs. Locks each stripe once if the slots are in order.
    pub fn advance_replica_clocks(self, owner: NodeId, clocks: &[SlotClock], now: SlotTime) {
        for in_stripe in clocks.chunk_by(|a, b| stripe_of(a.slot) == stripe_of(b.slot)) {
            let mut stripe = self.stripes.lock(in_stripe[0].slot);
            let slots = stripe.slots_mut();
            for clock in in_stripe {
                let epoch = Epoch {
                    counter: clock.epoch_counter,
                    node: owner,
                };
                slots.on_owner_clock(clock.slot, epoch, clock.time, now);
            }
        }
    }

    #[cfg(test)]
    pub(crate) fn advance_replica_clock(self, slot: Slot, epoch: Epoch, time: SlotTime) {
        let clock = SlotClock {
            slot,
            epoch_counter: epoch.counter,
            time,
        };
        self.advance_replica_clocks(epoch.node, &[clock], SlotTime::ZERO);
    }

    /// Prepares to move a replica to a new `epoch` without a snapshot (rule R2).
    ///
    /// Succeeds if the slot is not served, is exactly at `expected`, and all of that is durable
    /// given `appended_seq`. The slot then stops following, and the manifest for
    /// [`Self::install_local_state`] is returned.
    pub(crate) fn try_adopt_epoch(
        self,
        expected: SlotPosition,
        epoch: Epoch,
        now: SlotTime,
        appended_seq: u64,
    ) -> Option<InstalledSlot> {
        let SlotPosition {
            slot,
            position,
            clock,
        } = expected;
        let mut stripe = self.stripes.lock(slot);
        let slots = stripe.slots_mut();
        let can_adopt = slots.position(slot) == position
            && slots.durable_position(slot, appended_seq) == Some(position)
            && !slots.is_served(slot)
            && position.epoch <= epoch;
        if !can_adopt {
            return None;
        }

        let replay_after = slots.replay_after(slot)?;
        slots.unfollow(slot);
        Some(self.manifest(Position { epoch, index: 0 }, replay_after, clock, now))
    }
}
