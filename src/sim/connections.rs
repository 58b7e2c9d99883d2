//! Connections between nodes. One belongs to one life of each end (R6): what it carries comes in
//! order or not at all, and what was on its way is gone with it. A cut holds messages back; a
//! connection on which one side hears nothing for long is lost, at each end at its own time.
//!
//! In a rough network, messages about slots are also dropped, doubled and reordered one by one,
//! which the protocol must bear as well.

use std::collections::BTreeMap;

use super::mutations::Mutation;
use super::queue::{Happening, NodeEvent};
use super::wire::{Answer, Wire};
use super::world::{MS, World};

/// All of them.
#[derive(Debug)]
pub(super) struct Connections {
    of: BTreeMap<(usize, usize), NodePair>,
    made: u64,
    /// Answers that were on their way to a life of a node that is over, for the mutation that
    /// delivers them to a later one.
    stray: Vec<(usize, u64, Answer)>,
}

/// Two nodes and what is between them; ends and directions are those of the lower and the higher.
#[derive(Debug, Default)]
struct NodePair {
    /// The newest connection; it may not be known at the ends yet.
    newest: u64,
    /// The connection that each end believes in.
    open: [Option<u64>; 2],
    /// No message gets through any more, though an end may not know it.
    broken: bool,
    cut: [bool; 2],
    /// What a cut holds back, from each end.
    held: [Vec<(u64, Wire)>; 2],
    /// When the last message from each end arrives.
    arrives_ns: [[u64; 3]; 2],
    connecting: bool,
}

impl Connections {
    pub(super) fn new(nodes: usize) -> Self {
        let pairs = (0..nodes).flat_map(|b| (0..b).map(move |a| (a, b)));
        Self {
            of: pairs.map(|pair| (pair, NodePair::default())).collect(),
            made: 0,
            stray: Vec::new(),
        }
    }

    fn pair(&mut self, a: usize, b: usize) -> &mut NodePair {
        self.of.entry((a.min(b), a.max(b))).or_default()
    }

    /// The connection that `node` believes to have to `peer`.
    pub(super) fn open(&self, node: usize, peer: usize) -> Option<u64> {
        let pair = self.of.get(&(node.min(peer), node.max(peer)))?;
        pair.open[end(node, peer)]
    }
}

/// Which connection a frame belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Belongs {
    /// The one that its receiver believes in.
    Here,
    /// A newer one.
    Newer,
    /// One that is lost.
    Elsewhere,
}

/// Which end a node is of the pair that it makes with `peer`.
fn end(node: usize, peer: usize) -> usize {
    usize::from(node > peer)
}

impl World {
    /// Sends on the connection that the sender believes in, if any.
    pub(super) fn send(&mut self, from: usize, to: usize, wire: Wire) {
        let Some(connection) = self.connections.open(from, to) else {
            return;
        };
        let rough = self.options.rough && !self.calm && matches!(wire, Wire::Ownership(_));
        if rough && self.random.permille(30) {
            self.coverage.note(("message", "dropped"));
            return;
        }
        if rough && self.random.permille(30) {
            self.coverage.note(("message", "duplicated"));
            self.carry(from, to, connection, wire.clone(), true);
        }
        let reordered = rough && self.random.permille(50);
        if reordered {
            self.coverage.note(("message", "reordered"));
        }
        // datagrams have no order
        let reordered = reordered || matches!(wire, Wire::Datagram(_));
        self.carry(from, to, connection, wire, reordered);
    }

    fn carry(&mut self, from: usize, to: usize, connection: u64, wire: Wire, reordered: bool) {
        let mut delay_ns = self.delay_ns();
        let late = !matches!(wire, Wire::Datagram(_)) || self.random.permille(50);
        if reordered && late && !self.calm {
            delay_ns += self.random.below(800 * MS);
        }
        let (way, stream) = (end(from, to), wire.stream());
        let now = self.now;
        let pair = self.connections.pair(from, to);
        // An end may believe in the lost one still when there is a newer. Of the messages about slots some
        // get through all the same, which the protocol bears; what is said on a link has no gaps.
        let has_no_gaps = matches!(wire, Wire::FromOwner { .. } | Wire::FromReplica { .. });
        if pair.broken || (has_no_gaps && pair.newest != connection) {
            self.coverage.note(("message", "lost with its connection"));
            return;
        }
        if pair.cut[way] {
            pair.held[way].push((connection, wire));
            self.coverage.note(("message", "delayed by a partition"));
            return;
        }
        let mut at_ns = now + delay_ns;
        if !reordered {
            at_ns = at_ns.max(pair.arrives_ns[way][stream] + 1);
            pair.arrives_ns[way][stream] = at_ns;
        }
        let event = NodeEvent::Delivered {
            peer: from,
            connection,
            wire,
        };
        self.plan_node(to, at_ns - now, event);
    }

    /// Whether a frame that arrives belongs to the connection that the node believes in, or to one
    /// that it is just about to hear of.
    pub(super) fn belongs(&mut self, node: usize, peer: usize, connection: u64) -> Belongs {
        let pair = self.connections.pair(node, peer);
        if pair.open[end(node, peer)] == Some(connection) {
            return Belongs::Here;
        }
        if pair.newest == connection && !pair.broken {
            return Belongs::Newer;
        }
        Belongs::Elsewhere
    }

    /// A frame has come to a node that does not know its connection any more.
    pub(super) fn arrived_too_late(&mut self, node: usize, wire: &Wire) {
        self.coverage.note(("message", "lost with its connection"));
        if self.mutated(Mutation::BootCounterForgotten)
            && let Wire::Answer { request, answer } = wire
        {
            self.connections.stray.push((node, *request, *answer));
        }
    }

    /// Cuts one direction for a while.
    pub(super) fn cut(&mut self, from: usize, to: usize, for_ns: u64) {
        let (a, b) = (from.min(to), from.max(to));
        let pair = self.connections.pair(from, to);
        pair.cut[end(from, to)] = true;
        let connection = pair.open[0].or(pair.open[1]).unwrap_or(0);
        self.plan(for_ns, Happening::Heal { from, to });
        let silence_ns = self.random.between(800, 2000) * MS;
        self.plan(silence_ns, Happening::Silence { a, b, connection });
    }

    /// Ends a cut: what it held back arrives now, in order.
    pub(super) fn heal(&mut self, from: usize, to: usize) {
        let way = end(from, to);
        let pair = self.connections.pair(from, to);
        pair.cut[way] = false;
        for (connection, wire) in std::mem::take(&mut pair.held[way]) {
            self.carry(from, to, connection, wire, false);
        }
    }

    pub(super) fn heal_all(&mut self) {
        let cut: Vec<(usize, usize)> = self.connections.of.keys().copied().collect();
        for (a, b) in cut {
            self.heal(a, b);
            self.heal(b, a);
        }
    }

    /// A connection on which one side has heard nothing for long.
    pub(super) fn silence(&mut self, a: usize, b: usize, connection: u64) {
        let pair = self.connections.pair(a, b);
        let same = pair.open.contains(&Some(connection));
        if same && (pair.cut[0] || pair.cut[1]) {
            self.break_connection(a, b);
        }
    }

    /// The connection is lost, and with it what is on its way; each end learns it in its own time.
    pub(super) fn break_connection(&mut self, a: usize, b: usize) {
        let (a, b) = (a.min(b), a.max(b));
        let pair = self.connections.pair(a, b);
        pair.broken = true;
        pair.held = Default::default();
        let open = pair.open;
        for (node, peer, connection) in [(a, b, open[0]), (b, a, open[1])] {
            if let Some(connection) = connection {
                let after_ns = self.random.below(600 * MS);
                self.plan_node(node, after_ns, NodeEvent::Closed { peer, connection });
            }
        }
        self.reconnect(a, b);
    }

    /// The end of a node that is no more; its peer learns of it later.
    pub(super) fn end_is_gone(&mut self, node: usize, peer: usize) {
        let gone = end(node, peer);
        let pair = self.connections.pair(node, peer);
        pair.open[gone] = None;
        self.break_connection(node, peer);
    }

    /// A node learns that its connection is lost; false if it had another one already.
    pub(super) fn close_end(&mut self, node: usize, peer: usize, connection: u64) -> bool {
        let end = end(node, peer);
        let pair = self.connections.pair(node, peer);
        let known = pair.open[end] == Some(connection);
        if known {
            pair.open[end] = None;
        }
        known
    }

    pub(super) fn reconnect(&mut self, a: usize, b: usize) {
        let after_ns = self.random.between(30, 500) * MS;
        let pair = self.connections.pair(a, b);
        if !pair.connecting {
            pair.connecting = true;
            let (a, b) = (a.min(b), a.max(b));
            self.plan(after_ns, Happening::Connect { a, b });
        }
    }

    /// Two nodes try to connect; they try again until they are.
    pub(super) fn connect(&mut self, a: usize, b: usize) {
        let up = |it: usize| {
            let machine = &self.machines[it];
            machine.process.is_some() && machine.paused.is_none()
        };
        let gone = self.machines[a].removed || self.machines[b].removed;
        let both = up(a) && up(b);
        let pair = self.connections.pair(a, b);
        pair.connecting = false;
        let healthy = pair.open[0].is_some() && pair.open[0] == pair.open[1] && !pair.broken;
        if healthy || gone {
            return;
        }
        if !both || pair.cut[0] || pair.cut[1] {
            self.reconnect(a, b);
            return;
        }
        self.connections.made += 1;
        let connection = self.connections.made;
        let pair = self.connections.pair(a, b);
        pair.newest = connection;
        pair.broken = false;
        pair.held = Default::default();
        pair.arrives_ns = [[self.now; 3]; 2];
        for (node, peer) in [(a, b), (b, a)] {
            let after_ns = self.random.between(1, 20 * MS);
            self.plan_node(node, after_ns, NodeEvent::Opened { peer, connection });
        }
    }

    /// A node has a new connection. If it is broken by now, the node will learn that too.
    pub(super) fn open_end(&mut self, node: usize, peer: usize, connection: u64) {
        let end = end(node, peer);
        let pair = self.connections.pair(node, peer);
        pair.open[end] = Some(connection);
        if pair.broken || pair.newest != connection {
            let after_ns = self.random.below(600 * MS);
            self.plan_node(node, after_ns, NodeEvent::Closed { peer, connection });
        }
    }

    /// The mutation that nothing keeps from its worst: a stray answer comes just when a request of
    /// its number is open again.
    pub(super) fn let_stray_in(&mut self, node: usize, request: u64) {
        let stray = &mut self.connections.stray;
        if let Some(place) = stray.iter().position(|it| (it.0, it.1) == (node, request)) {
            let (_, request, answer) = stray.swap_remove(place);
            self.plan_node(node, 1, NodeEvent::Stray { request, answer });
        }
    }
}
