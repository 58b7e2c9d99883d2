//! Inspects and controls the nodes of a cluster, as `ratelimitctl` does. Start with [`Admin`].
//!
//! **This module is outside the promise of compatibility**, and so is
//! [`connect_admin`](crate::ClientBuilder::connect_admin). Its types are the messages of the admin
//! protocol, so any release may change them.

pub(crate) mod connection;

pub use connection::Admin;
pub use ratelimit_core::policy::address::{InvalidIpv6Prefix, Ipv6Prefix};
pub use ratelimit_core::policy::{Durability, OnFailure};
pub use ratelimit_core::protocol::admin::{
    ActivePolicies, ActivitySample, BucketInspection, CertKind, CertStatus, CheckCounts,
    ClockHealth, CredentialStatus, DenialKind, DeniedKey, DiskSpace, DomainActivity,
    DurabilityCounts, FailingCaller, FailureCounts, FailureReason, HandOff, HandOffStep, HotKey,
    HotKeys, InitOutcome, KeyInspection, KeyOwner, LatencyBucket, LimitInspection, MinuteDenials,
    NodeActivity, NodeCommand, NodeDenials, NodeLoad, NodeNotices, NodeState, NodeStatus, OwnerRun,
    PolicyActivity, PolicyFileState, PolicySummary, PolicyTag, PolicyVersion, RecentChecks,
    ReservationInspection, RingNode, RingStatus, SettingDigest, SlotOwner, StorageHealth,
    TierSummary, ToleranceObstacle,
};
pub use ratelimit_core::protocol::member_status::{
    MemberStatus, OwnerEligibility, ReplicaEligibility, UnfitReason,
};
pub use ratelimit_core::protocol::replicas::{
    AcceptedProposal, Contradiction, GroupRun, ReplicaGroup, ReplicaLink, RingReplicas,
    SlotConfiguration, SlotData, SlotEpoch, SlotView,
};
pub use ratelimit_core::protocol::vitals::{Bottleneck, LinkLoss, NodeVitals};
pub use ratelimit_core::types::ClusterVersion;
