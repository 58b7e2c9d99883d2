//! Moves the server's counts of checks into the node's history at regular intervals.

use std::pin::pin;
use std::sync::Arc;

use ratelimit_cluster::activity::SAMPLE_INTERVAL;
use ratelimit_engine::clock;
use tokio::time::timeout;

use super::backend::NodeBackend;
use crate::Dispatcher;

/// Runs until the server shuts down. Each sample visits only the policies that have had checks.
pub(super) async fn sample_activity(backend: Arc<NodeBackend>, dispatcher: Dispatcher) {
    let mut shutdown = pin!(dispatcher.shutdown_signal().triggered());
    let mut start = clock::mono_now();
    while timeout(SAMPLE_INTERVAL, &mut shutdown).await.is_err() {
        let end = clock::mono_now();
        let sample = dispatcher.take_activity();
        let admin = backend.admin_api();
        admin.enter(|admin| admin.activity().push(start, end, sample));
        start = end;
    }
}
