//! What clients are told of who owns which slots, so that they ask the owners themselves.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::forwarder::{Forwarder, with_margin};
use crate::protocol::error::WireError;
use crate::protocol::routes::{NO_INDEX, ReplicaRoutes, RouteNode};

/// How long a change of the routes waits for more, for each client that is to be told. Routes are up to 26 KB,
/// so that up to 2,500 clients together take 130 MB a second while slots move.
const ROUTES_DEBOUNCE_PER_CLIENT: Duration = Duration::from_micros(200);

/// Longest such wait: until clients are told, checks of slots that have moved are passed on, which is work for
/// two nodes.
const MAX_ROUTES_DEBOUNCE: Duration = Duration::from_millis(500);

impl Forwarder {
    /// The routes as clients are told.
    pub(crate) fn routes(&self) -> ReplicaRoutes {
        let directory = self.map().snapshot();
        let nodes = directory.nodes.iter().map(|(node, address)| RouteNode {
            node: node.0,
            address: address.to_string(),
        });
        let sets = directory.replica_sets.iter();
        ReplicaRoutes {
            tag: directory.tag,
            policies: directory.policy_hash,
            nodes: nodes.collect(),
            sets: sets
                .map(|set| set.map(|place| place.unwrap_or(NO_INDEX)))
                .collect(),
            runs: directory.runs.clone(),
        }
    }

    /// How long a change of the routes waits for more before clients are told.
    pub(super) fn routes_debounce(&self) -> Duration {
        // Checks that wait for a slot are counted too; there are few, and not for long.
        let clients = u32::try_from(self.changes.receiver_count()).unwrap_or(u32::MAX);
        let pause = ROUTES_DEBOUNCE_PER_CLIENT.saturating_mul(clients);
        self.options
            .routes_debounce
            .max(pause.min(MAX_ROUTES_DEBOUNCE))
    }

    /// The routes, as soon as they are not those of tag `known`, or when `left` is nearly over.
    ///
    /// # Errors
    /// [`WireError::Unavailable`] as soon as this node is cut off or shut out: it does not know them.
    pub(super) fn watch_routes(
        self: &Arc<Self>,
        known: u64,
        left: Duration,
    ) -> impl Future<Output = Result<ReplicaRoutes, WireError>> + Send + use<> {
        let forwarder = Arc::clone(self);
        async move {
            let mut changes = forwarder.subscribe();
            let mut over = pin!(tokio::time::sleep(with_margin(left)));
            loop {
                changes.borrow_and_update();
                let none = [&forwarder.partitioned, &forwarder.mark_evicted];
                if none.into_iter().any(|it| it.load(Ordering::Acquire)) {
                    return Err(WireError::Unavailable);
                }
                if forwarder.map().tag() != known {
                    // Who has none gets them at once, and nobody after the time is over.
                    if known != 0 {
                        drop(
                            tokio::time::timeout(forwarder.routes_debounce(), over.as_mut()).await,
                        );
                    }
                    return Ok(forwarder.routes());
                }
                tokio::select! {
                    // Both arms are cancel safe.
                    changed = changes.changed() => if changed.is_err() {
                        return Ok(forwarder.routes());
                    },
                    () = over.as_mut() => return Ok(forwarder.routes()),
                }
            }
        }
    }
}
