//! The gRPC form of `ShouldRateLimit`.
//!
//! Envoy's schema declares descriptor values as strings, but Envoy fills them with the raw bytes of
//! headers. prost rejects a string that is not UTF-8, so the types here decode bytes instead.

use std::sync::Arc;

use axum::body::Body;
use prost::Message;
use tonic::codegen::BoxFuture;
use tonic::server::ClientStreamingService;
use tonic::{Request, Response, Status, Streaming};

use super::EnvoyService;
use super::messages::{
    Entry, RateLimitDescriptor, RateLimitOverride, RateLimitRequest, RateLimitResponse,
};
use crate::auth::Caller;
use crate::frontend::long_key::escape_invalid_utf8;
use crate::grpc::call::{codec, read_message};

pub(in crate::grpc) const GRPC_PATH: &str =
    "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";

pub(in crate::grpc) async fn should_rate_limit(
    service: &Arc<EnvoyService>,
    request: axum::extract::Request,
) -> axum::response::Response {
    let caller = Caller::of(request.extensions());
    if let Err(status) = service.require_http2(request.version(), caller) {
        return status.into_http();
    }
    let handler = ShouldRateLimit(Arc::clone(service));
    let mut grpc = codec::<RateLimitResponse, RawRequest>();
    grpc.client_streaming(handler, request).await.map(Body::new)
}

struct ShouldRateLimit(Arc<EnvoyService>);

impl ClientStreamingService<RawRequest> for ShouldRateLimit {
    type Response = RateLimitResponse;
    type Future = BoxFuture<Response<Self::Response>, Status>;

    fn call(&mut self, request: Request<Streaming<RawRequest>>) -> Self::Future {
        let service = Arc::clone(&self.0);
        Box::pin(async move {
            let (metadata, extensions, stream) = request.into_parts();
            match read_message(stream, &service.dispatcher).await {
                Ok(message) => {
                    let request = Request::from_parts(metadata, extensions, message.into_text());
                    service.should_rate_limit(request).await
                }
                Err(status) => Ok(service.refuse(0, &status).into()),
            }
        })
    }
}

#[derive(Clone, PartialEq, Message)]
struct RawRequest {
    #[prost(bytes = "vec", tag = "1")]
    domain: Vec<u8>,
    #[prost(message, repeated, tag = "2")]
    descriptors: Vec<RawDescriptor>,
    #[prost(uint32, tag = "3")]
    hits_addend: u32,
    #[prost(int32, tag = "4")]
    quota_mode: i32,
}

#[derive(Clone, PartialEq, Message)]
struct RawDescriptor {
    #[prost(message, repeated, tag = "1")]
    entries: Vec<RawEntry>,
    #[prost(message, optional, tag = "2")]
    limit: Option<RateLimitOverride>,
    #[prost(message, optional, tag = "3")]
    hits_addend: Option<u64>,
    #[prost(bool, tag = "4")]
    is_negative_hits: bool,
}

#[derive(Clone, PartialEq, Message)]
struct RawEntry {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

impl RawRequest {
    fn into_text(self) -> RateLimitRequest {
        let entry = |entry: RawEntry| Entry {
            key: text(entry.key),
            value: text(entry.value),
        };
        let descriptor = |descriptor: RawDescriptor| RateLimitDescriptor {
            entries: descriptor.entries.into_iter().map(entry).collect(),
            limit: descriptor.limit,
            hits_addend: descriptor.hits_addend,
            is_negative_hits: descriptor.is_negative_hits,
        };
        RateLimitRequest {
            domain: text(self.domain),
            descriptors: self.descriptors.into_iter().map(descriptor).collect(),
            hits_addend: self.hits_addend,
            quota_mode: self.quota_mode,
        }
    }
}

fn text(bytes: Vec<u8>) -> String {
    String::from_utf8(bytes).unwrap_or_else(|error| escape_invalid_utf8(error.as_bytes()).into())
}
