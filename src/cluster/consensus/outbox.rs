//! Collects the effects of one step, batches them and puts them in a safe order.

use std::collections::{BTreeMap, BTreeSet};

use ratelimit_core::types::{
    Epoch, MonoTime, NodeId, Position, Slot, SlotConfig, SlotPosition, SlotSet, SlotTime,
};
use ratelimit_engine::slots::SlotSource;

use super::event::{ConsensusEffect, FetchedSlot, InstallRequest, TaskId};
use super::message::{ConsensusMessage, Proposal};
use super::slot_table::SlotTable;
use super::state::Completeness;

/// The effects requested during the current step.
///
/// Requests of the same kind are merged into one effect. Acceptor states are read only when the
/// step ends, so all writes of a step contain the same state.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    task_ids: TaskIds,

    freeze: Option<Task<SlotSet>>,
    persist: Option<Task<SlotSet>>,
    installs: BTreeMap<Epoch, Task<Vec<QueuedInstall>>>,
    adoptions: BTreeMap<Epoch, Task<Vec<SlotPosition>>>,
    catch_ups: Vec<ConsensusEffect>,
    follow: Vec<(Slot, Epoch)>,
    fetches: BTreeMap<Recipient, Task<Vec<(Slot, Position)>>>,
    serve: Vec<(Slot, Epoch)>,
    drop: Option<SlotSet>,
    announce: Option<SlotSet>,

    prepares: BTreeMap<Recipient, SlotSet>,
    accepts: BTreeMap<Recipient, Vec<Proposal>>,
    adopt_requests: BTreeMap<Recipient, Vec<SlotPosition>>,
    messages: Vec<(NodeId, ConsensusMessage)>,
    chosen_broadcast: Option<SlotSet>,
    chosen_by_peer: BTreeMap<NodeId, SlotSet>,
    digests_answered: Vec<NodeId>,

    wake_at: Option<MonoTime>,
}

/// Requests to the same node with the same ballot are batched.
type Recipient = (NodeId, Epoch);

/// An effect under construction.
#[derive(Debug)]
struct Task<T> {
    id: TaskId,
    slots: T,
}

#[derive(Debug, Default, Clone, Copy)]
struct TaskIds {
    last: u64,
}

impl TaskIds {
    const fn next(&mut self) -> TaskId {
        self.last += 1;
        TaskId(self.last)
    }

    fn new_task<T: Default>(&mut self) -> Task<T> {
        Task {
            id: self.next(),
            slots: T::default(),
        }
    }
}

/// An [`InstallRequest`] whose acceptor state has not been read yet.
#[derive(Debug)]
struct QueuedInstall {
    data: FetchedSlot,
    is_truncated: bool,
    /// In forced recovery, the configuration to store as chosen.
    forced: Option<SlotConfig>,
}

impl QueuedInstall {
    const fn new(data: FetchedSlot) -> Self {
        Self {
            data,
            is_truncated: false,
            forced: None,
        }
    }

    fn resolve(self, table: &SlotTable) -> InstallRequest {
        let mut acceptor_state = *table.state(self.data.slot);
        if let Some(forced) = self.forced {
            acceptor_state.chosen = Some(forced);
            acceptor_state.accepted = None;
            acceptor_state.completeness = Completeness::Complete;
        }
        InstallRequest {
            slot: self.data.slot,
            source: self.data.source,
            index: self.data.position.index,
            clock: self.data.clock,
            is_truncated: self.is_truncated,
            acceptor_state,
        }
    }
}

impl Outbox {
    pub(super) fn freeze(&mut self, slot: Slot) -> TaskId {
        let task = self.freeze.get_or_insert_with(|| self.task_ids.new_task());
        task.slots.insert(slot);
        task.id
    }

    pub(super) fn persist(&mut self, slot: Slot) -> TaskId {
        let task = self.persist.get_or_insert_with(|| self.task_ids.new_task());
        task.slots.insert(slot);
        task.id
    }

    /// Installs a proposer's data, or the snapshot of a catch-up.
    pub(super) fn install(&mut self, data: FetchedSlot) -> TaskId {
        self.push_install(QueuedInstall::new(data))
    }

    /// Installs a proposer's data that may lack grants which were not synced.
    pub(super) fn install_truncated(&mut self, data: FetchedSlot) -> TaskId {
        self.push_install(QueuedInstall {
            is_truncated: true,
            ..QueuedInstall::new(data)
        })
    }

    /// Installs what is left of a slot and stores `config` as chosen, without a quorum.
    pub(super) fn install_forced(&mut self, slot: Slot, config: SlotConfig) -> TaskId {
        let epoch = config.epoch;
        let data = FetchedSlot {
            slot,
            source: SlotSource::Lost,
            position: Position { epoch, index: 0 },
            clock: SlotTime::ZERO,
        };
        self.push_install(QueuedInstall {
            forced: Some(config),
            ..QueuedInstall::new(data)
        })
    }

    fn push_install(&mut self, install: QueuedInstall) -> TaskId {
        let task = self
            .installs
            .entry(install.data.position.epoch)
            .or_insert_with(|| self.task_ids.new_task());
        task.slots.push(install);
        task.id
    }

    pub(super) fn adopt_epoch(&mut self, epoch: Epoch, expected: SlotPosition) -> TaskId {
        let task = self
            .adoptions
            .entry(epoch)
            .or_insert_with(|| self.task_ids.new_task());
        task.slots.push(expected);
        task.id
    }

    pub(super) fn catch_up(
        &mut self,
        from: NodeId,
        slots: Vec<(Slot, Epoch)>,
        is_paced: bool,
    ) -> TaskId {
        let task = self.task_ids.next();
        self.catch_ups.push(ConsensusEffect::CatchUp {
            task,
            from,
            slots,
            is_paced,
        });
        task
    }

    pub(super) fn follow(&mut self, slot: Slot, epoch: Epoch) {
        self.follow.push((slot, epoch));
    }

    pub(super) fn fetch(
        &mut self,
        from: NodeId,
        ballot: Epoch,
        slot: Slot,
        position: Position,
    ) -> TaskId {
        let task = self
            .fetches
            .entry((from, ballot))
            .or_insert_with(|| self.task_ids.new_task());
        task.slots.push((slot, position));
        task.id
    }

    pub(super) fn serve(&mut self, slot: Slot, epoch: Epoch) {
        self.serve.push((slot, epoch));
    }

    pub(super) fn drop_data(&mut self, slot: Slot) {
        self.drop.get_or_insert_default().insert(slot);
    }

    pub(super) fn announce(&mut self, slot: Slot) {
        self.announce.get_or_insert_default().insert(slot);
    }

    pub(super) fn send_prepare(&mut self, to: NodeId, ballot: Epoch, slot: Slot) {
        self.prepares.entry((to, ballot)).or_default().insert(slot);
    }

    /// Queues a proposal. `to` may be this node: see [`Outbox::take_local_accepts`].
    pub(super) fn send_accept(&mut self, to: NodeId, ballot: Epoch, proposal: &Proposal) {
        let proposals = self.accepts.entry((to, ballot)).or_default();
        proposals.push(*proposal);
    }

    /// Removes the proposals addressed to `me`, which go to the local acceptor.
    pub(super) fn take_local_accepts(&mut self, me: NodeId) -> Vec<(Epoch, Vec<Proposal>)> {
        let mut local = Vec::new();
        self.accepts.retain(|&(to, ballot), proposals| {
            if to == me {
                local.push((ballot, std::mem::take(proposals)));
            }
            to != me
        });
        local
    }

    pub(super) fn send_adopt_epoch(&mut self, to: NodeId, ballot: Epoch, expected: SlotPosition) {
        let slots = self.adopt_requests.entry((to, ballot)).or_default();
        slots.push(expected);
    }

    /// Sends a message without batching.
    pub(super) fn send(&mut self, to: NodeId, message: ConsensusMessage) {
        self.messages.push((to, message));
    }

    /// Sends the slot's chosen configuration to all peers.
    pub(super) fn broadcast_chosen(&mut self, slot: Slot) {
        self.chosen_broadcast.get_or_insert_default().insert(slot);
    }

    /// Sends the slot's chosen configuration to one peer.
    pub(super) fn send_chosen(&mut self, to: NodeId, slot: Slot) {
        self.chosen_by_peer.entry(to).or_default().insert(slot);
    }

    pub(super) fn wake_at(&mut self, at: MonoTime) {
        self.wake_at = Some(self.wake_at.map_or(at, |earlier| earlier.min(at)));
    }

    /// Empties the outbox and returns its effects in execution order: stop granting, write,
    /// transfer, serve, drop, announce, and only then send messages.
    pub(super) fn take_effects(
        &mut self,
        table: &SlotTable,
        peers: &BTreeSet<NodeId>,
    ) -> Vec<ConsensusEffect> {
        let empty = Self {
            task_ids: self.task_ids,
            ..Self::default()
        };
        let mut step = std::mem::replace(self, empty);

        let mut effects = Vec::new();
        if let Some(Task { id: task, slots }) = step.freeze.take() {
            effects.push(ConsensusEffect::Freeze { task, slots });
        }
        step.drain_writes(table, &mut effects);
        step.drain_transfers(table, &mut effects);
        effects.extend(step.serve_effect(table));
        if let Some(slots) = step.drop.take() {
            effects.push(ConsensusEffect::Drop { slots });
        }
        if let Some(slots) = &step.announce {
            let records = table.records(slots);
            effects.push(ConsensusEffect::Announce { records });
        }
        let wake_at = step.wake_at;
        step.drain_messages(table, peers, &mut effects);
        effects.extend(wake_at.map(ConsensusEffect::WakeAt));
        effects
    }

    fn drain_writes(&mut self, table: &SlotTable, effects: &mut Vec<ConsensusEffect>) {
        let (forced, regular): (Vec<_>, Vec<_>) = std::mem::take(&mut self.installs)
            .into_iter()
            .partition(|(_, task)| task.slots.iter().any(|slot| slot.forced.is_some()));
        let install_effect = |(epoch, task): (Epoch, Task<Vec<QueuedInstall>>)| {
            let slots = task
                .slots
                .into_iter()
                .map(|slot| slot.resolve(table))
                .collect();
            let task = task.id;
            ConsensusEffect::Install { task, epoch, slots }
        };

        // Installs go first. An acceptor state that marks the data complete, or accepts a
        // configuration for it, must not reach the disk before the data.
        effects.extend(regular.into_iter().map(install_effect));
        if let Some(Task { id: task, slots }) = self.persist.take() {
            let states = slots
                .iter()
                .map(|slot| (slot, *table.state(slot)))
                .collect();
            effects.push(ConsensusEffect::Persist { task, states });
        }

        // Forced installs go last, because the other writes lack the forced configuration.
        effects.extend(forced.into_iter().map(install_effect));
        for (epoch, Task { id: task, slots }) in std::mem::take(&mut self.adoptions) {
            effects.push(ConsensusEffect::AdoptEpoch { task, epoch, slots });
        }
    }

    fn drain_transfers(&mut self, table: &SlotTable, effects: &mut Vec<ConsensusEffect>) {
        effects.append(&mut self.catch_ups);
        // R1: a higher ballot may have been promised later in the step, and its freeze comes first.
        self.follow
            .retain(|&(slot, epoch)| table.state(slot).promised <= epoch);
        if !self.follow.is_empty() {
            let slots = std::mem::take(&mut self.follow);
            effects.push(ConsensusEffect::Follow { slots });
        }
        for ((from, ballot), Task { id: task, slots }) in std::mem::take(&mut self.fetches) {
            effects.push(ConsensusEffect::Fetch {
                task,
                from,
                ballot,
                slots,
            });
        }
    }

    /// Sends [`ConsensusMessage::DigestAnswered`] after all configurations of this step.
    pub(super) fn end_digest_reply(&mut self, to: NodeId) {
        self.digests_answered.push(to);
    }

    /// The only place that creates [`ConsensusEffect::Serve`].
    ///
    /// It includes a slot only if the epoch is that of the chosen configuration and no higher
    /// ballot is promised (T8). Either may have changed since serving was requested earlier in the
    /// step.
    pub(super) fn serve_effect(&self, table: &SlotTable) -> Option<ConsensusEffect> {
        if self.serve.is_empty() {
            return None;
        }
        let slots = self.serve.iter().filter_map(|&(slot, epoch)| {
            let state = table.state(slot);
            let chosen = state.chosen?;
            (chosen.epoch == epoch && state.promised <= epoch).then_some((slot, chosen))
        });
        Some(ConsensusEffect::Serve {
            slots: slots.collect(),
        })
    }

    fn drain_messages(
        self,
        table: &SlotTable,
        peers: &BTreeSet<NodeId>,
        effects: &mut Vec<ConsensusEffect>,
    ) {
        let mut send = |to, message| effects.push(ConsensusEffect::Send { to, message });
        for ((to, ballot), slots) in self.prepares {
            send(to, ConsensusMessage::Prepare { ballot, slots });
        }
        for ((to, ballot), slots) in self.accepts {
            send(to, ConsensusMessage::Accept { ballot, slots });
        }
        for ((to, ballot), slots) in self.adopt_requests {
            send(to, ConsensusMessage::AdoptEpoch { ballot, slots });
        }
        for (to, message) in self.messages {
            send(to, message);
        }

        let mut send_chosen = |to, slots: &SlotSet| {
            let records = table.records(slots);
            if !records.is_empty() {
                send(to, ConsensusMessage::Chosen { records });
            }
        };
        if let Some(slots) = &self.chosen_broadcast {
            for &to in peers {
                send_chosen(to, slots);
            }
        }
        for (&to, slots) in &self.chosen_by_peer {
            send_chosen(to, slots);
        }
        for to in self.digests_answered {
            send(to, ConsensusMessage::DigestAnswered);
        }
    }
}
