//! Breadth-first search of the state space.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::iter;

use super::rules::Event;
use super::world::{
    Completeness, EPOCHS, Grants, Level, Provisional, Replica, Tenure, World, grants,
};

/// The safety properties. The numbers match `src/sim/invariants`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Invariant {
    /// I2 with `fsync` durability: an epoch starts with every grant that a quorum has synced.
    SyncedGrantsSurvive,
    /// I2 with `process` durability: it also starts with every grant that a quorum has written,
    /// unless no disk has it any more.
    WrittenGrantsSurvive,
    /// I2 for a grant that a forwarder has released, whatever the disks had at the time.
    ReleasedGrantsSurvive,
    /// I4: one configuration is chosen per version.
    OneConfigPerVersion,
    /// I5: the contents of a position are unique.
    OneContentPerPosition,
}

impl Invariant {
    pub(super) const ALL: [Self; 5] = [
        Self::SyncedGrantsSurvive,
        Self::WrittenGrantsSurvive,
        Self::ReleasedGrantsSurvive,
        Self::OneConfigPerVersion,
        Self::OneContentPerPosition,
    ];

    fn is_broken(self, world: &World) -> bool {
        match self {
            Self::SyncedGrantsSurvive => is_any_missing(world, |replica| replica.ever_synced, 0),
            Self::WrittenGrantsSurvive => {
                is_any_missing(world, |replica| replica.ever_written, world.lost)
            }
            Self::ReleasedGrantsSurvive => world.released.is_some_and(|released| {
                let Provisional { commit, level } = released;
                let excused = match level {
                    Level::Appended => world.lost,
                    Level::Synced => 0,
                };
                let released = grants(commit.epoch, 0..commit.index) & !excused;
                is_missing_later(world, commit.epoch, released)
            }),
            Self::OneConfigPerVersion => world.chose_twice,
            Self::OneContentPerPosition => world.replicas.iter().any(|replica| {
                let at = replica.state.at;
                let contents = world.epoch(at.epoch).installed | grants(at.epoch, 0..at.index);
                replica.completeness != Completeness::Damaged && replica.state.grants != contents
            }),
        }
    }
}

/// Whether an epoch started without a grant that a quorum had in an earlier epoch.
fn is_any_missing(
    world: &World,
    commits_of: fn(&Replica) -> [u8; EPOCHS],
    excused: Grants,
) -> bool {
    (0..=world.budget.failovers).any(|epoch| {
        let index = usize::from(epoch);
        let mut commits = world.replicas.map(|replica| commits_of(&replica)[index]);
        commits.sort_unstable();
        // Two of three replicas have at least the median number of commits.
        let on_quorum = grants(epoch, 0..commits[1]) & !excused;
        is_missing_later(world, epoch, on_quorum)
    })
}

/// Whether an epoch after `epoch` started without one of `grants`.
fn is_missing_later(world: &World, epoch: u8, grants: Grants) -> bool {
    world.epochs[usize::from(epoch) + 1..]
        .iter()
        .filter(|later| later.tenure == Tenure::Started)
        .any(|later| grants & !later.installed != 0)
}

/// Visits every reachable state. Fails with the shortest trace that breaks an invariant.
pub(super) fn search(
    start: World,
    invariants: &[Invariant],
) -> Result<(), (Invariant, Vec<Event>)> {
    // Maps each state to its predecessor, and the initial state to itself. Storing full states
    // instead of fingerprints would take ten times the memory.
    let mut parents = HashMap::from([(start.fingerprint(), start.fingerprint())]);
    let mut frontier = VecDeque::from([start]);
    while let Some(world) = frontier.pop_front() {
        let from = world.fingerprint();
        for (_, next) in world.next() {
            let fingerprint = next.fingerprint();
            let Entry::Vacant(entry) = parents.entry(fingerprint) else {
                continue;
            };
            entry.insert(from);

            if let Some(broken) = invariants
                .iter()
                .find(|invariant| invariant.is_broken(&next))
            {
                let step_back = |state: &u64| Some(parents[state]).filter(|parent| parent != state);
                let path: Vec<u64> = iter::successors(Some(fingerprint), step_back).collect();
                return Err((*broken, retrace(start, &path)));
            }
            frontier.push_back(next);
        }
    }
    Ok(())
}

/// Reconstructs the events of a path of fingerprints, given in reverse order.
fn retrace(start: World, path: &[u64]) -> Vec<Event> {
    let mut world = start;
    let mut events = Vec::new();
    for fingerprint in path.iter().rev().skip(1) {
        let (event, after) = world
            .next()
            .into_iter()
            .find(|(_, state)| state.fingerprint() == *fingerprint)
            .unwrap();
        events.push(event);
        world = after;
    }
    events
}
