//! The owner role: which slots this node serves, and when it re-elects itself for slots that it
//! owns but does not serve.
//!
//! None of this is durable. After a restart nothing is served until it is chosen again (O5).

use std::time::Duration;

use ratelimit_core::types::{Epoch, MonoTime, NodeId, Slot, SlotArray};

use super::context::RoleContext;

/// The serving epoch, proposal backoff and re-election timer of every slot.
#[derive(Debug, Default)]
pub(super) struct OwnerRole {
    serving: SlotArray<Option<Epoch>>,
    /// The last epoch served in this incarnation. Only used to assert that none is served twice.
    last_served: SlotArray<Epoch>,
    timers: SlotArray<SlotTimers>,
    /// A lower bound of all `reelect_at` timers, which avoids scanning them in every step.
    next_reelection: Option<MonoTime>,
}

#[derive(Debug, Clone, Copy, Default)]
struct SlotTimers {
    reelect_at: Option<MonoTime>,
    consecutive_failures: u8,
    /// No proposal of any kind starts before this time.
    backoff_until: MonoTime,
}

impl OwnerRole {
    /// The epoch at which this node serves the slot.
    pub(super) fn serving(&self, slot: Slot) -> Option<Epoch> {
        self.serving[slot]
    }

    /// Starts serving a slot whose configuration was chosen with `epoch` (T8).
    pub(super) fn start_serving(&mut self, cx: &mut RoleContext, slot: Slot, epoch: Epoch) {
        self.assert_may_serve(cx, slot, epoch);
        self.last_served[slot] = epoch;
        self.serving[slot] = Some(epoch);
        self.reset_timers(slot);
        cx.outbox().serve(slot, epoch);
    }

    fn assert_may_serve(&self, cx: &RoleContext, slot: Slot, epoch: Epoch) {
        let state = cx.slots().state(slot);
        let previous = self.last_served[slot];
        let attempt = format_args!("slot {slot} would be served at {epoch} with {state:?}");
        assert!(
            epoch.node == cx.me() && cx.ballots().may_have_issued(epoch),
            "O5: only a ballot of this incarnation is served, but {attempt}"
        );
        assert!(
            epoch > previous,
            "O1: each epoch is above the last one served, {previous}, but {attempt}"
        );
        assert!(
            state.chosen.is_some_and(|chosen| chosen.epoch == epoch),
            "T8: only the chosen configuration is served, but {attempt}"
        );
        assert!(
            state.promised <= epoch,
            "O4: nothing is served below a promise, but {attempt}"
        );
        assert!(
            state.is_complete(),
            "T6: the data is installed before it is served, but {attempt}"
        );
    }

    /// Stops granting if a higher ballot was promised or another configuration was chosen (O4).
    /// Returns whether it did.
    pub(super) fn step_down_if_superseded(&mut self, cx: &mut RoleContext, slot: Slot) -> bool {
        let Some(epoch) = self.serving[slot] else {
            return false;
        };
        let state = cx.slots().state(slot);
        let chosen_epoch = state.chosen.map(|chosen| chosen.epoch);
        let superseded = state.promised > epoch || chosen_epoch != Some(epoch);
        if superseded {
            self.serving[slot] = None;
            cx.outbox().freeze(slot);
        }
        superseded
    }

    /// Forgets the slot's epoch. The caller freezes the slot.
    pub(super) fn stop_serving(&mut self, slot: Slot) {
        self.serving[slot] = None;
    }

    /// Clears the backoff and cancels any scheduled re-election.
    pub(super) fn reset_timers(&mut self, slot: Slot) {
        self.timers[slot] = SlotTimers::default();
    }

    /// Extends the slot's backoff after a failed proposal.
    pub(super) fn back_off(&mut self, cx: &RoleContext, slot: Slot, jitter: Duration) {
        let timers = &mut self.timers[slot];
        timers.consecutive_failures = timers.consecutive_failures.saturating_add(1);
        let backoff = cx.config().backoff(timers.consecutive_failures);
        timers.backoff_until = cx.now().plus(backoff + jitter);
    }

    /// How many proposals for the slot have failed in a row.
    pub(super) fn failures(&self, slot: Slot) -> u8 {
        self.timers[slot].consecutive_failures
    }

    /// Whether the slot's backoff has expired.
    pub(super) fn may_propose(&self, now: MonoTime, slot: Slot) -> bool {
        self.timers[slot].backoff_until <= now
    }

    /// Schedules a re-election if this node owns the slot but neither serves it nor is busy with
    /// it. Cancels the re-election if another node owns the slot.
    pub(super) fn update_reelection_timer(
        &mut self,
        cx: &mut RoleContext,
        slot: Slot,
        is_busy: bool,
        jitter: Duration,
    ) {
        let state = cx.slots().state(slot);
        let Some(chosen) = &state.chosen else {
            return;
        };
        if chosen.owner != cx.me() {
            if self.timers[slot].reelect_at.is_some() {
                self.reset_timers(slot);
            }
            return;
        }
        if is_busy || self.serving[slot].is_some() {
            return;
        }

        // Another proposer may be about to finish, so give it more time.
        let preempted = state.promised > chosen.epoch && state.promised.node != cx.me();
        let delay = if preempted {
            cx.timers().timeout(cx.config().preempted_timeout)
        } else {
            cx.config().reelection_delay
        };
        self.schedule_reelection(cx, slot, delay + jitter);
    }

    /// Handles a replica that has promised ballots above the epochs served here.
    ///
    /// It will accept no more commits until there is a newer epoch. The node that it made the
    /// promise to may be about to start one, so the re-election is delayed.
    pub(super) fn on_stale_epoch(
        &mut self,
        cx: &mut RoleContext,
        peer: NodeId,
        promises: &[(Slot, Epoch)],
    ) {
        let delay =
            cx.timers().timeout(cx.config().preempted_timeout) + cx.timers_mut().retry_jitter();
        for &(slot, promised) in promises {
            let table = cx.slots();
            let should_replicate = table.targets(slot).contains(peer)
                || table
                    .chosen(slot)
                    .is_some_and(|chosen| chosen.replicas.contains(peer));
            let is_stale = self.serving[slot].is_some_and(|epoch| epoch < promised);
            if should_replicate && is_stale && cx.observe_ballot(promised) {
                self.schedule_reelection(cx, slot, delay);
            }
        }
    }

    /// Postpones the re-elections, because this node has read no messages for `duration`.
    ///
    /// Suppose that the slots of a node with a slow disk fail over. It takes seconds to get from
    /// the `Prepare` in its queue to the `Chosen`. A re-election in between would preempt the new
    /// owners, and freeze the slots a second time.
    pub(super) fn on_blocked(&mut self, duration: Duration) {
        // Only by nine tenths, so that a node which is always busy still re-elects itself in the end.
        let delay = duration * 9 / 10;
        for slot in Slot::all() {
            if let Some(at) = &mut self.timers[slot].reelect_at {
                *at = at.plus(delay);
            }
        }
    }

    /// Sets the re-election timer unless it is already running.
    fn schedule_reelection(&mut self, cx: &mut RoleContext, slot: Slot, delay: Duration) {
        let timers = &self.timers[slot];
        if timers.reelect_at.is_none() {
            let at = cx.now().plus(delay).max(timers.backoff_until);
            self.set_reelection_timer(slot, at);
            cx.outbox().wake_at(at);
        }
    }

    fn set_reelection_timer(&mut self, slot: Slot, at: MonoTime) {
        self.timers[slot].reelect_at = Some(at);
        self.next_reelection = Some(self.next_reelection.map_or(at, |next| next.min(at)));
    }

    /// Returns the slots whose re-election is due, and clears their timers. Slots without a
    /// reachable quorum are postponed instead.
    pub(super) fn take_due_reelections(&mut self, cx: &RoleContext) -> Vec<Slot> {
        let now = cx.now();
        let mut due = Vec::new();
        if self.next_reelection.take_if(|next| *next <= now).is_none() {
            return due;
        }

        // Each timer is cleared, and set again unless it fires. That recomputes `next_reelection`.
        for slot in Slot::all() {
            let Some(at) = self.timers[slot].reelect_at.take() else {
                continue;
            };
            if at > now {
                self.set_reelection_timer(slot, at);
            } else if cx.peers().can_reach_quorum(cx.slots().state(slot))
                && !self.yields_to_successor(cx, slot)
            {
                due.push(slot);
            } else {
                self.set_reelection_timer(slot, now.plus(cx.config().min_backoff));
            }
        }
        due
    }

    /// Whether this node is unfit, and leaves it to the slot's next owner to start a new epoch.
    ///
    /// An unfit node can be many seconds behind with its messages. The hand-off has probably
    /// succeeded, and a re-election would preempt the new owner. If it has failed, the next owner
    /// tries again.
    fn yields_to_successor(&self, cx: &RoleContext, slot: Slot) -> bool {
        let state = cx.slots().state(slot);
        let Some(chosen) = &state.chosen else {
            return false;
        };
        let Some(successor) = cx.ranking().next_owner(chosen, cx.slots().targets(slot)) else {
            return false;
        };
        let is_replica = chosen.replicas.contains(successor);
        // If the slot is frozen for any other reason, the successor may be waiting to catch up.
        let can_take_over = self.serving[slot].is_some() || state.promised.node == successor;
        cx.ranking().is_unfit(cx.me())
            && cx.peers().is_connected(successor)
            && is_replica
            && can_take_over
    }
}
