//! A small in-memory cluster that runs one write, fetch or message at a time.
//!
//! The network is reliable except for dropped connections, and a crash loses what is not synced.
//! Served slots make grants regularly, and invariants fail the test if a grant is lost or a slot is
//! served when it must not be.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use ratelimit_core::types::{
    Epoch, MonoTime, NodeId, Position, Replicas, SLOT_COUNT, Slot, SlotConfig, SlotPosition,
    SlotRecord, SlotSet, SlotTime,
};
use ratelimit_engine::slots::SlotSource;

use super::test_node::{Commit, FetchRequest, Node, ServedSlot, SlotData, Write};
use crate::consensus::machine::SlotRole;
use crate::consensus::state::same_nodes;
use crate::consensus::{
    AcceptorState, Candidate, Completeness, Consensus, ConsensusConfig, ConsensusEffect,
    ConsensusEvent, ConsensusMessage, FetchedSlot, Rank, Ranking,
};

/// The number of slots that the tests use.
pub(super) const SLOTS: u16 = 6;
pub(super) const ALL: [u16; SLOTS as usize] = [0, 1, 2, 3, 4, 5];

pub(crate) fn node(n: u128) -> NodeId {
    NodeId(n)
}

pub(crate) fn slot(n: u16) -> Slot {
    Slot::new(n).unwrap()
}

/// A ranking in which node `n` is unavailable and has `rank`, and the `excluded` nodes may hold no
/// replicas. All other nodes are healthy.
pub(super) fn unavailable_node(n: u128, rank: Rank, excluded: &[u128]) -> Ranking {
    let candidate = Candidate {
        rank,
        zone: None,
        takes_replicas: !excluded.contains(&n),
        is_unavailable: true,
    };
    let excluded = excluded.iter().copied().map(node).collect();
    Ranking::new([(node(n), candidate)].into(), excluded)
}

pub(crate) fn epoch(counter: u64, n: u128) -> Epoch {
    Epoch {
        counter,
        node: node(n),
    }
}

pub(super) fn slots(numbers: &[u16]) -> SlotSet {
    numbers.iter().map(|n| slot(*n)).collect()
}
/// A settled cluster of `count` nodes whose slots are replicated on nodes 1 to 3.
pub(super) fn settled_cluster(count: u128) -> World {
    let mut world = World::replicated_among(count);
    world.connect_all();
    world.retarget();
    world.run_for(Duration::from_secs(3));
    world.check_settled();
    world
}

pub(super) fn run_until(world: &mut World, done: impl Fn(&World) -> bool) {
    for _ in 0..100_000 {
        if done(world) {
            return;
        }
        if !world.micro_step() {
            world.tick(1);
        }
    }
    panic!("the condition never became true");
}

/// A micro-step that can run next.
#[derive(Debug, Clone, Copy)]
enum Next {
    Write(NodeId),
    Fetch(NodeId),
    CatchUp(NodeId),
    Message(usize),
}

/// What a connection carries, in order.
#[derive(Debug, Clone)]
#[expect(clippy::large_enum_variant, reason = "only a few exist at a time")]
pub(super) enum Packet {
    Consensus(ConsensusMessage),
    Commit(Commit),
    /// The replica has all commits up to this position.
    Ack(Slot, Position),
    /// The first acknowledgement after the replica starts following.
    InSync(Slot, Position),
}

/// The simulated cluster.
pub(super) struct World {
    pub(super) nodes: BTreeMap<NodeId, Node>,
    pub(super) messages: VecDeque<(NodeId, NodeId, Packet)>,
    pub(super) now: MonoTime,
    /// The ids of the acknowledged grants.
    acknowledged: BTreeMap<Slot, BTreeSet<u64>>,
    grants_made: u64,
    history: History,
    /// Nodes that neither run nor send heartbeats.
    pub(super) paused: BTreeSet<NodeId>,
    links: BTreeSet<(NodeId, NodeId)>,
    events: VecDeque<(NodeId, ConsensusEvent)>,
    dispatching: bool,
    /// Whether two nodes may serve a slot at once, as with replicas or after a wrong forced
    /// recovery.
    pub(super) allow_two_servers: bool,
    pub(super) targets: Vec<Replicas>,
    /// The ranking that the nodes are given with the targets.
    pub(super) ranking: Ranking,
}

impl World {
    /// Connected nodes 1 to `count`. Node 1 has bootstrapped the cluster.
    pub(super) fn new(count: u128) -> Self {
        let acceptor_states =
            (0..SLOT_COUNT).map(|n| (n < SLOTS).then(|| AcceptorState::bootstrap(node(1))));
        let none = vec![None; usize::from(SLOT_COUNT)];
        let mut world = Self::with_states(vec![acceptor_states.collect()], count, &none);
        world.connect_all();
        world
    }

    /// Three unconnected nodes that replicate every slot, with node 1 as the owner.
    pub(super) fn replicated() -> Self {
        Self::replicated_among(3)
    }

    /// Like [`World::replicated`], in a cluster of `count` nodes.
    pub(super) fn replicated_among(count: u128) -> Self {
        Self::replicating(SLOTS, count)
    }

    /// Like [`World::replicated_among`], with `slot_count` slots.
    pub(super) fn replicating(slot_count: u16, count: u128) -> Self {
        let replicas = Replicas::from_nodes(&[node(1), node(2), node(3)]);
        let state = AcceptorState {
            promised: epoch(1, 1),
            chosen: Some(SlotConfig {
                version: 1,
                epoch: epoch(1, 1),
                owner: node(1),
                replicas,
            }),
            accepted: None,
            completeness: Completeness::Complete,
        };
        let acceptor_states = (0..SLOT_COUNT).map(|n| (n < slot_count).then_some(state));
        let acceptor_states: Vec<_> = acceptor_states.collect();
        let none = vec![None; acceptor_states.len()];
        let mut world = Self::with_states(vec![acceptor_states; 3], count, &none);
        world.targets = vec![replicas; usize::from(SLOT_COUNT)];
        world.allow_two_servers = true;
        world
    }

    fn with_states(
        first: Vec<Vec<Option<AcceptorState>>>,
        count: u128,
        rest: &[Option<AcceptorState>],
    ) -> Self {
        let mut world = Self {
            nodes: BTreeMap::new(),
            messages: VecDeque::new(),
            now: MonoTime::from_ns(1),
            acknowledged: BTreeMap::new(),
            grants_made: 0,
            history: History::default(),
            paused: BTreeSet::new(),
            links: BTreeSet::new(),
            events: VecDeque::new(),
            dispatching: false,
            allow_two_servers: false,
            ranking: Ranking::default(),
            targets: vec![Replicas::single(node(1)); usize::from(SLOT_COUNT)],
        };
        let mut first = first.into_iter();
        for n in 1..=count {
            let acceptor_states = first.next().unwrap_or_else(|| rest.to_vec());
            let known = acceptor_states.iter().zip(Slot::all());
            let known = known.filter(|(state, _)| state.is_some_and(|state| state.is_complete()));
            let data = known.map(|(_, slot)| (slot, SlotData::default())).collect();
            let consensus = Consensus::new(
                node(n),
                acceptor_states.clone(),
                ConsensusConfig::default(),
                7,
            );
            world
                .nodes
                .insert(node(n), Node::new(consensus, acceptor_states, data));
        }
        for n in 1..=count {
            world.event(n, ConsensusEvent::Start);
        }
        world
    }

    pub(super) fn node(&self, n: u128) -> &Node {
        &self.nodes[&node(n)]
    }

    fn is_connected(&self, from: NodeId, to: NodeId) -> bool {
        self.links.contains(&(from, to))
    }

    fn send(&mut self, from: NodeId, to: NodeId, packet: Packet) {
        if self.is_connected(from, to) {
            self.messages.push_back((from, to, packet));
        }
    }

    pub(super) fn node_mut(&mut self, id: NodeId) -> &mut Node {
        self.nodes.get_mut(&id).unwrap()
    }

    /// Delivers an event to node `n`. Events raised while effects are executed are queued behind
    /// them.
    pub(super) fn event(&mut self, n: u128, event: ConsensusEvent) {
        self.events.push_back((node(n), event));
        if std::mem::replace(&mut self.dispatching, true) {
            return;
        }
        while let Some((id, event)) = self.events.pop_front() {
            let now = self.now;
            let node = self.node_mut(id);
            if !node.up {
                continue;
            }
            let effects = node.consensus.step(now, event);
            node.log.extend(effects.clone());
            for effect in effects {
                self.execute(id, effect);
            }
            self.check(id);
        }
        self.dispatching = false;
    }

    fn execute(&mut self, id: NodeId, effect: ConsensusEffect) {
        if let ConsensusEffect::Send { to, message } = effect {
            assert_ne!(to, id, "a node sent a message to itself");
            self.send(id, to, Packet::Consensus(message));
            return;
        }
        let node = self.node_mut(id);
        match effect {
            ConsensusEffect::Persist { task, states } => {
                node.writes.push_back(Write::Persist(task, states));
            }
            ConsensusEffect::Freeze { task, slots } => {
                node.serving.retain(|slot, _| !slots.contains(*slot));
                node.served.retain(|slot, _| !slots.contains(*slot));
                node.following.retain(|slot, _| !slots.contains(*slot));
                node.writes.push_back(Write::Freeze(task, Box::new(slots)));
            }
            ConsensusEffect::Fetch {
                task, from, slots, ..
            } => {
                node.fetches.push_back((task, from, slots));
            }
            ConsensusEffect::Install { task, epoch, slots } => {
                let mut installs = Vec::new();
                let mut lost = Vec::new();
                for install in slots {
                    let fetched = matches!(
                        install.source,
                        SlotSource::Rows(_) | SlotSource::LostExcept(_)
                    )
                    .then(|| self.node_mut(id).staged.remove(&install.slot).unwrap());
                    lost.extend(
                        matches!(install.source, SlotSource::Lost | SlotSource::LostExcept(_))
                            .then_some((install.slot, epoch)),
                    );
                    installs.push((install, fetched));
                }
                let node = self.node_mut(id);
                node.writes.push_back(Write::Install(task, epoch, installs));
                for (slot, epoch) in lost {
                    self.check_data_loss(id, slot, epoch);
                }
            }
            ConsensusEffect::Serve { slots } => {
                for (slot, chosen) in slots {
                    self.start_serving(id, slot, chosen.epoch);
                }
            }
            ConsensusEffect::CatchUp {
                task, from, slots, ..
            } => {
                node.catch_ups.push_back((task, from, slots));
            }
            ConsensusEffect::AdoptEpoch { task, epoch, slots } => {
                node.writes.push_back(Write::AdoptEpoch(task, epoch, slots));
            }
            ConsensusEffect::Follow { slots } => {
                for (slot, epoch) in slots {
                    self.follow(id, slot, epoch);
                }
            }
            ConsensusEffect::Drop { slots } => {
                node.serving.retain(|slot, _| !slots.contains(*slot));
                node.data.retain(|slot, _| !slots.contains(*slot));
                node.following.retain(|slot, _| !slots.contains(*slot));
            }
            ConsensusEffect::Announce { records } => self.check_records(&records),
            ConsensusEffect::WakeAt(_) | ConsensusEffect::Send { .. } => {}
        }
    }

    /// The next write, fetch and catch-up of each node, and the next message of each connection.
    fn next_steps(&self) -> Vec<Next> {
        let mut next = Vec::new();
        for (id, node) in self
            .nodes
            .iter()
            .filter(|(id, _)| !self.paused.contains(id))
        {
            next.extend((!node.writes.is_empty()).then_some(Next::Write(*id)));
            next.extend((!node.fetches.is_empty()).then_some(Next::Fetch(*id)));
            next.extend((!node.catch_ups.is_empty()).then_some(Next::CatchUp(*id)));
        }
        let mut links = BTreeSet::new();
        for (index, (from, to, _)) in self.messages.iter().enumerate() {
            if !self.paused.contains(to) && links.insert((*from, *to)) {
                next.push(Next::Message(index));
            }
        }
        next
    }

    /// Runs one write, fetch or message. Returns false if there is none.
    pub(super) fn micro_step(&mut self) -> bool {
        self.micro_step_of(0)
    }

    /// Like [`World::micro_step`], with `choice` selecting among the possible steps.
    pub(super) fn micro_step_of(&mut self, choice: usize) -> bool {
        let next = self.next_steps();
        if next.is_empty() {
            return false;
        }
        // The choice also decides whether a transfer delivers only half of its remaining slots.
        let is_partial = choice / next.len() % 2 == 1;
        let fetched = |task, slots| {
            if is_partial {
                ConsensusEvent::PartlyFetched { task, slots }
            } else {
                ConsensusEvent::Fetched { task, slots }
            }
        };
        match next[choice % next.len()] {
            Next::Write(id) => {
                self.await_commits(id);
                let write = self.node_mut(id).writes.pop_front().unwrap();
                let event = self.node_mut(id).write(write);
                self.event(id.0, event);
            }
            Next::Fetch(id) => {
                let fetches = &mut self.node_mut(id).fetches;
                let (task, from, mut requested) = fetches.pop_front().unwrap();
                if is_partial {
                    fetches.push_front((task, from, requested.split_off(requested.len() / 2)));
                }
                let slots = self.fetch(id, from, requested);
                self.event(id.0, fetched(task, slots));
            }
            Next::CatchUp(id) => {
                let catch_ups = &mut self.node_mut(id).catch_ups;
                let (task, from, mut requested) = catch_ups.pop_front().unwrap();
                if is_partial {
                    catch_ups.push_front((task, from, requested.split_off(requested.len() / 2)));
                }
                let slots = self.catch_up(id, from, &requested);
                self.event(id.0, fetched(task, slots));
            }
            Next::Message(index) => {
                let (from, to, packet) = self.messages.remove(index).unwrap();
                match packet {
                    Packet::Consensus(message) => {
                        self.event(to.0, ConsensusEvent::Received { from, message });
                    }
                    Packet::Commit(commit) => self.on_commit(to, from, commit),
                    Packet::Ack(..) | Packet::InSync(..) => self.on_ack(to, from, &packet),
                }
            }
        }
        true
    }

    fn fetch(&mut self, id: NodeId, from: NodeId, requested: FetchRequest) -> Vec<FetchedSlot> {
        let mut fetched = Vec::new();
        if !self.links.contains(&(id, from)) {
            return fetched;
        }
        for (slot, position) in requested {
            let Some(data) = self.nodes[&from].data.get(&slot).cloned() else {
                continue;
            };
            if position == data.position {
                let source = SlotSource::Rows(Vec::new());
                let clock = SlotTime::ZERO;
                fetched.push(FetchedSlot {
                    slot,
                    source,
                    position,
                    clock,
                });
                self.node_mut(id).staged.insert(slot, data);
            }
        }
        fetched
    }

    /// Runs until nothing more can happen without time passing.
    pub(super) fn run(&mut self) {
        for _ in 0..100_000 {
            if !self.micro_step() {
                return;
            }
        }
        panic!("the cluster did not become idle");
    }

    /// Runs for `duration`, with a tick and one grant per served slot every 100 ms.
    pub(super) fn run_for(&mut self, duration: Duration) {
        let end = self.now.plus(duration);
        self.run();
        while self.now < end {
            self.grant();
            self.tick(1);
            self.run();
        }
    }

    /// Advances time by `times` times 100 ms, and delivers heartbeats and a single tick.
    pub(super) fn tick(&mut self, times: u64) {
        self.now = self.now.plus(Duration::from_millis(100 * times));
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            if self.paused.contains(&id) {
                continue;
            }
            let heard = self
                .nodes
                .keys()
                .filter(|peer| self.is_connected(**peer, id));
            let heard = heard.filter(|peer| !self.paused.contains(peer));
            for peer in heard.copied().collect::<Vec<_>>() {
                self.event(
                    id.0,
                    ConsensusEvent::Heartbeat {
                        peer,
                        is_responsive: true,
                    },
                );
            }
            self.event(id.0, ConsensusEvent::Tick);
        }
    }

    pub(super) fn grant(&mut self) {
        let up = self
            .nodes
            .iter()
            .filter(|(id, node)| node.up && !self.paused.contains(id));
        let serving = up.flat_map(|(id, node)| {
            node.serving
                .iter()
                .map(|(slot, epoch)| (*id, *slot, *epoch))
        });
        for (id, slot, epoch) in serving.collect::<Vec<_>>() {
            self.grant_one(id, slot, epoch);
        }
    }
}

/// Fault injection and target changes.
impl World {
    pub(super) fn connect_all(&mut self) {
        let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
        for a in &ids {
            for b in &ids {
                if a < b && self.nodes[a].up && self.nodes[b].up {
                    self.connect(*a, *b);
                }
            }
        }
    }

    pub(super) fn connect(&mut self, a: NodeId, b: NodeId) {
        self.messages
            .retain(|&(from, to, _)| (from, to) != (a, b) && (from, to) != (b, a));
        self.links.extend([(a, b), (b, a)]);
        self.reset_replication(a, b);
        self.reset_replication(b, a);
        self.event(a.0, ConsensusEvent::Connected { peer: b });
        self.event(b.0, ConsensusEvent::Connected { peer: a });
    }

    /// Drops the connection between two nodes, with its messages in flight.
    pub(super) fn disconnect(&mut self, a: u128, b: u128) {
        for (id, peer) in [(node(a), node(b)), (node(b), node(a))] {
            self.links.remove(&(id, peer));
            self.messages
                .retain(|&(from, to, _)| (from, to) != (id, peer));
            self.reset_replication(id, peer);
            self.event(id.0, ConsensusEvent::Disconnected { peer });
            self.fail_catch_ups(id, peer);
        }
    }

    /// Drops all connections of a node.
    pub(super) fn isolate(&mut self, n: u128) {
        let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
        for id in ids.into_iter().filter(|id| *id != node(n)) {
            self.disconnect(id.0, n);
        }
    }

    pub(super) fn crash(&mut self, n: u128) {
        self.isolate(n);
        let node = self.node_mut(node(n));
        node.up = false;
        node.clear_volatile_state();
    }

    /// Crashes a node, which loses its unsynced data (R5).
    pub(super) fn lose_power(&mut self, n: u128) {
        self.lose_state(n, false);
    }

    /// Crashes a node, which loses an unknown part of its data (R5).
    pub(super) fn damage(&mut self, n: u128) {
        self.lose_state(n, true);
    }

    fn lose_state(&mut self, n: u128, damaged: bool) {
        self.crash(n);
        let node = self.node_mut(node(n));
        for (slot, state) in Slot::all().zip(&mut node.acceptor_states) {
            let chosen = state.and_then(|state| state.chosen);
            let replicated = chosen.is_some_and(|config| config.replicas.quorum() > 1);
            if let Some(state) = state.as_mut().filter(|_| replicated) {
                state.mark_data_loss(damaged);
                match node.synced.get(&slot) {
                    Some(data) => node.data.insert(slot, data.clone()),
                    None => node.data.remove(&slot),
                };
            }
        }
    }

    pub(super) fn start(&mut self, n: u128) {
        let restarted = self.node_mut(node(n));
        restarted.up = true;
        restarted.consensus = Consensus::new(
            node(n),
            restarted.acceptor_states.clone(),
            ConsensusConfig::default(),
            8,
        );
        self.event(n, ConsensusEvent::Start);
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            if id != node(n) && self.nodes[&id].up {
                self.connect(node(n), id);
            }
        }
        self.retarget();
    }

    /// Restarts a node that was wrongly declared lost, so two nodes may serve a slot for a while.
    pub(super) fn start_unchecked(&mut self, n: u128) {
        self.allow_two_servers = true;
        self.start(n);
    }

    /// Sets the target replicas of the slots and notifies all nodes.
    pub(super) fn target_all(&mut self, numbers: &[u16], nodes: &[u128]) {
        let nodes: Vec<NodeId> = nodes.iter().copied().map(node).collect();
        for number in numbers {
            self.targets[usize::from(*number)] = Replicas::from_nodes(&nodes);
        }
        self.retarget();
    }

    /// Makes one node the only target of the slots and notifies all nodes.
    pub(super) fn target(&mut self, numbers: &[u16], n: u128) {
        for number in numbers {
            self.targets[usize::from(*number)] = Replicas::single(node(n));
        }
        self.retarget();
    }

    pub(super) fn retarget(&mut self) {
        let up = self.nodes.iter().filter(|(_, node)| node.up);
        let up: Vec<NodeId> = up.map(|(id, _)| *id).collect();
        for id in up {
            let event = ConsensusEvent::TargetsChanged {
                targets: self.targets.clone(),
                ranking: self.ranking.clone(),
            };
            self.event(id.0, event);
        }
    }
}

/// A model of replication. Grants reach the replicas as commits, in order and on the same
/// connections as consensus messages. A grant is acknowledged once a quorum has it.
impl World {
    /// Starts serving a slot, and checks that its data has all acknowledged grants.
    fn start_serving(&mut self, id: NodeId, slot: Slot, epoch: Epoch) {
        let node = self.node_mut(id);
        let data = node.data[&slot].clone();
        assert_eq!(
            data.position,
            Position { epoch, index: 0 },
            "T6: must be installed first"
        );
        let replicas = node.consensus.chosen(slot).unwrap().replicas;
        let served = ServedSlot {
            epoch,
            replicas,
            grants: Vec::new(),
            acknowledged: 0,
            acks: BTreeMap::new(),
            learners: BTreeSet::new(),
        };
        node.served.insert(slot, served);
        node.following.remove(&slot);
        node.serving.insert(slot, epoch);
        self.check_new_epoch(slot, epoch, &data);
    }

    /// Makes one grant in a served slot.
    fn grant_one(&mut self, id: NodeId, slot: Slot, epoch: Epoch) {
        self.grants_made += 1;
        let grant = self.grants_made;
        let node = self.node_mut(id);
        let data = node.data.get_mut(&slot).unwrap();
        assert_eq!(
            data.position.epoch, epoch,
            "O1: the data must be at the served epoch"
        );
        data.position.index += 1;
        data.grants.insert(grant);
        let index = data.position.index;
        let served = node.served.get_mut(&slot).unwrap();
        served.grants.push(grant);
        let members = served.replicas.as_slice().iter().chain(&served.learners);
        let to: BTreeSet<NodeId> = members.copied().filter(|member| *member != id).collect();
        let commit = Commit {
            slot,
            epoch,
            index,
            grant,
        };
        for peer in to {
            self.send(id, peer, Packet::Commit(commit));
        }
        self.acknowledge(id, slot);
    }

    /// O3: acknowledges the grants that a quorum has.
    fn acknowledge(&mut self, id: NodeId, slot: Slot) {
        let Some(served) = self.node_mut(id).served.get_mut(&slot) else {
            return;
        };
        let mut grants = Vec::new();
        while let Some(grant) = served.grants.get(served.acknowledged) {
            let index = served.acknowledged as u64 + 1;
            let has = |replica: &&NodeId| {
                **replica == id
                    || served
                        .acks
                        .get(replica)
                        .is_some_and(|acked| *acked >= index)
            };
            if served.replicas.as_slice().iter().filter(has).count() < served.replicas.quorum() {
                break;
            }
            grants.push(*grant);
            served.acknowledged += 1;
        }
        let epoch = served.epoch;
        for grant in grants {
            self.check_grant(slot, epoch, grant);
        }
    }

    /// Handles a replica's acknowledgement at the owner.
    fn on_ack(&mut self, id: NodeId, from: NodeId, packet: &Packet) {
        let (Packet::Ack(slot, position) | Packet::InSync(slot, position)) = *packet else {
            return;
        };
        let in_sync = matches!(packet, Packet::InSync(..));
        let node = self.node_mut(id);
        let Some(served) = node
            .served
            .get_mut(&slot)
            .filter(|served| served.epoch == position.epoch)
        else {
            return;
        };
        let sent = served.replicas.contains(from) || served.learners.contains(&from);
        if !sent || !(in_sync || served.acks.contains_key(&from)) {
            return;
        }
        let known = served.acks.entry(from).or_default();
        *known = position.index.max(*known);
        self.acknowledge(id, slot);
        if in_sync {
            let slots = [slot].into_iter().collect();
            self.event(id.0, ConsensusEvent::InSync { peer: from, slots });
        }
    }

    /// R1: handles a commit at a replica.
    fn on_commit(&mut self, id: NodeId, from: NodeId, commit: Commit) {
        let node = self.node_mut(id);
        let slot = commit.slot;
        let adopting = node.writes.iter().any(|write| match write {
            Write::AdoptEpoch(_, _, slots) => slots.iter().any(|adopted| {
                adopted.slot == slot
                    && adopted.position.epoch == commit.epoch
                    && adopted.position.index < commit.index
            }),
            Write::Persist(..) | Write::Install(..) | Write::Freeze(..) => false,
        });
        let data = node.data.get_mut(&slot);
        let follows = node.following.get(&slot) == Some(&commit.epoch);
        if let Some(data) =
            data.filter(|data| follows && data.position.epoch == commit.epoch && !adopting)
        {
            if commit.index == data.position.index + 1 {
                data.position.index = commit.index;
                data.grants.insert(commit.grant);
            }
            if commit.index <= data.position.index {
                let ack = Packet::Ack(slot, data.position);
                self.send(id, from, ack);
                return;
            }
        }
        if node
            .following
            .get(&slot)
            .is_some_and(|epoch| epoch.node == from)
        {
            node.following.remove(&slot);
        }
        node.buffered.push((from, commit));
        if node.behind.insert((from, slot)) {
            let owner = from;
            let slots = [slot].into_iter().collect();
            self.event(id.0, ConsensusEvent::FellBehind { owner, slots });
        }
    }

    /// R1: starts applying the commits of `epoch`, beginning with the buffered ones.
    fn follow(&mut self, id: NodeId, slot: Slot, epoch: Epoch) {
        let node = self.node_mut(id);
        assert!(!node.serving.contains_key(&slot));
        assert!(node.consensus.acceptor_state(slot).promised <= epoch, "R1");
        node.following.insert(slot, epoch);
        node.behind.remove(&(epoch.node, slot));
        let position = node.data[&slot].position;
        assert_eq!(position.epoch, epoch, "R1: must be installed first");
        let of_slot = |(_, commit): &mut (NodeId, Commit)| commit.slot == slot;
        let buffered: Vec<(NodeId, Commit)> = node.buffered.extract_if(.., of_slot).collect();
        self.send(id, epoch.node, Packet::InSync(slot, position));
        for (from, commit) in buffered {
            if commit.epoch >= epoch {
                self.on_commit(id, from, commit);
            }
        }
    }

    /// Fetches snapshots of the requested slots that `from` still serves.
    pub(super) fn catch_up(
        &mut self,
        id: NodeId,
        from: NodeId,
        requested: &[(Slot, Epoch)],
    ) -> Vec<FetchedSlot> {
        let mut caught_up = Vec::new();
        for &(slot, epoch) in requested {
            if !self.is_connected(id, from) || self.nodes[&from].serving.get(&slot) != Some(&epoch)
            {
                continue;
            }
            let owner = self.node_mut(from);
            owner.served.get_mut(&slot).unwrap().learners.insert(id);
            let data: SlotData = owner.data[&slot].clone();
            let node = self.node_mut(id);
            let same = node
                .data
                .get(&slot)
                .is_some_and(|local| local.position == data.position);
            let complete = node.consensus.acceptor_state(slot).is_complete();
            let source = if same && complete {
                SlotSource::Local
            } else {
                SlotSource::Rows(Vec::new())
            };
            let position = data.position;
            node.staged.insert(slot, data);
            let clock = SlotTime::ZERO;
            caught_up.push(FetchedSlot {
                slot,
                source,
                position,
                clock,
            });
        }
        caught_up
    }

    /// Delivers the commits in flight that a pending epoch adoption needs, as the real replica
    /// waits for them.
    fn await_commits(&mut self, id: NodeId) {
        let Some(Write::AdoptEpoch(_, _, slots)) = self.nodes[&id].writes.front().cloned() else {
            return;
        };
        for SlotPosition { slot, position, .. } in slots {
            let in_flight = |(_, to, packet): &(NodeId, NodeId, Packet)| {
                *to == id
                    && matches!(packet, Packet::Commit(commit)
                        if commit.slot == slot && commit.epoch == position.epoch && commit.index <= position.index)
            };
            while let Some(index) = self.messages.iter().position(in_flight) {
                let (from, _, packet) = self.messages.remove(index).unwrap();
                if let Packet::Commit(commit) = packet {
                    self.on_commit(id, from, commit);
                }
            }
        }
    }

    /// R6: resets `id`'s replication state for a lost connection to `peer`.
    fn reset_replication(&mut self, id: NodeId, peer: NodeId) {
        let node = self.node_mut(id);
        node.following.retain(|_, epoch| epoch.node != peer);
        node.buffered.retain(|(from, _)| *from != peer);
        node.behind.clear();
        for served in node.served.values_mut() {
            served.acks.remove(&peer);
            served.learners.remove(&peer);
        }
    }

    /// Fails the catch-ups that `id` has requested from `peer`.
    fn fail_catch_ups(&mut self, id: NodeId, peer: NodeId) {
        let catch_ups = &mut self.node_mut(id).catch_ups;
        let failed: VecDeque<_>;
        (failed, *catch_ups) = catch_ups
            .drain(..)
            .partition(|(_, owner, _)| *owner == peer);
        for (task, ..) in failed {
            let slots = Vec::new();
            self.event(id.0, ConsensusEvent::Fetched { task, slots });
        }
    }
}

/// What the invariants remember about each slot.
#[derive(Debug, Default)]
struct History {
    /// For each served epoch, the grants in its initial data; `None` if it started empty and
    /// quarantined.
    epochs: BTreeMap<Slot, BTreeMap<Epoch, Option<BTreeSet<u64>>>>,
    chosen: BTreeMap<(Slot, u64), SlotConfig>,
    lost: BTreeSet<(Slot, Epoch)>,
}

/// Invariants that are checked after each step and once the cluster has settled.
impl World {
    /// Safety: a node serves only at a chosen epoch, and a slot with one replica has one server.
    fn check(&self, id: NodeId) {
        let node = &self.nodes[&id];
        for (slot, epoch) in &node.serving {
            assert_eq!(
                node.consensus.role(*slot),
                SlotRole::Serving { epoch: *epoch }
            );
            let state = node.consensus.acceptor_state(*slot);
            assert!(
                state.promised <= *epoch,
                "O4: serving despite a higher promise"
            );
            assert_eq!(
                state.chosen.unwrap().epoch,
                *epoch,
                "T8: serving an epoch that is not chosen"
            );
            let others = self.nodes.iter().filter(|(other, _)| **other != id);
            for (other, other_node) in others {
                assert!(
                    self.allow_two_servers
                        || !other_node.serving.contains_key(slot)
                        || state.chosen.unwrap().replicas.quorum() > 1,
                    "slot {slot} is served by {id} and {other}"
                );
            }
        }
    }

    /// I2, O5: an epoch is served once, and starts with every grant acknowledged before.
    fn check_new_epoch(&mut self, slot: Slot, epoch: Epoch, data: &SlotData) {
        let lost = self.history.lost.contains(&(slot, epoch));
        let epochs = self.history.epochs.entry(slot).or_default();
        let is_newest = epochs.keys().next_back().is_none_or(|last| *last < epoch);
        let previous = epochs.insert(epoch, (!lost).then(|| data.grants.clone()));
        assert!(
            previous.is_none(),
            "O5: slot {slot} is served again at {epoch}"
        );
        if lost {
            self.acknowledged.remove(&slot);
        }
        let acknowledged = self.acknowledged.entry(slot).or_default();
        assert!(
            !is_newest || lost || acknowledged.is_subset(&data.grants),
            "I2: slot {slot} at {epoch} lacks some of {acknowledged:?}"
        );
    }

    /// I3: a grant that an old epoch acknowledges late is contained in all later epochs.
    fn check_grant(&mut self, slot: Slot, epoch: Epoch, grant: u64) {
        let after = (std::ops::Bound::Excluded(epoch), std::ops::Bound::Unbounded);
        let mut forgotten = false;
        for (later, known) in self.history.epochs.entry(slot).or_default().range(after) {
            let Some(known) = known else {
                forgotten = true;
                continue;
            };
            assert!(
                known.contains(&grant),
                "I3: slot {slot}: grant {grant}, acknowledged at {epoch}, is missing at {later}"
            );
        }
        if !forgotten {
            self.acknowledged.entry(slot).or_default().insert(grant);
        }
    }

    /// T5: data is declared lost only if less than a quorum of complete replicas is up.
    fn check_data_loss(&mut self, id: NodeId, slot: Slot, epoch: Epoch) {
        self.history.lost.insert((slot, epoch));
        let base = self.nodes[&id].consensus.chosen(slot).unwrap();
        let nodes = base.replicas.as_slice();
        let complete = nodes.iter().filter(|replica| {
            let node = &self.nodes[replica];
            node.up && node.acceptor_states[slot.index()].is_some_and(|state| state.is_complete())
        });
        let unreplicated = base.replicas.quorum() == 1;
        assert!(
            unreplicated || complete.count() < base.replicas.quorum(),
            "T5: slot {slot} was declared lost although a quorum has it"
        );
    }

    /// I4: one configuration is chosen for each version.
    fn check_records(&mut self, records: &[SlotRecord]) {
        for record in records {
            let key = (record.slot, record.chosen.version);
            let chosen = self.history.chosen.entry(key).or_insert(record.chosen);
            assert_eq!(*chosen, record.chosen, "I4: slot {}", record.slot);
        }
    }

    /// Liveness and durability: each slot is served by its target alone, with all acknowledged
    /// grants.
    pub(super) fn check_settled(&self) {
        for n in 0..SLOTS {
            let slot = slot(n);
            let serving = self
                .nodes
                .iter()
                .filter(|(_, node)| node.serving.contains_key(&slot));
            let serving: Vec<NodeId> = serving.map(|(id, _)| *id).collect();
            let target = self.targets[usize::from(n)].as_slice()[0];
            assert_eq!(serving, [target], "slot {n}");
            let acknowledged = self.acknowledged.get(&slot).cloned().unwrap_or_default();
            let known = &self.nodes[&target].data[&slot].grants;
            assert!(acknowledged.is_subset(known), "slot {n}");
            self.check_replicas(slot, target);
            for node in self.nodes.values().filter(|node| node.up) {
                assert_eq!(node.consensus.chosen(slot).unwrap().owner, target);
            }
        }
        for node in self.nodes.values().filter(|node| node.up) {
            assert!(node.consensus.is_settled());
        }
    }

    /// Asserts that exactly the target replicas hold the slot, with the owner's data.
    fn check_replicas(&self, slot: Slot, target: NodeId) {
        let targets = &self.targets[slot.index()];
        let chosen = self.nodes[&target].consensus.chosen(slot).unwrap();
        assert!(
            same_nodes(&chosen.replicas, targets),
            "slot {slot}: {:?} instead of {targets:?}",
            chosen.replicas
        );
        let data = &self.nodes[&target].data[&slot];
        for (id, node) in self.nodes.iter().filter(|(_, node)| node.up) {
            if targets.contains(*id) {
                assert_eq!(node.data.get(&slot), Some(data), "slot {slot} at {id}");
            } else {
                // Incomplete data does not count, and may be left over after a restart.
                let complete = node.consensus.acceptor_state(slot).is_complete();
                let left = node.data.get(&slot).filter(|_| complete);
                assert_eq!(left, None, "R8: slot {slot} at {id}");
            }
        }
    }
}
