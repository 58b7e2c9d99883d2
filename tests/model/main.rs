//! WHAT STILL COUNTS AFTER A LOSS OF POWER: a small model of one slot on three nodes, in which every order
//! of events is tried. It is about T5 of `src/ownership/mod.rs`, and about the rules that T5 relies on.
//!
//! - Epoch 0 is served at the start. Any replica may try to take the slot over, several at the same time.
//! - A message may be late, lost or out of order: each disk takes in what its owner has committed at any time
//!   later, or never. That holds for the owner's own disk too.
//! - A grant counts as acknowledged once a majority has it on disk, whoever lives to hear of it.
//! - A process that is killed loses nothing on disk. To the others it is one that does no more, so there is
//!   no event for it.
//! - The power fails at one node or, as one event, at all.
//! - A grant is a bit, and a slot that denies all keys has every bit.
//!
//! Left out are other numbers of replicas, changes of the replicas, refunds, clocks, damaged registers, and
//! nodes that an operator has removed. The simulator has most of these, but tries only some orders.
#![expect(clippy::unwrap_used, reason = "a failed step fails the test")]

mod faults;
mod rules;
mod search;
mod world;

use search::{Invariant, search};
use world::{Mutation, World};

/// Of takeovers, grants, losses of power and damages: as the environment says, or all that it takes to notice
/// the mutations.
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
    let given: Vec<u8> = given.split(',').map(|it| it.parse().unwrap()).collect();
    vec![given.try_into().unwrap()]
}

#[test]
fn every_order_of_events_keeps_the_invariants() {
    for bounds in bounds() {
        let worlds = search(World::new(bounds, None), &Invariant::ALL).unwrap();
        println!("{bounds:?}: {worlds} worlds");
    }
}

/// Each by the invariant that the protection is there for: what else breaks does not show that this one is
/// judged.
#[test]
fn each_mutation_is_noticed() {
    use Invariant::{OneChoice, SyncedGrantsStay, WrittenGrantsStay};
    for (mutation, bounds, invariant) in [
        (Mutation::InstallTorn, [1, 1, 3, 0], WrittenGrantsStay),
        (Mutation::TruncatedFollows, [1, 2, 1, 0], WrittenGrantsStay),
        (Mutation::AcceptedIgnored, [2, 0, 0, 0], OneChoice),
        (Mutation::HighestNumberWins, [2, 1, 0, 0], WrittenGrantsStay),
        (Mutation::TruncatedTrusted, [1, 1, 1, 0], WrittenGrantsStay),
        (Mutation::DamagedTrusted, [1, 1, 0, 2], SyncedGrantsStay),
        (Mutation::FetchUnchecked, [1, 1, 1, 0], SyncedGrantsStay),
    ] {
        let found = search(World::new(bounds, Some(mutation)), &[invariant]);
        println!("{mutation:?}: {found:?}");
        assert!(found.is_err(), "{mutation:?} breaks nothing");
    }
}
