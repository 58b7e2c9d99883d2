//! Slot ownership, decided by one Paxos instance per slot and configuration version.
//!
//! A slot's configuration is `{version, epoch, owner, replicas}`. Version `v + 1` is chosen by
//! single-decree Paxos, with the replicas of version `v` as acceptors. One *reconfiguration*
//! (prepare, install, accept) implements hand-off, failover, re-election after a restart and
//! changes of the replica set. With one replica the owner alone is the quorum, and reconfiguration
//! is a plain hand-off. Counts do not pass through Paxos: the owner ships them to the other
//! replicas by primary-backup replication ([`crate::replication`]).
//!
//! ```text
//! proposer                                       acceptors (the old replicas)
//!    | ---- Prepare(ballot) ---------------------> | stop granting, sync the promise
//!    | <--- Promise(accepted, data position) ----- |
//!    | get the newest data, install it at (ballot, 0)
//!    | ---- Accept(ballot, new configuration) ---> | sync
//!    | <--- Accepted ----------------------------- |
//!    | a quorum has accepted: the configuration is chosen, and the proposer serves
//! ```
//!
//! Before a planned move, the proposer follows the owner as a replica or *learner*. Getting the
//! newest data then only means replaying the owner's last commits. The proposer does not
//! acknowledge those.
//!
//! The module is sans-IO. [`Consensus::step`] takes the time and a [`ConsensusEvent`] and returns
//! [`ConsensusEffect`]s, which the controller executes.
//!
//! **A slot is served only once its configuration is chosen.** This is enforced by
//! [`proposal::SlotProposal::conclude_if_chosen`], and checked again by
//! [`outbox::Outbox::serve_effect`] when the step ends.
//!
//! | file | role |
//! |---|---|
//! | [`machine`] | [`Consensus`]: dispatches events to the roles below |
//! | [`acceptor`], [`state`] | replies to `Prepare` and `Accept`; the durable [`AcceptorState`] |
//! | [`proposal`], [`proposer`] | the proposer's rules for one slot; batching slots into rounds |
//! | [`owner`] | which slots are served, stepping down, re-election |
//! | [`follower`] | how a replica gets the owner's data: catch-up and epoch adoption |
//! | [`failure_detector`] | pre-vote and failover |
//! | [`rebalancer`], [`replica_set`] | which hand-offs and replica set changes to start |
//! | [`pacer`] | how fast to make those moves |
//! | [`anti_entropy`] | spreads chosen configurations to all nodes |
//! | [`contradictions`] | where peers know other configurations, for `ratelimitctl status` |
//! | [`force_recovery`] | unsafe recovery after a quorum is lost for good |
//! | [`context`] | passes the parts below to the roles |
//! | [`slot_table`], [`outbox`] | every slot's state and target; the effects of the current step |
//! | [`peers`] | which nodes are connected, and whether they are a quorum |
//! | [`ranking`] | which nodes are healthy, and which stand in for the others; the controller supplies it |
//! | [`ballots`] | the ballot counter |
//! | [`timers`], [`reply_timer`] | the time, how long to wait for replies, and jitter |
//!
//! # Rules
//!
//! An *epoch* (or *ballot*, until it is chosen) is a pair `(counter, node id)` and is never reused.
//! A *position* `(epoch, index)` counts a slot's commits within an epoch. An *incarnation* is one
//! run of a node's process. Timeouts affect liveness only.
//!
//! Only some of the rules are model-checked. `tests/model` checks O3, T5 and the rules that they
//! rely on, in every order of a few failovers, power losses and damaged disks, for one slot on
//! three fixed replicas. It is a model of the rules, and does not run this code. It omits changes
//! of the replica set, refunds, clocks and forced recovery, which only the simulator samples.
//!
//! The rules are also asserted where the state changes, chiefly by `AcceptorState::assert_follows`
//! and `OwnerRole::assert_may_serve`. An assertion must be out of reach of anything that a peer, a
//! disk or an operator can do, so validate such input before it changes the state.
//!
//! Change a rule only with a model that shows the change to be safe. Comments cite the rules by
//! their codes. The states of a slot and of a replica are defined in
//! `src/docs/internals/consensus.md`.
//!
//! Owner:
//! - **O1** It grants only at an epoch that it started to serve in this incarnation, and only while
//!   it has promised no higher ballot.
//!   Enforced by `OwnerRole::start_serving` and `ConsensusDriver::serve`.
//! - **O2** It sends each commit to the replicas, possibly before its own write has finished. O5
//!   makes this safe.
//!   Enforced by `LogShipper::ship`.
//! - **O3** A grant is released once a quorum, including the owner, has its commit. After storing
//!   the commit, the owner may send a *provisional decision* to an in-sync replica that forwarded
//!   the check. That replica releases it once it has stored the commit too, before any higher
//!   promise.
//!   Enforced by `QuorumTracker::status`, `QuorumTracker::position_needed_from` and
//!   `StoredCommitIndex::sync_target`.
//! - **O4** It stops granting as soon as it promises a higher ballot. A denial needs no commit of
//!   its own: a new owner has all acknowledged counts, and would deny the key too.
//!   Enforced by `OwnerRole::step_down_if_superseded` and `ConsensusDriver::freeze`.
//! - **O5** After a restart it never resumes an old epoch: it reconfigures all of its slots.
//!   Enforced by `Consensus::on_start`.
//!
//! Replica and acceptor:
//! - **R1** It applies a commit only if it is the next one in the epoch of its data.
//!   Enforced by `CommitSequencer::on_group` and `CommitSequencer::follow`. The engine's table
//!   checks the position of each commit as it applies it. Commits from the owner's backlog also
//!   need `FollowerRole::awaits` and `ConsensusDriver::complete_position`.
//! - **R2** It installs a snapshot only if that is ahead of its data and it has promised no higher
//!   ballot. A snapshot replaces the data and is never merged.
//!   Enforced by `FollowerRole::install_snapshots` and `FollowerRole::may_install`.
//! - **R3** On `Prepare` with a ballot above its promise, it syncs the new promise and only then
//!   replies with `Promise`.
//!   Enforced by `AcceptorState::promise` and `Acceptor::flush_replies`.
//! - **R4** On `Accept`, unless it has promised a higher ballot or knows a newer chosen
//!   configuration, it syncs the proposal and only then replies with `Accepted`.
//!   Enforced by `AcceptorState::accept` and `Acceptor::flush_replies`.
//! - **R5** If it may have lost data, it still promises and accepts, but its data does not count
//!   until it installs a snapshot that it requested in this incarnation. Data that was only
//!   truncated by a power loss counts as a last resort (T5).
//!   Enforced by `startup::record_data_loss` and `Consensus::on_damaged`.
//! - **R6** A message belongs to one connection between two incarnations and never outlives it.
//!   Enforced by `Consensus::on_disconnected` and `InboundStreams::register`.
//! - **R7** A node whose disk was wiped, damaged or restored gets a new id. A restarted node takes
//!   no part until its peers have checked its [generation](crate::gossip::generations). Enforced by
//!   `startup::join_cluster`, `PeerVerifier::admit` and `PeerVerifier::wait_until_checked`.
//! - **R8** A node that is no longer a replica may delete the slot's data, but never its acceptor
//!   state.
//!   Enforced by `Consensus::write_tombstone_if_obsolete`.
//!
//! Proposer:
//! - **T1** It takes the newest chosen configuration as the *base*, promises its new ballot itself,
//!   and then sends `Prepare` to the base's replicas.
//!   Enforced by `Proposer::start` and `SlotProposal::send_prepares`.
//! - **T2** It waits for promises from a quorum of them.
//!   Enforced by `proposal::evaluate_promises`.
//! - **T3** If a promise reports a newer chosen configuration, that becomes the base.
//!   Enforced by `SlotProposal::rebase`.
//! - **T4** If a promise reports an accepted configuration of the next version, that one may
//!   already be chosen. The proposer first completes the one with the highest ballot, unchanged.
//!   Enforced by `proposal::evaluate_promises`.
//! - **T5** From a quorum of replicas with complete data, it takes the data with the highest
//!   position, and the highest slot clock of that epoch. If all have replied and no quorum is
//!   complete, truncated data counts too, and the limits that were not synced are quarantined.
//!   Failing that, the whole slot is quarantined, and starts from the usable data with the highest
//!   position, or else from what the proposer can read of its own.
//!   Enforced by `proposal::evaluate_promises` and `SlotProposal::recover_from_loss`.
//! - **T6** It installs that data at a quorum of the new replicas. If the replica set does not
//!   change, installing it locally is enough.
//!   Enforced by `SlotProposal::on_installed`.
//! - **T7** It sends `Accept` to the *old* replicas. The configuration is chosen once a quorum of
//!   them has accepted it.
//!   Enforced by `SlotProposal::send_accepts` and `SlotProposal::chosen`.
//! - **T8** It serves only after that, and only if it has promised no higher ballot meanwhile.
//!   Enforced by `SlotProposal::conclude_if_chosen` and `Outbox::serve_effect`.
//! - **T9** A rejection with a higher promise aborts the proposal. Nothing needs to be undone.
//!   Enforced by `ProposerRound::on_prepare_rejected` and `ProposerRound::on_accept_rejected`.
//!
//! # References
//!
//! - Lamport, "Paxos Made Simple", 2001: single-decree Paxos.
//! - Lamport, Malkhi and Zhou, "Vertical Paxos and Primary-Backup Replication", PODC 2009:
//!   consensus on configurations, with state transfer between them.
//! - Ongaro, "Consensus: Bridging Theory and Practice", 2014, section 9.6: pre-vote.
#![warn(clippy::wildcard_enum_match_arm)]

mod acceptor;
mod anti_entropy;
mod ballots;
mod config;
mod context;
mod contradictions;
mod event;
mod failure_detector;
mod follower;
mod force_recovery;
mod ignored;
mod machine;
mod message;
mod outbox;
mod owner;
mod pacer;
mod peers;
mod proposal;
mod proposer;
mod ranking;
mod rebalancer;
mod replica_set;
mod reply_timer;
mod slot_table;
mod state;
mod timers;

#[cfg(test)]
mod tests;

pub(crate) use config::ConsensusConfig;
pub use event::{ConsensusEffect, InstallRequest};
pub(crate) use event::{ConsensusEvent, FetchedSlot, TaskId};
pub(crate) use force_recovery::has_lost_quorum;
#[cfg(test)]
pub(crate) use ignored::IgnoreReason;
pub(crate) use machine::Consensus;
pub use message::ConsensusMessage;
#[cfg(any(test, feature = "test-util"))]
pub use message::SlotPromise;
#[cfg(test)]
pub(crate) use message::SlotRejection;
#[cfg(test)]
pub(crate) use message::{PromisedData, Proposal};
pub(crate) use ranking::{Candidate, Rank, Ranking};
pub use state::AcceptorState;
#[cfg(test)]
pub(crate) use state::{Completeness, Vote};
