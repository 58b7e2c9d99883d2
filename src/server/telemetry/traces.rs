//! Exports request traces to an OpenTelemetry collector (OTLP over gRPC).
//!
//! The caller decides on sampling: only a request with a sampled `traceparent` header gets a span,
//! and all others cost one header lookup. A failing collector never affects requests. Spans wait in
//! a bounded queue and are dropped when it is full.

use std::sync::atomic::{AtomicBool, Ordering};

use http::{HeaderMap, Method};
use opentelemetry::Context;
use opentelemetry::trace::{
    SpanContext, SpanId, TraceContextExt as _, TraceFlags, TraceId, TraceState, TracerProvider as _,
};
use opentelemetry_otlp::{ExporterBuildError, SpanExporter, WithExportConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{Sampler, SdkTracer, SdkTracerProvider};
use tokio::runtime::{Builder, Runtime};
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt as _;

/// Whether an exporter is running.
static ENABLED: AtomicBool = AtomicBool::new(false);

/// Why the exporter cannot be started.
#[derive(Debug, thiserror::Error)]
pub(super) enum TraceError {
    #[error("`{url}` is not a collector address; use the form \"http://127.0.0.1:4317\"")]
    Url { url: String },
    #[error("cannot send traces to {url}; use the form \"http://127.0.0.1:4317\"")]
    Exporter {
        url: String,
        #[source]
        source: ExporterBuildError,
    },
    #[error("cannot start the thread that sends traces")]
    Thread(#[source] std::io::Error),
}

/// Exports spans in the background. Dropping it exports the remaining ones.
#[derive(Debug)]
pub(super) struct TraceExporter {
    provider: SdkTracerProvider,
    runtime: Option<Runtime>,
}

impl TraceExporter {
    /// Starts exporting to the collector at `url`.
    pub(super) fn start(url: &str) -> Result<Self, TraceError> {
        if !url.starts_with("http://") {
            let url = url.to_owned();
            return Err(TraceError::Url { url });
        }

        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("traces")
            .enable_all()
            .build()
            .map_err(TraceError::Thread)?;
        let entered = runtime.enter();
        let exporter = SpanExporter::builder()
            .with_tonic()
            .with_endpoint(url)
            .build()
            .map_err(|source| TraceError::Exporter {
                url: url.to_owned(),
                source,
            })?;
        let provider = SdkTracerProvider::builder()
            .with_batch_exporter(exporter)
            .with_sampler(Sampler::ParentBased(Box::new(Sampler::AlwaysOff)))
            .with_resource(Resource::builder().with_service_name("ratelimitd").build())
            .build();
        drop(entered);
        ENABLED.store(true, Ordering::Release);
        let runtime = Some(runtime);
        Ok(Self { provider, runtime })
    }

    pub(super) fn tracer(&self) -> SdkTracer {
        self.provider.tracer("distributed-rate-limiter")
    }
}

impl Drop for TraceExporter {
    fn drop(&mut self) {
        ENABLED.store(false, Ordering::Release);
        if let Err(error) = self.provider.shutdown() {
            tracing::warn!(%error, "the last traces were not sent");
        }
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// A span for a sampled HTTP request, or a disabled span otherwise. It records only the first two
/// path segments, so that it never contains a key.
pub(crate) fn request_span(method: &Method, path: &str, headers: &HeaderMap) -> Span {
    if !ENABLED.load(Ordering::Acquire) {
        return Span::none();
    }
    let parent = headers
        .get("traceparent")
        .and_then(|value| value.to_str().ok());
    let Some(parent) = parent.and_then(parse_sampled_parent) else {
        return Span::none();
    };

    let end = path
        .match_indices('/')
        .nth(2)
        .map_or(path.len(), |(index, _)| index);
    let route = &path[..end];

    // Use the highest level, so that no log filter disables the span.
    let span = tracing::error_span!(
        "request",
        "otel.kind" = "server",
        "http.request.method" = %method,
        "http.route" = route,
        "http.response.status_code" = tracing::field::Empty
    );

    let parent = Context::new().with_remote_span_context(parent);
    if span.set_parent(parent).is_err() {
        return Span::none();
    }
    span
}

/// Parses a `traceparent` header (W3C Trace Context, level 1). Returns `None` unless it is sampled.
fn parse_sampled_parent(text: &str) -> Option<SpanContext> {
    let mut parts = text.trim().split('-');
    let version = parts.next()?;
    let trace = parts.next()?;
    let span = parts.next()?;
    let flags = parts.next()?;
    let are_hex = [(version, 2), (trace, 32), (span, 16), (flags, 2)]
        .iter()
        .all(|(part, length)| part.len() == *length && part.bytes().all(|b| b.is_ascii_hexdigit()));

    // Version ff is forbidden, and only versions after 00 may have further fields.
    let has_extra_fields = parts.next().is_some();
    if !are_hex || version == "ff" || (version == "00" && has_extra_fields) {
        return None;
    }

    let flags = u8::from_str_radix(flags, 16).ok()?;
    let trace = TraceId::from_hex(trace).ok()?;
    let span = SpanId::from_hex(span).ok()?;
    let context = SpanContext::new(trace, span, TraceFlags::SAMPLED, true, TraceState::NONE);
    let is_sampled = flags & 1 == 1;
    (is_sampled && context.is_valid()).then_some(context)
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::net::TcpListener;

    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    const SAMPLED: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    #[test]
    fn only_a_valid_sampled_parent_is_accepted() {
        assert!(parse_sampled_parent(SAMPLED).is_some());
        for other in [
            "",
            "00",
            &SAMPLED.replace("-01", "-00"),
            &SAMPLED.replace("4bf9", "4bfz"),
            &format!("{SAMPLED}-00"),
            &SAMPLED.replacen("00", "ff", 1),
            "00-00000000000000000000000000000000-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-0000000000000000-01",
        ] {
            assert!(parse_sampled_parent(other).is_none(), "{other}");
        }
    }

    #[test]
    fn a_sampled_request_is_exported_and_others_have_no_span() {
        for bad in ["", "ftp://x", "127.0.0.1:4317"] {
            assert!(matches!(
                TraceExporter::start(bad),
                Err(TraceError::Url { .. })
            ));
        }
        let mut headers = HeaderMap::new();
        let span = |headers: &HeaderMap| request_span(&Method::GET, "/v1/keys/api/me", headers);
        headers.insert("traceparent", SAMPLED.parse().unwrap());
        assert!(span(&headers).is_none(), "no exporter is running");
        let collector = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", collector.local_addr().unwrap());
        let exporter = TraceExporter::start(&url).unwrap();
        let layer = tracing_opentelemetry::layer().with_tracer(exporter.tracer());
        let subscriber = tracing_subscriber::registry().with(layer);
        tracing::subscriber::with_default(subscriber, || {
            assert!(span(&HeaderMap::new()).is_none());
            assert!(!span(&headers).is_none());
        });
        let collector_thread = std::thread::spawn(move || {
            let mut preface = [0; 14];
            let (mut stream, _) = collector.accept().unwrap();
            stream.read_exact(&mut preface).unwrap();
            preface
        });
        // Exports the span. The collector then disconnects, which must be harmless.
        drop(exporter);
        assert_eq!(&collector_thread.join().unwrap(), b"PRI * HTTP/2.0");
    }
}
