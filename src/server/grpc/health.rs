//! Reports the readiness of the node through `grpc.health.v1`.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures_util::stream::{self, BoxStream, StreamExt as _};
use tokio::sync::watch;
use tokio::time::sleep;
use tonic::Status;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::Health;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

/// The services whose health can be queried. The empty name stands for the whole node.
const HEALTH_SERVICES: [&str; 3] = [
    "",
    "envoy.service.ratelimit.v3.RateLimitService",
    "grpc.health.v1.Health",
];

/// Whether the node should receive traffic, as `/readyz` reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadyState {
    /// The first evaluation has not finished. Health checks wait for it.
    Unknown,
    Ready,
    NotReady,
}

/// The node's latest [`ReadyState`]. Cheap to clone.
///
/// Each evaluation walks all slots, so they begin only when somebody first asks.
#[derive(Debug, Clone)]
pub(crate) struct ReadyWatch(Arc<LazyLock<watch::Receiver<ReadyState>, StartWatcher>>);

type StartWatcher = Box<dyn FnOnce() -> watch::Receiver<ReadyState> + Send>;

impl ReadyWatch {
    /// `start` begins the evaluations, and returns their results.
    pub(crate) fn new(
        start: impl FnOnce() -> watch::Receiver<ReadyState> + Send + 'static,
    ) -> Self {
        let start: StartWatcher = Box::new(start);
        Self(Arc::new(LazyLock::new(start)))
    }

    fn subscribe(&self) -> watch::Receiver<ReadyState> {
        LazyLock::force(&self.0).clone()
    }

    /// Waits until readiness is known, and returns it.
    pub(super) async fn is_ready(&self) -> bool {
        let mut ready = self.subscribe();
        let known = ready.wait_for(|state| *state != ReadyState::Unknown).await;
        known.is_ok_and(|ready| *ready == ReadyState::Ready)
    }
}

/// Implements `grpc.health.v1`: `SERVING` while the node is ready, otherwise `NOT_SERVING`.
#[derive(Debug)]
pub(super) struct HealthService {
    pub(super) ready: ReadyWatch,
    pub(super) max_watch: Duration,
}

#[tonic::async_trait]
impl Health for HealthService {
    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn check(
        &self,
        request: tonic::Request<HealthCheckRequest>,
    ) -> Result<tonic::Response<HealthCheckResponse>, Status> {
        if !HEALTH_SERVICES.contains(&request.get_ref().service.as_str()) {
            return Err(Status::not_found("unknown service"));
        }
        let ready = self.ready.is_ready().await;
        Ok(health_response(serving_status(ready)).into())
    }

    async fn watch(
        &self,
        request: tonic::Request<HealthCheckRequest>,
    ) -> Result<tonic::Response<Self::WatchStream>, Status> {
        let mut ready = self.ready.subscribe();
        ready.mark_changed();
        // Ends when the node has shut down.
        let changes = stream::unfold(ready, |mut ready| async {
            ready.changed().await.ok()?;
            let known = *ready
                .wait_for(|state| *state != ReadyState::Unknown)
                .await
                .ok()?;
            Some((serving_status(known == ReadyState::Ready), ready))
        });
        let statuses = if HEALTH_SERVICES.contains(&request.get_ref().service.as_str()) {
            changes.boxed()
        } else {
            // The protocol requires the call to stay open, in case the service appears later.
            stream::iter([ServingStatus::ServiceUnknown])
                .chain(changes.filter(|_| std::future::ready(false)))
                .boxed()
        };
        // A client starts a new watch when one ends.
        let statuses = statuses.take_until(sleep(self.max_watch));
        Ok(statuses.map(health_response).map(Ok).boxed().into())
    }
}

const fn serving_status(ready: bool) -> ServingStatus {
    if ready {
        ServingStatus::Serving
    } else {
        ServingStatus::NotServing
    }
}

const fn health_response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse {
        status: status as i32,
    }
}
