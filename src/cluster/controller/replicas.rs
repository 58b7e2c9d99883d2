//! What the ownership wants of this node as a replica, carried out: catching up with an owner,
//! becoming what a candidate has installed, following; and who was heard of.

use std::time::Duration;

use super::control::{Controller, TransferOutcome};
use crate::cluster::consensus::event::{CaughtUpSlot, ConsensusEvent, DataSource, TaskId};
use crate::cluster::consensus::message::ConsensusMessage;
use crate::cluster::transfer::receiver::{
    CatchUpRequest, CatchUpSnapshot, SlotSnapshot, SnapshotReceiver, TransferError,
};
use crate::engine::{Engine, clock};
use crate::protocol::snapshot::SnapshotRequest;
use crate::storage::fail_stop::StorageFailed;
use crate::transport::error_chain;
use crate::types::{Epoch, MonoTime, NodeId, Position, Slot, SlotConfig, SlotPosition, SlotSet};

/// How long a state that lacks commits which are still on their way may wait for them until it is
/// said that it is another.
const COMMITS_WAIT: Duration = Duration::from_millis(300);

/// How long slots that are sealed wait for replicas to acknowledge what was granted last: as long as checks
/// wait for a sealed slot. It is a round trip where a majority answers at all.
const REPLICAS_WAIT: Duration = Duration::from_millis(250);

/// How often it is looked whether they have come.
const COMMITS_LOOK: Duration = Duration::from_millis(5);

/// Least time between two lines that say of one owner that slots were not caught up with: many may wait for
/// one that cannot be asked, and each is tried again by itself.
const NOT_CAUGHT_UP_LINE_EVERY: Duration = Duration::from_secs(10);

/// States on their way to be those of another epoch.
#[derive(Debug)]
pub(super) struct Becoming {
    task: TaskId,
    epoch: Epoch,
    /// Those that are not there yet.
    waiting: Vec<SlotPosition>,
    became: SlotSet,
    until: MonoTime,
}

impl Controller {
    /// Logs why slots were not copied from their owner, or not all.
    pub(super) fn tell_not_caught_up(&mut self, owner: NodeId, error: &TransferError) {
        let (now, every) = (clock::mono_now(), NOT_CAUGHT_UP_LINE_EVERY);
        if let Some(tries) = self.not_caught_up.count(owner, 1, now, every) {
            let (error, held_back) = (error_chain(error), tries.saturating_sub(1));
            tracing::warn!(peer = %owner, error, held_back, "slots were not caught up with; it is tried again");
        }
    }

    /// Tells the ownership who was heard of since the last tick.
    pub(super) async fn tell_heard(&mut self) {
        let peers = self.links.heard().take();
        if !peers.is_empty() {
            self.ownership(ConsensusEvent::HeardFrom { peers }).await;
        }
    }

    /// Serves slots, and replicates to those whose states became this node's reign already.
    pub(super) fn serve(&mut self, slots: &[(Slot, SlotConfig)]) {
        let again = slots.iter().map(|(slot, _)| *slot);
        self.seals.end(again, clock::mono_now());
        // Nobody lets this node grant any more, whatever its own registers say.
        if self.shut_out.is_some() {
            return;
        }
        for (slot, chosen) in slots {
            let became = self.became.remove(slot);
            let became = became.filter(|it| it.0 == chosen.epoch);
            let in_sync = became.map_or_else(Vec::new, |it| it.1);
            self.replicator.start_serving(*slot, chosen, &in_sync);
        }
        let slots: Vec<(Slot, Epoch)> = slots.iter().map(|it| (it.0, it.1.epoch)).collect();
        if let Err(error) = self.engine.slots().serve(&slots) {
            tracing::error!(%error, "a slot is not served; please report this");
        }
        self.cluster.forwarder.notify_changed();
    }

    /// Remembers whose states became this node's reign before it is chosen.
    pub(super) fn note_became(&mut self, from: NodeId, message: &ConsensusMessage) {
        let ConsensusMessage::EpochAdopted { ballot, slots, .. } = message else {
            return;
        };
        if ballot.node != self.engine.info().node {
            return;
        }
        for slot in slots.iter() {
            let known = self.became.entry(slot).or_default();
            if known.0 != *ballot {
                *known = (*ballot, Vec::new());
            }
            if !known.1.contains(&from) {
                known.1.push(from);
            }
        }
    }

    /// What a peer said before its connection was lost does not count for the next one (R6).
    pub(super) fn forget_became(&mut self, peer: NodeId) {
        for known in self.became.values_mut() {
            known.1.retain(|it| *it != peer);
        }
    }

    /// Stops granting in slots, and taking in what others commit of them.
    pub(super) async fn freeze(&mut self, task: TaskId, slots: SlotSet) -> Option<ConsensusEvent> {
        let served = slots.iter().filter(|it| self.engine.table().is_served(*it));
        let served: Vec<Slot> = served.collect();
        self.seals.begin(served.into_iter(), clock::mono_now());
        // Waits for what is being taken in of an owner's commits, so that it is in the journal as far as the
        // position that is told.
        self.links.close(&slots);
        let frozen = self.engine.slots().freeze(&slots).await;
        // Who waits for what was committed last gets an answer if the replicas take it in soon. If they
        // do not, those grants are lost to who asked for them, and count all the same.
        let settled = self.replicator.wait_slots_replicated(&slots);
        tokio::time::timeout(REPLICAS_WAIT, settled).await.ok();
        self.replicator.stop_serving(&slots);
        self.tell_deaf(&slots);
        self.cluster.forwarder.notify_changed();
        frozen
            .ok()
            .map(|slots| ConsensusEvent::Frozen { task, slots })
    }

    /// Has the owners of slots know that a higher ballot was promised here.
    fn tell_deaf(&self, slots: &SlotSet) {
        let me = self.engine.info().node;
        for slot in slots.iter() {
            let register = self.ownership.acceptor_state(slot);
            let owner = register.chosen.filter(|it| it.owner != me);
            if let Some(chosen) = owner.filter(|it| register.promised > it.epoch) {
                self.links
                    .send_stale_epoch(chosen.owner, &[(slot, register.promised)]);
            }
        }
    }

    /// Copies slots from their owner, which goes on serving them.
    pub(super) fn catch_up(&mut self, task: TaskId, from: NodeId, slots: &[(Slot, Epoch)]) {
        let set: SlotSet = slots.iter().map(|it| it.0).collect();
        // What the owner commits from now on is kept; the copy lacks nothing of what was before.
        self.links.begin_catch_up(from, &set);
        for slot in set.iter() {
            self.whole.remove(&slot);
        }
        let asked = slots.iter();
        let asked: CatchUpRequest = asked
            .map(|&(slot, epoch)| (slot, (epoch, self.own_position(slot))))
            .collect();
        let request = SnapshotRequest::CatchUp {
            slots: asked
                .iter()
                .map(|(slot, (epoch, at))| (slot.number(), *epoch, *at))
                .collect(),
        };
        let (bytes, fetcher, done) = (
            self.bytes_of(task),
            self.net.snapshot_client(),
            self.done.clone(),
        );
        let slot_bytes_max = self.slot_bytes_max();
        self.tasks.spawn_local(async move {
            let mut slots = Vec::new();
            let ended = match fetcher.fetch(from, &request).await {
                Ok(reader) => {
                    let pull = SnapshotReceiver::new(reader, bytes, slot_bytes_max);
                    pull.receive_catch_up(&asked, &mut slots).await
                }
                Err(error) => Err(error.into()),
            };
            let failed = ended.err().map(|error| (from, error));
            let caught_up = TransferOutcome::CaughtUp {
                task,
                slots,
                failed,
            };
            done.send(caught_up).await.ok();
        });
    }

    /// How far the state here is, if it counts for anything (R5).
    fn own_position(&self, slot: Slot) -> Option<Position> {
        let whole =
            self.ownership.acceptor_state(slot).is_complete() && self.engine.table().has_slot(slot);
        whole.then(|| self.engine.table().position(slot))
    }

    /// Slots were copied from their owner.
    pub(super) async fn caught_up(&mut self, task: TaskId, slots: Vec<CatchUpSnapshot>) {
        self.bytes.remove(&task);
        let mut copied = Vec::with_capacity(slots.len());
        for it in slots {
            let origin = match it.rows {
                Some(rows) => {
                    let whole = SlotSnapshot {
                        rows,
                        since_stored: None,
                    };
                    self.whole.insert(it.slot, whole);
                    DataSource::Fetched
                }
                None => DataSource::Local,
            };
            copied.push(CaughtUpSlot {
                slot: it.slot,
                source: origin,
                position: it.at,
                clock: it.clock,
            });
        }
        let here: SlotSet = copied.iter().map(|it| it.slot).collect();
        let slots = copied;
        self.ownership(ConsensusEvent::CaughtUp { task, slots })
            .await;
        // Installed by now, or not wanted any more.
        for slot in here.iter() {
            self.whole.remove(&slot);
        }
    }

    /// Makes states those of another epoch, at once or as soon as the commits that they lack are here.
    pub(super) fn begin_become(
        &mut self,
        task: TaskId,
        epoch: Epoch,
        waiting: Vec<SlotPosition>,
    ) -> Option<ConsensusEvent> {
        let until = clock::mono_now().plus(COMMITS_WAIT);
        let mut becoming = Becoming {
            task,
            epoch,
            waiting,
            became: SlotSet::EMPTY,
            until,
        };
        if self.go_on(&mut becoming, clock::mono_now()) {
            return Some(becoming.end());
        }
        self.becoming.push(becoming);
        None
    }

    /// Looks again for states that wait for commits.
    pub(super) async fn go_on_becoming(&mut self) {
        let now = clock::mono_now();
        for mut becoming in std::mem::take(&mut self.becoming) {
            if self.go_on(&mut becoming, now) {
                self.ownership(becoming.end()).await;
            } else {
                self.becoming.push(becoming);
            }
        }
    }

    /// Whether nothing is waited for any more.
    fn go_on(&mut self, becoming: &mut Becoming, now: MonoTime) -> bool {
        let promised = |slot| self.ownership.acceptor_state(slot).promised;
        // A failure has closed the fence and was logged there; nothing is reported then.
        if becoming.go_on(&self.engine, promised, now).is_err() {
            return false;
        }
        if !becoming.waiting.is_empty() {
            self.wake_at = self.wake_at.min(now.plus(COMMITS_LOOK));
        }
        becoming.waiting.is_empty()
    }
}

impl Becoming {
    /// Makes the states the epoch's that are as told, and goes on waiting for those that may soon be.
    fn go_on(
        &mut self,
        engine: &Engine,
        promised: impl Fn(Slot) -> Epoch,
        now: MonoTime,
    ) -> Result<(), StorageFailed> {
        let (table, epoch, until) = (engine.table(), self.epoch, self.until);
        // R2: the ballot may have been overtaken meanwhile.
        self.waiting.retain(|it| promised(it.slot) <= epoch);
        let became = engine.slots().adopt_epoch(epoch, &self.waiting)?;
        self.became.extend(became.iter());
        self.waiting.retain(
            |&SlotPosition {
                 slot, position: at, ..
             }| {
                let own = table.position(slot);
                // Where it has all of them, the last may be on its way to the journal still.
                let may_come =
                    own.epoch == at.epoch && own.index <= at.index && table.is_followed(slot);
                may_come && now < until
            },
        );
        Ok(())
    }

    fn end(&self) -> ConsensusEvent {
        ConsensusEvent::EpochAdopted {
            task: self.task,
            slots: self.became.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::test_util::{ReplicaPair, apply_frames};
    use crate::types::SlotTime;

    #[tokio::test]
    async fn a_state_becomes_the_epochs_once_its_last_commit_is_in_the_journal() {
        let pair = ReplicaPair::new();
        let frame = pair.grant(0..1);
        let (_, appended) = apply_frames(&pair.replica, pair.epoch.node, &[&frame]);
        let slot = pair.owner.slot_of("key-0");
        let waits = SlotPosition {
            slot,
            position: pair.replica.table().position(slot),
            clock: SlotTime::ZERO,
        };
        let epoch = Epoch {
            counter: 9,
            node: NodeId(123),
        };
        let mut becoming = Becoming {
            task: TaskId(1),
            epoch,
            waiting: vec![waits],
            became: SlotSet::EMPTY,
            until: MonoTime::from_ns(1),
        };
        let mut go_on = || becoming.go_on(&pair.replica, |_| epoch, MonoTime::from_ns(0));
        go_on().unwrap();
        appended.await.unwrap();
        go_on().unwrap();
        assert!(becoming.became.contains(slot) && becoming.waiting.is_empty());
    }
}
