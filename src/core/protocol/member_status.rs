//! What a member may do: whether it may hold replicas, and whether it may own slots.

use serde::{Deserialize, Serialize};
use strum::VariantArray;

/// The two facts that decide which slots a node is given, each with its reason.
///
/// They change independently. An operator decides the first, and the node itself the second. So a
/// drained node that begins to shut down is still drained, and no replica moves back to it.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct MemberStatus {
    /// Whether the node may hold replicas.
    pub replica: ReplicaEligibility,
    /// Whether the node may own slots of which it is a replica.
    pub owner: OwnerEligibility,
}

/// Whether a node may hold replicas, and if not, why.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaEligibility {
    /// It may.
    #[default]
    Eligible,
    /// An operator has drained it. That lasts until it is resumed or starts again.
    Drained,
    /// Like [`Self::Drained`], but it leaves the cluster as soon as it holds no replicas.
    Leaving,
    /// It has left the cluster, or was replaced. It rejoins if it starts again.
    Left,
    /// An operator has removed it. Its id can never rejoin.
    Removed,
    /// A value that a newer release has added. The node counts as a member that may not.
    #[serde(other)]
    Unknown,
}

/// Whether a node may own slots of which it is a replica, and if not, why.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "snake_case")]
pub enum OwnerEligibility {
    /// It may.
    #[default]
    Eligible,
    /// It is shutting down, or has done so.
    Stopping,
    /// It owns a slot only if no fit replica is available. It remains a replica and a voter.
    Unfit(UnfitReason),
    /// A value that a newer release has added. The node counts as one that may not.
    #[serde(other)]
    Unknown,
}

/// Why a node leaves its slots to its peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[derive(VariantArray)]
pub enum UnfitReason {
    /// It loses packets to peers that hear each other well.
    LosingPackets,
    /// Its disk is so full that it would refuse new keys.
    LowDiskSpace,
    /// It cannot use its wall clock for calendar quotas.
    UntrustedClock,
    /// Its writes are much slower than those of its peers.
    SlowDisk,
    /// It waits for the CPU much longer than its peers do, or its process keeps freezing.
    ShortOfCpu,
    /// A value that a newer release has added.
    #[serde(other)]
    Unknown,
}

impl UnfitReason {
    /// The name used in JSON, metric labels and logs, such as `slow_disk`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::LosingPackets => "losing_packets",
            Self::LowDiskSpace => "low_disk_space",
            Self::UntrustedClock => "untrusted_clock",
            Self::SlowDisk => "slow_disk",
            Self::ShortOfCpu => "short_of_cpu",
            Self::Unknown => "unknown",
        }
    }
}

impl MemberStatus {
    /// Whether the node has neither left nor been removed.
    #[must_use]
    pub const fn is_member(self) -> bool {
        !matches!(
            self.replica,
            ReplicaEligibility::Left | ReplicaEligibility::Removed
        )
    }

    /// Whether the node is a member that gives up its replicas, because it is drained or leaving.
    #[must_use]
    pub const fn is_draining(self) -> bool {
        matches!(
            self.replica,
            ReplicaEligibility::Drained | ReplicaEligibility::Leaving
        )
    }

    /// Why the node leaves its slots to fit replicas, if it does.
    #[must_use]
    pub const fn unfit_reason(self) -> Option<UnfitReason> {
        match self.owner {
            OwnerEligibility::Unfit(reason) => Some(reason),
            OwnerEligibility::Eligible | OwnerEligibility::Stopping | OwnerEligibility::Unknown => {
                None
            }
        }
    }

    /// Whether replicas may move to the node.
    #[must_use]
    pub const fn may_hold_replicas(self) -> bool {
        self.no_replicas_reason().is_none()
    }

    /// Whether slots may be handed to the node. That includes an unfit node, because fitness only
    /// orders the candidates.
    #[must_use]
    pub const fn may_own_slots(self) -> bool {
        self.no_slots_reason().is_none()
    }

    /// Why the node may hold no replicas: `drained`, `leaving`, `left` or `removed`.
    #[must_use]
    pub const fn no_replicas_reason(self) -> Option<&'static str> {
        match self.replica {
            ReplicaEligibility::Eligible => None,
            ReplicaEligibility::Drained => Some("drained"),
            ReplicaEligibility::Leaving => Some("leaving"),
            ReplicaEligibility::Left => Some("left"),
            ReplicaEligibility::Removed => Some("removed"),
            ReplicaEligibility::Unknown => Some("unknown"),
        }
    }

    /// Why the node may own no slots: `stopping`, or else the reason why it may hold no replicas,
    /// since an owner is one of its slot's replicas.
    #[must_use]
    pub const fn no_slots_reason(self) -> Option<&'static str> {
        match self.owner {
            OwnerEligibility::Eligible | OwnerEligibility::Unfit(_) => self.no_replicas_reason(),
            OwnerEligibility::Stopping => Some("stopping"),
            OwnerEligibility::Unknown => Some("unknown"),
        }
    }
}

impl From<ReplicaEligibility> for MemberStatus {
    /// The status of a node that is neither stopping nor unfit.
    fn from(replica: ReplicaEligibility) -> Self {
        let owner = OwnerEligibility::Eligible;
        Self { replica, owner }
    }
}
