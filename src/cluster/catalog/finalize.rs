//! Gets every node's promise for a new cluster version, so that the catalog can then activate it.
//!
//! The first round changes nothing. It finds the nodes that are down or old, so that a premature
//! command leaves a rollback possible. In the second, each node stores its promise. One that was
//! rolled back in between fails this round, and one that is rolled back later refuses to start.
//!
//! A node that joins too late for the [survey](super::survey) must make the same promise in
//! its handshake.

use ratelimit_core::types::{ClusterVersion, NodeId, VersionRange};

use super::message::Promise;
use super::survey::Survey;

/// How many nodes an error names. It ends with the number of the others.
const MAX_NAMED_NODES: usize = 8;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum FinalizeError {
    #[error(
        "cannot finalize cluster version {target}: {obstacles}. Nothing was changed. Run the new \
         release on every member, or remove those that are gone for good, and try again"
    )]
    NotReady {
        target: ClusterVersion,
        obstacles: String,
    },
    #[error(
        "finalizing cluster version {target} was interrupted: {obstacles}. The upgrade can no \
         longer be rolled back. Run the new release on every member, and try again"
    )]
    Interrupted {
        target: ClusterVersion,
        obstacles: String,
    },
}

/// Returns the newest version that any node supports, once all nodes have promised it.
///
/// `ask` requests a promise from one node, and yields `None` if that fails.
pub(super) async fn collect_promises<F: Future<Output = Option<Promise>>>(
    local: NodeId,
    current: ClusterVersion,
    ask: impl Fn(NodeId, ClusterVersion) -> F,
) -> Result<ClusterVersion, FinalizeError> {
    let ask = |node, version| {
        let promise = ask(node, version);
        async { promise.await.map(|it| (it.versions, it.peers)) }
    };

    // Every node has already promised the current version, so asking for it changes nothing, and
    // the replies say what each node supports.
    let versions = Survey::run(local, |node| ask(node, current)).await;
    let target = versions.newest_supported().unwrap_or(current).max(current);
    if let Some(obstacles) = versions.obstacles(|range| range.supported >= target) {
        return Err(FinalizeError::NotReady { target, obstacles });
    }
    if target == current {
        return Ok(current);
    }

    let promises = Survey::run(local, |node| ask(node, target)).await;
    if let Some(obstacles) = promises.obstacles(|versions| versions.promised >= target) {
        return Err(FinalizeError::Interrupted { target, obstacles });
    }
    Ok(target)
}

impl Survey<VersionRange> {
    fn newest_supported(&self) -> Option<ClusterVersion> {
        let replies = self.replies.values().flatten();
        replies.map(|versions| versions.supported).max()
    }

    /// Describes the nodes that have not replied or are not ready, if there are any.
    fn obstacles(&self, is_ready: impl Fn(VersionRange) -> bool) -> Option<String> {
        let mut obstacles = Vec::new();
        for (node, reply) in &self.replies {
            let problem = match *reply {
                Some(versions) if is_ready(versions) => continue,
                Some(versions) => format!("supports only version {}", versions.supported),
                None => "is down or cannot take part".to_owned(),
            };
            obstacles.push(match self.addresses.get(node) {
                Some(address) => format!("node {node} at {address} {problem}"),
                None => format!("node {node} {problem}"),
            });
        }

        if obstacles.len() > MAX_NAMED_NODES {
            let unnamed = obstacles.split_off(MAX_NAMED_NODES).len();
            obstacles.push(format!("and {unnamed} more"));
        }
        (!obstacles.is_empty()).then(|| obstacles.join("; "))
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use futures_util::FutureExt as _;

    use super::*;

    const OLD: ClusterVersion = ClusterVersion::OLDEST;
    const NEW: ClusterVersion = ClusterVersion::INVENTED;

    /// Finalizes at node 1. For a node and a requested version, `reply` returns what the node
    /// supports and how many nodes it knows.
    fn finalize(
        reply: impl Fn(u128, ClusterVersion) -> Option<(ClusterVersion, u128)>,
    ) -> Result<ClusterVersion, String> {
        let ask = |node: NodeId, version| {
            ready(reply(node.0, version).map(|(supported, known)| {
                Promise {
                    versions: VersionRange {
                        promised: supported.min(version),
                        supported,
                    },
                    peers: (1..=known)
                        .map(|id| (NodeId(id), format!("host-{id}")))
                        .collect(),
                }
            }))
        };
        let result = collect_promises(NodeId(1), OLD, ask).now_or_never();
        result.unwrap().map_err(|error| error.to_string())
    }

    #[test]
    fn a_silent_member_may_be_the_one_that_was_upgraded() {
        assert_eq!(finalize(|_, _| Some((OLD, 2))), Ok(OLD));
        let error = finalize(|node, _| (node == 1).then_some((OLD, 2))).unwrap_err();
        assert!(error.contains("host-2 is down"), "{error}");
    }

    #[test]
    fn nothing_is_promised_while_members_are_down_or_old() {
        let result = finalize(|node, version| {
            assert_eq!(version, OLD);
            match node {
                1 => Some((OLD, 3)),
                2 => Some((NEW, 3)),
                _ => None,
            }
        });
        let error = result.unwrap_err();
        assert!(error.contains("host-1 supports only version 1"), "{error}");
        assert!(error.contains("host-3 is down"), "{error}");
        assert!(!error.contains("host-2"), "{error}");
    }

    #[test]
    fn a_rollback_between_the_rounds_is_noticed() {
        let result = finalize(|node, version| match (node, version) {
            (2, NEW) => Some((OLD, 2)),
            _ => Some((NEW, 2)),
        });
        assert!(result.unwrap_err().contains("was interrupted"));
    }

    #[test]
    fn a_node_that_joins_through_another_member_between_the_rounds_is_asked() {
        for joiner in [OLD, NEW] {
            let result = finalize(|node, version| match (node, version) {
                (2, NEW) => Some((NEW, 3)),
                (3, _) => Some((joiner, 3)),
                _ => Some((NEW, 2)),
            });
            assert_eq!(result.is_ok(), joiner == NEW, "{result:?}");
        }
    }
}
