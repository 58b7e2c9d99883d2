//! The liveness and readiness endpoints, and the [`StatusProbe`] that they share with the metrics
//! and the console.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use http::{Method, StatusCode, Uri};
use ratelimit_core::protocol::admin::{NodeState, NodeStatus, RingNode, RingStatus, StorageHealth};
use ratelimit_core::protocol::call;
use ratelimit_core::protocol::member_status::UnfitReason;
use ratelimit_presentation::overview::{Candidate, Obstacle};
use schemars::JsonSchema;
use serde::Serialize;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, watch};
use tokio::time::{sleep, timeout};

use super::openapi::RestOperation as _;
use super::problem::{ApiError, Problem};
use super::request::{Param, QueryParams};
use super::response::json;
use super::routes::Routes;
use crate::dispatch::Dispatcher;
use crate::grpc::{ReadyState, ReadyWatch};
use crate::shutdown::ShutdownSignal;

/// Twice the time that a status query can take while the controller writes to disk.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// How often readiness is evaluated for the gRPC health services.
const READINESS_INTERVAL: Duration = Duration::from_secs(1);

/// Time for a restarted node to learn of policies that were applied while it was down.
const POLICY_SYNC_MS: u64 = 1000;

/// The node's status and its view of the cluster.
#[derive(Debug, Default)]
pub(super) struct StatusSnapshot {
    status: Option<Box<NodeStatus>>,
    ring: RingStatus,
}

impl StatusSnapshot {
    /// Returns `None` if the status query failed.
    pub(super) fn status(&self) -> Option<&NodeStatus> {
        self.status.as_deref()
    }

    /// Empty if the ring query failed.
    pub(super) const fn ring(&self) -> &RingStatus {
        &self.ring
    }
}

/// Queries the node's status and coalesces concurrent queries. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct StatusProbe {
    dispatcher: Dispatcher,
    queries_started: Arc<AtomicU64>,
    /// Locked while a query runs.
    latest: Arc<Mutex<CompletedQuery>>,
}

#[derive(Debug, Default)]
struct CompletedQuery {
    sequence: u64,
    snapshot: Arc<StatusSnapshot>,
}

impl StatusProbe {
    pub(super) fn new(dispatcher: Dispatcher) -> Self {
        Self {
            dispatcher,
            queries_started: Arc::default(),
            latest: Arc::default(),
        }
    }

    /// Returns a snapshot taken after this call began, or `None` on timeout, as when the disk is
    /// stalled.
    ///
    /// All callers that arrive before a query starts share it, so none waits for more than two
    /// queries, and a flood of scrapes cannot delay readiness probes.
    pub(super) async fn snapshot(&self) -> Option<Arc<StatusSnapshot>> {
        let started_before = self.queries_started.load(Ordering::Relaxed);
        let lock = Arc::clone(&self.latest).lock_owned();
        let mut latest = timeout(QUERY_TIMEOUT, lock).await.ok()?;
        if latest.sequence > started_before {
            return Some(Arc::clone(&latest.snapshot));
        }

        let sequence = self.queries_started.fetch_add(1, Ordering::Relaxed) + 1;
        let dispatcher = self.dispatcher.clone();
        // Spawned, so that the query completes for the other callers even if this one is cancelled.
        let query = tokio::spawn(async move {
            let status = dispatcher
                .admin()
                .call_node(call::admin::node_status())
                .await;
            let ring = dispatcher
                .admin()
                .call_node(call::admin::ring_status())
                .await;
            let snapshot = Arc::new(StatusSnapshot {
                status: status.ok().map(Box::new),
                ring: ring.unwrap_or_default(),
            });
            *latest = CompletedQuery { sequence, snapshot };
            Arc::clone(&latest.snapshot)
        });
        timeout(QUERY_TIMEOUT, query).await.ok()?.ok()
    }
}

/// What a probe wants to know.
#[derive(Debug, Clone, Copy)]
enum Question {
    /// Whether a load balancer should send callers to this node.
    TakesTraffic,
    /// Whether a rolling restart may go on. It does not wait for a slow node that stays in sync.
    IsInSync,
}

/// Decides whether the node should receive traffic.
#[derive(Debug, Clone)]
pub(super) struct Readiness {
    probe: StatusProbe,
    shutdown: ShutdownSignal,
}

impl Readiness {
    pub(super) const fn new(probe: StatusProbe, shutdown: ShutdownSignal) -> Self {
        Self { probe, shutdown }
    }

    /// Returns a watch whose evaluations run on the current runtime.
    pub(super) fn watch(self) -> ReadyWatch {
        let runtime = Handle::current();
        ReadyWatch::new(move || self.spawn_watcher(&runtime))
    }

    /// Spawns a task that evaluates readiness until shutdown.
    fn spawn_watcher(self, runtime: &Handle) -> watch::Receiver<ReadyState> {
        let (sender, receiver) = watch::channel(ReadyState::Unknown);
        runtime.spawn(async move {
            let mut shutting_down = pin!(self.shutdown.triggered());
            loop {
                let state = if self
                    .reasons_not_ready(Question::TakesTraffic)
                    .await
                    .is_empty()
                {
                    ReadyState::Ready
                } else {
                    ReadyState::NotReady
                };
                sender.send_if_modified(|current| std::mem::replace(current, state) != state);
                tokio::select! {
                    () = &mut shutting_down => break,
                    () = sleep(READINESS_INTERVAL) => {}
                }
            }
            sender.send_replace(ReadyState::NotReady);
        });
        receiver
    }

    async fn reasons_not_ready(&self, question: Question) -> Vec<String> {
        let mut reasons = Vec::new();
        if self.shutdown.is_triggered() {
            reasons.push("the node is shutting down".to_owned());
        }
        let node = self.probe.dispatcher.metrics_source();
        if !node.has_policies() {
            reasons.push("the node has not fetched the cluster's policies yet".to_owned());
        }
        if !node.knows_owners() {
            reasons.push("no peer has told the node yet who owns each slot".to_owned());
        }

        let Some(snapshot) = self.probe.snapshot().await else {
            reasons.push("timed out collecting node status; the disk may be stalled".to_owned());
            return reasons;
        };
        if let Some(status) = snapshot.status() {
            reasons.extend(failures(status));
            reasons.extend(recently_restarted(status, &snapshot.ring));
        }
        let ring = &snapshot.ring;
        reasons.extend(leaving(ring).or_else(|| isolated(ring)));
        match question {
            Question::TakesTraffic => {
                // A node that has recovered may remain unfit for minutes, but forwards checks well.
                let has_recovered = snapshot.status().is_some_and(measures_no_trouble);
                reasons.extend(unfit_for_traffic(ring).filter(|_| !has_recovered));
            }
            Question::IsInSync => {
                let obstacle = Obstacle::find(ring, Candidate::Any);
                reasons.extend(obstacle.map(|obstacle| obstacle.describe("the node")));
            }
        }
        reasons
    }
}

/// `GET /healthz`: always 200.
pub(super) async fn healthz() -> Response {
    probe_response(ProbeStatus::Alive)
}

/// `GET /readyz`: 200, or 503 with the reasons. With `in_sync=1`, the node must also know of no
/// [`Obstacle`] to stopping any one node.
async fn readyz(State(readiness): State<Readiness>, uri: Uri) -> Result<Response, ApiError> {
    let query = QueryParams::parse(uri.query(), &[Param::InSync])?;
    let question = if query.in_sync {
        Question::IsInSync
    } else {
        Question::TakesTraffic
    };
    let reasons = readiness.reasons_not_ready(question).await;
    if reasons.is_empty() {
        Ok(probe_response(ProbeStatus::Ready))
    } else {
        Err(Problem::NotReady.with_detail(reasons.join("; ")))
    }
}

fn failures(status: &NodeStatus) -> Vec<String> {
    let mut reasons = Vec::new();
    if let StorageHealth::Failed(cause) = &status.storage {
        reasons.push(format!("storage is unavailable: {cause}"));
    }
    reasons.extend(status.replacement_blocked.clone());
    if let Some(reason) = &status.removed_from_cluster {
        reasons.push(format!("removed from the cluster: {reason}"));
    }
    reasons
}

/// A restarted node uses its stored policies until a peer announces newer ones.
fn recently_restarted(status: &NodeStatus, ring: &RingStatus) -> Option<String> {
    let restarted = status.boot_counter > 1 && status.uptime_ms < POLICY_SYNC_MS;
    (restarted && peers(ring).next().is_some())
        .then(|| "the node has just restarted and may have stale policies".to_owned())
}

fn measures_no_trouble(status: &NodeStatus) -> bool {
    let vitals = &status.vitals;
    let loses_packets = vitals.links.iter().any(|link| link.is_lossy());
    vitals.late_percent == 0 && vitals.slow_disk_percent == 0 && !loses_packets
}

/// Reports an unfit node whose callers are better off at another node.
fn unfit_for_traffic(ring: &RingStatus) -> Option<String> {
    let is_fit =
        |peer: &RingNode| peer.state == NodeState::Alive && peer.status.unfit_reason().is_none();
    let reason = ring.unfit_reason()?;
    let is_slower = match reason {
        UnfitReason::LosingPackets => true,
        UnfitReason::SlowDisk | UnfitReason::ShortOfCpu => peers(ring).any(is_fit),
        // The node forwards checks as well as any other.
        UnfitReason::LowDiskSpace | UnfitReason::UntrustedClock | UnfitReason::Unknown => false,
    };
    is_slower.then(|| format!("the node is unfit ({})", reason.as_str()))
}

/// A node that is handing off its slots still responds, but should get no new traffic.
fn leaving(ring: &RingStatus) -> Option<String> {
    let state = ring.own_entry()?.state;
    matches!(
        state,
        NodeState::Draining | NodeState::Stopping | NodeState::Left | NodeState::Removed
    )
    .then(|| format!("the node is {state}"))
}

/// Reports a node that cannot decide most keys, because it is cut off from its peers. Either:
///
/// - It is on the minority side of a partition, and some slot's owner is down or no other replica
///   is left to form a quorum. Nodes that are down do not matter once their slots have moved.
/// - It reaches no peer and serves no slot, as after a start during a partition.
///
/// Half of the nodes are not a minority: if one of two fails, the other must stay ready.
pub(crate) fn isolated(ring: &RingStatus) -> Option<String> {
    let is_down = |node: &RingNode| node.state == NodeState::Down;
    let peer_count = peers(ring).count();
    let down = peers(ring).filter(|peer| is_down(peer)).count();
    let is_alone = down > 0 && down == peer_count;
    let is_minority = 2 * down > peer_count + 1;
    let mut owners = ring.runs.iter().filter_map(|&run| ring.owner_of(run));
    let lacks_owners = owners.any(is_down);
    let replicas = ring.replicas.as_ref();
    let lacks_quorum = is_alone && replicas.is_some_and(|replicas| replicas.possible > 1);

    let is_partitioned = is_minority && (lacks_owners || lacks_quorum);
    let serves_nothing = is_alone && ring.load.slots == 0;
    (is_partitioned || serves_nothing)
        .then(|| format!("the node cannot reach {down} of its {peer_count} peers"))
}

/// Returns the other nodes that are still members.
fn peers(ring: &RingStatus) -> impl Iterator<Item = &RingNode> {
    ring.nodes.iter().filter(|node| {
        node.node != ring.node && !matches!(node.state, NodeState::Left | NodeState::Removed)
    })
}

/// The response to a successful probe.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Health")]
struct ProbeBody {
    status: ProbeStatus,
}

#[derive(Debug, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
enum ProbeStatus {
    Alive,
    Ready,
}

fn probe_response(status: ProbeStatus) -> Response {
    json(StatusCode::OK, &ProbeBody { status })
}

/// Declares this module's operations.
pub(super) fn add_routes(routes: &mut Routes, readiness: &Readiness) {
    routes
        .add(Method::GET, "/healthz", healthz, readiness)
        .id("alive")
        .summary("Liveness probe")
        .json_response::<ProbeBody>(200, "The process is running");
    routes.add_head("/healthz");

    routes
        .add(Method::GET, "/readyz", readyz, readiness)
        .id("ready")
        .summary("Readiness probe")
        .query(&[Param::InSync])
        .json_response::<ProbeBody>(200, "The node is ready")
        .problems(&[Problem::BadRequest, Problem::NotReady]);
    routes.add_head("/readyz");
}

#[cfg(test)]
mod tests {
    use NodeState::{Alive, Down, Draining, Left, Removed};
    use ratelimit_core::protocol::admin::OwnerRun;
    use ratelimit_core::protocol::member_status::OwnerEligibility;

    use super::*;

    /// Builds the ring as seen by a node in state `own`.
    fn ring(own: NodeState, peers: &[NodeState]) -> RingStatus {
        let states = peers.iter().copied().chain([own]);
        let nodes = (0..).zip(states).map(|(node, state)| RingNode {
            node,
            state,
            ..RingNode::default()
        });
        RingStatus {
            node: peers.len() as u128,
            nodes: nodes.collect(),
            ..RingStatus::default()
        }
    }

    #[test]
    fn failed_removed_or_leaving_node_is_not_ready() {
        let mut status = NodeStatus {
            storage: StorageHealth::Ok,
            ..NodeStatus::default()
        };
        assert!(failures(&status).is_empty());
        status.storage = StorageHealth::Failed("disk full".into());
        status.removed_from_cluster = Some("removed".into());
        assert_eq!(failures(&status).len(), 2);
        for (state, ready) in [(Alive, true), (Draining, false), (Left, false)] {
            assert_eq!(leaving(&ring(state, &[Alive])).is_none(), ready, "{state}");
        }
    }

    #[test]
    fn unfit_node_is_ready_unless_callers_are_better_off_elsewhere() {
        use OwnerEligibility::{Eligible, Unfit};
        use UnfitReason::{LosingPackets, LowDiskSpace, ShortOfCpu, SlowDisk, UntrustedClock};
        for (reason, peer_state, peer_fitness, ready) in [
            (LosingPackets, Down, Eligible, false),
            (SlowDisk, Alive, Eligible, false),
            (ShortOfCpu, Alive, Eligible, false),
            (SlowDisk, Down, Eligible, true),
            (ShortOfCpu, Alive, Unfit(LosingPackets), true),
            (LowDiskSpace, Alive, Eligible, true),
            (UntrustedClock, Alive, Eligible, true),
        ] {
            let mut ring = ring(Alive, &[peer_state]);
            ring.nodes[0].status.owner = peer_fitness;
            ring.nodes[1].status.owner = Unfit(reason);
            assert_eq!(unfit_for_traffic(&ring).is_none(), ready, "{ring:?}");
        }
    }

    #[test]
    fn restarted_node_with_peers_waits_for_policy_updates() {
        for (boot_counter, uptime_ms, peer, ready) in [
            (2, 999, Alive, false),
            (2, 999, Down, false),
            (2, 1000, Alive, true),
            (1, 0, Alive, true),
            (2, 0, Left, true),
        ] {
            let status = NodeStatus {
                boot_counter,
                uptime_ms,
                ..NodeStatus::default()
            };
            let reason = recently_restarted(&status, &ring(Alive, &[peer]));
            assert_eq!(reason.is_none(), ready, "{boot_counter} {uptime_ms} {peer}");
        }
    }

    #[test]
    fn node_without_slots_is_ready_only_if_it_reaches_a_peer() {
        for (slots, peers, ready) in [
            (0, &[Down, Down][..], false),
            (0, &[Down, Removed], false),
            (0, &[Down, Alive], true),
            (0, &[Removed], true),
            (0, &[], true),
            (2048, &[Down], true),
        ] {
            let mut ring = ring(Alive, peers);
            ring.load.slots = slots;
            assert_eq!(isolated(&ring).is_none(), ready, "{slots} {peers:?}");
        }
    }

    #[test]
    fn only_the_minority_side_of_a_partition_is_not_ready() {
        // The first peer owns slots unless `has_moved`.
        for (peers, replicas, has_moved, ready) in [
            (&[Down, Down][..], 3, false, false),
            (&[Down, Down], 1, false, false),
            (&[Down, Down, Down, Alive], 3, false, false),
            (&[Down, Down], 3, true, false),
            (&[Down, Down], 1, true, true),
            (&[Down, Down, Down, Down, Alive, Alive], 3, true, true),
            (&[Down, Alive], 3, false, true),
            (&[Down, Down, Alive, Alive], 3, false, true),
            (&[Down, Removed], 1, false, true),
        ] {
            let mut ring = ring(Alive, peers);
            let owner = u16::try_from(if has_moved { peers.len() } else { 0 }).unwrap();
            ring.runs = vec![OwnerRun {
                slots: 4096,
                owner: Some(owner),
                target: Some(owner),
            }];
            ring.load.slots = 1;
            ring.replicas.get_or_insert_default().possible = replicas;
            let is_ready = isolated(&ring).is_none();
            assert_eq!(is_ready, ready, "{peers:?} {replicas} {has_moved}");
        }
    }
}
