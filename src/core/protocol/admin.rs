//! Requests and responses on `drl-admin/1`.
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

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::AddAssign;

use serde::{Deserialize, Serialize};

use super::backup::{BackupHeader, BackupPage, BackupPageRequest, RestoreStep};
use super::client::PolicyKey;
use super::error::WireError;
use super::extensible::extensible;
use super::member_status::MemberStatus;
use super::replicas::{ReplicaLink, RingReplicas, SlotView};
use super::vitals::NodeVitals;
use crate::policy::{Durability, KeyOverride, LimitKind, OnFailure, OverrideLayer};
use crate::types::{ClusterVersion, MAX_KNOWN_NODES};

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
    /// Lists the most requested keys.
    HotKeys,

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

/// The steps by which nodes with empty data directories create a cluster. The *founder* is the
/// node at the lowest address of the join list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum InitStep<'a> {
    /// From an operator to any node, which passes it on to its founder as `Create`.
    Request,
    /// From a node to the founder at this address, which sends `Confirm` to all other seeds.
    Create(&'a str),
    /// From the founder at this address to a seed, which confirms that it waits for that founder.
    Confirm(&'a str),
    /// From an operator to any node, which returns the address of its founder.
    FindFounder,
    /// From an operator to the founder, in place of `Create`.
    Restore {
        /// A random id that all steps of one attempt share.
        upload: u64,
        /// The step.
        #[serde(borrow)]
        step: RestoreStep<'a>,
    },
}
extensible!(InitStep<'a>);

/// The result of `Admin::init_cluster`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum InitOutcome {
    /// There was no cluster, and the nodes at these addresses are now forming one.
    Created(Vec<String>),
    /// The node or one of its seeds already belongs to a cluster. Nothing has changed.
    Exists,
    /// No cluster can be created yet, for this reason. Nothing has changed; try again.
    Pending(String),
    /// A seed's consent to the founder, or the founder's to the next step of a restore.
    #[doc(hidden)]
    Confirmed,
    /// The address of the founder.
    #[doc(hidden)]
    Founder(String),
}
extensible!(InitOutcome);

/// A command that changes cluster membership or settings. "The node" is the one that receives it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum NodeCommand {
    // Membership.
    /// The node hands off all its slots, and accepts none until it restarts or receives
    /// [`NodeCommand::Resume`].
    Drain,
    /// The node accepts slots again.
    Resume,
    /// The node drains and then leaves the cluster permanently.
    Leave,
    /// Declares another node permanently lost. Slots that lose their quorum restart from their
    /// surviving copy, if any, and are quarantined.
    ///
    /// The node waits up to ten seconds for those slots, which needs all remaining nodes to be up.
    /// If some have not restarted by then, the removal stands, and the error says what is left.
    Remove {
        /// The id of the lost node.
        node: u128,
    },

    // Settings.
    /// Sets the node's weight, which determines its share of the slots.
    Weight(u32),
    /// Sets the cluster's replication factor, 1 or 3. It takes effect once there are enough nodes.
    Replicas(u8),
    /// Raises the cluster version to the newest that the members support. All of them must be up,
    /// and support the same version. Earlier releases can then no longer run in the cluster, which
    /// may also be so after an attempt that was interrupted.
    Finalize,

    // Recovery.
    /// The node ends all slot quarantines that have lasted a given time. This is safe only if no
    /// window, refill time, calendar period or time to live was longer when the counts were lost.
    EndQuarantines {
        /// The time in milliseconds.
        older_than_ms: u64,
    },
    /// The node clears [`NodeStatus::lost_slots`]. This ends no quarantine.
    AcknowledgeLoss,
    /// Like [`NodeCommand::AcknowledgeLoss`], but also ends all slot quarantines at once. Grants
    /// that the surviving copies lack are forgotten, so a key may exceed its limit by that much.
    ResumeAfterLoss,
    /// The node takes its wall clock to be right, and shortens the calendar periods that were
    /// stored while the clock was ahead.
    ConfirmClock,
}
extensible!(NodeCommand);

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
    /// The hand-offs that the reporting node takes part in.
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

    /// Whether the reporting node hands off its slots because it loses packets.
    #[must_use]
    pub fn is_lossy(&self) -> bool {
        self.own_entry().is_some_and(|own| own.status.is_lossy())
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
}

impl NodeState {
    /// All states.
    pub const ALL: [Self; 7] = [
        Self::Alive,
        Self::Suspect,
        Self::Down,
        Self::Draining,
        Self::Stopping,
        Self::Left,
        Self::Removed,
    ];

    /// The name used in JSON, metric labels and `ratelimitctl` output.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Suspect => "suspect",
            Self::Down => "down",
            Self::Draining => "draining",
            Self::Stopping => "stopping",
            Self::Left => "left",
            Self::Removed => "removed",
        }
    }
}

impl fmt::Display for NodeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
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
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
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

/// The most active keys among the checks that a node decided.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct HotKeys {
    /// The length of the period: 60 to 90 seconds, unless the node started more recently.
    pub span_ms: u64,
    /// Up to 64 keys with the most checks, in descending order, estimated from one check in 128.
    pub requested: Vec<HotKey>,
    /// Up to 64 keys with the most denials, in descending order. In this list `checks` counts
    /// denials, exactly while they are rare. The policies share the list as in [`HotKeys::merge`].
    pub denied: Vec<HotKey>,
}
extensible!(HotKeys);

impl HotKeys {
    /// Sums the reports of several nodes, and keeps at most `limit` keys in each list.
    ///
    /// `denied` is filled round-robin by policy, so that one with many denied keys cannot displace
    /// the most denied key of another.
    pub fn merge<'a>(reports: impl IntoIterator<Item = &'a Self>, limit: usize) -> Self {
        let reports: Vec<_> = reports.into_iter().collect();
        let mut requested = sum_by_key(reports.iter().flat_map(|report| &report.requested));
        requested.truncate(limit);

        // Rank each key within its policy. Keep all first ranks, then all second ranks and so on,
        // and finally restore the order by denials.
        let denied = sum_by_key(reports.iter().flat_map(|report| &report.denied));
        let mut ranks = BTreeMap::new();
        let mut turns: Vec<(usize, usize)> = Vec::new();
        for (index, hot) in denied.iter().enumerate() {
            let rank = ranks.entry(&hot.policy).or_insert(0);
            *rank += 1;
            turns.push((*rank, index));
        }

        turns.sort_unstable();
        turns.truncate(limit);
        turns.sort_unstable_by_key(|&(_, index)| index);

        let spans = reports.iter().map(|report| report.span_ms);
        Self {
            span_ms: spans.max().unwrap_or(0),
            requested,
            denied: turns.iter().map(|&(_, n)| denied[n].clone()).collect(),
        }
    }
}

/// Returns one entry per policy and key, in descending order of checks.
fn sum_by_key<'a>(keys: impl Iterator<Item = &'a HotKey>) -> Vec<HotKey> {
    let mut sums: BTreeMap<_, HotKey> = BTreeMap::new();
    for hot in keys {
        sums.entry((&hot.policy, &hot.key))
            .and_modify(|sum| {
                sum.checks = sum.checks.saturating_add(hot.checks);
                sum.denied = sum.denied.saturating_add(hot.denied);
            })
            .or_insert_with(|| hot.clone());
    }
    let mut sums: Vec<_> = sums.into_values().collect();
    sums.sort_by_key(|hot| Reverse(hot.checks));
    sums
}

/// One entry of [`HotKeys`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct HotKey {
    /// The policy's name.
    pub policy: String,
    /// The key.
    pub key: String,
    /// The number of checks in the period.
    pub checks: u64,
    /// How many of the checks were denied, or would have been without shadow mode.
    pub denied: u64,
}
extensible!(HotKey);

/// A node's recent traffic. Summed over all nodes, every check counts exactly once: at the node
/// that its caller sent it to. Reservations count as checks; peeks and invalid checks do not.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct NodeActivity {
    /// The latest samples of the last 15 minutes, oldest first, about 5 seconds each.
    pub samples: Vec<ActivitySample>,
}
extensible!(NodeActivity);

/// A node's traffic during one period.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct ActivitySample {
    /// The time from the end of the period until the response was built.
    pub age_ms: u64,
    /// The length of the period.
    pub span_ms: u64,
    /// The checks of all policies.
    pub checks: CheckCounts,
    /// A histogram of request latencies, in ascending order and without empty buckets.
    pub latencies: Vec<LatencyBucket>,
    /// The checks of the busiest policies, in descending order: up to 256 policies in the node's
    /// latest sample, and up to 64 in earlier ones.
    pub policies: Vec<PolicyActivity>,
}
extensible!(ActivitySample);

/// One bucket of a histogram of latencies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LatencyBucket {
    /// The inclusive upper bound.
    pub up_to_us: u64,
    /// The number of requests that took at most this long, and fit no lower bucket.
    pub requests: u64,
}

/// The checks of one policy during one period.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct PolicyActivity {
    /// The policy's name.
    pub policy: String,
    /// Its checks.
    pub checks: CheckCounts,
}
extensible!(PolicyActivity);

/// Numbers of checks by outcome.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct CheckCounts {
    /// Allowed by the key's counts, or by shadow mode.
    pub allowed: u64,
    /// Denied by the key's counts, or because the key is blocked.
    pub denied: u64,
    /// Not decided by the key's counts: failed, or answered by the policy's `on_failure`.
    pub unavailable: u64,
}
extensible!(CheckCounts);

impl CheckCounts {
    /// The number of checks with any outcome.
    pub const fn total(self) -> u64 {
        let decided = self.allowed.saturating_add(self.denied);
        decided.saturating_add(self.unavailable)
    }
}

impl AddAssign for CheckCounts {
    fn add_assign(&mut self, other: Self) {
        self.allowed = self.allowed.saturating_add(other.allowed);
        self.denied = self.denied.saturating_add(other.denied);
        self.unavailable = self.unavailable.saturating_add(other.unavailable);
    }
}

/// An entry in the history of the cluster's policies.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct PolicyVersion {
    /// See [`ActivePolicies::version`].
    pub version: u64,
    /// The hash of the set.
    pub hash: u64,
    /// When it was applied, in milliseconds since the Unix epoch.
    pub applied_at_ms: u64,
    /// The name of the admin's certificate or token, or `policy file`, or `restore`.
    pub applied_by: String,
}
extensible!(PolicyVersion);

impl PolicyVersion {
    /// What [`ActivePolicies::tag`] returns while this version is active.
    pub const fn tag(&self) -> PolicyTag {
        PolicyTag {
            version: self.version,
            hash: self.hash,
        }
    }
}

/// Identifies a policy set in HTTP's `ETag` and in the output of `ratelimitctl policy show`. It is
/// displayed as in `7-00000000000000ab`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyTag {
    /// See [`ActivePolicies::version`].
    pub version: u64,
    /// The hash of the set.
    pub hash: u64,
}

impl PolicyTag {
    /// Reads a tag as it is displayed, or returns `None` if `text` is malformed.
    pub fn parse(text: &str) -> Option<Self> {
        let (version, hash) = text.split_once('-')?;
        Some(Self {
            version: version.parse().ok()?,
            hash: u64::from_str_radix(hash, 16).ok()?,
        })
    }
}

impl fmt::Display for PolicyTag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:016x}", self.version, self.hash)
    }
}

/// The cluster's active policy set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct ActivePolicies {
    /// Starts at 1, and grows by one with each change. It is 0 on a node that has just joined and
    /// has only its own file.
    pub version: u64,
    /// The hash of the set.
    pub hash: u64,
    /// The set as the text of a `limits.toml`.
    pub text: String,
}
extensible!(ActivePolicies);

impl ActivePolicies {
    /// Identifies the set.
    pub const fn tag(&self) -> PolicyTag {
        PolicyTag {
            version: self.version,
            hash: self.hash,
        }
    }
}

/// A key's state under one policy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct KeyInspection {
    /// The key under which requests are counted. For an IPv6 address, that is its network.
    pub key: String,
    /// The key's slot.
    pub slot: u16,
    /// Whether the policy or an admin blocks the key.
    pub blocked: bool,
    /// The remaining time, if the key is quarantined.
    pub quarantine_ms: Option<u64>,
    /// The key's stored overrides, from the top layer down.
    #[serde(deserialize_with = "super::bounded::at_most::<_, _, { OverrideLayer::ALL.len() }>")]
    pub overrides: Vec<KeyOverride>,
    /// One entry per limit, even beneath a block. Empty if the limits are `unlimited` or `blocked`.
    pub limits: Vec<LimitInspection>,
    /// The open reservations.
    pub reservations: Vec<ReservationInspection>,
}
extensible!(KeyInspection);

/// An open reservation of a key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct ReservationInspection {
    /// Its id.
    pub id: u64,
    /// The permits that it holds.
    pub permits: u64,
    /// The time until it expires.
    pub expires_after_ms: u64,
}
extensible!(ReservationInspection);

/// A key's counts under one limit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct LimitInspection {
    /// The limit, in the syntax of `limits.toml`.
    pub limit: String,
    /// Its type.
    #[serde(rename = "type")]
    pub kind: LimitKind,
    /// Its [permits](crate::policy::Limit::permits).
    pub permits: u64,
    /// Its [window](crate::policy::Limit::window).
    pub window_ms: u64,
    /// The permits in use.
    pub used: u64,
    /// The time until the whole limit is available again.
    pub reset_after_ms: u64,
    /// The width of the buckets, if the limit is a sliding window.
    pub bucket_ms: Option<u64>,
    /// A sliding window's live buckets, oldest first.
    pub buckets: Vec<BucketInspection>,
}
extensible!(LimitInspection);

/// One bucket of a sliding window.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketInspection {
    /// The time since the bucket began.
    pub age_ms: u64,
    /// The permits granted in it.
    pub permits: u64,
}

/// A summary of one policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct PolicySummary {
    /// The policy's name.
    pub name: String,
    /// Its limits, in the syntax of `limits.toml`.
    pub limits: Vec<String>,
    /// How a node responds when it cannot reach a key's counts.
    pub on_failure: OnFailure,
    /// Which failures its grants survive.
    pub durability: Durability,
    /// Whether the policy only reports denials instead of enforcing them.
    pub shadow: bool,
    /// The number of file overrides in `limits.toml`.
    pub overrides: u32,
    /// The names of its tiers.
    pub tiers: Vec<String>,
    /// The time zone of its calendar quotas.
    pub timezone: String,
    /// How long a denial blocks its key.
    pub block_for_ms: Option<u64>,
    /// The longest pause by a client, if clients may pause keys.
    pub max_pause_ms: Option<u64>,
    /// The longest time to live of a reservation, if the policy sets one.
    pub max_ttl_ms: Option<u64>,
    /// Whether the policy stores its keys, so that their usage can be listed.
    pub store_keys: bool,
}
extensible!(PolicySummary);

/// A node's health and statistics. Counters start at zero when the process starts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct NodeStatus {
    // The process.
    /// The node's id, formatted for display.
    pub node: String,
    /// The node's release, such as `0.1.0`.
    pub version: String,
    /// The cluster version in which the node sends and stores data.
    pub cluster_version: ClusterVersion,
    /// The version that a release must support to open the node's data directory. It is above
    /// `cluster_version` while a [`NodeCommand::Finalize`] is incomplete.
    pub promised_version: ClusterVersion,
    /// The newest cluster version that the node's release supports.
    pub supported_version: ClusterVersion,
    /// How many times the node has started on this data directory.
    pub boot_counter: u64,
    /// Time since the process began serving.
    pub uptime_ms: u64,
    /// Open connections.
    pub connections: u64,
    /// Whether the wall clock makes calendar quotas unavailable on this node.
    pub clock: ClockHealth,

    // Checks.
    /// Checks decided.
    pub checks: u64,
    /// Checks granted.
    pub grants: u64,
    /// Checks denied, including those whose cost exceeds the limit.
    pub denials: u64,
    /// Degraded decisions, made without the key's counts.
    pub degraded: u64,
    /// Checks that failed with an error.
    pub errors: u64,
    /// Requests rejected because of overload.
    pub overloaded: u64,
    /// Checks rejected because another node owns their slot.
    pub not_owner: u64,
    /// Checks that timed out while their slot was being handed off.
    pub hand_off_timeouts: u64,

    // Memory.
    /// Key states in memory.
    pub keys: u64,
    /// The limit on `keys`.
    pub keys_max: u64,
    /// Memory used by key states.
    pub table_bytes: u64,
    /// The limit on `table_bytes`.
    pub table_bytes_max: u64,
    /// Resident memory of the process.
    pub resident_bytes: u64,
    /// Key states evicted to disk.
    pub evictions: u64,

    // Storage.
    /// Whether the node can store grants.
    pub storage: StorageHealth,
    /// The path of the data directory, unless the node keeps its counts only in memory.
    pub data_dir: Option<String>,
    /// Whether a disk write or sync is taking seconds, or did so within the last 10 s. Requests
    /// that wait for it may fail.
    pub disk_is_slow: bool,
    /// `None` without a data directory.
    pub disk_space: Option<DiskSpace>,
    /// Commits written.
    pub commits: u64,
    /// The sequence number of the last appended commit.
    pub committed: u64,
    /// The sequence number of the last synced commit.
    pub synced: u64,

    // Lost counts.
    /// Served slots that have lost data, and with it any stored overrides. They count until
    /// [`NodeCommand::AcknowledgeLoss`].
    pub lost_slots: u64,
    /// Served slots that are quarantined, at least for the longest window.
    pub quarantined_slots: u64,
    /// Quarantined keys. A quarantined slot counts as one.
    pub quarantined_keys: u64,
    /// If all of the node's slots are quarantined, the time until the last one ends.
    pub quarantine_ms: Option<u64>,

    // Policies.
    /// Configured policies.
    pub policies: u64,
    /// The limit on `policies`.
    pub policies_max: u64,
    /// The number of policies with each durability.
    pub durability: DurabilityCounts,
    /// How the node's policy file relates to the cluster's active set.
    pub policy_file: PolicyFileState,

    // The cluster.
    /// Why the cluster has removed this node and what to do about it, if it has. A removed node
    /// serves nothing.
    pub removed_from_cluster: Option<String>,
    /// Why the node cannot replace the member that had its address, and what to do about it.
    pub replacement_blocked: Option<String>,
    /// Rejected peer connections and messages: unknown nodes, wrong roles and protocol violations.
    pub peers_refused: u64,
    /// Completed slot freezes for hand-offs. A slot counts each time that it is frozen.
    pub freezes: u64,
    /// The longest freeze, during which checks for the slot had to wait.
    pub longest_freeze_ms: u64,
    /// Served slots that grant nothing because a quorum of their replicas is unreachable.
    pub without_quorum: u64,
    /// The replication streams to neighbours, and a broken link for any other unreachable member.
    pub replica_links: Vec<ReplicaLink>,
    /// Rejected replica acknowledgements, by a description of the reason. Some are normal after a
    /// reconnect or a hand-off.
    pub acknowledgements_refused: BTreeMap<String, u64>,

    /// What the node has measured about its CPU, its disk and its network.
    #[serde(default)]
    pub vitals: NodeVitals,
}
extensible!(NodeStatus);

/// Numbers of policies by their [`Durability`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DurabilityCounts {
    /// With [`Durability::None`].
    pub none: u64,
    /// With [`Durability::Process`].
    pub process: u64,
    /// With [`Durability::Fsync`].
    pub fsync: u64,
}

/// How a node's policy file relates to the active policies.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PolicyFileState {
    /// The file has the active policies.
    #[default]
    Same,
    /// The file has different policies, which are not active.
    Differs,
    /// The file cannot be used, for this reason. The previous set stays active meanwhile.
    Invalid(String),
}

/// Whether a node can use its wall clock for calendar quotas. No other limit needs that clock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClockHealth {
    /// The clock is trusted, or `clock.max_error` is `"off"` and no calendar quota is in use.
    #[default]
    Ok,
    /// `clock.max_error` is `"off"`, but a calendar quota is in use.
    Off,
    /// The clock has stepped by more than twice `clock.max_error`.
    Stepped,
    /// The clock differs from those of most peers by more than twice `clock.max_error`.
    Skewed,
}

/// The free space on the disk of a node's data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct DiskSpace {
    /// The bytes that the node could still write.
    pub free_bytes: u64,
    /// With less free space than this, the node refuses all new keys.
    pub watermark_bytes: u64,
}
extensible!(DiskSpace);

impl DiskSpace {
    /// The free bytes above twice the watermark. At 0, the policies with the most keys get no new
    /// ones.
    pub const fn headroom_bytes(self) -> u64 {
        self.free_bytes
            .saturating_sub(self.watermark_bytes.saturating_mul(2))
    }
}

impl ClockHealth {
    /// What is wrong and what to do about it, or `None` for [`Self::Ok`].
    pub const fn problem(self) -> Option<&'static str> {
        match self {
            Self::Ok => None,
            Self::Off => Some(
                "calendar quotas are unavailable, because clock.max_error is \"off\"; set it to the \
                 maximum error of the wall clock, and restart the node",
            ),
            Self::Stepped => Some(
                "calendar quotas are unavailable, because the wall clock has stepped by more than \
                 twice clock.max_error; correct the clock. If the new time is right, run \
                 `ratelimitctl node confirm-clock`, or wait until most nodes agree with it",
            ),
            Self::Skewed => Some(
                "calendar quotas are unavailable, because the wall clock differs from those of \
                 most reachable peers by more than twice clock.max_error; check the time on all \
                 nodes. If no majority agrees, as in a cluster of two, correct clocks are \
                 distrusted too. After a reboot, the clock is not trusted until a majority is \
                 reachable, or `ratelimitctl node confirm-clock` is run",
            ),
        }
    }
}

/// The health of a node's storage. In `Display` it is `ok` or the description.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StorageHealth {
    /// Storage is working.
    #[default]
    Ok,
    /// Storage has failed or stalled, as described, and the node grants nothing.
    Failed(String),
    /// The node cannot use its data directory, as described. It has not started, and waits until
    /// the cluster can do without that data.
    Damaged(String),
}

impl StorageHealth {
    /// Whether this is [`Self::Ok`].
    pub const fn is_ok(&self) -> bool {
        matches!(self, Self::Ok)
    }

    /// `ok`, or the description of the failure.
    pub fn as_str(&self) -> &str {
        match self {
            Self::Ok => "ok",
            Self::Failed(description) | Self::Damaged(description) => description,
        }
    }
}

impl fmt::Display for StorageHealth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}
