//! Requests and responses on `ratelimit-admin/1`.
//!
//! The first stream of an admin connection carries only the hello. Each further stream carries one
//! [`AdminRequest`] and its [`AdminResponse`].
//!
//! Both are the outermost value of their frame, so their variants can gain optional fields. So can
//! the reports and commands in them that are marked with `extensible!`. Small values with one fixed
//! meaning, such as a run of slots or a bucket, are not marked.
//!
//! `ratelimitctl -o json` prints several of these structs directly, so their field names are part
//! of its interface.

mod commands;
mod credentials;
mod denials;
mod failures;
mod inspection;
mod policies;
mod ring;
mod status;
mod traffic;

use serde::{Deserialize, Serialize};

pub use self::commands::{InitOutcome, InitStep, NodeCommand};
pub use self::credentials::{CertKind, CertStatus, CredentialStatus, SettingDigest};
pub use self::denials::{DenialKind, MinuteDenials, NodeDenials};
pub use self::failures::{FailingCaller, FailureCounts, FailureReason, UNKNOWN_POLICIES_LABEL};
pub use self::inspection::{
    BucketInspection, KeyInspection, LimitInspection, ReservationInspection,
};
pub use self::policies::{ActivePolicies, PolicySummary, PolicyTag, PolicyVersion, TierSummary};
pub use self::ring::{
    HandOff, HandOffStep, KeyOwner, NodeLoad, NodeState, OwnerRun, RingNode, RingStatus, SlotOwner,
};
pub use self::status::{
    ClockHealth, DiskSpace, DurabilityCounts, NodeNotices, NodeStatus, PolicyFileState,
    StorageHealth, ToleranceObstacle,
};
pub use self::traffic::{
    ActivitySample, CheckCounts, DeniedKey, DomainActivity, HotKey, HotKeys, LatencyBucket,
    NodeActivity, PolicyActivity, RecentChecks,
};
use super::backup::{BackupHeader, BackupPage, BackupPageRequest};
use super::client::PolicyKey;
use super::error::WireError;
use super::replicas::SlotView;

/// Unless noted otherwise, a request returns the [`AdminResponse`] variant of the same name. Any of
/// them can fail with [`AdminResponse::Failed`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "internal")]
pub enum AdminRequest<'a> {
    // The node.
    /// Reads the node's health and counters.
    NodeStatus,
    /// Reads the node's recent traffic, with at most this many samples.
    Activity { max_samples: u16 },
    /// Changes cluster membership or settings. Returns `Done`.
    Node(NodeCommand),

    // The cluster.
    /// A step of creating a cluster. Any member of a cluster returns [`InitOutcome::Exists`].
    Init(#[serde(borrow)] InitStep<'a>),
    /// Reads the node's view of the cluster.
    RingStatus,
    /// Reads the node's view of one slot.
    Slot(u16),

    // Keys.
    /// Reads one key's counts. Returns `KeyInspection`.
    Inspect(#[serde(borrow)] PolicyKey<'a>),
    /// Reads which nodes hold this key.
    KeyOwner(&'a str),
    /// Lists the most requested and the most denied keys, of one policy or of all.
    HotKeys {
        #[serde(borrow)]
        policy: Option<&'a str>,
    },

    // Policies.
    /// Lists the policies.
    Policies,
    /// Reads the text and version of the active policy set.
    ActivePolicies,
    /// Activates a policy set on the whole cluster. Returns `Applied`.
    ApplyPolicies {
        /// The text of a `limits.toml`.
        text: &'a str,
        /// If set, the request fails unless the active set has one of these tags.
        expected: Option<Vec<PolicyTag>>,
        /// Applies the set even if overrides stop applying. A node that does not know this field
        /// always does.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        force: bool,
    },
    /// Lists the versions of the policies that the cluster keeps.
    PolicyHistory,
    /// Reads the text of this version of the policies.
    PolicyText(u64),

    // Backups.
    /// Begins a backup.
    BackupHeader,
    /// Reads rows for a backup.
    BackupPage(BackupPageRequest),

    // Denials.
    /// Reads a key's recent denials at this node. An inline policy has its full name, such as
    /// `redis/throttle`.
    Denials { policy: &'a str, key: &'a str },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "internal")]
pub enum AdminResponse {
    Done,
    Failed(WireError),

    // The node.
    NodeStatus(Box<NodeStatus>),
    Activity(Box<NodeActivity>),

    // The cluster.
    Init(InitOutcome),
    RingStatus(Box<RingStatus>),
    Slot(Box<SlotView>),

    // Keys.
    KeyInspection(KeyInspection),
    KeyOwner(KeyOwner),
    HotKeys(Box<HotKeys>),

    // Policies.
    /// Sorted by name.
    Policies(Vec<PolicySummary>),
    ActivePolicies(ActivePolicies),
    /// The set is synced on a quorum and active on this node. The other nodes are fetching it.
    Applied {
        active: ActivePolicies,
        /// The previous version. It is the active one if the text has changed nothing.
        replaced: u64,
    },
    /// Newest first.
    PolicyHistory(Vec<PolicyVersion>),
    /// `None` if the cluster does not keep that version.
    PolicyText(Option<String>),

    // Backups.
    BackupHeader(BackupHeader),
    BackupPage(BackupPage),

    // Denials.
    Denials(NodeDenials),
}

impl AdminResponse {
    /// Turns [`Self::Failed`] into an error.
    pub fn into_result(self) -> Result<Self, WireError> {
        if let Self::Failed(error) = self {
            Err(error)
        } else {
            Ok(self)
        }
    }
}
