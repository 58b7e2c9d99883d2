//! Two sessions, one at each end, whose connections are dialled and lost while each end hears of it in
//! its own time.

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;

use proptest::collection::vec;
use proptest::prelude::*;
use tokio::sync::mpsc;

use super::{ControlSession, Disconnect, Outgoing};
use crate::cluster::gossip::identity::{Address, MemberId};
use crate::types::{BootCounter, NodeId};

/// A connection: its number, and whether it was ended.
#[derive(Debug, Clone)]
struct Line(u64, Rc<Cell<bool>>);

impl Disconnect for Line {
    fn hang_up(&self) {
        self.1.set(true);
    }
}

/// What waits for the control thread of one end.
#[derive(Debug)]
enum News {
    Reached(Line),
    Visited(Line),
    Lost(u64),
    Left(u64),
}

/// What may happen to an end, at any time.
#[derive(Debug, Clone, Copy)]
enum Turn {
    /// It dials, unless it has a connection that it does not know to be lost.
    Dial,
    /// It takes in what came first.
    Take,
    /// It notices which connections are gone.
    Notice,
    /// The network ends the connection that it has dialled.
    Break,
}

#[derive(Debug, Default)]
struct End {
    session: ControlSession<Line>,
    news: VecDeque<News>,
    /// What it has dialled, and what the other end has, as long as it does not know it to be lost.
    dialled: Option<Line>,
    let_in: Vec<Line>,
    dials: u32,
}

fn identity(end: usize) -> MemberId {
    let node = NodeId(u128::try_from(end).unwrap());
    MemberId::new(node, Address::new("a:1").unwrap(), BootCounter(1))
}

impl End {
    /// Takes in what came first; false if nothing did.
    fn take(&mut self, other: usize) -> bool {
        let turns = &mut Vec::new();
        let Some(news) = self.news.pop_front() else {
            return false;
        };
        match news {
            News::Reached(line) => {
                let (queue, _) = mpsc::channel(1);
                let outgoing = Outgoing::new(line.0, identity(other), line, queue);
                self.session.on_outbound_connected(outgoing, turns);
            }
            News::Visited(line) => {
                let visitor = (line.0, identity(other), line);
                self.session.on_inbound_connected(visitor, turns);
            }
            News::Lost(number) => self.session.on_outbound_closed(number, turns),
            News::Left(number) => self.session.on_inbound_closed(number, turns),
        }
        true
    }

    /// Notices what is gone; false if nothing is.
    fn notice(&mut self) -> bool {
        let before = self.news.len();
        if let Some(gone) = self.dialled.take_if(|it| it.1.get()) {
            self.news.push_back(News::Lost(gone.0));
        }
        let news = &mut self.news;
        self.let_in.retain(|it| {
            if it.1.get() {
                news.push_back(News::Left(it.0));
            }
            !it.1.get()
        });
        news.len() > before
    }

    /// The connections of its session: its own, and the other end's.
    fn pair(&self) -> Option<(u64, u64)> {
        let session = Some(&self.session).filter(|it| it.is_established())?;
        let (outgoing, incoming) = (session.outgoing.as_ref()?, session.incoming.as_ref()?);
        Some((outgoing.number, incoming.number))
    }
}

fn dial(ends: &mut [End; 2], from: usize, number: u64) {
    if ends[from].dialled.is_some() {
        return;
    }
    let line = Line(number, Rc::default());
    ends[from].dials += 1;
    ends[from].dialled = Some(line.clone());
    ends[from].news.push_back(News::Reached(line.clone()));
    ends[1 - from].let_in.push(line.clone());
    ends[1 - from].news.push_back(News::Visited(line));
}

fn happen(ends: &mut [End; 2], at: usize, turn: Turn, number: u64) {
    match turn {
        Turn::Dial => dial(ends, at, number),
        Turn::Take => drop(ends[at].take(1 - at)),
        Turn::Notice => drop(ends[at].notice()),
        Turn::Break => ends[at].dialled.iter().for_each(Disconnect::hang_up),
    }
}

fn turn() -> impl Strategy<Value = (usize, Turn)> {
    let turns = [
        Turn::Dial,
        Turn::Take,
        Turn::Take,
        Turn::Notice,
        Turn::Break,
    ];
    (0..2_usize, prop::sample::select(turns.to_vec()))
}

proptest! {
    #[test]
    fn both_ends_come_to_the_same_session_whatever_was_lost(before in vec(turn(), 0..80)) {
        let mut ends = [End::default(), End::default()];
        let mut numbers = 1..;
        for (at, turn) in before {
            happen(&mut ends, at, turn, numbers.next().unwrap());
        }
        // From here on nothing is lost but by the ends themselves, and who dials anew has waited for
        // what was on its way.
        for end in &mut ends {
            end.dials = 0;
        }
        loop {
            while (0..2).any(|at| ends[at].take(1 - at) || ends[at].notice()) {}
            if ends.iter().all(|it| it.dialled.is_some()) {
                break;
            }
            (0..2).for_each(|from| dial(&mut ends, from, numbers.next().unwrap()));
            prop_assert!(ends.iter().all(|it| it.dials <= 1), "they go on dialling: {ends:?}");
        }
        let (one, other) = (ends[0].pair(), ends[1].pair());
        prop_assert!(one.is_some(), "no session: {ends:?}");
        prop_assert_eq!(one, other.map(|(outgoing, incoming)| (incoming, outgoing)));
    }
}
