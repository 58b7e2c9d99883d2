//! What there is, and by which methods; everything else is a problem of its own.

use axum::Router;
use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{MethodRouter, get, post};
use http::header::{ALLOW, CONTENT_TYPE, HeaderName, HeaderValue};
use http::{Method, StatusCode};

use super::edge::Edge;
use super::problem::{ApiError, Problem};
use super::{checks, health, keys, metrics, openapi, page};
use crate::server::Backend;
use crate::server::grpc::{self, GrpcSetup};

/// A path, its methods as the header `Allow` lists them, and who answers them.
type Known<S> = (&'static str, &'static str, MethodRouter<Edge<S>>);

/// Everything that is answered here but what the routes of gRPC answer.
pub(super) fn known<S: Backend>() -> [Known<S>; 9] {
    let check = get(checks::one::<S>).post(checks::one::<S>);
    let key = get(keys::peek::<S>).delete(keys::reset::<S>);
    [
        ("/v1/check/{policy}", "GET, HEAD, POST", check),
        ("/v1/check", "POST", post(checks::many::<S>)),
        ("/v1/keys/{policy}/{key}", "GET, DELETE", key),
        ("/healthz", "GET, HEAD", get(health::alive)),
        ("/readyz", "GET, HEAD", get(health::ready::<S>)),
        ("/metrics", "GET, HEAD", get(metrics::metrics::<S>)),
        ("/openapi.json", "GET, HEAD", get(openapi::document::<S>)),
        ("/", "GET, HEAD", get(page::page)),
        ("/v1/events", "GET, HEAD", get(page::events::<S>)),
    ]
}

/// Everything that one listener answers.
pub(super) fn router<S: Backend>(edge: Edge<S>, setup: GrpcSetup) -> Router {
    let grpc = grpc::routes(edge.desk.clone(), setup);
    let own = known::<S>().into_iter();
    let own = own.fold(Router::new(), |own, (path, methods, answers)| {
        own.route(path, only(methods, answers))
    });
    // What nobody knows is answered by this edge.
    own.with_state(edge)
        .merge(grpc)
        .method_not_allowed_fallback(not_by_this_method)
        .fallback(nothing_here)
}

/// Refuses all other methods; also `HEAD`, which the router lets in wherever `GET` is, if it is not listed.
fn only<S: Backend>(
    methods: &'static str,
    answers: MethodRouter<Edge<S>>,
) -> MethodRouter<Edge<S>> {
    let refuse = move |method: Method| async move {
        let method: String = method.as_str().chars().take(32).collect();
        let detail = format!("{method} is not known here; use {methods}");
        Problem::MethodNotAllowed
            .because(detail)
            .with(ALLOW, methods)
    };
    if methods.contains("HEAD") {
        answers.fallback(refuse)
    } else {
        answers.head(refuse).fallback(refuse)
    }
}

/// Answers who asks Gubernator's routes by another method; the router says by which they are known.
async fn not_by_this_method() -> ApiError {
    Problem::MethodNotAllowed.because("this method is not known here; /openapi.json lists what is")
}

/// Answers what no route knows; in its own way to who speaks gRPC.
async fn nothing_here(request: Request) -> Response {
    let kind = request.headers().get(CONTENT_TYPE);
    if kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc")) {
        let mut response = StatusCode::OK.into_response();
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        let unimplemented = HeaderValue::from_static("12");
        headers.insert(HeaderName::from_static("grpc-status"), unimplemented);
        return response;
    }
    let path: String = request.uri().path().chars().take(128).collect();
    let detail = format!("`{path}` is not known; /openapi.json lists what is");
    Problem::NotFound.because(detail).into_response()
}

/// The state of all that answers.
pub(super) type At<S> = State<Edge<S>>;
