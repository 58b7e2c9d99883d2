//! A node of the tests' world and its disk.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::super::Consensus;
use super::super::event::{ConsensusEffect, ConsensusEvent, DataSource, SlotInstall, TaskId};
use super::replicas::{Commit, Reign};
use crate::cluster::consensus::state::AcceptorState;
use crate::types::{Epoch, NodeId, Position, Slot, SlotPosition, SlotSet, SlotTime};

/// The state of a slot: how far, and which grants it knows of.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct State {
    pub(super) at: Position,
    pub(super) grants: BTreeSet<u64>,
}

/// Slots to fetch; frozen ones at a position.
pub(super) type Wanted = Vec<(Slot, Option<Position>)>;
/// A copy that was asked for: of slots that another node serves in these reigns.
pub(super) type Copying = (TaskId, NodeId, Vec<(Slot, Epoch)>);

/// What is done to the disk, in order.
#[derive(Debug, Clone)]
pub(super) enum Write {
    Registers(TaskId, Vec<(Slot, AcceptorState)>),
    /// With what was fetched of each.
    Install(TaskId, Epoch, Vec<(SlotInstall, Option<State>)>),
    Become(TaskId, Epoch, Vec<SlotPosition>),
    Report(TaskId, Box<SlotSet>),
}

/// A node and its disk.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) life: Consensus,
    pub(super) registers: Vec<Option<AcceptorState>>,
    pub(super) states: BTreeMap<Slot, State>,
    /// What of them survives a power loss.
    pub(super) synced: BTreeMap<Slot, State>,
    /// Fetched states that are not installed yet.
    pub(super) beside: BTreeMap<Slot, State>,
    pub(super) serving: BTreeMap<Slot, Epoch>,
    /// What it has granted in the reigns that it serves, and who has it.
    pub(super) reigns: BTreeMap<Slot, Reign>,
    pub(super) following: BTreeMap<Slot, Epoch>,
    pub(super) buffered: Vec<(NodeId, Commit)>,
    /// What was told to be behind, and whose commits.
    pub(super) behind: BTreeSet<(NodeId, Slot)>,
    pub(super) writes: VecDeque<Write>,
    pub(super) fetches: VecDeque<(TaskId, NodeId, Wanted)>,
    pub(super) copies: VecDeque<Copying>,
    pub(super) up: bool,
    pub(super) log: Vec<ConsensusEffect>,
}

impl Node {
    pub(super) fn new(
        life: Consensus,
        registers: Vec<Option<AcceptorState>>,
        states: BTreeMap<Slot, State>,
    ) -> Self {
        Self {
            life,
            registers,
            synced: states.clone(),
            states,
            beside: BTreeMap::new(),
            serving: BTreeMap::new(),
            reigns: BTreeMap::new(),
            following: BTreeMap::new(),
            buffered: Vec::new(),
            behind: BTreeSet::new(),
            writes: VecDeque::new(),
            fetches: VecDeque::new(),
            copies: VecDeque::new(),
            up: true,
            log: Vec::new(),
        }
    }

    /// All that a process forgets.
    pub(super) fn forget(&mut self) {
        self.serving.clear();
        self.reigns.clear();
        self.following.clear();
        self.buffered.clear();
        self.behind.clear();
        self.writes.clear();
        self.fetches.clear();
        self.copies.clear();
        self.beside.clear();
    }

    pub(super) fn write(&mut self, write: Write) -> ConsensusEvent {
        let event = match write {
            Write::Registers(task, registers) => {
                for (slot, register) in registers {
                    self.store(slot, &register);
                }
                ConsensusEvent::Persisted { task }
            }
            Write::Install(task, epoch, slots) => {
                for (it, fetched) in slots {
                    let grants = match it.source {
                        DataSource::Local => self.states[&it.slot].grants.clone(),
                        DataSource::Fetched => {
                            fetched.expect("what is installed was fetched").grants
                        }
                        DataSource::Lost => BTreeSet::new(),
                    };
                    let at = Position { epoch, index: it.n };
                    let held = self.states.get(&it.slot).map(|it| it.at);
                    assert!(held.is_none_or(|held| held <= at), "R2: above its own");
                    self.states.insert(it.slot, State { at, grants });
                    self.store(it.slot, &it.acceptor_state);
                }
                ConsensusEvent::Installed { task }
            }
            Write::Become(task, epoch, slots) => {
                let mut became = SlotSet::EMPTY;
                for SlotPosition {
                    slot, position: at, ..
                } in slots
                {
                    let promised = self.registers[slot.index()].unwrap().promised;
                    assert!(promised >= epoch, "R2: promised before");
                    if let Some(state) = self.states.get_mut(&slot).filter(|it| it.at == at) {
                        state.at = Position { epoch, index: 0 };
                        became.insert(slot);
                    }
                }
                ConsensusEvent::EpochAdopted {
                    task,
                    slots: became,
                }
            }
            Write::Report(task, slots) => {
                let at = |slot: Slot| self.states.get(&slot).map(|it| it.at).unwrap_or_default();
                let report = slots.iter().map(|slot| SlotPosition {
                    slot,
                    position: at(slot),
                    clock: SlotTime::ZERO,
                });
                let slots = report.collect();
                ConsensusEvent::Frozen { task, slots }
            }
        };
        self.synced = self.states.clone();
        event
    }

    /// I4: neither ever falls on the disk.
    fn store(&mut self, slot: Slot, register: &AcceptorState) {
        let stored = &mut self.registers[slot.index()];
        let old = stored.unwrap_or_default();
        assert!(
            register.promised >= old.promised,
            "slot {slot}: a promise is taken back"
        );
        assert!(
            register.version() >= old.version(),
            "slot {slot}: what was chosen is forgotten"
        );
        let read = AcceptorState::decode(&register.encode());
        assert_eq!(read, Ok(*register), "slot {slot} at the next start");
        *stored = Some(*register);
    }

    pub(super) fn serves(&self) -> Vec<u16> {
        self.serving.keys().map(|it| it.number()).collect()
    }
}
