//! The inputs and outputs of the consensus state machine.
//!
//! The controller executes effects in order and reports their completion as events. It reports a
//! write only once the write would survive a power loss.

use std::collections::BTreeSet;
use std::time::Duration;

use ratelimit_core::types::{
    Epoch, MonoTime, NodeId, Position, Replicas, Slot, SlotConfig, SlotPosition, SlotRecord,
    SlotSet, SlotTime,
};
use ratelimit_engine::slots::SlotSource;

use super::message::ConsensusMessage;
use super::ranking::Ranking;
use super::state::AcceptorState;

/// Matches an effect with the event that reports its completion. Unique within an incarnation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TaskId(pub(crate) u64);

/// An input to [`super::Consensus::step`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "events are few and short-lived")]
pub(crate) enum ConsensusEvent {
    /// The node has recovered its storage and should re-elect itself for the slots it owns (O5).
    Start,
    /// Sent at least every 100 ms, and when requested by [`ConsensusEffect::WakeAt`].
    Tick,
    /// A bidirectional connection to `peer` is up. Messages from earlier connections are lost (R6).
    Connected { peer: NodeId },
    /// The connection to `peer` is down, and messages in flight are lost.
    Disconnected { peer: NodeId },
    /// A message arrived on the authenticated connection from `from`.
    Received {
        from: NodeId,
        message: ConsensusMessage,
    },
    /// The desired placement of slots, or the health of a node, has changed.
    TargetsChanged {
        /// The desired replicas of every slot, indexed by slot. The first is the desired owner.
        targets: Vec<Replicas>,
        /// The ranking from which the targets were computed.
        ranking: Ranking,
    },
    /// The local disk has become slow, or has been healthy again for a while.
    DiskHealthChanged { is_slow: bool },
    /// Whether the cluster is known to hold no keys. Until the first such event, it is not.
    EmptinessChanged { is_empty: bool },
    /// The full set of nodes that an operator has removed. Proposers do not wait for them.
    NodesRemoved { nodes: BTreeSet<NodeId> },
    /// [`ConsensusEffect::Persist`] is synced.
    Persisted { task: TaskId },
    /// [`ConsensusEffect::Freeze`] is done: granting has stopped and all grants are synced.
    Frozen {
        task: TaskId,
        /// The final position of each frozen slot.
        slots: Vec<SlotPosition>,
    },
    /// [`ConsensusEffect::CatchUp`] or [`ConsensusEffect::Fetch`] has ended.
    Fetched {
        task: TaskId,
        /// The last slots that were received and verified. A slot has failed if it is neither here
        /// nor in an earlier [`ConsensusEvent::PartlyFetched`].
        slots: Vec<FetchedSlot>,
    },
    /// These slots of a [`ConsensusEffect::CatchUp`] or [`ConsensusEffect::Fetch`] are ready. The
    /// others take longer.
    PartlyFetched {
        task: TaskId,
        slots: Vec<FetchedSlot>,
    },
    /// [`ConsensusEffect::Install`] is synced.
    Installed { task: TaskId },
    /// This replica missed or failed to apply a commit from `owner`, or the replication stream from
    /// `owner` was re-established. The slots may have a different owner by now.
    FellBehind { owner: NodeId, slots: SlotSet },
    /// [`ConsensusEffect::AdoptEpoch`] is synced.
    EpochAdopted {
        task: TaskId,
        /// The slots whose data was at the expected position. All others are unchanged.
        slots: SlotSet,
    },
    /// A replica or learner has every commit of the epochs that this node serves these slots in.
    InSync { peer: NodeId, slots: SlotSet },
    /// `peer` is no longer in sync. A disconnect implies this for all slots.
    OutOfSync { peer: NodeId, slots: SlotSet },
    /// A replica rejects this owner's commits because it has promised a higher ballot.
    StaleEpoch {
        peer: NodeId,
        /// Each slot with the ballot that the replica has promised.
        slots: Vec<(Slot, Epoch)>,
    },
    /// A ping to `peer` was echoed or has timed out. Sent several times a second for each
    /// neighbour that can be pinged.
    Heartbeat { peer: NodeId, is_responsive: bool },
    /// This node's [local health multiplier](ratelimit_core::telemetry::Lateness) has changed.
    LocalHealthChanged { multiplier: u32 },
    /// Executing the previous effects has taken this long, during which no message was read.
    Blocked { duration: Duration },
    /// Part of the local data of these slots cannot be read (R5).
    Damaged { slots: SlotSet },
    /// Restarts these slots on this node, from its copy and quarantined, if all of their other
    /// replicas were removed. Each slot must be sent to one node only. May be repeated.
    ForceRecover { slots: SlotSet },
}

/// An output of [`super::Consensus::step`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "effects are few and short-lived")]
pub enum ConsensusEffect {
    /// Send a message to another node, or drop it if there is no connection.
    Send {
        to: NodeId,
        message: ConsensusMessage,
    },
    /// Write and sync acceptor states, then report [`ConsensusEvent::Persisted`].
    ///
    /// Writes of one slot's state, including those of [`ConsensusEffect::Install`], must reach the
    /// disk in effect order. An older state overwriting a newer one would revoke a promise.
    Persist {
        task: TaskId,
        states: Vec<(Slot, AcceptorState)>,
    },
    /// Stop granting immediately, commit and sync all grants, then report
    /// [`ConsensusEvent::Frozen`]. Checks for these slots wait briefly for a new owner. A slot that
    /// is not being served is only reported.
    Freeze { task: TaskId, slots: SlotSet },
    /// Get the data that `from` has frozen (T5), then report [`ConsensusEvent::Fetched`]. If the
    /// local data only lacks commits that the owner has already sent, apply those. Otherwise fetch
    /// a snapshot.
    Fetch {
        task: TaskId,
        from: NodeId,
        /// The ballot that `from` has promised.
        ballot: Epoch,
        /// Each slot with the position that its data must have.
        slots: Vec<(Slot, Position)>,
    },
    /// Replace the slots' data (R2) and write it atomically with their acceptor states. Sync, then
    /// report [`ConsensusEvent::Installed`].
    Install {
        task: TaskId,
        /// The epoch of the installed data.
        epoch: Epoch,
        slots: Vec<InstallRequest>,
    },
    /// Fetch a snapshot from the owner `from`, which keeps serving, then report
    /// [`ConsensusEvent::Fetched`]. The owner's commits are buffered until
    /// [`ConsensusEffect::Follow`].
    CatchUp {
        task: TaskId,
        from: NodeId,
        /// Each slot with the epoch that the owner must be serving.
        slots: Vec<(Slot, Epoch)>,
        /// Whether the owner's bandwidth limit applies.
        is_paced: bool,
    },
    /// Relabel each slot that is exactly at the given position as `(epoch, 0)`. Sync, then report
    /// [`ConsensusEvent::EpochAdopted`]. Wait briefly for commits that are still in flight.
    AdoptEpoch {
        task: TaskId,
        epoch: Epoch,
        /// Each slot with its expected position and its new slot clock.
        slots: Vec<SlotPosition>,
    },
    /// Start applying the owner's commits of these epochs (R1). The data is already installed.
    Follow { slots: Vec<(Slot, Epoch)> },
    /// Start serving and replicating these slots under their chosen configurations (T8). The data
    /// is already installed.
    Serve { slots: Vec<(Slot, SlotConfig)> },
    /// Delete the data of slots that this node no longer holds. Their acceptor states stay (R8).
    Drop { slots: SlotSet },
    /// Update the slot map with newly learned configurations, and notify clients.
    Announce { records: Vec<SlotRecord> },
    /// Send [`ConsensusEvent::Tick`] no later than this.
    WakeAt(MonoTime),
}

/// One slot of a [`ConsensusEffect::Install`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstallRequest {
    pub slot: Slot,
    pub source: SlotSource,
    /// The data's commit index within the epoch. It is 0 when a proposer installs.
    pub index: u64,
    /// Where the slot clock resumes: the highest slot time that the data has seen (T5).
    pub clock: SlotTime,
    /// Whether a quorum has lost power, so that the data may lack grants that were not synced (T5).
    pub is_truncated: bool,
    /// Written atomically with the data.
    pub acceptor_state: AcceptorState,
}

/// The data to install for one slot, as in a [`ConsensusEvent::Fetched`].
///
/// The rows travel with it to the [`ConsensusEffect::Install`], and are stored nowhere before. An
/// abandoned transfer therefore cannot overwrite a later one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FetchedSlot {
    pub(crate) slot: Slot,
    /// [`SlotSource::Local`] if the local data is up to date.
    pub(crate) source: SlotSource,
    pub(crate) position: Position,
    /// The highest slot time that the data has seen.
    pub(crate) clock: SlotTime,
}
