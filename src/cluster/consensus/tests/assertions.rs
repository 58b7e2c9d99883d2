//! A role that breaks a rule fails an assertion. No input can do that, so these tests call the
//! setters directly.

use ratelimit_core::types::{Epoch, Replicas, SlotConfig};

use super::harness::{epoch, node, slot};
use crate::consensus::context::RoleContext;
use crate::consensus::owner::OwnerRole;
use crate::consensus::slot_table::SlotTable;
use crate::consensus::{AcceptorState, ConsensusConfig};

/// Node 1 after a restart. It owns slot 0 at version 1.
fn restarted() -> RoleContext {
    let table = SlotTable::new(node(1), vec![Some(AcceptorState::bootstrap(node(1)))]);
    RoleContext::new(node(1), table, ConsensusConfig::default(), 1)
}

fn config(version: u64, epoch: Epoch) -> SlotConfig {
    SlotConfig {
        version,
        epoch,
        owner: epoch.node,
        replicas: Replicas::single(epoch.node),
    }
}

#[test]
#[should_panic(expected = "R3: a promise never goes back")]
fn a_snapshot_cannot_be_installed_below_a_promise() {
    let mut cx = restarted();
    cx.promise(slot(0), epoch(5, 2));
    cx.slots_mut().install_snapshot(slot(0), epoch(4, 3));
}

#[test]
#[should_panic(expected = "epochs rise with versions")]
fn a_newer_configuration_cannot_have_a_lower_epoch() {
    let mut cx = restarted();
    cx.learn(slot(0), config(2, epoch(5, 2)));
    cx.learn(slot(0), config(3, epoch(4, 3)));
}

#[test]
#[should_panic(expected = "R4: only a successor is accepted")]
fn a_configuration_cannot_be_accepted_under_a_ballot_below_its_epoch() {
    let base = config(1, epoch(1, 1));
    restarted().accept(slot(0), epoch(4, 2), base, config(2, epoch(5, 2)));
}

#[test]
#[should_panic(expected = "O5: only a ballot of this incarnation is served")]
fn an_epoch_cannot_be_resumed_after_a_restart() {
    OwnerRole::default().start_serving(&mut restarted(), slot(0), epoch(1, 1));
}

#[test]
#[should_panic(expected = "T8: only the chosen configuration is served")]
fn a_ballot_cannot_be_served_before_it_is_chosen() {
    let mut cx = restarted();
    let ballot = cx.ballots_mut().issue();
    cx.promise(slot(0), ballot);
    OwnerRole::default().start_serving(&mut cx, slot(0), ballot);
}
