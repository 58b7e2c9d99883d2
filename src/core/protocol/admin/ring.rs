//! A node's view of the cluster: its members, and which of them owns each slot.

use std::fmt;

use serde::{Deserialize, Serialize};
use strum::{Display, IntoStaticStr, VariantArray};

use crate::encoding::extensible::extensible;
use crate::protocol::member_status::{MemberStatus, UnfitReason};
use crate::protocol::replicas::RingReplicas;
use crate::types::MAX_KNOWN_NODES;

/// One node's view of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct RingStatus {
    /// The id of the reporting node.
    pub node: u128,
    /// All nodes that it knows, including itself, sorted by id.
    pub nodes: Vec<RingNode>,
    /// The owners of all slots, in slot order.
    pub runs: Vec<OwnerRun>,
    /// The hand-offs to the reporting node.
    pub hand_offs: Vec<HandOff>,
    /// The reporting node's own load.
    pub load: NodeLoad,
    /// The replication state of the slots that it serves or replicates. `None` if the node was too
    /// busy to report it, or its disk has stalled.
    pub replicas: Option<RingReplicas>,
}
extensible!(RingStatus);

impl RingStatus {
    /// The number of slots that the reporting node owns. A drain is complete when this is zero.
    ///
    /// It can exceed the number of slots served, because a slot that is frozen for a hand-off keeps
    /// its owner until the new one is chosen.
    #[must_use]
    pub fn owned(&self) -> u32 {
        let is_own = |run: &&OwnerRun| {
            self.owner_of(**run)
                .is_some_and(|owner| owner.node == self.node)
        };
        let runs = self.runs.iter().filter(is_own);
        runs.map(|run| u32::from(run.slots)).sum()
    }

    /// The owner of the slots in `run`, if it is known.
    #[must_use]
    pub fn owner_of(&self, run: OwnerRun) -> Option<&RingNode> {
        self.nodes.get(usize::from(run.owner?))
    }

    /// The node that the ring assigns the slots in `run` to, if it is known.
    #[must_use]
    pub fn target_of(&self, run: OwnerRun) -> Option<&RingNode> {
        self.nodes.get(usize::from(run.target?))
    }

    /// The entry of the reporting node, unless it is not part of a cluster.
    #[must_use]
    pub fn own_entry(&self) -> Option<&RingNode> {
        self.nodes.iter().find(|entry| entry.node == self.node)
    }

    /// Why the reporting node leaves its slots to fit replicas, if it does.
    #[must_use]
    pub fn unfit_reason(&self) -> Option<UnfitReason> {
        self.own_entry()?.status.unfit_reason()
    }

    /// How many more nodes can ever join. A cluster remembers all its past members, up to 4096.
    #[must_use]
    pub fn remaining_node_ids(&self) -> u64 {
        MAX_KNOWN_NODES.saturating_sub(self.nodes.len()) as u64
    }
}

/// Consecutive slots with the same owner and target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnerRun {
    /// The number of slots.
    pub slots: u16,
    /// The index of their owner in [`RingStatus::nodes`], if it is known.
    pub owner: Option<u16>,
    /// The index of the node that the ring assigns them to, if it is known.
    pub target: Option<u16>,
}

/// A cluster member, as seen by the reporting node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct RingNode {
    /// The node's id.
    pub node: u128,
    /// Its advertised address.
    pub address: String,
    /// Its liveness and its status, summed up in one word.
    pub state: NodeState,
    /// Whether it may hold replicas and own slots.
    pub status: MemberStatus,
    /// Its last known boot counter.
    pub boot_counter: u64,
    /// Its relative share of the slots.
    pub weight: u32,
    /// The hash of its active policy set, if it is known.
    pub policy_hash: Option<u64>,
    /// The round-trip time to it, if the reporting node is connected to it.
    pub round_trip_us: Option<u64>,
}
extensible!(RingNode);

/// The state of a cluster member. In JSON and in `Display` it is the lower-case variant name.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[derive(Display, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum NodeState {
    /// Reachable, and neither draining nor stopping.
    #[default]
    Alive,
    /// It was alive, but has missed a probe.
    Suspect,
    /// An unreachable member, whatever its status.
    Down,
    /// It is drained or leaving, and may also be shutting down.
    Draining,
    /// It is shutting down, and keeps its replicas because it is expected to return.
    Stopping,
    /// It has left the cluster and may rejoin.
    Left,
    /// It was removed permanently.
    Removed,
    /// A value that a newer release has added.
    #[serde(other)]
    Unknown,
}

impl NodeState {
    /// The name used in JSON, metric labels and `ratelimitctl` output.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Whether the node is no longer a member. The ring lists such nodes forever.
    #[cfg(feature = "internals")]
    pub const fn has_departed(self) -> bool {
        matches!(self, Self::Left | Self::Removed)
    }
}

/// A hand-off in progress.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct HandOff {
    /// The id of the sending node.
    pub from: u128,
    /// The id of the receiving node.
    pub to: u128,
    /// The number of slots being moved.
    pub slots: u32,
    /// How far it has come.
    pub step: HandOffStep,
    /// The bytes transferred so far.
    pub bytes: u64,
}
extensible!(HandOff);

/// The steps of a hand-off, in order. In JSON and in `Display` they are in kebab case, as in
/// `catch-up`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum HandOffStep {
    /// The receiver fetches a snapshot, while the owner keeps serving.
    #[default]
    CatchUp,
    /// It waits for the replicas' promises.
    Prepare,
    /// It completes an earlier proposal.
    Finish,
    /// It fetches the newest data.
    Fetch,
    /// It installs that data.
    Install,
    /// It waits for a quorum of the new replicas to adopt its epoch.
    AdoptEpoch,
    /// It waits for a quorum of the old replicas to accept the new configuration.
    Accept,
    /// A value that a newer release has added.
    #[serde(other)]
    Unknown,
}

impl fmt::Display for HandOffStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::CatchUp => "catch-up",
            Self::Prepare => "prepare",
            Self::Finish => "finish",
            Self::Fetch => "fetch",
            Self::Install => "install",
            Self::AdoptEpoch => "adopt-epoch",
            Self::Accept => "accept",
            Self::Unknown => "unknown",
        })
    }
}

/// A node's load. Counters start at zero when the process starts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct NodeLoad {
    /// Slots served.
    pub slots: u32,
    /// Key states in memory.
    pub keys: u64,
    /// Checks decided by this node.
    pub checks: u64,
    /// Checks forwarded to their owners.
    pub forwarded: u64,
    /// Degraded decisions, made without the key's counts.
    pub degraded: u64,
    /// Commits appended but not yet synced.
    pub unsynced_commits: u64,
    /// Time since the process began serving.
    pub uptime_ms: u64,
}
extensible!(NodeLoad);

/// The owner and replicas of a key's slot, as known to the reporting node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct KeyOwner {
    /// The key's slot.
    pub slot: u16,
    /// The slot's owner, if it is known.
    pub owner: Option<SlotOwner>,
    /// The id of the node that the ring assigns the slot to, if any.
    pub target: Option<u128>,
    /// The ids of the slot's replicas, including the owner.
    pub replicas: Vec<u128>,
    /// The ids of the other replicas that are in sync. Only the node that serves the slot knows
    /// them, and any other reports `None`.
    pub in_sync: Option<Vec<u128>>,
}
extensible!(KeyOwner);

impl KeyOwner {
    /// Whether the reporting node serves the slot.
    #[must_use]
    pub const fn is_served(&self) -> bool {
        self.in_sync.is_some()
    }
}

/// The node that owns a slot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct SlotOwner {
    /// Its id.
    pub node: u128,
    /// Its address, if it is known.
    pub address: Option<String>,
    /// The counter of the epoch in which it serves.
    pub epoch: u64,
    /// The version of the slot's configuration.
    pub version: u64,
}
extensible!(SlotOwner);
