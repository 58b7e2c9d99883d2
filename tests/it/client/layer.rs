//! Tests of the layer in front of a counting service, against a real server.

use std::borrow::Cow;
use std::convert::Infallible;
use std::future::{Ready, poll_fn, ready};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody, to_bytes};
use axum::response::IntoResponse;
use axum::{BoxError, Json, Router};
use distributed_rate_limiter::layer::HeaderStyle;
use distributed_rate_limiter::policy::OnFailure;
use distributed_rate_limiter::testing::Server;
use distributed_rate_limiter::{
    Client, GlobalKey, HeaderKey, KeyExtractor, Limits, OnUnavailable, Policy, PolicySet,
    RateLimitLayer, RejectionCause, Role,
};
use futures_util::future::join_all;
use http::request::Parts;
use http::{HeaderName, HeaderValue, Request, Response, StatusCode};
use tower_http::cors::{AllowHeaders, AllowMethods, CorsLayer};
use tower_layer::Layer;
use tower_service::Service;
use tracing::subscriber::{DefaultGuard, NoSubscriber};
use tracing::{Dispatch, Level};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;

use crate::support::{client_of, connect, connected};

const API_KEY: HeaderKey = HeaderKey::new(HeaderName::from_static("x-api-key"));

/// Counts its calls and responds with 200. It panics if it is called before it is ready.
#[derive(Debug, Clone, Default)]
struct CountingService {
    calls: Arc<AtomicU32>,
    /// How many times `poll_ready` returns `Pending` first.
    pending_polls: u32,
    is_ready: bool,
}

impl Service<Request<()>> for CountingService {
    type Response = Response<String>;
    type Error = Infallible;
    type Future = Ready<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        if self.pending_polls > 0 {
            self.pending_polls -= 1;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        self.is_ready = true;
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _request: Request<()>) -> Self::Future {
        assert!(self.is_ready, "called before it was ready");
        self.is_ready = false;
        self.calls.fetch_add(1, Ordering::Relaxed);
        ready(Ok(Response::new("served".to_owned())))
    }
}

trait TestBody: HttpBody<Data = Bytes, Error = BoxError> + Send + 'static {}
impl<B: HttpBody<Data = Bytes, Error = BoxError> + Send + 'static> TestBody for B {}

trait TestService<B>: Service<Request<()>, Response = Response<B>, Error = Infallible> {}
impl<B, S: Service<Request<()>, Response = Response<B>, Error = Infallible>> TestService<B> for S {}

async fn start() -> (Server, Client) {
    let policy = |limit: &str| Policy::new(limit.parse::<Limits>().unwrap());
    let server = Server::start([("api", policy("2/hour")), ("other", policy("1/hour"))]).unwrap();
    let client = connect(client_of(&server)).await;
    (server, client)
}

/// Returns a client whose server has stopped.
async fn disconnected_client() -> Client {
    let (_, client) = start().await;
    client.with_timeout(Duration::from_millis(200))
}

async fn send<B: TestBody>(
    service: &mut impl TestService<B>,
    headers: &[(&str, &str)],
) -> Response<String> {
    let mut request = Request::builder();
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    poll_fn(|cx| service.poll_ready(cx)).await.unwrap();
    let response = service.call(request.body(()).unwrap()).await.unwrap();
    let (head, body) = response.into_parts();
    let body = to_bytes(Body::new(body), usize::MAX).await.unwrap();
    Response::from_parts(head, String::from_utf8(body.into()).unwrap())
}

/// The value of a header, which is empty if the response lacks it.
fn header_of<'a>(response: &'a Response<String>, name: &str) -> &'a str {
    let value = response.headers().get(name);
    value.map_or("", |value| value.to_str().unwrap())
}

/// Sends a request and returns its status, `RateLimit`, `RateLimit-Policy` and `Retry-After`. Times
/// that depend on the clock are checked and replaced with `_`.
async fn summary<B: TestBody>(service: &mut impl TestService<B>, key: Option<&str>) -> [String; 4] {
    let response = send(service, key.map(|key| ("x-api-key", key)).as_slice()).await;
    let header = |name: &str| {
        let text = header_of(&response, name);
        let Some((prefix, rest)) = text.rsplit_once("t=") else {
            return text.to_owned();
        };
        let (seconds, _) = rest.split_once(";a=").unwrap();
        // A block has no end, and announces a minute. Every other key has a window of an hour.
        let is_blocked = header_of(&response, "ratelimit-policy").ends_with("q=0");
        let expected = if is_blocked { 60..=60 } else { 3540..=3720 };
        assert!(
            expected.contains(&seconds.parse::<u64>().unwrap()),
            "{text}"
        );
        format!("{prefix}t=_")
    };
    let status = response.status().as_str().to_owned();
    let mut retry_after = header("retry-after");
    if status == "429" {
        assert!(retry_after.parse::<u64>().unwrap() > 0, "{retry_after}");
        "_".clone_into(&mut retry_after);
    }
    assert_eq!(response.body() == "served", status == "200");
    [
        status,
        header("ratelimit"),
        header("ratelimit-policy"),
        retry_after,
    ]
}

#[tokio::test]
async fn an_unlimited_key_has_no_quota_and_a_blocked_one_has_no_permits() {
    let mut policy = Policy::new(Limits::BLOCKED);
    policy.exact.insert("partner".into(), Limits::UNLIMITED);
    let server = Server::start([("api", policy)]).unwrap();
    let layer = RateLimitLayer::new(connect(client_of(&server)).await, "api", API_KEY);
    let mut service = layer.layer(CountingService::default());
    assert_eq!(
        summary(&mut service, Some("partner")).await,
        ["200", "", "", ""]
    );
    assert_eq!(
        summary(&mut service, Some("other")).await,
        ["429", "\"api\";r=0;t=_", "\"api\";q=0", "_"]
    );
}

#[tokio::test]
async fn requests_are_limited_by_key_and_rejected_without_a_valid_one() {
    let (_server, client) = start().await;
    let inner = CountingService {
        pending_polls: 2,
        ..CountingService::default()
    };
    let mut service = RateLimitLayer::new(client, "api", API_KEY).layer(inner.clone());
    let policy = "\"api\";q=2;w=3600";
    let too_long = "k".repeat(300);
    for (key, expected) in [
        (Some("a"), ["200", "\"api\";r=1;t=_", policy, ""]),
        (Some("a"), ["200", "\"api\";r=0;t=_", policy, ""]),
        (Some("a"), ["429", "\"api\";r=0;t=_", policy, "_"]),
        (Some("b"), ["200", "\"api\";r=1;t=_", policy, ""]),
        (None, ["400", "", "", ""]),
        (Some(""), ["400", "", "", ""]),
        (Some(&too_long), ["400", "", "", ""]),
    ] {
        assert_eq!(summary(&mut service, key).await, expected, "{key:?}");
    }
    assert_eq!(inner.calls.load(Ordering::Relaxed), 3);
}

#[tokio::test]
async fn a_request_without_a_key_is_told_to_send_one() {
    let (_server, client) = start().await;
    let layer = RateLimitLayer::new(client, "api", API_KEY);
    let http = send(&mut layer.layer(CountingService::default()), &[]).await;
    assert!(http.body().contains("Send the API key"), "{http:?}");
    let grpc = send(&mut layer.grpc().layer(CountingService::default()), &[]).await;
    assert_eq!(grpc.headers()["grpc-message"], http.body().as_str());
}

#[tokio::test]
async fn a_credential_has_one_budget_however_it_is_spelled() {
    let (_server, client) = start().await;
    let key = HeaderKey::new(HeaderName::from_static("authorization"));
    let mut service = RateLimitLayer::new(client, "api", key).layer(CountingService::default());
    for (values, status) in [
        (&["Bearer a"][..], 200),
        (&["bearer a"], 200),
        (&["Bearer  a"], 429),
        (&["Bearer a b"], 400),
        (&["Bearer b", "Bearer a"], 400),
        (&["Bearer b"], 200),
    ] {
        let headers: Vec<_> = values
            .iter()
            .map(|&value| ("authorization", value))
            .collect();
        let response = send(&mut service, &headers).await;
        assert_eq!(response.status(), status, "{values:?}");
    }
}

#[tokio::test]
async fn a_closure_can_give_anonymous_requests_a_shared_key() {
    let (_server, client) = start().await;
    let key = |request: &Parts| {
        Some(
            API_KEY
                .extract(request)
                .unwrap_or(Cow::Borrowed("anon"))
                .into(),
        )
    };
    let mut service = RateLimitLayer::new(client, "api", key).layer(CountingService::default());
    for expected in ["200", "200", "429"] {
        assert_eq!(summary(&mut service, None).await[0], expected);
    }
}

#[tokio::test]
async fn cost_policy_and_exemption_can_depend_on_the_request() {
    let (_server, client) = start().await;
    let has_key = |request: &Parts, key: &str| API_KEY.extract(request).as_deref() == Some(key);
    let mut service = RateLimitLayer::new(client, "api", API_KEY)
        .cost(move |request| if has_key(request, "heavy") { 2 } else { 1 })
        .policy(move |request| has_key(request, "trial").then(|| "OTHER".to_lowercase()))
        .skip_if(move |request| has_key(request, "staff"))
        .layer(CountingService::default());
    for (key, expected) in [
        (
            "heavy",
            ["200", "\"api\";r=0;t=_", "\"api\";q=2;w=3600", ""],
        ),
        (
            "trial",
            ["200", "\"other\";r=0;t=_", "\"other\";q=1;w=3600", ""],
        ),
        ("staff", ["200", "", "", ""]),
    ] {
        assert_eq!(summary(&mut service, Some(key)).await, expected, "{key}");
    }
}

#[tokio::test]
async fn one_hook_replaces_every_rejection_and_the_headers_stay() {
    let (_server, client) = start().await;
    let offline = disconnected_client().await;
    let too_long = "k".repeat(300);
    for (client, policy, key, status, body) in [
        (&client, "other", "a", 200, "served"),
        (&client, "other", "a", 403, "1"),
        (&client, "other", "", 401, "no key for other"),
        (&client, "other", &too_long, 422, ""),
        (&client, "unknown", "a", 501, ""),
        (&offline, "other", "a", 502, ""),
    ] {
        let layer = RateLimitLayer::new(client.clone(), policy, API_KEY);
        let layer = layer.on_rejection(|rejection| match rejection.cause {
            RejectionCause::Denied { decision, .. } => {
                (StatusCode::FORBIDDEN, Json(decision.limit)).into_response()
            }
            RejectionCause::MissingKey { policy, .. } => {
                (StatusCode::UNAUTHORIZED, format!("no key for {policy}")).into_response()
            }
            RejectionCause::InvalidInput { .. } => StatusCode::UNPROCESSABLE_ENTITY.into_response(),
            RejectionCause::Unavailable { .. } => StatusCode::BAD_GATEWAY.into_response(),
            _ => StatusCode::NOT_IMPLEMENTED.into_response(),
        });

        let mut service = layer.layer(CountingService::default());
        let response = send(&mut service, &[("x-api-key", key)]).await;
        assert_eq!(response.status(), status);
        assert_eq!(response.body(), body);
        let has = |name| response.headers().contains_key(name);
        assert_eq!(has("ratelimit"), matches!(status, 200 | 403), "{status}");
        assert_eq!(has("retry-after"), matches!(status, 403 | 502), "{status}");
        assert_eq!(has("cache-control"), status != 200, "{status}");
    }
}

#[tokio::test]
async fn no_cache_may_store_a_rejection_whatever_its_hook_says() {
    let (_server, client) = start().await;
    let public = [
        ("cache-control", "public"),
        ("cdn-cache-control", "max-age=60"),
        ("surrogate-control", "max-age=60"),
    ];
    let layer = RateLimitLayer::new(client, "api", API_KEY);
    let layer = layer.on_rejection(move |rejection| (rejection.status(), public).into_response());
    let response = send(&mut layer.layer(CountingService::default()), &[]).await;
    assert_eq!(response.headers()["cache-control"], "no-store");
    for (name, _) in &public[1..] {
        assert!(!response.headers().contains_key(*name), "{name}");
    }
}

#[tokio::test]
async fn nested_routers_and_fallbacks_count_once_and_keep_their_headers() {
    let (_server, client) = start().await;
    let page = async || ([("cache-control", "public")], "page");
    let mut site = Router::new()
        .nest("/v1", Router::new().route("/", axum::routing::get(page)))
        .fallback(async move || (StatusCode::NOT_FOUND, page().await))
        .layer(RateLimitLayer::new(client, "api", GlobalKey));
    for (path, status, caching) in [
        ("/v1", 200, "public"),
        ("/missing", 404, "public"),
        ("/v1", 429, "no-store"),
        ("/missing", 429, "no-store"),
    ] {
        let request = Request::get(path).body(Body::empty()).unwrap();
        let response = site.call(request).await.unwrap();
        assert_eq!(response.status(), status);
        assert_eq!(response.headers()["cache-control"], caching);
    }
}

/// A proxy's responses have hyper's `Incoming` as their body, which has no constructor at all.
#[tokio::test]
async fn a_rejection_needs_no_body_from_the_service() {
    let (_server, client) = start().await;
    let proxy = tower::service_fn(|_: Request<()>| {
        std::future::pending::<Result<Response<hyper::body::Incoming>, Infallible>>()
    });
    let mut service = RateLimitLayer::new(client, "api", API_KEY).layer(proxy);
    let response = send(&mut service, &[]).await;
    assert!(response.body().contains("Send the API key"), "{response:?}");
}

#[tokio::test]
async fn a_denial_names_its_limit_and_the_hook_gets_its_policy_and_key() {
    let (_server, client) = start().await;
    let layer = RateLimitLayer::new(client, "api", GlobalKey).also("other", API_KEY);
    let mut service = layer.layer(CountingService::default());
    let alice = [("x-api-key", "alice")];
    assert_eq!(send(&mut service, &alice).await.status(), 200);
    let response = send(&mut service, &alice).await;
    let message = response.body();
    assert!(
        message.starts_with("Rate limit exceeded: 1/hour. Retry in "),
        "{message}"
    );
    assert_eq!(
        response.headers()["content-type"],
        "text/plain; charset=utf-8"
    );

    let mut service = layer
        .on_rejection(|rejection| match rejection.cause {
            RejectionCause::Denied { policy, key, .. } => Response::new(format!("{policy}/{key}")),
            _ => rejection.response(),
        })
        .layer(CountingService::default());
    assert_eq!(send(&mut service, &alice).await.body(), "other/alice");
}

#[tokio::test]
async fn a_blocked_request_is_shown_no_permits_of_any_policy_or_layer() {
    let open = Policy::new("9/min".parse::<Limits>().unwrap());
    let closed = Policy::new(Limits::BLOCKED);
    let server =
        Server::start([("outer", open.clone()), ("team", open), ("user", closed)]).unwrap();
    let client = connect(client_of(&server)).await;
    let inner = RateLimitLayer::new(client.clone(), "team", GlobalKey).also("user", GlobalKey);
    let mut service = RateLimitLayer::new(client, "outer", GlobalKey)
        .layer(inner.layer(CountingService::default()));

    let response = send(&mut service, &[]).await;
    assert_eq!(response.body(), "Access is blocked.");
    let usages: Vec<_> = response.headers().get_all("ratelimit").iter().collect();
    assert_eq!(usages, ["\"user\";r=0;t=60;a=0;w=60"]);
}

#[tokio::test]
async fn only_a_layer_for_grpc_rejects_with_a_grpc_status() {
    let (_server, client) = start().await;
    assert!(client.check("other", "spent").await.unwrap().allowed);
    for (policy, key, http_status, grpc_status) in [
        ("other", "spent", 429, "8"),
        ("other", "", 400, "3"),
        ("unknown", "a", 500, "13"),
    ] {
        let layer = RateLimitLayer::new(client.clone(), policy, API_KEY);
        let headers = [("content-type", "application/grpc"), ("x-api-key", key)];
        let http = send(&mut layer.layer(CountingService::default()), &headers).await;
        assert_eq!(http.status(), http_status);

        let grpc = send(
            &mut layer.grpc().layer(CountingService::default()),
            &headers,
        )
        .await;
        assert_eq!(grpc.status(), 200);
        assert_eq!(grpc.headers()["grpc-status"], grpc_status);
        assert!(grpc.headers().contains_key("grpc-message"));
    }
}

#[tokio::test]
async fn nested_layers_each_report_their_own_limit() {
    let (_server, client) = start().await;
    let inner = RateLimitLayer::new(client.clone(), "other", GlobalKey);
    let inner = inner.layer(CountingService::default());
    let mut service = RateLimitLayer::new(client, "api", GlobalKey).layer(inner);
    for (status, outer, retry_headers) in [(200, "\"api\";r=1", 0), (429, "\"api\";r=0", 1)] {
        let response = send(&mut service, &[]).await;
        assert_eq!(response.status(), status);
        let values = |name: &str| {
            let values = response.headers().get_all(name).iter();
            let texts = values.map(|value| value.to_str().unwrap());
            let without_times = texts.map(|text| text.split(";t=").next().unwrap());
            without_times.collect::<Vec<_>>()
        };
        assert_eq!(values("ratelimit"), ["\"other\";r=0", outer]);
        assert_eq!(
            values("ratelimit-policy"),
            ["\"other\";q=1;w=3600", "\"api\";q=2;w=3600"]
        );
        assert_eq!(values("retry-after").len(), retry_headers);
    }
}

#[tokio::test]
async fn nested_layers_send_the_x_ratelimit_headers_of_the_tightest() {
    for (outer, inner) in [("api", "other"), ("other", "api")] {
        let (_server, client) = start().await;
        let layer = |policy| {
            RateLimitLayer::new(client.clone(), policy, GlobalKey).header_style(HeaderStyle::Both)
        };
        let mut service = layer(outer).layer(layer(inner).layer(CountingService::default()));
        let response = send(&mut service, &[]).await;
        let limits = response.headers().get_all("x-ratelimit-limit");
        assert_eq!(limits.iter().collect::<Vec<_>>(), ["1"]);
    }
}

#[tokio::test]
async fn several_policies_are_counted_all_or_not_at_all() {
    let (_server, client) = start().await;
    let layer = RateLimitLayer::new(client.clone(), "api", GlobalKey).also("other", API_KEY);
    let mut service = layer.layer(CountingService::default());
    assert_eq!(send(&mut service, &[]).await.status(), 400);
    for (key, status) in [("a", 200), ("a", 429), ("b", 200), ("c", 429)] {
        let response = send(&mut service, &[("x-api-key", key)]).await;
        assert_eq!(response.status(), status, "{key}");
        let headers = response.headers();
        let policies = "\"api\";q=2;w=3600, \"other\";q=1;w=3600";
        assert_eq!(headers["ratelimit-policy"], policies);
        assert_eq!(headers.contains_key("retry-after"), status == 429);
    }
    assert_eq!(client.usage("other", "c").await.unwrap().limits[0].used, 0);
}

#[tokio::test]
async fn the_global_key_makes_all_requests_share_one_limit() {
    let (_server, client) = start().await;
    let layer = RateLimitLayer::new(client, "other", GlobalKey);
    let mut service = layer.layer(CountingService::default());
    assert_eq!(summary(&mut service, Some("a")).await[0], "200");
    assert_eq!(summary(&mut service.clone(), Some("b")).await[0], "429");
}

#[tokio::test]
async fn a_cost_above_the_limit_gives_400_and_no_warning() {
    let warnings = Warnings::capture();
    let (_server, client) = start().await;
    let single = RateLimitLayer::new(client, "other", GlobalKey).cost(|_| 2);
    for layer in [single.clone(), single.also("api", GlobalKey)] {
        let mut service = layer.layer(CountingService::default());
        assert_eq!(summary(&mut service, None).await, ["400", "", "", ""]);
    }
    assert_eq!(warnings.count(), 0);
}

#[tokio::test]
async fn without_headers_a_denial_still_has_its_retry_time() {
    let (_server, client) = start().await;
    let layer = RateLimitLayer::new(client, "other", GlobalKey).headers(false);
    let mut service = layer.layer(CountingService::default());
    assert_eq!(summary(&mut service, None).await, ["200", "", "", ""]);
    assert_eq!(summary(&mut service, None).await, ["429", "", "", "_"]);
}

#[tokio::test]
async fn limits_can_depend_on_the_request() {
    let free: Limits = "1/hour".parse().unwrap();
    let mut policies = PolicySet::default();
    policies
        .policies
        .insert("api".to_owned(), Policy::new(free));
    policies.allow_inline_limits = true;
    let server = Server::start_with(&policies, |_| {}).unwrap();
    let client = connect(client_of(&server)).await;
    let layer = RateLimitLayer::new(client, "api", API_KEY).limits(|request| {
        (request.headers["x-api-key"] == "pro").then(|| "2/hour".parse().unwrap())
    });
    let mut service = layer.layer(CountingService::default());
    for (key, statuses) in [("free", [200, 429, 429]), ("pro", [200, 200, 429])] {
        for status in statuses {
            assert_eq!(
                send(&mut service, &[("x-api-key", key)]).await.status(),
                status
            );
        }
    }
}

/// Counts the warnings that the layer and the client log on this thread.
struct Warnings {
    count: Arc<AtomicU32>,
    _subscriber: DefaultGuard,
    /// While a process has only one subscriber, `tracing` asks the thread that first reaches a line
    /// whether anybody wants it, and that may be another test's thread.
    _second_subscriber: Dispatch,
}

impl Warnings {
    fn capture() -> Self {
        let count = Arc::new(AtomicU32::new(0));
        let counter = Arc::clone(&count);
        let lines = tracing_subscriber::fmt::layer().with_writer(move || {
            counter.fetch_add(1, Ordering::Relaxed);
            std::io::sink()
        });
        let filter = Targets::new().with_target("ratelimit_client", Level::WARN);
        let subscriber = tracing_subscriber::registry().with(lines).with(filter);
        Self {
            count,
            _subscriber: tracing::subscriber::set_default(subscriber),
            _second_subscriber: Dispatch::new(NoSubscriber::default()),
        }
    }

    fn count(&self) -> u32 {
        self.count.load(Ordering::Relaxed)
    }
}

#[tokio::test]
async fn an_unknown_policy_gives_500_and_one_warning() {
    let warnings = Warnings::capture();
    let (_server, client) = start().await;
    let layer = RateLimitLayer::new(client, "unknown", GlobalKey);
    let inner = CountingService::default();
    let mut service = layer.layer(inner.clone());
    for _ in 0..3 {
        assert_eq!(summary(&mut service, None).await, ["500", "", "", ""]);
    }
    assert_eq!(inner.calls.load(Ordering::Relaxed), 0);
    assert_eq!(warnings.count(), 1);
}

#[tokio::test]
async fn degraded_denials_also_give_one_warning() {
    let warnings = Warnings::capture();
    let client = disconnected_client().await;
    let client = client.with_on_unavailable(OnUnavailable::Deny);
    let layer = RateLimitLayer::new(client, "api", GlobalKey);
    let mut service = layer.layer(CountingService::default());
    for _ in 0..3 {
        assert_eq!(summary(&mut service, None).await[0], "503");
    }
    assert_eq!(warnings.count(), 1);
}

#[tokio::test]
async fn on_unavailable_determines_the_response_during_an_outage() {
    let client = disconnected_client().await;
    let inner = CountingService::default();
    for (fallback, expected) in [
        (OnUnavailable::Error, ["503", "", "", "1"]),
        (OnUnavailable::Allow, ["200", "", "", ""]),
        (OnUnavailable::Deny, ["503", "", "", "1"]),
    ] {
        let client = client.with_on_unavailable(fallback);
        let mut service = RateLimitLayer::new(client, "api", GlobalKey).layer(inner.clone());
        assert_eq!(summary(&mut service, None).await, expected, "{fallback:?}");
    }
    assert_eq!(inner.calls.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn the_layer_is_not_ready_until_the_inner_service_is() {
    let (_server, client) = start().await;
    let inner = CountingService {
        pending_polls: u32::MAX,
        ..CountingService::default()
    };
    let mut service = RateLimitLayer::new(client, "api", GlobalKey).layer(inner);
    let readiness = poll_fn(|cx| Poll::Ready(Service::<Request<()>>::poll_ready(&mut service, cx)));
    assert!(readiness.await.is_pending());
}

#[tokio::test]
async fn a_flood_of_one_denied_key_is_counted_by_the_node_and_never_fails_open() {
    const CALLERS: u64 = 100;
    const REQUESTS_PER_CALLER: u64 = 20;

    for block_for in [None, Some(Duration::from_secs(3600))] {
        let mut policy = Policy::new("2/hour".parse::<Limits>().unwrap());
        policy.on_failure = OnFailure::Allow;
        policy.block_for = block_for;
        let server = Server::start([("api", policy)]).unwrap();
        let builder = client_of(&server).on_unavailable(OnUnavailable::Allow);
        let layer = RateLimitLayer::new(connect(builder).await, "api", GlobalKey);

        let inner = CountingService::default();
        let callers = (0..CALLERS).map(async |_| {
            let mut service = layer.layer(inner.clone());
            for _ in 0..REQUESTS_PER_CALLER {
                send(&mut service, &[]).await;
            }
        });
        join_all(callers).await;

        assert_eq!(inner.calls.load(Ordering::Relaxed), 2, "{block_for:?}");
        let builder = client_of(&server).tls(server.credentials(Role::Admin).unwrap());
        let admin = connected(async || builder.clone().connect_admin().await).await;
        let hot_keys = admin.hot_keys(Some("api")).await.unwrap();
        let denials: u64 = hot_keys.denied.iter().map(|key| key.count).sum();
        assert_eq!(denials, CALLERS * REQUESTS_PER_CALLER - 2, "{block_for:?}");
    }
}

/// `limited` must already have its `RateLimitLayer`.
fn with_cors(limited: Router) -> Router {
    let cors = CorsLayer::new()
        .allow_origin(HeaderValue::from_static("https://app.example.com"))
        .allow_methods(AllowMethods::mirror_request())
        .allow_headers(AllowHeaders::mirror_request())
        .expose_headers(["retry-after", "ratelimit"].map(HeaderName::from_static));
    limited.layer(cors)
}

#[tokio::test]
async fn axum_serves_a_page_on_another_origin() {
    let page = include_str!("../../../src/docs/guides/browsers.md");
    let (_, rest) = page.split_once("fn with_cors").unwrap();
    let (example, _) = rest.split_once("```").unwrap();
    assert!(include_str!("layer.rs").contains(example), "{example}");

    let (_server, client) = start().await;
    let handler = || ready(StatusCode::CREATED);
    let limit = RateLimitLayer::new(client, "api", API_KEY);
    let mut app = with_cors(Router::new().fallback(handler).layer(limit));
    let origin = "https://app.example.com";

    // Every request poses as a preflight. A 200 comes from the CORS layer, not from the handler.
    for (method, key, status) in [
        ("OPTIONS", "", 200),
        ("PUT", "page", 201),
        ("PUT", "page", 201),
        ("PUT", "page", 429),
        ("OPTIONS", "page", 200),
    ] {
        let request = Request::builder()
            .method(method)
            .header("origin", origin)
            .header("access-control-request-method", "PUT")
            .header("x-api-key", key)
            .body(String::new());
        let response = app.call(request.unwrap()).await.unwrap();
        let headers = response.headers();
        assert_eq!(response.status(), status, "{method} with {key:?}");
        assert_eq!(headers["access-control-allow-origin"], origin);
        if status == 429 {
            assert!(headers.contains_key("retry-after"));
            assert_eq!(
                headers["access-control-expose-headers"],
                "retry-after,ratelimit"
            );
        }
    }
}
