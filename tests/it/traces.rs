//! A node exports sampled requests to an OpenTelemetry collector.

use std::convert::Infallible;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::task::{Context, Poll};

use prost::Message;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::{Grpc, NamedService, UnaryService};
use tonic::service::Routes;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

use crate::support::{Node, Sandbox, field};

/// The fields of `trace_service.proto` and `trace.proto` that this test inspects.
#[derive(Clone, PartialEq, Message)]
struct Export {
    #[prost(message, repeated, tag = "1")]
    resource_spans: Vec<ResourceSpans>,
}

#[derive(Clone, PartialEq, Message)]
struct ResourceSpans {
    #[prost(message, optional, tag = "1")]
    resource: Option<Resource>,
    #[prost(message, repeated, tag = "2")]
    scope_spans: Vec<ScopeSpans>,
}

#[derive(Clone, PartialEq, Message)]
struct Resource {
    #[prost(message, repeated, tag = "1")]
    attributes: Vec<Attribute>,
}

#[derive(Clone, PartialEq, Message)]
struct ScopeSpans {
    #[prost(message, repeated, tag = "2")]
    spans: Vec<Span>,
}

#[derive(Clone, PartialEq, Message)]
struct Span {
    #[prost(bytes = "vec", tag = "1")]
    trace_id: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    parent_span_id: Vec<u8>,
    #[prost(string, tag = "5")]
    name: String,
    #[prost(int32, tag = "6")]
    kind: i32,
    #[prost(fixed64, tag = "7")]
    start_ns: u64,
    #[prost(fixed64, tag = "8")]
    end_ns: u64,
    #[prost(message, repeated, tag = "9")]
    attributes: Vec<Attribute>,
}

#[derive(Clone, PartialEq, Message)]
struct Attribute {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(message, optional, tag = "2")]
    value: Option<Value>,
}

#[derive(Clone, PartialEq, Message)]
struct Value {
    #[prost(string, optional, tag = "1")]
    text: Option<String>,
    #[prost(int64, optional, tag = "3")]
    number: Option<i64>,
}

/// The value of an attribute.
fn attribute_value<'a>(attributes: &'a [Attribute], key: &str) -> Option<&'a Value> {
    let attribute = attributes.iter().find(|item| item.key == key)?;
    attribute.value.as_ref()
}

fn text(text: &str) -> Value {
    Value {
        text: Some(text.to_owned()),
        number: None,
    }
}

/// A collector that forwards every export to a channel.
#[derive(Clone)]
struct Collector(mpsc::Sender<Export>);

impl NamedService for Collector {
    const NAME: &'static str = "opentelemetry.proto.collector.trace.v1.TraceService";
}

impl Service<http::Request<Body>> for Collector {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Self::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let this = self.clone();
        Box::pin(async move {
            let mut grpc = Grpc::new(ProstCodec::<Export, Export>::default());
            Ok(grpc.unary(this, request).await)
        })
    }
}

impl UnaryService<Export> for Collector {
    /// Always empty, which is also a valid `ExportTraceServiceResponse`.
    type Response = Export;
    type Future = BoxFuture<Response<Export>, Status>;

    fn call(&mut self, request: Request<Export>) -> Self::Future {
        let sent = self.0.clone();
        Box::pin(async move {
            sent.send(request.into_inner()).await.unwrap();
            Ok(Response::new(Export::default()))
        })
    }
}

fn get(at: SocketAddr, path: &str, header: &str) {
    let mut stream = TcpStream::connect(at).unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: h\r\nConnection: close\r\n{header}\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_sampled_requests_are_exported_and_without_their_keys() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (sent, mut exports) = mpsc::channel(16);
    let router = Routes::new(Collector(sent)).into_axum_router();
    let serving = tokio::spawn(async move { axum::serve(listener, router).await });

    let sandbox = Sandbox::new("[policy.api]\nlimit = \"5/hour\"\n");
    sandbox.write_settings(&format!("[log]\nformat = \"json\"\notlp = \"{url}\"\n"));
    let mut command = sandbox.command(SocketAddr::from(([127, 0, 0, 1], 0)));
    command.args(["--http", "127.0.0.1:0"]);
    let mut node = Node::start(command);
    let line = node.log().wait_for("serving HTTP").unwrap();
    let http = field(&line, "address").parse().unwrap();
    let parent = |flags| {
        format!("traceparent: 00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-{flags}\r\n")
    };
    get(http, "/v1/check/api?key=somebody", &parent("01"));
    get(http, "/v1/check/api?key=somebody", &parent("00"));
    get(http, "/v1/check/api?key=somebody", "");
    // Shutdown flushes the pending spans.
    node.stop();

    let Export { resource_spans } = exports.recv().await.unwrap();
    let resource = resource_spans[0].resource.as_ref().unwrap();
    let service = attribute_value(&resource.attributes, "service.name");
    assert_eq!(service, Some(&text("ratelimitd")));
    let spans = &resource_spans[0].scope_spans[0].spans;
    let [span] = spans.as_slice() else {
        unreachable!("one request is sampled: {spans:?}");
    };
    assert_eq!(span.name, "request");
    assert_eq!(span.kind, 2, "SPAN_KIND_SERVER");
    assert_eq!(span.trace_id[..4], [0x4b, 0xf9, 0x2f, 0x35]);
    assert_eq!(span.parent_span_id, 0x00f0_67aa_0ba9_02b7_u64.to_be_bytes());
    assert!(0 < span.start_ns && span.start_ns <= span.end_ns);
    let status = Value {
        text: None,
        number: Some(200),
    };
    for (key, value) in [
        ("http.request.method", text("GET")),
        ("http.route", text("/v1/check")),
        ("http.response.status_code", status),
    ] {
        assert_eq!(
            attribute_value(&span.attributes, key),
            Some(&value),
            "{key}"
        );
    }
    assert!(!format!("{resource_spans:?}").contains("somebody"));
    serving.abort();
    assert!(exports.try_recv().is_err(), "there is only one export");
}
