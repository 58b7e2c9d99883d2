//! An exhaustive model check of one slot on three replicas. It verifies which data a proposer may
//! use after a power loss (rule T5 in `src/cluster/consensus/mod.rs`), and the rules that T5 relies
//! on.
//!
//! - Epoch 0 is being served initially. Any replica may attempt a failover, several concurrently.
//! - Messages may be delayed, lost or reordered: each disk, including the owner's, applies a commit
//!   at any later time, or never.
//! - A grant counts as acknowledged once a quorum has it on disk, even if no live node knows that.
//! - A killed process loses nothing on disk and simply takes no more steps, so it needs no event.
//! - The power fails on one node, or on all at once.
//! - A grant is one bit. A quarantined slot has all bits set.
//!
//! Not modelled: other replica counts, replica set changes, refunds, clocks, damaged acceptor state
//! and removed nodes. The simulator covers most of these, but only samples the possible orders.
#![expect(clippy::unwrap_used, reason = "a failed step fails the test")]

mod faults;
mod rules;
mod search;
mod world;

use search::{Invariant, search};
use world::{Mutation, World};

/// Bounds as `[failovers, grants, power losses, damages]`: from the environment, or else just
/// enough to detect every mutation.
fn bounds() -> Vec<[u8; 4]> {
    let Ok(given) = std::env::var("RATELIMIT_MODEL_BOUNDS") else {
        return vec![
            [1, 1, 3, 0],
            [1, 2, 1, 0],
            [2, 1, 0, 0],
            [1, 1, 0, 2],
            [1, 1, 1, 1],
        ];
    };
    let given: Vec<u8> = given
        .split(',')
        .map(|bound| bound.parse().unwrap())
        .collect();
    vec![given.try_into().unwrap()]
}

#[test]
fn the_invariants_hold_in_every_reachable_state() {
    for bounds in bounds() {
        let worlds = search(World::new(bounds, None), &Invariant::ALL).unwrap();
        println!("{bounds:?}: {worlds} states");
    }
}

/// Each mutation must break the specific invariant that its safeguard protects, which proves that
/// this invariant is checked.
#[test]
fn every_mutation_is_detected() {
    use Invariant::{OneConfigPerVersion, SyncedGrantsSurvive, WrittenGrantsSurvive};
    for (mutation, bounds, invariant) in [
        (Mutation::InstallTorn, [1, 1, 3, 0], WrittenGrantsSurvive),
        (
            Mutation::TruncatedFollows,
            [1, 2, 1, 0],
            WrittenGrantsSurvive,
        ),
        (Mutation::AcceptedIgnored, [2, 0, 0, 0], OneConfigPerVersion),
        (
            Mutation::HighestIndexWins,
            [2, 1, 0, 0],
            WrittenGrantsSurvive,
        ),
        (
            Mutation::TruncatedTrusted,
            [1, 1, 1, 0],
            WrittenGrantsSurvive,
        ),
        (Mutation::DamagedTrusted, [1, 1, 0, 2], SyncedGrantsSurvive),
        (Mutation::FetchUnchecked, [1, 1, 1, 0], SyncedGrantsSurvive),
    ] {
        let found = search(World::new(bounds, Some(mutation)), &[invariant]);
        println!("{mutation:?}: {found:?}");
        assert!(found.is_err(), "{mutation:?} was not detected");
    }
}
