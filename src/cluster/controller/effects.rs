//! Carries out what the ownership wants done, in the order it wants it.
//!
//! Each durable step is synced before it is reported; registers wait for a sync that serves several (see
//! [`super::unsynced`]). A step that fails closes the fence, and is never reported: the ownership then waits
//! for ever, which is what a node may do that cannot write.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use super::control::{Controller, TransferOutcome};
use crate::cluster::consensus::event::{
    ConsensusEffect, ConsensusEvent, DataSource, SlotInstall, TaskId,
};
use crate::cluster::consensus::message::ConsensusMessage;
use crate::cluster::consensus::state::AcceptorState;
use crate::cluster::peer::frame::consensus_frames;
use crate::cluster::transfer::receiver::SnapshotReceiver;
use crate::engine::clock;
use crate::engine::slots::{Installation, SlotSource};
use crate::protocol::snapshot::SnapshotRequest;
use crate::transport::error_chain;
use crate::types::{Epoch, NodeId, Position, Slot, SlotSet};

impl Controller {
    /// Lets the ownership take notice of an event, and does what it wants done, until it wants
    /// nothing more.
    pub(super) async fn ownership(&mut self, event: ConsensusEvent) {
        let mut events = VecDeque::from([event]);
        while let Some(event) = events.pop_front() {
            let effects = self.ownership.step(clock::mono_now(), event);
            for effect in effects {
                let done = self.carry_out(effect).await;
                if let Some(ConsensusEvent::Installed { .. }) = done {
                    // That has synced all that was written before.
                    events.extend(self.unsynced.take());
                }
                events.extend(done);
            }
        }
    }

    /// Does one thing; what has happened by it, if that is known at once.
    async fn carry_out(&mut self, effect: ConsensusEffect) -> Option<ConsensusEvent> {
        match effect {
            ConsensusEffect::Persist {
                task,
                states: registers,
            } => self.persist(task, &registers),
            ConsensusEffect::Freeze { task, slots } => return self.freeze(task, slots).await,
            ConsensusEffect::Install { task, epoch, slots } => {
                return self.install(task, epoch, slots);
            }
            ConsensusEffect::AdoptEpoch { task, epoch, slots } => {
                return self.begin_become(task, epoch, slots);
            }
            ConsensusEffect::Send { to, message } => self.send_message(to, &message),
            ConsensusEffect::PreCopy { task, from, slots } => self.pre_copy(task, from, &slots),
            ConsensusEffect::Fetch {
                task,
                from,
                ballot,
                slots,
            } => self.fetch(task, from, ballot, &slots),
            ConsensusEffect::Serve { slots } => self.serve(&slots),
            ConsensusEffect::CatchUp { task, from, slots } => self.catch_up(task, from, &slots),
            ConsensusEffect::Follow { slots } => self.links.follow(&slots),
            ConsensusEffect::Drop { slots } => {
                self.staged.retain(|slot, _| !slots.contains(*slot));
                self.links.close(&slots);
                self.stored.remove_all(&slots);
                // A failure has closed the fence and was logged there.
                self.engine.slots().drop_slots(&slots).ok();
            }
            ConsensusEffect::Announce { records } => {
                let moved = records.iter().map(|record| record.slot);
                self.seals.end(moved, clock::mono_now());
                self.cluster.forwarder.apply(&records);
                self.changed = true;
            }
            ConsensusEffect::WakeAt(at) => self.wake_at = self.wake_at.min(at),
        }
        None
    }

    fn persist(&mut self, task: TaskId, registers: &[(Slot, AcceptorState)]) {
        let encoded: Vec<_> = registers
            .iter()
            .map(|(slot, register)| (*slot, register.encode()))
            .collect();
        let put = self.engine.fail_stop().check().and_then(|()| {
            let put = self.engine.store().put_acceptor_states_unsynced(&encoded);
            put.map_err(|error| self.engine.fail_stop().trip(error))
        });
        if put.is_ok() {
            self.unsynced.add(task, clock::mono_now());
        }
    }

    fn install(
        &mut self,
        task: TaskId,
        epoch: Epoch,
        slots: Vec<SlotInstall>,
    ) -> Option<ConsensusEvent> {
        let mut installations = Vec::with_capacity(slots.len());
        for it in slots {
            let is_stored = self.stored.contains(it.slot);
            self.stored.remove(it.slot);
            let state = match it.source {
                DataSource::Local => SlotSource::Local,
                DataSource::Lost => SlotSource::Lost,
                DataSource::Fetched => {
                    let Some(whole) = self.whole.remove(&it.slot) else {
                        self.engine
                            .slots()
                            .cannot_install(it.slot, &"it is not here");
                        return None;
                    };
                    match whole.since_stored.filter(|_| is_stored) {
                        Some(since) => SlotSource::Prestored(whole.rows, since),
                        None => SlotSource::Rows(whole.rows),
                    }
                }
            };
            installations.push(Installation {
                slot: it.slot,
                n: it.index,
                acceptor_state: it.acceptor_state.encode(),
                clock: it.clock,
                state,
            });
        }
        // A failure has closed the fence and was logged there.
        let installed = self.engine.slots().install(epoch, installations);
        installed.ok().map(|()| ConsensusEvent::Installed { task })
    }

    /// Stores what was copied of slots before they are sealed, so that little is left to be written then.
    /// Only of slots of which nothing is here.
    fn store_copied(&mut self, copied: &SlotSet) {
        if !self.engine.info().persistent {
            return;
        }
        let is_free = |slot: &Slot| {
            let is_nothing = self.engine.table().position(*slot) == Position::default();
            is_nothing && !self.ownership.acceptor_state(*slot).is_complete()
        };
        let free: SlotSet = copied.iter().filter(is_free).collect();
        let staged = self.staged.iter_mut();
        let staged = staged.filter(|(slot, _)| free.contains(**slot));
        let rows = staged.flat_map(|(_, staging)| staging.rows_to_store());
        // A failure has closed the fence and was logged there.
        if self.engine.slots().store_ahead(&free, rows).is_ok() {
            self.stored.extend(free.iter());
        }
    }

    pub(super) fn pre_copy(&mut self, task: TaskId, from: NodeId, slots: &SlotSet) {
        for slot in slots.iter() {
            self.stored.remove(slot);
            self.staged.remove(&slot);
            self.whole.remove(&slot);
        }
        let request = SnapshotRequest::PreCopy {
            slots: slots.clone(),
        };
        let (bytes, fetcher, done) = (
            self.bytes_of(task),
            self.net.snapshot_client(),
            self.done.clone(),
        );
        let (slot_bytes_max, line) = (self.slot_bytes_max(), self.lines.remove(&from));
        self.tasks.spawn_local(async move {
            let staged = match fetcher.fetch_on(line, from, &request).await {
                Ok(reader) => {
                    SnapshotReceiver::new(reader, bytes, slot_bytes_max)
                        .receive_pre_copy()
                        .await
                }
                Err(error) => Err(error.into()),
            };
            if let Err(error) = &staged {
                let error = error_chain(error);
                tracing::warn!(peer = %from, error, "a copy of slots failed; it is tried again");
            }
            done.send(TransferOutcome::Copied { task, staged })
                .await
                .ok();
        });
        // An earlier copy from there, or of one of these slots from an earlier owner, was given up. Should it
        // still come, it must not replace this one.
        for (of, copied) in self.copying.values_mut() {
            if *of == from || slots.iter().any(|slot| copied.contains(slot)) {
                *copied = SlotSet::EMPTY;
            }
        }
        self.copying.insert(task, (from, slots.clone()));
    }

    fn fetch(&mut self, task: TaskId, from: NodeId, ballot: Epoch, slots: &[(Slot, Position)]) {
        let set: SlotSet = slots.iter().map(|(slot, _)| *slot).collect();
        let expected: BTreeMap<Slot, Position> = slots.iter().copied().collect();
        // The copy can be gone on with only as a whole; else all is told anew.
        let copied = self.copied_from.remove(&from) == Some(set.clone());
        let mut staged = BTreeMap::new();
        for slot in set.iter() {
            self.whole.remove(&slot);
            if let Some(staging) = self.staged.remove(&slot)
                && copied
            {
                staged.insert(slot, staging);
            }
        }
        let request = SnapshotRequest::FinalDelta {
            ballot,
            slots: slots
                .iter()
                .map(|&(slot, at)| (slot.number(), at))
                .collect(),
            copied,
        };
        let (bytes, fetcher, done) = (
            self.bytes_of(task),
            self.net.snapshot_client(),
            self.done.clone(),
        );
        let (slot_bytes_max, line) = (self.slot_bytes_max(), self.lines.remove(&from));
        self.tasks.spawn_local(async move {
            let whole = match fetcher.fetch_on(line, from, &request).await {
                Ok(reader) => {
                    let pull = SnapshotReceiver::new(reader, bytes, slot_bytes_max);
                    pull.receive_final_delta(staged, &expected).await
                }
                Err(error) => Err(error.into()),
            };
            if let Err(error) = &whole {
                let error = error_chain(error);
                tracing::warn!(peer = %from, error, "sealed slots could not be fetched");
            }
            done.send(TransferOutcome::Fetched { task, from, whole })
                .await
                .ok();
        });
    }

    /// Takes in that a transfer has ended.
    pub(super) async fn transferred(&mut self, done: TransferOutcome) {
        match done {
            TransferOutcome::Copied { task, staged } => {
                self.bytes.remove(&task);
                let Some((from, copied)) = self.copying.remove(&task) else {
                    return;
                };
                let slots = match staged {
                    // It was given up. Slots that came with it and are still wanted are copied anew.
                    Ok(_) if copied.is_empty() => copied,
                    Ok((staged, line)) => {
                        self.staged.extend(staged);
                        self.store_copied(&copied);
                        self.lines.insert(from, line);
                        self.copied_from.insert(from, copied.clone());
                        copied
                    }
                    Err(error) => {
                        self.judge_transfer(from, &error);
                        SlotSet::EMPTY
                    }
                };
                self.ownership(ConsensusEvent::Fetched { task, slots })
                    .await;
            }
            TransferOutcome::Fetched { task, from, whole } => {
                self.bytes.remove(&task);
                let mut slots = SlotSet::EMPTY;
                match whole {
                    Ok((whole, line)) => {
                        slots = whole.slots.keys().copied().collect();
                        if whole.rejected > 0 {
                            self.net.report_violation(from, "slots that do not add up");
                        }
                        self.whole.extend(whole.slots);
                        self.lines.insert(from, line);
                    }
                    Err(error) => self.judge_transfer(from, &error),
                }
                self.ownership(ConsensusEvent::Fetched { task, slots })
                    .await;
            }
            TransferOutcome::CaughtUp {
                task,
                slots,
                failed,
            } => {
                if let Some((owner, error)) = failed {
                    self.tell_not_caught_up(owner, &error);
                }
                self.caught_up(task, slots).await;
            }
            TransferOutcome::Told { peer, export } => {
                if let Some(export) = export {
                    // One that was given up may have been told meanwhile.
                    self.end_export(peer);
                    self.exports.insert(peer, (export, clock::mono_now()));
                }
                // Who has gone meanwhile never asks for the rest.
                if !self.connected.contains(&peer) {
                    self.end_export(peer);
                }
            }
        }
    }

    fn send_message(&mut self, to: NodeId, message: &ConsensusMessage) {
        for frame in consensus_frames(message) {
            self.net.send(to, &frame);
        }
    }

    pub(super) fn slot_bytes_max(&self) -> usize {
        usize::try_from(self.engine.table().capacity().max_bytes).unwrap_or(usize::MAX)
    }

    pub(super) fn bytes_of(&mut self, task: TaskId) -> Arc<AtomicU64> {
        Arc::clone(self.bytes.entry(task).or_default())
    }
}
