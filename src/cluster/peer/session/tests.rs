//! Model test: the two ends of a session dial and lose connections, and notice it at different
//! times.

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;

use proptest::collection::vec;
use proptest::prelude::*;
use tokio::sync::mpsc;

use super::{ControlSession, Disconnect, InboundControl, OutboundControl};
use crate::cluster::gossip::identity::{Address, MemberId};
use crate::types::{BootCounter, NodeId};

#[derive(Debug, Clone)]
struct FakeConnection {
    id: u64,
    closed: Rc<Cell<bool>>,
}

impl Disconnect for FakeConnection {
    fn disconnect(&self) {
        self.closed.set(true);
    }
}

/// An event in the queue of one end.
#[derive(Debug)]
enum QueuedEvent {
    OutboundConnected(FakeConnection),
    InboundConnected(FakeConnection),
    OutboundClosed(u64),
    InboundClosed(u64),
}

/// A step of one end.
#[derive(Debug, Clone, Copy)]
enum Action {
    /// Dial, unless the outbound connection is believed to be open.
    Dial,
    /// Handle the oldest queued event.
    HandleEvent,
    /// Detect closed connections.
    DetectClosed,
    /// The network breaks the outbound connection.
    Break,
}

#[derive(Debug, Default)]
struct End {
    session: ControlSession<FakeConnection>,
    events: VecDeque<QueuedEvent>,
    /// The connections that this end believes to be open.
    dialled: Option<FakeConnection>,
    accepted: Vec<FakeConnection>,
    dials: u32,
}

fn identity(end: usize) -> MemberId {
    let node = NodeId(u128::try_from(end).unwrap());
    MemberId::new(node, Address::new("a:1").unwrap(), BootCounter(1))
}

impl End {
    /// Handles the oldest queued event. Returns `false` if there is none.
    fn handle_event(&mut self, other: usize) -> bool {
        let output = &mut Vec::new();
        let Some(event) = self.events.pop_front() else {
            return false;
        };
        match event {
            QueuedEvent::OutboundConnected(connection) => {
                let (queue, _) = mpsc::channel(1);
                let outbound = OutboundControl {
                    id: connection.id,
                    identity: identity(other),
                    connection,
                    queue,
                };
                self.session.on_outbound_connected(outbound, output);
            }
            QueuedEvent::InboundConnected(connection) => {
                let inbound = InboundControl {
                    id: connection.id,
                    identity: identity(other),
                    connection,
                };
                self.session.on_inbound_connected(inbound, output);
            }
            QueuedEvent::OutboundClosed(id) => self.session.on_outbound_closed(id, output),
            QueuedEvent::InboundClosed(id) => self.session.on_inbound_closed(id, output),
        }
        true
    }

    /// Queues an event for each closed connection. Returns `false` if there is none.
    fn detect_closed(&mut self) -> bool {
        let before = self.events.len();
        if let Some(closed) = self.dialled.take_if(|connection| connection.closed.get()) {
            self.events
                .push_back(QueuedEvent::OutboundClosed(closed.id));
        }
        for closed in self
            .accepted
            .extract_if(.., |connection| connection.closed.get())
        {
            self.events.push_back(QueuedEvent::InboundClosed(closed.id));
        }
        self.events.len() > before
    }

    /// The ids of the session's outbound and inbound connections.
    fn pair(&self) -> Option<(u64, u64)> {
        let session = Some(&self.session).filter(|session| session.is_established())?;
        let (outbound, inbound) = (session.outbound.as_ref()?, session.inbound.as_ref()?);
        Some((outbound.id, inbound.id))
    }
}

fn dial(ends: &mut [End; 2], from: usize, id: u64) {
    if ends[from].dialled.is_some() {
        return;
    }
    let connection = FakeConnection {
        id,
        closed: Rc::default(),
    };
    ends[from].dials += 1;
    ends[from].dialled = Some(connection.clone());
    ends[from]
        .events
        .push_back(QueuedEvent::OutboundConnected(connection.clone()));
    ends[1 - from].accepted.push(connection.clone());
    ends[1 - from]
        .events
        .push_back(QueuedEvent::InboundConnected(connection));
}

fn perform(ends: &mut [End; 2], at: usize, action: Action, id: u64) {
    match action {
        Action::Dial => dial(ends, at, id),
        Action::HandleEvent => drop(ends[at].handle_event(1 - at)),
        Action::DetectClosed => drop(ends[at].detect_closed()),
        Action::Break => ends[at].dialled.iter().for_each(Disconnect::disconnect),
    }
}

fn action() -> impl Strategy<Value = (usize, Action)> {
    let actions = [
        Action::Dial,
        Action::HandleEvent,
        Action::HandleEvent,
        Action::DetectClosed,
        Action::Break,
    ];
    (0..2_usize, prop::sample::select(actions.to_vec()))
}

proptest! {
    #[test]
    fn both_ends_converge_on_one_session(before in vec(action(), 0..80)) {
        let mut ends = [End::default(), End::default()];
        let mut ids = 1..;
        for (at, action) in before {
            perform(&mut ends, at, action, ids.next().unwrap());
        }
        // From here on the network breaks nothing, and each end drains its queue before it redials.
        for end in &mut ends {
            end.dials = 0;
        }
        loop {
            while (0..2).any(|at| ends[at].handle_event(1 - at) || ends[at].detect_closed()) {}
            if ends.iter().all(|end| end.dialled.is_some()) {
                break;
            }
            (0..2).for_each(|from| dial(&mut ends, from, ids.next().unwrap()));
            prop_assert!(ends.iter().all(|end| end.dials <= 1), "the ends keep redialling: {ends:?}");
        }
        let (one, other) = (ends[0].pair(), ends[1].pair());
        prop_assert!(one.is_some(), "no session: {ends:?}");
        prop_assert_eq!(one, other.map(|(outbound, inbound)| (inbound, outbound)));
    }
}
