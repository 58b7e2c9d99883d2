//! Goes through all that can come about, nearest first, and judges each world.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::iter;

use super::rules::Event;
use super::world::{Completeness, EPOCHS, Grants, Replica, Tenure, World, grants};

/// What the rules are there for; the numbers are those of `src/sim/invariants`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Invariant {
    /// I2 with the durability `fsync`: a reign begins with all grants that a majority had synced.
    SyncedGrantsStay,
    /// I2 with the durability `process`: and with those that it had written, unless no disk has them now.
    WrittenGrantsStay,
    /// I4: one configuration is chosen per version.
    OneChoice,
    /// I5: the contents of a position are unique.
    OneContent,
}

impl Invariant {
    pub(super) const ALL: [Self; 4] = [
        Self::SyncedGrantsStay,
        Self::WrittenGrantsStay,
        Self::OneChoice,
        Self::OneContent,
    ];

    fn is_broken(self, world: &World) -> bool {
        match self {
            Self::SyncedGrantsStay => is_any_missing(world, |it| it.ever_synced, 0),
            Self::WrittenGrantsStay => is_any_missing(world, |it| it.ever_written, world.lost),
            Self::OneChoice => world.chose_twice,
            Self::OneContent => world.replicas.iter().any(|it| {
                let at = it.state.at;
                let contents = world.epoch(at.epoch).installed | grants(at.epoch, 0..at.n);
                it.completeness != Completeness::Damaged && it.state.grants != contents
            }),
        }
    }
}

/// Whether a reign began without a grant of an earlier one that a majority `had`.
fn is_any_missing(world: &World, had: fn(&Replica) -> [u8; EPOCHS], excused: Grants) -> bool {
    (0..=world.budget.failovers).any(|epoch| {
        let place = usize::from(epoch);
        let mut commits = world.replicas.map(|it| had(&it)[place]);
        commits.sort_unstable();
        let of_majority = grants(epoch, 0..commits[1]) & !excused;
        let mut later = world.epochs[place + 1..].iter();
        later.any(|it| it.tenure == Tenure::Started && of_majority & !it.installed != 0)
    })
}

/// Returns how many worlds there are, or the shortest way to one that breaks an invariant.
pub(super) fn search(
    start: World,
    invariants: &[Invariant],
) -> Result<usize, (Invariant, Vec<Event>)> {
    // By fingerprint: from which world each was reached, the first one from itself. The worlds themselves
    // would take ten times the memory.
    let mut before = HashMap::from([(start.fingerprint(), start.fingerprint())]);
    let mut open = VecDeque::from([start]);
    while let Some(world) = open.pop_front() {
        let from = world.fingerprint();
        for (_, next) in world.next() {
            let fingerprint = next.fingerprint();
            let Entry::Vacant(entry) = before.entry(fingerprint) else {
                continue;
            };
            entry.insert(from);
            if let Some(broken) = invariants.iter().find(|it| it.is_broken(&next)) {
                let step_back = |it: &u64| Some(before[it]).filter(|before| before != it);
                let way: Vec<u64> = iter::successors(Some(fingerprint), step_back).collect();
                return Err((*broken, retrace(start, &way)));
            }
            open.push_back(next);
        }
    }
    Ok(before.len())
}

/// The events of a way that is given from its end.
fn retrace(start: World, way: &[u64]) -> Vec<Event> {
    let mut world = start;
    let mut events = Vec::new();
    for fingerprint in way.iter().rev().skip(1) {
        let mut next = world.next().into_iter();
        let step = next.find(|it| it.1.fingerprint() == *fingerprint);
        let (event, after) = step.unwrap();
        events.push(event);
        world = after;
    }
    events
}
