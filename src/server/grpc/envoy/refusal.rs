//! Answers a call that has panicked, or that the node has no room for, with a marked `OVER_LIMIT`.
//! After an error, Envoy would let the request pass.

use std::future::{Ready, ready};
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use ratelimit_core::runtime::containment::Contained;
use tonic::server::ClientStreamingService;
use tonic::{Status, Streaming};

use super::messages::RateLimitResponse;
use super::response::build_refusal;
use super::{EnvoyService, json, proto};
use crate::admission::OVERLOADED;
use crate::grpc::call::{codec, to_status};

/// How a call is encoded.
#[derive(Debug, Clone, Copy)]
pub(in crate::grpc) enum Encoding {
    Grpc,
    Json,
}

impl Encoding {
    /// Returns `None` if the path is not that of an Envoy call.
    fn of(path: &str) -> Option<Self> {
        match path {
            proto::GRPC_PATH => Some(Self::Grpc),
            json::JSON_PATH => Some(Self::Json),
            _ => None,
        }
    }

    async fn respond(self, message: RateLimitResponse) -> Response {
        match self {
            Self::Grpc => grpc_response(message).await,
            Self::Json => json::json_response(&message),
        }
    }
}

pub(crate) fn is_envoy_call(path: &str) -> bool {
    Encoding::of(path).is_some()
}

/// Returns `None` if the path is not that of an Envoy call.
pub(crate) async fn refuse_as_overloaded(path: &str) -> Option<Response> {
    let encoding = Encoding::of(path)?;
    let refusal = build_refusal(0, &OVERLOADED.to_string());
    Some(encoding.respond(refusal).await)
}

/// Runs `call`, and answers with a refusal if it panics. `call` must include authentication, so that
/// a panic there is refused too.
pub(in crate::grpc) async fn refuse_after_panic(
    service: &EnvoyService,
    encoding: Encoding,
    call: impl Future<Output = Response> + Unpin,
) -> Response {
    let refusal = match Contained::new(call).await {
        Ok(response) => return response,
        Err(panicked) => service.refuse(0, &to_status(&panicked.into())),
    };
    encoding.respond(refusal).await
}

/// [`refuse_after_panic`] as a middleware, which must be the outermost one.
pub(in crate::grpc) async fn refuse_json_after_panic(
    State(service): State<Arc<EnvoyService>>,
    request: Request,
    next: Next,
) -> Response {
    if request.uri().path() != json::JSON_PATH {
        return next.run(request).await;
    }
    refuse_after_panic(&service, Encoding::Json, Box::pin(next.run(request))).await
}

/// tonic encodes a message only as the response to a call, so this makes an empty one.
async fn grpc_response(message: RateLimitResponse) -> Response {
    let mut grpc = codec::<RateLimitResponse, ()>();
    let call = Request::new(Body::empty());
    let response = grpc.client_streaming(RespondWith(message), call).await;
    response.map(Body::new)
}

struct RespondWith(RateLimitResponse);

impl ClientStreamingService<()> for RespondWith {
    type Response = RateLimitResponse;
    type Future = Ready<Result<tonic::Response<RateLimitResponse>, Status>>;

    fn call(&mut self, _: tonic::Request<Streaming<()>>) -> Self::Future {
        ready(Ok(self.0.clone().into()))
    }
}
