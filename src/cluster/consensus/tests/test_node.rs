//! A node of the test harness, with its disk and replication state.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use ratelimit_core::types::{
    Epoch, NodeId, Position, Replicas, Slot, SlotPosition, SlotSet, SlotTime,
};
use ratelimit_engine::slots::SlotSource;

use crate::consensus::{
    AcceptorState, Consensus, ConsensusEffect, ConsensusEvent, InstallRequest, TaskId,
};

/// A slot's data: its position and the ids of the grants that it contains.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct SlotData {
    pub(super) position: Position,
    pub(super) grants: BTreeSet<u64>,
}

/// Frozen slots to fetch, with their required positions.
pub(super) type FetchRequest = Vec<(Slot, Position)>;
/// A requested catch-up: the owner, and the slots with the epochs at which it serves them.
pub(super) type CatchUpRequest = (TaskId, NodeId, Vec<(Slot, Epoch)>);

/// A disk operation. A node's operations complete in order.
#[derive(Debug, Clone)]
pub(super) enum Write {
    Persist(TaskId, Vec<(Slot, AcceptorState)>),
    /// Each install comes with its fetched data, if any.
    Install(TaskId, Epoch, Vec<(InstallRequest, Option<SlotData>)>),
    AdoptEpoch(TaskId, Epoch, Vec<SlotPosition>),
    Freeze(TaskId, Box<SlotSet>),
}

/// A node and its disk.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) consensus: Consensus,
    pub(super) acceptor_states: Vec<Option<AcceptorState>>,
    pub(super) data: BTreeMap<Slot, SlotData>,
    /// The data that would survive a power loss.
    pub(super) synced: BTreeMap<Slot, SlotData>,
    /// Fetched data that is not installed yet.
    pub(super) staged: BTreeMap<Slot, SlotData>,
    pub(super) serving: BTreeMap<Slot, Epoch>,
    /// The replication state of each served slot.
    pub(super) served: BTreeMap<Slot, ServedSlot>,
    pub(super) following: BTreeMap<Slot, Epoch>,
    pub(super) buffered: Vec<(NodeId, Commit)>,
    /// The owners and slots for which `FellBehind` was reported.
    pub(super) behind: BTreeSet<(NodeId, Slot)>,
    pub(super) writes: VecDeque<Write>,
    pub(super) fetches: VecDeque<(TaskId, NodeId, FetchRequest)>,
    pub(super) catch_ups: VecDeque<CatchUpRequest>,
    pub(super) up: bool,
    pub(super) log: Vec<ConsensusEffect>,
}

impl Node {
    pub(super) fn new(
        consensus: Consensus,
        acceptor_states: Vec<Option<AcceptorState>>,
        data: BTreeMap<Slot, SlotData>,
    ) -> Self {
        Self {
            consensus,
            acceptor_states,
            synced: data.clone(),
            data,
            staged: BTreeMap::new(),
            serving: BTreeMap::new(),
            served: BTreeMap::new(),
            following: BTreeMap::new(),
            buffered: Vec::new(),
            behind: BTreeSet::new(),
            writes: VecDeque::new(),
            fetches: VecDeque::new(),
            catch_ups: VecDeque::new(),
            up: true,
            log: Vec::new(),
        }
    }

    /// Drops everything that a crash loses.
    pub(super) fn clear_volatile_state(&mut self) {
        self.serving.clear();
        self.served.clear();
        self.following.clear();
        self.buffered.clear();
        self.behind.clear();
        self.writes.clear();
        self.fetches.clear();
        self.catch_ups.clear();
        self.staged.clear();
    }

    pub(super) fn write(&mut self, write: Write) -> ConsensusEvent {
        let event = match write {
            Write::Persist(task, acceptor_states) => {
                for (slot, state) in acceptor_states {
                    self.store(slot, &state);
                }
                ConsensusEvent::Persisted { task }
            }
            Write::Install(task, epoch, slots) => {
                for (install, fetched) in slots {
                    let grants = match install.source {
                        SlotSource::Local => self.data[&install.slot].grants.clone(),
                        SlotSource::Rows(_) | SlotSource::LostExcept(_) => {
                            fetched
                                .expect("the data was fetched before the install")
                                .grants
                        }
                        SlotSource::Lost => BTreeSet::new(),
                    };
                    let position = Position {
                        epoch,
                        index: install.index,
                    };
                    let held = self.data.get(&install.slot).map(|data| data.position);
                    assert!(
                        held.is_none_or(|held| held <= position),
                        "R2: the data must not roll back"
                    );
                    self.data
                        .insert(install.slot, SlotData { position, grants });
                    self.store(install.slot, &install.acceptor_state);
                }
                ConsensusEvent::Installed { task }
            }
            Write::AdoptEpoch(task, epoch, slots) => {
                let mut adopted = SlotSet::EMPTY;
                for SlotPosition { slot, position, .. } in slots {
                    let promised = self.acceptor_states[slot.index()].unwrap().promised;
                    assert!(promised >= epoch, "R2: the epoch must be promised first");
                    if let Some(data) = self
                        .data
                        .get_mut(&slot)
                        .filter(|data| data.position == position)
                    {
                        data.position = Position { epoch, index: 0 };
                        adopted.insert(slot);
                    }
                }
                ConsensusEvent::EpochAdopted {
                    task,
                    slots: adopted,
                }
            }
            Write::Freeze(task, slots) => {
                let position_of =
                    |slot: Slot| self.data.get(&slot).map_or_default(|data| data.position);
                let report = slots.iter().map(|slot| SlotPosition {
                    slot,
                    position: position_of(slot),
                    clock: SlotTime::ZERO,
                });
                let slots = report.collect();
                ConsensusEvent::Frozen { task, slots }
            }
        };
        self.synced = self.data.clone();
        event
    }

    /// Stores an acceptor state, asserting I4: neither the promise nor the version decreases.
    fn store(&mut self, slot: Slot, state: &AcceptorState) {
        let stored = &mut self.acceptor_states[slot.index()];
        let old = stored.unwrap_or_default();
        assert!(
            state.promised >= old.promised,
            "slot {slot}: the promise decreased"
        );
        assert!(
            state.version() >= old.version(),
            "slot {slot}: the chosen version decreased"
        );
        let read = AcceptorState::decode(&state.encode());
        assert_eq!(
            read,
            Ok(*state),
            "slot {slot}: the state must survive a restart"
        );
        *stored = Some(*state);
    }

    pub(super) fn serves(&self) -> Vec<u16> {
        self.serving.keys().map(|slot| slot.number()).collect()
    }
}

/// One grant on its way to a replica.
#[derive(Debug, Clone, Copy)]
pub(super) struct Commit {
    pub(super) slot: Slot,
    pub(super) epoch: Epoch,
    pub(super) index: u64,
    pub(super) grant: u64,
}

/// An owner's replication state for one slot and epoch.
#[derive(Debug)]
pub(super) struct ServedSlot {
    pub(super) epoch: Epoch,
    pub(super) replicas: Replicas,
    /// The grant of each commit.
    pub(super) grants: Vec<u64>,
    /// The number of commits that a quorum has.
    pub(super) acknowledged: usize,
    /// The acknowledged index of each peer that is in sync.
    pub(super) acks: BTreeMap<NodeId, u64>,
    /// Nodes that receive commits because they caught up, whether or not they are replicas.
    pub(super) learners: BTreeSet<NodeId>,
}
