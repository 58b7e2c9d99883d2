//! The status page, a single HTML file, and the server-sent events that update it.

use std::cmp::Reverse;
use std::convert::Infallible;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::extract::State;
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse as _, Response};
use futures_util::{Stream, StreamExt as _, stream};
use http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use http::{Method, Uri};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::health::{StatusProbe, under_replicated_slots};
use super::problem::{ApiError, Problem};
use super::request::{Param, QueryParams};
use crate::engine::PolicyMetrics;
use crate::policy::Limits;
use crate::protocol::admin::{NodeState, NodeStatus, RingStatus, StorageHealth};
use crate::server::dispatch::Dispatcher;
use crate::server::shutdown::ShutdownSignal;

const HTML: &str = include_str!("status_page.html");

/// The page may load nothing but this node's event stream.
const CSP: &str = "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; \
                   img-src data:; connect-src 'self'; base-uri 'none'; frame-ancestors 'none'";

const EVENT_INTERVAL: Duration = Duration::from_secs(1);

const MAX_SUBSCRIBERS: usize = 32;

/// The number of policies shown, out of possibly tens of thousands.
const TOP_POLICIES: usize = 8;

/// Replaces the real error, which quotes the policy file and may therefore contain keys.
const REDACTED_POLICY_ERROR: &str = "see the log or `ratelimitctl status`";

/// `GET /`.
pub(super) async fn page() -> Response {
    let headers = [
        (CONTENT_TYPE, "text/html; charset=utf-8"),
        (CONTENT_SECURITY_POLICY, CSP),
        (CACHE_CONTROL, "no-cache"),
    ];
    (headers, HTML).into_response()
}

/// `GET /v1/events`: a [`StatusView`] immediately and then every second, until shutdown or
/// `timeout_ms`.
pub(super) async fn events(
    State(feed): State<Arc<StatusFeed>>,
    method: Method,
    uri: Uri,
) -> Result<Response, ApiError> {
    let query = QueryParams::parse(uri.query(), &[Param::TimeoutMs])?;
    let receiver = feed.subscribe().ok_or_else(|| {
        Problem::Overloaded.with_detail(format!("{MAX_SUBSCRIBERS} event streams are already open"))
    })?;
    if method == Method::HEAD {
        return Ok(([(CONTENT_TYPE, "text/event-stream")], "").into_response());
    }
    let max_events = query
        .timeout
        .and_then(|timeout| usize::try_from(timeout.as_secs() / EVENT_INTERVAL.as_secs() + 1).ok())
        .unwrap_or(usize::MAX);
    let events = updates(receiver)
        .take(max_events)
        .map(|json| Ok::<_, Infallible>(Event::default().data(json)))
        .take_until(feed.shutdown.triggered());
    Ok(Sse::new(events).into_response())
}

/// The latest [`StatusView`] as JSON, or `None` before the first.
type LatestView = Option<Arc<str>>;

/// Yields the latest view, and then each new one.
fn updates(mut receiver: watch::Receiver<LatestView>) -> impl Stream<Item = Arc<str>> + Send {
    receiver.mark_changed();
    stream::unfold(receiver, |mut receiver| async move {
        receiver.changed().await.ok()?;
        let json = receiver.wait_for(Option::is_some).await.ok()?.clone()?;
        Some((json, receiver))
    })
}

/// Broadcasts views to all open pages. Views are expensive, so a single task builds them while
/// there are subscribers.
#[derive(Debug)]
pub(super) struct StatusFeed {
    probe: StatusProbe,
    dispatcher: Dispatcher,
    shutdown: ShutdownSignal,
    /// Owned by the publishing task, if one is running.
    publisher: Mutex<Weak<watch::Sender<LatestView>>>,
}

impl StatusFeed {
    pub(super) fn new(
        probe: StatusProbe,
        dispatcher: Dispatcher,
        shutdown: ShutdownSignal,
    ) -> Arc<Self> {
        Arc::new(Self {
            probe,
            dispatcher,
            shutdown,
            publisher: Mutex::default(),
        })
    }

    /// Starts the publishing task if necessary. Returns `None` if there are too many subscribers.
    fn subscribe(self: &Arc<Self>) -> Option<watch::Receiver<LatestView>> {
        let mut publisher = self.publisher.lock();
        if let Some(sender) = publisher.upgrade() {
            return (sender.receiver_count() < MAX_SUBSCRIBERS).then(|| sender.subscribe());
        }
        let (sender, receiver) = watch::channel(None);
        let sender = Arc::new(sender);
        *publisher = Arc::downgrade(&sender);
        tokio::spawn(Arc::clone(self).publish(sender));
        Some(receiver)
    }

    /// Publishes a view every second until the last subscriber leaves or the status is unavailable.
    async fn publish(self: Arc<Self>, sender: Arc<watch::Sender<LatestView>>) {
        let mut previous = PolicySample::default();
        while !self.retire_if_unused(&sender) {
            let Some((json, sample)) = Arc::clone(&self).render(previous).await else {
                return;
            };
            previous = sample;
            sender.send_replace(Some(json.into()));
            sleep(EVENT_INTERVAL).await;
        }
    }

    /// Unregisters `sender` if it has no subscribers. The lock keeps a new one from attaching to it
    /// meanwhile.
    fn retire_if_unused(&self, sender: &watch::Sender<LatestView>) -> bool {
        let mut publisher = self.publisher.lock();
        let is_unused = sender.receiver_count() == 0;
        if is_unused {
            *publisher = Weak::new();
        }
        is_unused
    }

    /// Returns the current view as JSON, and the sample to pass as `previous` next time.
    async fn render(self: Arc<Self>, previous: PolicySample) -> Option<(String, PolicySample)> {
        let snapshot = self.probe.snapshot().await?;
        // Ranking many policies would stall all connections of a worker thread.
        let rendering = spawn_blocking(move || {
            let status = snapshot.status()?;
            let current = PolicySample {
                uptime_ms: status.uptime_ms,
                policies: self.probe.metrics().policies,
            };
            let mut view = StatusView::new(status, snapshot.ring(), &current, &previous);
            for policy in &mut view.policies {
                // The lookup fails for the entry that aggregates inline policies, which then shows
                // no limits.
                let limits = self.dispatcher.backend().limits(policy.name, "");
                policy.limits = limits.iter().flat_map(Limits::to_strings).collect();
            }
            let json = serde_json::to_string(&view).ok()?;
            Some((json, current))
        });
        rendering.await.ok()?
    }
}

/// The per-policy counters at one instant. Rates are computed from two samples.
#[derive(Debug, Default)]
struct PolicySample {
    uptime_ms: u64,
    policies: Vec<PolicyMetrics>,
}

/// The payload of an event. A test checks that it has every field that the page's script reads.
#[derive(Debug, Serialize)]
struct StatusView<'a> {
    node: String,
    version: &'a str,
    uptime_ms: u64,
    nodes: Vec<NodeView<'a>>,
    /// Runs of consecutive slots: length, owner and target owner, the latter two as indices into
    /// `nodes`.
    runs: &'a [(u16, u16, u16)],
    hand_offs: Vec<HandOffView<'a>>,
    checks: u64,
    denials: u64,
    proxied: u64,
    degraded: u64,
    keys: u64,
    table_bytes: u64,
    connections: u64,
    under_replicated: Option<u64>,
    without_majority: u64,
    storage: &'a StorageHealth,
    evicted_from_cluster: &'a str,
    policy_file_error: &'a str,
    policy_count: usize,
    policies: Vec<PolicyView<'a>>,
}

#[derive(Debug, Serialize)]
struct NodeView<'a> {
    node: String,
    address: &'a str,
    state: NodeState,
    me: bool,
    slots: u64,
    target_slots: u64,
    round_trip_us: u64,
}

#[derive(Debug, Serialize)]
struct HandOffView<'a> {
    from: String,
    to: String,
    slots: u32,
    step: &'a str,
    bytes: u64,
}

#[derive(Debug, Serialize)]
struct PolicyView<'a> {
    name: &'a str,
    limits: Vec<String>,
    allowed: u64,
    denied: u64,
    checks_per_second: u64,
}

impl<'a> StatusView<'a> {
    fn new(
        status: &'a NodeStatus,
        ring: &'a RingStatus,
        current: &'a PolicySample,
        previous: &PolicySample,
    ) -> Self {
        let hand_offs = ring.hand_offs.iter().map(|hand_off| HandOffView {
            from: hex_id(hand_off.from),
            to: hex_id(hand_off.to),
            slots: hand_off.slots,
            step: &hand_off.step,
            bytes: hand_off.bytes,
        });
        Self {
            node: hex_id(ring.node),
            version: &status.version,
            uptime_ms: status.uptime_ms,
            nodes: node_views(ring),
            runs: &ring.runs,
            hand_offs: hand_offs.collect(),
            checks: status.checks,
            denials: status.denials,
            proxied: ring.load.proxied,
            degraded: status.degraded,
            keys: status.keys,
            table_bytes: status.table_bytes,
            connections: status.connections,
            under_replicated: under_replicated_slots(ring),
            without_majority: status.without_majority,
            storage: &status.storage,
            evicted_from_cluster: &status.evicted_from_cluster,
            policy_file_error: if status.policy_file_error.is_empty() {
                ""
            } else {
                REDACTED_POLICY_ERROR
            },
            policy_count: current.policies.len(),
            policies: top_policies(current, previous),
        }
    }
}

fn node_views(ring: &RingStatus) -> Vec<NodeView<'_>> {
    let mut views: Vec<_> = ring
        .nodes
        .iter()
        .map(|node| NodeView {
            node: hex_id(node.node),
            address: &node.address,
            state: node.state,
            me: node.node == ring.node,
            slots: 0,
            target_slots: 0,
            round_trip_us: node.round_trip_us,
        })
        .collect();
    // A run without an owner or target has an index that is out of range.
    for &(slots, owner, target) in &ring.runs {
        if let Some(owner) = views.get_mut(usize::from(owner)) {
            owner.slots += u64::from(slots);
        }
        if let Some(target) = views.get_mut(usize::from(target)) {
            target.target_slots += u64::from(slots);
        }
    }
    views
}

/// Ranks policies by denials since `previous`, then by total denials, then by name. Leaves `limits`
/// empty.
fn top_policies<'a>(current: &'a PolicySample, previous: &PolicySample) -> Vec<PolicyView<'a>> {
    let elapsed_ms = current.uptime_ms.saturating_sub(previous.uptime_ms);
    let allowed = |policy: &PolicyMetrics| policy.allowed + policy.shadow_denied;
    let mut deltas: Vec<_> = current
        .policies
        .iter()
        .enumerate()
        .map(|(index, now)| {
            // Indices shift when the policy set changes. The affected policies then show no traffic
            // for one event.
            let before = previous.policies.get(index);
            let before = before
                .filter(|before| before.policy == now.policy)
                .unwrap_or(now);
            let denials = now.denied.saturating_sub(before.denied);
            let checks = denials + allowed(now).saturating_sub(allowed(before));
            (now, denials, checks)
        })
        .collect();
    deltas.sort_by_key(|&(policy, denials, _)| Reverse((denials, policy.denied)));
    deltas
        .into_iter()
        .take(TOP_POLICIES)
        .map(|(policy, _, checks)| PolicyView {
            name: &policy.policy,
            limits: Vec::new(),
            allowed: allowed(policy),
            denied: policy.denied,
            checks_per_second: rounded_rate(checks, elapsed_ms),
        })
        .collect()
}

/// Returns `count` per second, rounded to the nearest integer.
fn rounded_rate(count: u64, elapsed_ms: u64) -> u64 {
    (count * 1000 + elapsed_ms / 2)
        .checked_div(elapsed_ms)
        .unwrap_or(0)
}

fn hex_id(node: u128) -> String {
    format!("{node:032x}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::admin::{HandOff, RingNode};
    use crate::protocol::replicas::ReplicaGroup;
    use crate::protocol::routes::NO_INDEX;

    fn ring() -> RingStatus {
        let node = |node, state| RingNode {
            node,
            state,
            address: format!("node-{node}:7400"),
            ..RingNode::default()
        };
        let mut ring = RingStatus {
            node: 1,
            nodes: vec![node(1, NodeState::Alive), node(2, NodeState::Down)],
            runs: vec![(4000, 0, 0), (90, 1, 0), (6, NO_INDEX, 1)],
            hand_offs: vec![HandOff {
                from: 2,
                to: 1,
                slots: 90,
                step: "prepare".into(),
                bytes: 7,
            }],
            ..RingStatus::default()
        };
        let group = |in_sync| ReplicaGroup {
            replicas: vec![1, 2, 3],
            in_sync,
        };
        ring.replicas.wanted = 3;
        ring.replicas.sets = vec![group(0b111), group(0b011)];
        ring.replicas.runs = vec![(3000, 0), (1000, 1), (96, NO_INDEX)];
        ring
    }

    /// Builds a sample from each policy's name, allowed checks and denied checks.
    fn sample(uptime_ms: u64, policies: &[(&str, u64, u64)]) -> PolicySample {
        let policies = policies
            .iter()
            .map(|&(name, allowed, denied)| PolicyMetrics {
                policy: name.to_owned(),
                allowed,
                denied,
                ..PolicyMetrics::default()
            });
        PolicySample {
            uptime_ms,
            policies: policies.collect(),
        }
    }

    fn view_json(status: &NodeStatus, sample: &PolicySample) -> serde_json::Value {
        serde_json::to_value(StatusView::new(status, &ring(), sample, sample)).unwrap()
    }

    #[test]
    fn policies_are_ranked_by_recent_denials() {
        let names: Vec<String> = (0..40_000).map(|n| format!("p{n:05}")).collect();
        let mut counts: Vec<_> = names.iter().map(|name| (name.as_str(), 0, 0)).collect();
        counts[30_000] = ("p30000", 100, 900);
        counts[20_000] = ("p20000", 100, 10);
        let previous = sample(5_000, &counts);
        counts[20_000] = ("p20000", 109, 12);
        let current = sample(6_003, &counts);
        let ranking = |previous: &PolicySample| -> Vec<_> {
            let top = top_policies(&current, previous).into_iter();
            top.map(|policy| (policy.name, policy.checks_per_second))
                .collect()
        };
        let top = ranking(&previous);
        assert_eq!(top.len(), TOP_POLICIES);
        assert_eq!(top[..3], [("p20000", 11), ("p30000", 0), ("p00000", 0)]);
        // The first event, and the first after the policy set has changed.
        for previous in [PolicySample::default(), sample(5_000, &counts[1..])] {
            assert_eq!(ranking(&previous)[0], ("p30000", 0));
        }
        assert_eq!(
            view_json(&NodeStatus::default(), &current)["policy_count"],
            40_000
        );
    }

    #[test]
    fn owned_and_under_replicated_slots_are_counted() {
        let ring = ring();
        let slots: Vec<_> = node_views(&ring)
            .iter()
            .map(|node| (node.slots, node.target_slots, node.me))
            .collect();
        assert_eq!(slots, [(4000, 4090, true), (90, 6, false)]);
        assert_eq!(under_replicated_slots(&ring), Some(1000));
    }

    #[test]
    fn policy_file_error_is_redacted() {
        let error =
            "limits.toml:4:15: error: unknown unit `fortnight`\n  4 | \"key-7\" = \"9/fortnight\"";
        for (error, expected) in [(error, REDACTED_POLICY_ERROR), ("", "")] {
            let status = NodeStatus {
                policy_file_error: error.to_owned(),
                ..NodeStatus::default()
            };
            let view = view_json(&status, &PolicySample::default());
            assert_eq!(view["policy_file_error"], expected);
            assert!(!view.to_string().contains("key-7"), "{view}");
        }
    }

    /// Returns the properties that the page's script reads from the variable `object`.
    fn properties_read(object: &str) -> Vec<&'static str> {
        let is_separator = |c: char| !c.is_ascii_lowercase() && c != '_';
        HTML.split(&format!(" {object}."))
            .skip(1)
            .filter_map(|rest| rest.split(is_separator).next())
            .collect()
    }

    #[test]
    fn view_has_every_field_that_the_page_reads() {
        let view = view_json(&NodeStatus::default(), &sample(0, &[("api", 0, 0)]));
        for (object, value) in [("view", &view), ("node", &view["nodes"][0])] {
            let properties = properties_read(object);
            assert!(properties.len() > 3, "{object}: {properties:?}");
            for name in properties {
                assert!(value.get(name).is_some(), "{object}.{name}");
            }
        }
        for name in ["from", "to", "slots", "step", "bytes"] {
            assert!(view["hand_offs"][0].get(name).is_some(), "{name}");
        }
        for name in ["name", "limits", "allowed", "denied", "checks_per_second"] {
            assert!(view["policies"][0].get(name).is_some(), "{name}");
        }
    }
}
