//! The layer holds a concurrency permit for as long as its request runs, however that ends. These
//! are the styles of handler and the endings with which the SDKs' middleware is tested.

use std::convert::Infallible;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Router};
use distributed_rate_limiter::testing::Server;
use distributed_rate_limiter::{
    AddressKey, Admitted, Check, Client, GlobalKey, KeyOverride, Limiter, LimiterOptions, Limits,
    Policy, PolicySet, RateLimitLayer, RateLimiter, Role,
};
use futures_util::{FutureExt, StreamExt, stream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};
use tonic::Code;
use tonic::transport::Endpoint;
use tonic::transport::server::{TcpConnectInfo, TcpIncoming};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use tower_service::Service;

use crate::support::{HANG_TIMEOUT, client_of, connect};

#[derive(Debug, Clone, Copy)]
enum Style {
    Silent,
    Buffered,
    /// The work runs after the response has begun.
    Streaming,
    StreamingWithLength,
}

const STYLES: [Style; 4] = [
    Style::Silent,
    Style::Buffered,
    Style::Streaming,
    Style::StreamingWithLength,
];

#[derive(Debug, Clone, Copy, PartialEq)]
enum Ending {
    Return,
    Panic,
    HangUp,
}

/// Gets the work of each handler that has started. Sending to that ends the work.
type Started = mpsc::Sender<oneshot::Sender<Ending>>;

async fn work(started: Started) {
    let (sender, ending) = oneshot::channel();
    started.send(sender).await.unwrap();
    if ending.await == Ok(Ending::Panic) {
        // Unlike `panic!`, this prints nothing.
        std::panic::resume_unwind(Box::new("the handler fails"));
    }
}

async fn handler(State((style, started)): State<(Style, Started)>) -> Response {
    let last_chunk = work(started).map(|()| "last");
    let streaming = |last_chunk| {
        let chunks = stream::iter(["first, "]).chain(stream::once(last_chunk));
        Body::from_stream(chunks.map(Ok::<_, Infallible>))
    };
    match style {
        Style::Silent => {
            last_chunk.await;
            Response::default()
        }
        Style::Buffered => last_chunk.await.into_response(),
        Style::Streaming => streaming(last_chunk).into_response(),
        Style::StreamingWithLength => {
            ([("content-length", "11")], streaming(last_chunk)).into_response()
        }
    }
}

struct Fixture {
    _server: Server,
    client: Client,
}

impl Fixture {
    async fn start() -> Self {
        let limits: Limits = "1000/hour, 1 concurrent".parse().unwrap();
        let server = Server::start([("jobs", Policy::new(limits))]).unwrap();
        Self {
            client: connect(client_of(&server)).await,
            _server: server,
        }
    }

    fn layer(&self) -> RateLimitLayer {
        RateLimitLayer::new(self.client.clone(), "jobs", GlobalKey)
    }

    fn app(&self, style: Style, started: Started) -> Router {
        let routes = Router::new().fallback(handler);
        routes.with_state((style, started)).layer(self.layer())
    }

    /// Returns the number of requests that have been counted, and of the permits that are held.
    async fn usage(&self) -> (u64, u64) {
        let report = self.client.usage("jobs", "all").await.unwrap();
        (report.limits[0].used, report.limits[1].used)
    }

    async fn wait_for_release(&self) {
        let released = async {
            while self.usage().await.1 > 0 {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(HANG_TIMEOUT, released).await.unwrap();
    }
}

async fn serve(app: Router) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(axum::serve(listener, app).into_future());
    address
}

async fn get(address: SocketAddr) -> TcpStream {
    let mut connection = TcpStream::connect(address).await.unwrap();
    let request = b"GET / HTTP/1.1\r\nHost: app\r\nConnection: close\r\n\r\n";
    connection.write_all(request).await.unwrap();
    connection
}

async fn read_response(mut connection: TcpStream) -> String {
    let mut response = String::new();
    connection.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test]
async fn the_permit_is_held_while_the_work_runs_and_returns_however_it_ends() {
    let fixture = Fixture::start().await;
    let mut requests = 0;
    for style in STYLES {
        for ending in [Ending::Return, Ending::Panic, Ending::HangUp] {
            let case = format!("{style:?}, {ending:?}");
            let (started, mut running) = mpsc::channel(1);
            let address = serve(fixture.app(style, started)).await;
            let connection = get(address).await;
            let work = tokio::time::timeout(HANG_TIMEOUT, running.recv()).await;
            let work = work.expect("the handler runs").unwrap();
            requests += 1;
            assert_eq!(fixture.usage().await, (requests, 1), "{case}");

            let second = read_response(get(address).await).await;
            assert!(second.starts_with("HTTP/1.1 429"), "{case}: {second}");
            assert!(second.contains("exceeded: 1 concurrent."), "{second}");
            assert!(second.contains("concurrent-requests"), "{second}");

            if ending == Ending::HangUp {
                drop(connection);
                fixture.wait_for_release().await;
                assert!(work.is_closed(), "{case}: the work runs without a permit");
            } else {
                work.send(ending).unwrap();
                fixture.wait_for_release().await;
            }
            assert_eq!(fixture.usage().await, (requests, 0), "{case}");
        }
    }
}

#[tokio::test]
async fn work_that_outlives_a_hang_up_keeps_the_permits_of_all_layers() {
    let fixture = Fixture::start().await;
    let (started, mut running) = mpsc::channel(1);
    let (cancelled, mut handlers) = mpsc::channel(1);
    let spawn_work = async move |Extension(admitted): Extension<Admitted>| {
        let (_alive, ended) = oneshot::channel::<()>();
        cancelled.send(ended).await.unwrap();
        let job = tokio::spawn(work(started).map(|()| drop(admitted)));
        job.await.unwrap();
    };
    let inner_key = |_: &http::request::Parts| Some("inner".to_owned());
    let inner = RateLimitLayer::new(fixture.client.clone(), "jobs", inner_key);
    let app = Router::new().fallback(spawn_work).layer(inner);
    let address = serve(app.layer(fixture.layer())).await;

    let connection = get(address).await;
    let handler_ended = handlers.recv().await.unwrap();
    let work = running.recv().await.unwrap();
    drop(connection);
    handler_ended.await.unwrap_err();
    for key in ["all", "inner"] {
        let report = fixture.client.usage("jobs", key).await.unwrap();
        assert_eq!(report.limits[1].used, 1, "{key}");
    }

    work.send(Ending::Return).unwrap();
    fixture.wait_for_release().await;
}

#[tokio::test]
async fn a_handler_gets_the_decision_and_can_refund_its_request_once() {
    for limits in ["9/hour", "9/hour, 1 concurrent"] {
        let policy = Policy::new(limits.parse::<Limits>().unwrap());
        let server = Server::start([("user", policy.clone()), ("team", policy)]).unwrap();
        let client = connect(client_of(&server)).await;
        let refund_twice = async |Extension(admitted): Extension<Admitted>| {
            admitted.refund().await.unwrap();
            admitted.refund().await.unwrap();
            assert_eq!(admitted.decision().decisions.len(), 2);
        };
        let layer = RateLimitLayer::new(client.clone(), "user", GlobalKey).also("team", GlobalKey);
        let mut app = Router::new()
            .route("/free", axum::routing::get(refund_twice))
            .route("/paid", axum::routing::get(async || ()))
            .layer(layer);

        for path in ["/paid", "/free", "/free"] {
            let request = Request::get(path).body(Body::empty()).unwrap();
            assert_eq!(app.call(request).await.unwrap().status(), 200);
        }
        for policy in ["user", "team"] {
            let report = client.usage(policy, "all").await.unwrap();
            assert_eq!(report.limits[0].used, 1, "{policy} with {limits}");
        }
    }
}

/// An `Arc<Client>` finds the trait's methods first, so they must accept what the client's do.
#[tokio::test]
async fn the_trait_has_the_signatures_of_the_client() {
    let mut policy = Policy::new("9/hour".parse::<Limits>().unwrap());
    policy.max_pause = Some(Duration::from_secs(3600));
    let server = Server::start([("api", policy)]).unwrap();
    let builder = client_of(&server).tls(server.credentials(Role::Admin).unwrap());
    let limiter: Arc<dyn RateLimiter> = Arc::new(connect(builder).await);

    let checks = [("api", "a"), ("api", "b")];
    assert!(limiter.check_all(checks).await.unwrap().allowed);
    assert_eq!(limiter.check_batch(checks).await.len(), 2);
    limiter.charge_all(checks).await.unwrap();
    let granted = limiter.wait_all(checks).await.unwrap();
    let grant = granted.decision.decisions[0].grant.unwrap();
    assert_eq!(limiter.refund("api", "a", grant).await.unwrap(), 1);
    let report = limiter.usage("api", "a").literal(true).await.unwrap();
    assert_eq!(report.limits[0].used, 3);

    limiter.reset("api", "a").literal(true).await.unwrap();
    let hour = Duration::from_secs(3600);
    limiter.pause("api", "a", hour).await.unwrap();
    assert!(!limiter.check("api", "a").await.unwrap().allowed);
}

#[tokio::test]
async fn the_permit_is_back_before_the_last_byte() {
    let fixture = Fixture::start().await;
    for style in STYLES {
        let (started, mut running) = mpsc::channel(1);
        let mut app = fixture.app(style, started);
        // Without a receiver for their ending, the handlers return at once.
        tokio::spawn(async move { while running.recv().await.is_some() {} });

        let response = app.call(Request::new(Body::empty())).await.unwrap();
        assert_eq!(response.status(), 200);
        let length = response.headers().get("content-length");
        let length = length.map(|value| value.to_str().unwrap().parse().unwrap());
        let mut body = response.into_body();

        // As a server does, this stops reading once it has the announced length.
        let mut received = 0;
        while Some(received) != length {
            let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await else {
                break;
            };
            received += frame.unwrap().into_data().unwrap().len();
        }
        assert_eq!(fixture.usage().await.1, 0, "{style:?}");
    }
}

#[tokio::test]
async fn a_grpc_stream_holds_its_permit_until_it_is_cancelled() {
    let fixture = Fixture::start().await;
    let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
    let url = format!("http://{}", incoming.local_addr().unwrap());
    let (_reporter, service) = tonic_health::server::health_reporter();
    let address = AddressKey::new(|request| {
        let peer: &TcpConnectInfo = request.extensions.get()?;
        Some(peer.remote_addr()?.ip())
    });
    let server = tonic::transport::Server::builder()
        .layer(fixture.layer().also("jobs", address).grpc())
        .add_service(service);
    tokio::spawn(server.serve_with_incoming(incoming));

    let channel = Endpoint::from_shared(url).unwrap().connect().await.unwrap();
    let mut health = HealthClient::new(channel);
    let request = HealthCheckRequest::default;
    for _ in 0..3 {
        health.check(request()).await.unwrap();
        assert_eq!(fixture.usage().await.1, 0);
    }

    let mut stream = health.watch(request()).await.unwrap().into_inner();
    stream.message().await.unwrap().unwrap();
    let denial = health.check(request()).await.unwrap_err();
    assert_eq!(denial.code(), Code::ResourceExhausted, "{denial}");

    drop(stream);
    fixture.wait_for_release().await;
    assert_eq!(fixture.usage().await, (4, 0));
    let by_address = fixture.client.usage("jobs", "127.0.0.1").await.unwrap();
    assert_eq!(by_address.limits[0].used, 4);
}

#[tokio::test]
async fn a_key_that_gains_a_concurrency_limit_holds_a_permit_from_its_next_request() {
    let limits: Limits = "1000/hour".parse().unwrap();
    let server = Server::start([("jobs", Policy::new(limits))]).unwrap();
    let builder = client_of(&server).tls(server.credentials(Role::Admin).unwrap());
    let admin = connect(builder).await;

    for keys in [&["a"][..], &["b", "c"]] {
        // A new client has not yet seen a permit under this policy.
        let client = connect(client_of(&server)).await;
        let checks = || keys.iter().map(|key| Check::new("jobs", key)).collect();
        assert!(!client.admit(checks()).await.unwrap().holds_permit());

        let limits = KeyOverride::limits("1000/hour, 1 concurrent".parse().unwrap());
        admin.set_override("jobs", keys[0], limits).await.unwrap();
        let first = client.admit(checks()).await.unwrap();
        assert!(first.holds_permit());
        assert!(!client.admit(checks()).await.unwrap().decision.allowed);
        for key in keys {
            assert_eq!(client.usage("jobs", key).await.unwrap().limits[0].used, 2);
        }
    }
}

/// A plain check of such a key passes, and so does not reveal its concurrency limit.
#[tokio::test]
async fn a_permit_is_taken_at_a_cost_of_zero_and_in_shadow_mode() {
    for (cost, shadow) in [(0, false), (1, true)] {
        let mut policy = Policy::new("1000/hour".parse::<Limits>().unwrap());
        let limits = "1000/hour, 1 concurrent".parse().unwrap();
        policy.exact.insert("job".into(), limits);
        policy.shadow = shadow;
        let mut policies = PolicySet::default();
        policies.policies.insert("jobs".into(), policy);

        let server = Server::start_with(&policies, |_| {}).unwrap();
        let client = connect(client_of(&server)).await;
        let embedded = Limiter::open(LimiterOptions::in_memory(policies));
        let limiters: [&dyn RateLimiter; 2] = [&client, &embedded.unwrap()];
        for limiter in limiters {
            let admit = async |key, cost| {
                let check = Check::new("jobs", key).cost(cost);
                limiter.admit(vec![check]).await.unwrap()
            };
            assert!(!admit("other", 1).await.holds_permit());
            if shadow {
                // A client learns of the limit from this request.
                admit("job", cost).await.release().await;
            }

            let first = admit("job", cost).await;
            assert!(first.holds_permit(), "{first:?}");
            let second = admit("job", cost).await.decision.decisions[0];
            assert_eq!((second.allowed, second.shadow_denied), (shadow, shadow));
        }
    }
}
