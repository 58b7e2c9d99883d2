//! The routing table. Each operation is declared once, beside its handler, and that yields its
//! route, its place in the `Allow` header and its entry in the OpenAPI document.

use std::collections::BTreeMap;

use axum::handler::Handler;
use axum::routing::{MethodFilter, MethodRouter, on};
use http::Method;
use http::header::ALLOW;

use super::problem::Problem;
use super::request::truncate;
use crate::frontend::openapi::{Document, Operation};

/// Routes by their path, in axum's syntax.
pub(super) type RouteTable = BTreeMap<String, Route>;

/// The routes that have been declared so far, and the document that describes them.
pub(super) struct Routes {
    pub(super) table: RouteTable,
    pub(super) document: Document,
}

impl Routes {
    pub(super) fn new() -> Self {
        Self {
            table: RouteTable::new(),
            document: Document::new(),
        }
    }

    /// Routes an operation to `handler`, and returns its entry in the document to be filled in.
    #[expect(clippy::needless_pass_by_value, reason = "callers pass a constant")]
    pub(super) fn add<T: 'static, S: Clone + Send + Sync + 'static>(
        &mut self,
        method: Method,
        path: &str,
        handler: impl Handler<T, S>,
        state: &S,
    ) -> Operation<'_> {
        let filter = MethodFilter::try_from(method.clone()).expect("a standard method");
        self.add_unlisted(path, on(filter, handler).with_state(state.clone()));
        self.route(path).allowed.push(method.clone());
        self.document.operation(&method, path)
    }

    /// Lets the `GET` handler of `path` answer `HEAD` too.
    pub(super) fn add_head(&mut self, path: &str) {
        self.route(path).allowed.push(Method::HEAD);
        self.document.add_head(path);
    }

    /// Adds handlers without listing them in the `Allow` header or the document.
    pub(super) fn add_unlisted(&mut self, path: &str, handlers: MethodRouter) {
        let route = self.route(path);
        route.handlers = std::mem::take(&mut route.handlers).merge(handlers);
    }

    fn route(&mut self, path: &str) -> &mut Route {
        self.table.entry(path.to_owned()).or_default()
    }
}

/// The handlers of one path.
#[derive(Clone, Default)]
pub(super) struct Route {
    /// The methods that the `Allow` header lists.
    pub(super) allowed: Vec<Method>,
    pub(super) handlers: MethodRouter,
}

impl Route {
    /// The route of a static file, which allows `GET` and `HEAD`.
    pub(super) fn file(handlers: MethodRouter) -> Self {
        let allowed = vec![Method::GET, Method::HEAD];
        Self { allowed, handlers }
    }

    /// Returns the handlers, with 405 for all other methods. Unless it is listed, that includes
    /// `HEAD`, which axum would derive from `GET`.
    pub(super) fn reject_other_methods(self) -> MethodRouter {
        let names: Vec<_> = self.allowed.iter().map(Method::as_str).collect();
        let allowed = names.join(", ");
        let reject = move |method: Method| async move {
            let method = truncate(method.as_str(), 32);
            let error = Problem::MethodNotAllowed
                .with_detail(format!("{method} is not allowed here; use {allowed}"));
            ([(ALLOW, allowed)], error)
        };
        if self.allowed.contains(&Method::HEAD) {
            self.handlers.fallback(reject)
        } else {
            self.handlers.head(reject.clone()).fallback(reject)
        }
    }
}

/// Whether the requests for `path` count as checks.
pub(super) fn has_checks(path: &str) -> bool {
    matches!(
        path,
        "/v1/check" | "/v1/batch" | "/v1/reservations" | "/v1/charge"
    ) || path.starts_with("/v1/check/")
        || path.starts_with("/v1/forward-auth/")
}

/// Whether the requests for `path` are checks, over REST or from Envoy.
pub(super) fn has_checks_or_descriptors(path: &str) -> bool {
    has_checks(path) || crate::grpc::is_envoy_call(path)
}
