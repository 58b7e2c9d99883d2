//! Hands a request to its handler: directly if it is a check, and otherwise through the router.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use http::Request;
use hyper::body::Incoming;
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;

use super::api::RestApi;
use super::api::checks::CheckOperation;
use crate::grpc::EnvoyEndpoint;

/// Everything that one listener serves.
#[derive(Debug, Clone)]
pub(super) struct HttpService {
    router: TowerToHyperService<Router>,
    /// `None` on the probe listener.
    checks: Option<CheckHandlers>,
}

/// The handlers that checks reach without the router.
#[derive(Debug, Clone)]
pub(super) struct CheckHandlers {
    pub(super) api: Arc<RestApi>,
    pub(super) envoy: Arc<EnvoyEndpoint>,
}

impl HttpService {
    pub(super) fn new(router: Router, checks: Option<CheckHandlers>) -> Self {
        let router = TowerToHyperService::new(router);
        Self { router, checks }
    }

    pub(super) const fn is_for_probes(&self) -> bool {
        self.checks.is_none()
    }

    pub(super) async fn call(&self, request: Request<Incoming>) -> Response {
        if let Some(CheckHandlers { api, envoy }) = &self.checks {
            if let Some(operation) = CheckOperation::of(&request) {
                let result = operation.run(api, request.map(Body::new)).await;
                return result.into_response();
            }
            if EnvoyEndpoint::serves(&request) {
                return envoy.call(request.map(Body::new)).await;
            }
        }
        let Ok(response) = self.router.call(request).await;
        response
    }
}
