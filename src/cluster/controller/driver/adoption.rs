//! Epoch adoption: a replica whose state already equals the one that the proposer installed needs
//! no snapshot. It only relabels its state with the new epoch.

use std::collections::BTreeMap;
use std::time::Duration;

use ratelimit_core::types::{Epoch, MonoTime, NodeId, Slot, SlotPosition, SlotSet};
use ratelimit_engine::Engine;
use ratelimit_engine::storage::fail_stop::StorageFailed;

use crate::consensus::{ConsensusEvent, TaskId};

/// How long a node waits for commits that are still in flight before it falls back to a snapshot.
pub(super) const COMMIT_WAIT: Duration = Duration::from_millis(300);

/// The replica's side: an `AdoptEpoch` effect in progress.
#[derive(Debug)]
pub(super) struct PendingAdoption {
    task: TaskId,
    epoch: Epoch,
    /// The slots that have yet to reach the required position.
    waiting: Vec<SlotPosition>,
    adopted: SlotSet,
    deadline: MonoTime,
}

impl PendingAdoption {
    pub(super) fn new(task: TaskId, epoch: Epoch, slots: Vec<SlotPosition>, now: MonoTime) -> Self {
        Self {
            task,
            epoch,
            waiting: slots,
            adopted: SlotSet::EMPTY,
            deadline: now.plus(COMMIT_WAIT),
        }
    }

    /// Adopts the epoch for the slots that have reached their position, and gives up on those that
    /// cannot reach it. Returns the event for consensus once no slot is waiting.
    pub(super) fn poll(
        &mut self,
        engine: &Engine,
        promised: impl Fn(Slot) -> Epoch,
        now: MonoTime,
    ) -> Result<Option<ConsensusEvent>, StorageFailed> {
        // R2: this node may have promised a higher ballot in the meantime.
        self.waiting
            .retain(|required| promised(required.slot) <= self.epoch);
        let adopted = engine.slots().adopt_epoch(self.epoch, &self.waiting)?;
        self.adopted.extend(adopted.iter());

        // Keep waiting only for slots that commits in flight can still bring to their position.
        self.waiting.retain(|&SlotPosition { slot, position, .. }| {
            let local = engine.table().slots().position(slot);
            // Equal positions wait too: the last commit may not be in the WAL yet.
            let can_reach = local.epoch == position.epoch
                && local.index <= position.index
                && engine.table().slots().is_followed(slot);
            can_reach && now < self.deadline
        });
        if !self.waiting.is_empty() {
            return Ok(None);
        }
        Ok(Some(ConsensusEvent::EpochAdopted {
            task: self.task,
            slots: self.adopted.clone(),
        }))
    }
}

/// The proposer's side: per slot, the replicas that have adopted our proposed epoch. They start in
/// sync if the proposal is chosen.
#[derive(Debug, Default)]
pub(super) struct Adopters(BTreeMap<Slot, (Epoch, Vec<NodeId>)>);

impl Adopters {
    pub(super) fn record(&mut self, replica: NodeId, ballot: Epoch, slots: &SlotSet) {
        for slot in slots.iter() {
            let (epoch, replicas) = self.0.entry(slot).or_default();
            if *epoch != ballot {
                *epoch = ballot;
                replicas.clear();
            }
            if !replicas.contains(&replica) {
                replicas.push(replica);
            }
        }
    }

    /// Forgets a replica that has disconnected: its reply does not outlive its connection (R6).
    pub(super) fn forget(&mut self, replica: NodeId) {
        for (_, replicas) in self.0.values_mut() {
            replicas.retain(|node| *node != replica);
        }
    }

    /// Removes the slot's entry, and returns its replicas if they adopted the `chosen` epoch.
    pub(super) fn take(&mut self, slot: Slot, chosen: Epoch) -> Vec<NodeId> {
        match self.0.remove(&slot) {
            Some((epoch, replicas)) if epoch == chosen => replicas,
            Some(_) | None => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use ratelimit_core::types::SlotTime;
    use ratelimit_engine::test_util::{ReplicaPair, apply_frames};

    use super::*;

    #[tokio::test]
    async fn a_slot_adopts_the_epoch_once_its_last_commit_is_in_the_wal() {
        let pair = ReplicaPair::new();
        let frame = pair.grant(0..1);
        let (_, append) = apply_frames(&pair.replica, pair.epoch.node, &[&frame]);
        let slot = pair.owner.resolver().slot_of("key-0");
        let required = SlotPosition {
            slot,
            position: pair.replica.table().slots().position(slot),
            clock: SlotTime::ZERO,
        };
        let epoch = Epoch {
            counter: 9,
            node: NodeId(123),
        };
        let now = MonoTime::default();
        let mut adoption = PendingAdoption::new(TaskId(1), epoch, vec![required], now);
        let mut poll = || adoption.poll(&pair.replica, |_| epoch, now).unwrap();
        poll();
        append.await.unwrap();
        let adopted = ConsensusEvent::EpochAdopted {
            task: TaskId(1),
            slots: SlotSet::from_iter([slot]),
        };
        assert_eq!(poll(), Some(adopted));
    }
}
