//! What the status page is told: the ring, the nodes, the hand-offs and the figures of one node. The
//! names of the fields are those that the page reads; a test holds the two together.

use std::cmp::Reverse;

use serde::Serialize;
use tokio::task::spawn_blocking;

use crate::engine::PolicyMetrics;
use crate::policy::Limits;
use crate::protocol::admin::{NodeStatus, RingStatus};
use crate::protocol::routes::NO_INDEX;
use crate::server::Backend;
use crate::server::http::edge::Edge;

/// All that anybody is told of a policy file that cannot be used: what is wrong with it quotes words of it.
const FILE_ERROR: &str = "the log and `ratelimitctl status` say why";

/// How many policies are shown: there may be tens of thousands.
const POLICIES_SHOWN: usize = 8;

/// What was counted of each policy until a view was made.
#[derive(Debug, Default)]
pub(super) struct Counted {
    uptime_ms: u64,
    policies: Vec<PolicyMetrics>,
}

/// How the node is.
#[derive(Debug, Serialize)]
struct View<'a> {
    node: String,
    version: &'a str,
    uptime_ms: u64,
    nodes: Vec<NodeView<'a>>,
    /// How many slots, their owner's place in `nodes`, and that of who should own them.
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
    storage: &'a str,
    shut_out: &'a str,
    policy_file_error: &'a str,
    policy_count: usize,
    policies: Vec<PolicyView<'a>>,
}

#[derive(Debug, Serialize)]
struct NodeView<'a> {
    node: String,
    address: &'a str,
    state: &'a str,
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

impl<S: Backend> Edge<S> {
    /// The node's view as JSON, and what was counted, which the next one is to be given as `last`; none if
    /// the node does not tell how it is.
    pub(super) async fn view(&self, last: Counted) -> Option<(String, Counted)> {
        let look = self.look().await.unwrap_or_default();
        let edge = self.clone();
        // Tens of thousands of policies take a while, in which a serving thread would answer nobody.
        let made = spawn_blocking(move || {
            let (status, ring) = &*look;
            let status = status.as_ref()?;
            let now = Counted {
                uptime_ms: status.uptime_ms,
                policies: edge.rules.figures.figures().policies,
            };
            let mut view = view(status, ring, &now, &last);
            for policy in &mut view.policies {
                // Those that requests bring along are told as one, which has no limits of its own.
                let limits = edge.desk.limits(policy.name, "");
                let limits = limits.iter().flat_map(Limits::as_slice);
                policy.limits = limits.map(ToString::to_string).collect();
            }
            let json = serde_json::to_string(&view).ok()?;
            Some((json, now))
        });
        made.await.ok()?
    }
}

fn view<'a>(
    status: &'a NodeStatus,
    ring: &'a RingStatus,
    now: &'a Counted,
    last: &Counted,
) -> View<'a> {
    let hand_offs = ring.hand_offs.iter().map(|it| HandOffView {
        from: id(it.from),
        to: id(it.to),
        slots: it.slots,
        step: &it.step,
        bytes: it.bytes,
    });
    View {
        node: id(ring.node),
        version: &status.version,
        uptime_ms: status.uptime_ms,
        nodes: nodes(ring),
        runs: &ring.runs,
        hand_offs: hand_offs.collect(),
        checks: status.checks,
        denials: status.denials,
        proxied: ring.load.proxied,
        degraded: status.degraded,
        keys: status.keys,
        table_bytes: status.table_bytes,
        connections: status.connections,
        under_replicated: under_replicated(ring),
        without_majority: status.without_majority,
        storage: status.storage.as_str(),
        shut_out: &status.evicted_from_cluster,
        policy_file_error: if status.policy_file_error.is_empty() {
            ""
        } else {
            FILE_ERROR
        },
        policy_count: now.policies.len(),
        policies: most_limited(now, last),
    }
}

fn nodes(ring: &RingStatus) -> Vec<NodeView<'_>> {
    let mut views: Vec<NodeView<'_>> = ring
        .nodes
        .iter()
        .map(|it| NodeView {
            node: id(it.node),
            address: &it.address,
            state: it.state.as_str(),
            me: it.node == ring.node,
            slots: 0,
            target_slots: 0,
            round_trip_us: it.round_trip_us,
        })
        .collect();
    for &(slots, owner, target) in &ring.runs {
        if let Some(owner) = views.get_mut(usize::from(owner)) {
            owner.slots = owner.slots.saturating_add(slots.into());
        }
        if let Some(target) = views.get_mut(usize::from(target)) {
            target.target_slots = target.target_slots.saturating_add(slots.into());
        }
    }
    views
}

/// Slots that the node serves and that fewer nodes have in sync than are wanted; `None` if it does not say.
pub(in crate::server::http) fn under_replicated(ring: &RingStatus) -> Option<u64> {
    let replicas = &ring.replicas;
    if replicas.wanted == 0 {
        return None;
    }
    let runs = replicas.runs.iter().filter(|run| run.1 != NO_INDEX);
    let under = runs.filter(|run| {
        let set = replicas.sets.get(usize::from(run.1));
        set.is_some_and(|set| set.in_sync.count_ones() < u32::from(replicas.wanted))
    });
    Some(under.map(|run| u64::from(run.0)).sum())
}

/// The policies that denied most since the `last` view, and of those alike the ones that ever did; without
/// their limits.
fn most_limited<'a>(now: &'a Counted, last: &Counted) -> Vec<PolicyView<'a>> {
    let passed_ms = now.uptime_ms.saturating_sub(last.uptime_ms);
    let allowed = |it: &PolicyMetrics| it.allowed.saturating_add(it.shadow_denied);
    let since = now.policies.iter().enumerate().map(|(place, it)| {
        // Once after a change of the policies, others stand there: as if nothing had been asked since.
        let was = last.policies.get(place);
        let was = was.filter(|was| was.policy == it.policy).unwrap_or(it);
        let denied = it.denied.saturating_sub(was.denied);
        (it, denied, allowed(it).saturating_sub(allowed(was)))
    });
    let mut since: Vec<_> = since.collect();
    // Those alike stay in order of name.
    since.sort_by_key(|(it, denied, _)| Reverse((*denied, it.denied)));
    let shown = since.into_iter().take(POLICIES_SHOWN);
    let shown = shown.map(|(it, denied, granted)| PolicyView {
        name: &it.policy,
        limits: Vec::new(),
        allowed: allowed(it),
        denied: it.denied,
        checks_per_second: per_second(denied.saturating_add(granted), passed_ms),
    });
    shown.collect()
}

/// Rounded: one check in a second and a bit is one a second.
fn per_second(count: u64, passed_ms: u64) -> u64 {
    let count = count.saturating_mul(1000).saturating_add(passed_ms / 2);
    count.checked_div(passed_ms).unwrap_or(0)
}

fn id(node: u128) -> String {
    format!("{node:032x}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::admin::{HandOff, NodeState, RingNode};
    use crate::protocol::replicas::ReplicaGroup;

    fn node(node: u128, state: NodeState) -> RingNode {
        RingNode {
            node,
            state,
            address: format!("node-{node}:7400"),
            ..RingNode::default()
        }
    }

    fn ring() -> RingStatus {
        let mut ring = RingStatus {
            node: 1,
            nodes: vec![node(1, NodeState::Alive), node(2, NodeState::Down)],
            runs: vec![(4000, 0, 0), (90, 1, 0), (6, NO_INDEX, 1)],
            hand_offs: vec![HandOff {
                from: 2,
                to: 1,
                slots: 90,
                step: "seal".into(),
                bytes: 7,
            }],
            ..RingStatus::default()
        };
        ring.replicas.wanted = 3;
        let set = |in_sync| ReplicaGroup {
            replicas: vec![1, 2, 3],
            in_sync,
        };
        ring.replicas.sets = vec![set(0b111), set(0b011)];
        ring.replicas.runs = vec![(3000, 0), (1000, 1), (96, NO_INDEX)];
        ring
    }

    /// What was counted after so long: of each policy its name, how many checks it allowed, and denied.
    fn counted(uptime_ms: u64, policies: &[(&str, u64, u64)]) -> Counted {
        let policies = policies
            .iter()
            .map(|&(name, allowed, denied)| PolicyMetrics {
                policy: name.to_owned(),
                allowed,
                denied,
                ..PolicyMetrics::default()
            });
        Counted {
            uptime_ms,
            policies: policies.collect(),
        }
    }

    #[test]
    fn of_many_policies_those_are_told_that_denied_most_since_the_last_view() {
        let names: Vec<String> = (0..40_000).map(|n| format!("p{n:05}")).collect();
        let mut counts: Vec<_> = names.iter().map(|it| (it.as_str(), 0, 0)).collect();
        counts[30_000] = ("p30000", 100, 900);
        counts[20_000] = ("p20000", 100, 10);
        let last = counted(5_000, &counts);
        counts[20_000] = ("p20000", 109, 12);
        let now = counted(6_003, &counts);
        let told = |now: &Counted, last: &Counted| -> Vec<(String, u64)> {
            let shown = most_limited(now, last).into_iter();
            let shown = shown.map(|it| (it.name.to_owned(), it.checks_per_second));
            shown.collect()
        };
        let shown = told(&now, &last);
        assert_eq!(shown.len(), POLICIES_SHOWN);
        let expected = [("p20000", 11), ("p30000", 0), ("p00000", 0)];
        let expected = expected.map(|(name, rate)| (name.to_owned(), rate));
        assert_eq!(shown[..3], expected);
        // The first view, and the first after the policies have changed.
        for last in [Counted::default(), counted(5_000, &counts[1..])] {
            assert_eq!(told(&now, &last)[0], ("p30000".to_owned(), 0));
        }
        let (status, ring) = (NodeStatus::default(), ring());
        let view = serde_json::to_value(view(&status, &ring, &now, &last)).unwrap();
        assert_eq!(view["policy_count"], 40_000);
    }

    #[test]
    fn shares_and_what_lacks_copies_are_counted() {
        let ring = ring();
        let shares: Vec<_> = nodes(&ring)
            .iter()
            .map(|it| (it.slots, it.target_slots, it.me))
            .collect();
        assert_eq!(shares, [(4000, 4090, true), (90, 6, false)]);
        assert_eq!(under_replicated(&ring), Some(1000));
    }

    #[test]
    fn no_line_of_a_broken_policy_file_is_told() {
        let why = "limits.toml:4:15: error: `fortnight` is not a known unit\n  4 | \"key-7\" = \"9/fortnight\"";
        for (why, expected) in [(why, FILE_ERROR), ("", "")] {
            let status = NodeStatus {
                policy_file_error: why.to_owned(),
                ..NodeStatus::default()
            };
            let (ring, none) = (ring(), Counted::default());
            let told = serde_json::to_value(view(&status, &ring, &none, &none)).unwrap();
            assert_eq!(told["policy_file_error"], expected);
            assert!(!told.to_string().contains("key-7"), "{told}");
        }
    }

    /// Names that the page's script reads of an object that it calls so.
    fn read_of(object: &str) -> Vec<String> {
        let html = super::super::HTML;
        let start = format!("{object}.");
        let pieces = html.split(&start).skip(1);
        let word = |piece: &str| -> String {
            let end = piece.find(|it: char| !it.is_ascii_lowercase() && it != '_');
            piece[..end.unwrap_or(piece.len())].to_owned()
        };
        pieces.map(word).collect()
    }

    #[test]
    fn the_page_reads_nothing_that_it_is_not_told() {
        let (ring, status) = (ring(), NodeStatus::default());
        let now = counted(0, &[("api", 0, 0)]);
        let value = serde_json::to_value(view(&status, &ring, &now, &now)).unwrap();
        let of_page = [("view", &value), ("node", &value["nodes"][0])];
        for (object, told) in of_page {
            let read = read_of(&format!(" {object}"));
            assert!(read.len() > 3, "{object}: {read:?}");
            for name in read {
                assert!(told.get(&name).is_some(), "{object}.{name}");
            }
        }
        for name in ["from", "to", "slots", "step", "bytes"] {
            assert!(value["hand_offs"][0].get(name).is_some(), "{name}");
        }
        let policy = &value["policies"][0];
        for name in ["name", "limits", "allowed", "denied", "checks_per_second"] {
            assert!(policy.get(name).is_some(), "{name}");
        }
    }
}
