//! An exhaustive model check of one slot on three replicas. It verifies which data a proposer may
//! use after a power loss (rule T5 in `src/cluster/consensus/mod.rs`), and the rules that T5 relies
//! on.
//!
//! - Epoch 0 is being served initially. Any replica may attempt a failover, several concurrently.
//! - Messages may be delayed, lost or reordered: each disk, including the owner's, applies a commit
//!   at any later time, or never.
//! - A grant counts as acknowledged once a quorum has it on disk, even if no live node knows that.
//! - A forwarder may release a grant that the owner has decided provisionally (O3).
//! - A killed process loses nothing on disk and simply takes no more steps, so it needs no event.
//! - The power fails on one node, or on all at once.
//! - A grant is one bit. A quarantined slot has all bits set.
//!
//! Not modelled: other replica counts, replica set changes, refunds, clocks, damaged acceptor state
//! and removed nodes. The simulator covers most of these, but only samples the possible orders.

mod faults;
mod forwarding;
mod rules;
mod search;
mod world;

use search::{Invariant, search};
use world::{Budget, Mutation, World};

// These budgets are just large enough to detect every mutation.
const THREE_POWER_LOSSES: Budget = Budget {
    failovers: 1,
    grants: 1,
    power_losses: 3,
    damages: 0,
    provisional: false,
};
const TWO_GRANTS: Budget = Budget {
    failovers: 1,
    grants: 2,
    power_losses: 1,
    damages: 0,
    provisional: false,
};
const TWO_FAILOVERS: Budget = Budget {
    failovers: 2,
    grants: 1,
    power_losses: 0,
    damages: 0,
    provisional: false,
};
const TWO_DAMAGED_DISKS: Budget = Budget {
    failovers: 1,
    grants: 1,
    power_losses: 0,
    damages: 2,
    provisional: false,
};
const ONE_OF_EACH_EVENT: Budget = Budget {
    failovers: 1,
    grants: 1,
    power_losses: 1,
    damages: 1,
    provisional: false,
};
const FORWARDED_GRANT: Budget = Budget {
    provisional: true,
    ..ONE_OF_EACH_EVENT
};

fn assert_invariants_hold(budget: Budget) {
    search(World::new(budget, None), &Invariant::ALL).unwrap();
}

/// A mutation must break the specific invariant that its safeguard protects, which proves that
/// this invariant is checked.
fn assert_breaks(mutation: Mutation, invariant: Invariant, budget: Budget) {
    let found = search(World::new(budget, Some(mutation)), &[invariant]);
    assert!(found.is_err(), "{mutation:?} was not detected");
}

#[test]
#[ignore = "takes long (tools/test --slow model)"]
fn the_invariants_hold_with_three_power_losses() {
    assert_invariants_hold(THREE_POWER_LOSSES);
}

#[test]
#[ignore = "takes long (tools/test --slow model)"]
fn the_invariants_hold_with_two_grants() {
    assert_invariants_hold(TWO_GRANTS);
}

#[test]
#[ignore = "takes long (tools/test --slow model)"]
fn the_invariants_hold_with_two_failovers() {
    assert_invariants_hold(TWO_FAILOVERS);
}

#[test]
#[ignore = "takes long (tools/test --slow model)"]
fn the_invariants_hold_with_two_damaged_disks() {
    assert_invariants_hold(TWO_DAMAGED_DISKS);
}

#[test]
#[ignore = "takes long (tools/test --slow model)"]
fn the_invariants_hold_with_one_of_each_event() {
    assert_invariants_hold(ONE_OF_EACH_EVENT);
}

#[test]
#[ignore = "takes long (tools/test --slow model)"]
fn the_invariants_hold_with_a_provisional_decision() {
    assert_invariants_hold(FORWARDED_GRANT);
}

#[test]
#[ignore = "needs 1.6 GB of memory (tools/test --slow model)"]
fn the_invariants_hold_with_large_bounds() {
    let text = std::env::var("RATELIMIT_MODEL_BOUNDS").unwrap_or_else(|_| "2,1,1,1".to_owned());
    let bounds: Vec<u8> = text
        .split(',')
        .map(|bound| bound.parse().unwrap())
        .collect();
    let [failovers, grants, power_losses, damages] = bounds.try_into().unwrap();
    assert_invariants_hold(Budget {
        failovers,
        grants,
        power_losses,
        damages,
        provisional: false,
    });
}

#[test]
#[ignore = "needs 1.6 GB of memory (tools/test --slow model)"]
fn the_invariants_hold_with_a_provisional_decision_and_two_failovers() {
    assert_invariants_hold(Budget {
        power_losses: 1,
        provisional: true,
        ..TWO_FAILOVERS
    });
}

#[test]
#[ignore = "takes long (tools/test --slow model)"]
fn a_torn_install_loses_a_grant() {
    assert_breaks(
        Mutation::InstallTorn,
        Invariant::WrittenGrantsSurvive,
        THREE_POWER_LOSSES,
    );
}

#[test]
#[ignore = "takes long (tools/test --slow model)"]
fn a_truncated_replica_that_follows_loses_a_grant() {
    assert_breaks(
        Mutation::TruncatedFollows,
        Invariant::WrittenGrantsSurvive,
        TWO_GRANTS,
    );
}

#[test]
#[ignore = "takes long (tools/test --slow model)"]
fn ignoring_accepted_proposals_chooses_twice() {
    assert_breaks(
        Mutation::AcceptedIgnored,
        Invariant::OneConfigPerVersion,
        Budget {
            grants: 0,
            ..TWO_FAILOVERS
        },
    );
}

#[test]
#[ignore = "takes long (tools/test --slow model)"]
fn comparing_positions_without_epochs_loses_a_grant() {
    assert_breaks(
        Mutation::HighestIndexWins,
        Invariant::WrittenGrantsSurvive,
        TWO_FAILOVERS,
    );
}

#[test]
#[ignore = "takes long (tools/test --slow model)"]
fn trusting_truncated_data_loses_a_grant() {
    assert_breaks(
        Mutation::TruncatedTrusted,
        Invariant::WrittenGrantsSurvive,
        Budget {
            damages: 0,
            ..ONE_OF_EACH_EVENT
        },
    );
}

#[test]
#[ignore = "takes long (tools/test --slow model)"]
fn trusting_damaged_data_loses_a_grant() {
    assert_breaks(
        Mutation::DamagedTrusted,
        Invariant::SyncedGrantsSurvive,
        TWO_DAMAGED_DISKS,
    );
}

#[test]
#[ignore = "takes long (tools/test --slow model)"]
fn an_unchecked_fetch_loses_a_grant() {
    assert_breaks(
        Mutation::FetchUnchecked,
        Invariant::SyncedGrantsSurvive,
        Budget {
            damages: 0,
            ..ONE_OF_EACH_EVENT
        },
    );
}

#[test]
#[ignore = "takes long (tools/test --slow model)"]
fn every_condition_of_a_release_is_needed() {
    for mutation in [
        Mutation::ProvisionalBeforeStored,
        Mutation::ReleaseBeforeStored,
        Mutation::ReleaseBeforeSynced,
        Mutation::ReleaseRefused,
        Mutation::LearnerReleases,
    ] {
        assert_breaks(mutation, Invariant::ReleasedGrantsSurvive, FORWARDED_GRANT);
    }
}
