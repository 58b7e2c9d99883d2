//! Whether the process lives, and whether it should be asked now.

use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use http::header::{CACHE_CONTROL, CONTENT_TYPE};

use super::edge::Edge;
use super::problem::{ApiError, Problem};
use super::query::{Parameter, Parameters};
use super::routes::At;
use crate::protocol::admin::{NodeStatus, RingNode, RingStatus};
use crate::server::Backend;

/// In this time a node that was away has heard of policies that were applied meanwhile.
const NEWS_MS: u64 = 1000;

/// `GET /healthz`: 200 as long as there is an answer at all.
pub(super) async fn alive() -> Response {
    fine("{\"status\":\"alive\"}")
}

/// `GET /readyz`: 200 if the node should be asked, 503 with the reasons if not. With `in_sync=1`, also 503
/// as long as it lacks something of the slots that it should hold.
pub(super) async fn ready<S: Backend>(
    State(edge): At<S>,
    request: Request,
) -> Result<Response, ApiError> {
    let in_sync = Parameters::read(request.uri().query(), &[Parameter::InSync])?.in_sync;
    let mut reasons = edge.unready().await;
    if in_sync {
        let look = edge.look().await.unwrap_or_default();
        reasons.extend(out_of_sync(&look.1));
    }
    if reasons.is_empty() {
        return Ok(fine("{\"status\":\"ready\"}"));
    }
    Err(Problem::NotReady.because(reasons.join("; ")))
}

impl<S: Backend> Edge<S> {
    /// Why the node should not be asked now; nothing if it should.
    pub(super) async fn unready(&self) -> Vec<String> {
        let mut reasons = Vec::new();
        if self.stopping.is_triggered() {
            reasons.push("the node stops".to_owned());
        }
        if !self.rules.figures.has_policies() {
            reasons.push("the node has not fetched the cluster's policies yet".to_owned());
        }
        if let Some((status, ring)) = self.look().await.as_deref() {
            reasons.extend(status.iter().flat_map(|status| of_status(status)));
            reasons.extend(status.iter().filter_map(|status| of_restart(status, ring)));
            reasons.extend(of_ring(ring));
        } else {
            reasons.push("the node does not say how it is; its disk may hang".to_owned());
        }
        reasons
    }
}

fn of_status(status: &NodeStatus) -> Vec<String> {
    let mut reasons = Vec::new();
    if !status.storage.is_ok() {
        reasons.push(format!("the node grants nothing: {}", status.storage));
    }
    if !status.evicted_from_cluster.is_empty() {
        reasons.push(format!(
            "shut out of the cluster: {}",
            status.evicted_from_cluster
        ));
    }
    reasons
}

/// A node that gives its slots away should get no new work, though it answers.
fn of_ring(ring: &RingStatus) -> Option<String> {
    let own = ring.nodes.iter().find(|node| node.node == ring.node)?;
    match own.state.as_str() {
        state @ ("draining" | "stopping" | "left" | "removed") => {
            Some(format!("the node is {state}"))
        }
        _ => cut_off(ring),
    }
}

/// A node that starts again goes by the policies that it has stored, until another one has told it of newer
/// ones.
fn of_restart(status: &NodeStatus, ring: &RingStatus) -> Option<String> {
    let is_new = status.boot_counter > 1 && status.uptime_ms < NEWS_MS;
    (is_new && others(ring).next().is_some())
        .then(|| "the node was away, and may lack policies for a second".to_owned())
}

/// A node that has started and reaches no other one holds copies that it may not serve. One that is cut off
/// while it serves stays ready: so may all others be, and then its answers by `on_failure` are better than none.
fn cut_off(ring: &RingStatus) -> Option<String> {
    let mut others = others(ring).peekable();
    let is_alone = others.peek().is_some() && others.all(|it| it.state.as_str() == "down");
    (is_alone && ring.load.slots == 0)
        .then(|| "the node reaches no other one, and serves no keys without them".to_owned())
}

/// The other nodes that have not left for good.
fn others(ring: &RingStatus) -> impl Iterator<Item = &RingNode> {
    let has_gone = |state: &str| matches!(state, "left" | "removed");
    let others = ring.nodes.iter().filter(|it| it.node != ring.node);
    others.filter(move |it| !has_gone(it.state.as_str()))
}

/// While a node lacks something, the loss of another one may leave slots without a majority.
fn out_of_sync(ring: &RingStatus) -> Option<String> {
    let replicas = &ring.replicas;
    if replicas.wanted == 0 {
        return Some("the node does not say whether it is in sync".to_owned());
    }
    let (behind, held) = (replicas.behind, replicas.held);
    (behind > 0).then(|| format!("{behind} of {held} held slots are behind"))
}

fn fine(body: &'static str) -> Response {
    let headers = [
        (CONTENT_TYPE, "application/json"),
        (CACHE_CONTROL, "no-store"),
    ];
    (headers, body).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::admin::NodeState;

    #[test]
    fn a_node_is_ready_unless_something_says_otherwise() {
        let mut status = NodeStatus {
            ..NodeStatus::default()
        };
        assert!(of_status(&status).is_empty());
        status.storage = "disk full".to_owned().into();
        status.evicted_from_cluster = "removed".into();
        assert_eq!(of_status(&status).len(), 2);
        for (state, ready) in [
            (NodeState::Alive, true),
            (NodeState::Draining, false),
            (NodeState::Left, false),
        ] {
            let node = RingNode {
                node: 7,
                state,
                ..RingNode::default()
            };
            let ring = RingStatus {
                node: 7,
                nodes: vec![RingNode::default(), node],
                ..RingStatus::default()
            };
            assert_eq!(of_ring(&ring).is_none(), ready, "{state}");
        }
    }

    #[test]
    fn a_node_of_several_that_starts_again_waits_for_news_of_policies() {
        let node = |node, state: NodeState| RingNode {
            node,
            state,
            ..RingNode::default()
        };
        for (boot_counter, uptime_ms, other, ready) in [
            (2, 999, NodeState::Alive, false),
            (2, 999, NodeState::Down, false),
            (2, 1000, NodeState::Alive, true),
            (1, 0, NodeState::Alive, true),
            (2, 0, NodeState::Left, true),
        ] {
            let status = NodeStatus {
                boot_counter,
                uptime_ms,
                ..NodeStatus::default()
            };
            let ring = RingStatus {
                node: 7,
                nodes: vec![node(7, NodeState::Alive), node(8, other)],
                ..RingStatus::default()
            };
            let told = of_restart(&status, &ring);
            assert_eq!(told.is_none(), ready, "{boot_counter} {uptime_ms} {other}");
        }
    }

    #[test]
    fn a_node_that_serves_nothing_is_ready_only_if_it_reaches_another_one() {
        for (slots, others, ready) in [
            (0, &[NodeState::Down, NodeState::Down][..], false),
            (0, &[NodeState::Down, NodeState::Removed], false),
            (0, &[NodeState::Down, NodeState::Alive], true),
            (0, &[NodeState::Removed], true),
            (0, &[], true),
            (1365, &[NodeState::Down, NodeState::Down], true),
        ] {
            let states = std::iter::once(&NodeState::Alive).chain(others);
            let nodes = (7..).zip(states).map(|(node, state)| RingNode {
                node,
                state: *state,
                ..RingNode::default()
            });
            let mut ring = RingStatus {
                node: 7,
                nodes: nodes.collect(),
                ..RingStatus::default()
            };
            ring.load.slots = slots;
            assert_eq!(of_ring(&ring).is_none(), ready, "{slots} {others:?}");
        }
    }

    #[test]
    fn a_node_is_in_sync_if_it_says_so_and_lacks_nothing() {
        for (wanted, behind, in_sync) in [(0, 0, false), (3, 7, false), (3, 0, true)] {
            let mut ring = RingStatus::default();
            (ring.replicas.wanted, ring.replicas.behind) = (wanted, behind);
            assert_eq!(out_of_sync(&ring).is_none(), in_sync, "{wanted} {behind}");
        }
    }
}
