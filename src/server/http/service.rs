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

/// Everything that one listener serves.
#[derive(Debug, Clone)]
pub(super) struct HttpService {
    router: TowerToHyperService<Router>,
    /// `None` on the probe listener.
    api: Option<Arc<RestApi>>,
}

impl HttpService {
    pub(super) fn new(router: Router, api: Option<Arc<RestApi>>) -> Self {
        let router = TowerToHyperService::new(router);
        Self { router, api }
    }

    pub(super) const fn is_for_probes(&self) -> bool {
        self.api.is_none()
    }

    pub(super) async fn call(&self, request: Request<Incoming>) -> Response {
        if let Some(api) = &self.api
            && let Some(operation) = CheckOperation::of(&request)
        {
            let result = operation.run(api, request.map(Body::new)).await;
            return result.into_response();
        }
        let Ok(response) = self.router.call(request).await;
        response
    }
}
