//! WHO MAY DECIDE: the registers that say who owns each slot, and the one procedure seal, install,
//! accept that moves a slot, takes it back after a start, and takes it over from an owner that is silent.
//!
//! `step(now, event) -> effects`, and nothing else: no socket, disk, clock or thread. A slot's owner is
//! what a majority of its replicas has accepted; with one replica that is the owner alone, and the
//! procedure is a plain hand-off.
//!
//! - [`register`]: what a replica keeps of who owns a slot, what it decides by that, and its bytes.
//! - [`message`]: what nodes tell each other.
//! - [`event`]: what can happen to a node, and what it wants done.
//! - [`member`]: R3 and R4, as a replica.
//! - [`candidate`], [`attempt`], [`together`], [`spread`], [`interrupt`], [`coordinator`]: T1 to T9, for a
//!   slot, a batch, what keeps it together, its replicas, what comes between, and all batches.
//! - [`owner`]: O1, O4, O5: what is served in this life of the process.
//! - [`following`], [`becoming`], [`catch_up`]: R1 and R2, how a replica comes to have what its owner
//!   has.
//! - [`reconfigure`], [`takeover`]: when the replicas of a slot change, and when a silent owner's slots
//!   are taken over.
//! - [`rebalance`], [`gossip`], [`vouch`]: why a slot moves, how others hear of it, and what the
//!   operator's word does.
//! - [`ledger`], [`outbox`]: what all of these share, and what a step wants done.
//! - [`ownership`]: the one door, `step`; [`reconcile`]: what follows when a register has changed;
//!   [`at_rest`]: when there is nothing to look for.
//!
//! # The rules
//!
//! They were checked with a model before they were written as code, and the simulator must notice when
//! one is broken (`sim/mutations.rs`). Comments name them by letter and number. An *epoch*, or ballot, is
//! a counter above all that were seen, with the id of the node that made it. A *reign* is the time in which
//! a node owns a slot at one epoch; `n` numbers the slot's commits in it.
//!
//! The owner:
//! - **O1** grants only at an epoch that it serves in this life of its process, with nothing higher promised.
//! - **O2** sends each commit to the replicas. It may leave before it is written here, because of O5.
//! - **O3** answers a grant when a majority of the replicas, itself among them, has the commit.
//! - **O4** stops granting once a higher epoch is promised. Denials wait for nothing.
//! - **O5** never serves from the memory of an earlier life: after a start it runs the procedure.
//!
//! A replica:
//! - **R1** takes in a commit only if it is the very next one of the reign that its state is of.
//! - **R2** replaces its state by a whole one that is further, never merges, and only if nothing higher is
//!   promised.
//! - **R3** seals: it promises a ballot above all before, syncs that, and only then says what it holds.
//! - **R4** accepts a configuration if nothing higher is promised and nothing newer chosen; it syncs that,
//!   then says so.
//! - **R5** counts for nothing once its state may lack something, until it is copied anew in this life. Only
//!   one that was cut short by a loss of power still counts in the last resort (T5).
//! - **R6** believes a message only on the connection, between one life of each end, that it was sent on.
//! - **R7** is another node after its disk was wiped.
//! - **R8** may drop the state of a slot that it is no replica of any more, never the register.
//!
//! The procedure, by which a node takes a slot with a new ballot:
//! - **T1** It promises the ballot itself, and has the replicas of the newest chosen configuration, the
//!   *base*, seal.
//! - **T2** It waits for a majority of them.
//! - **T3** If one knows a newer chosen configuration, that is the base.
//! - **T4** What one has accepted on top of the base may be chosen: it is finished first, unchanged.
//! - **T5** Of a majority of complete states the one of the highest `(epoch, n)` is taken, whole, with the
//!   highest clock of that epoch. If all have answered and no majority is complete, those that were cut short
//!   count too; if these are no majority either, the slot starts empty, and its keys are denied for a window.
//! - **T6** A majority of the new replicas has that state; if the set stays the same, the new owner is
//!   enough.
//! - **T7** A majority of the *old* replicas accepts the new configuration: now it is chosen.
//! - **T8** Only then is the slot served, if nothing higher was promised meanwhile.
//! - **T9** A refusal for a higher promise ends the attempt. Nothing need be undone.
#![warn(clippy::wildcard_enum_match_arm)]

mod acceptor;
mod adoption;
mod anti_entropy;
mod at_rest;
mod catch_up;
mod config;
pub(crate) mod event;
mod failure_detector;
mod following;
mod force_recovery;
mod ignored;
mod interrupt;
mod machine;
pub(crate) mod message;
mod outbox;
mod owner;
mod proposal;
mod proposer;
mod rebalancer;
#[expect(
    clippy::module_inception,
    reason = "the struct that the room is named after is in the file named after it"
)]
mod reconcile;
mod reconfigure;
mod round;
mod slot_table;
mod spread;
pub(crate) mod state;
mod together;

#[cfg(test)]
mod tests;

pub(crate) use config::ConsensusConfig;
pub(crate) use ignored::{IgnoreReason, IgnoredCounts};
pub(crate) use machine::Consensus;
#[cfg(test)]
pub(crate) use machine::SlotRole;
pub(crate) use proposer::MoveStage;
#[allow(unused_imports, reason = "callers still use the submodule paths")]
pub(crate) use {
    event::{CaughtUpSlot, ConsensusEffect, ConsensusEvent, DataSource, SlotInstall, TaskId},
    message::{ConsensusMessage, Proposal, SlotPromise, SlotRejection},
    proposer::MoveProgress,
    state::{AcceptorState, Completeness},
};
