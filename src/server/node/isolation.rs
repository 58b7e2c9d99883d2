//! Tells the frontends whether the node is cut off from its peers, so that they can ask their
//! callers to reconnect. See `should_reconnect` in `dispatch/lifecycle.rs`.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::protocol::call;
use tokio::time::timeout;

use super::backend::NodeBackend;
use crate::Dispatcher;
use crate::http::isolated;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the server shuts down.
pub(super) async fn watch_isolation(backend: Arc<NodeBackend>, dispatcher: Dispatcher) {
    let mut shutdown = pin!(dispatcher.lifecycle().shutdown_signal().triggered());
    while timeout(POLL_INTERVAL, &mut shutdown).await.is_err() {
        // Describing the ring visits every slot, which a healthy cluster is spared.
        let is_isolated = backend.has_down_peer() && is_isolated(&dispatcher).await;
        dispatcher.lifecycle().set_isolated(is_isolated);
    }
}

/// Applies the rule of `/readyz`, so that callers leave only a node that load balancers avoid.
async fn is_isolated(dispatcher: &Dispatcher) -> bool {
    let ring = dispatcher
        .admin()
        .call_node(call::admin::ring_status())
        .await;
    ring.is_ok_and(|ring| isolated(&ring).is_some())
}
