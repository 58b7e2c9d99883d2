//! Tokens, `key_from` and the probe listener, on a real node.

use ratelimit_config::{HttpConfig, PolicyFile, TokenConfig, TokenRole};
use serde_json::json;
use tempfile::TempDir;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use super::*;
use crate::grpc::envoy::messages::{Entry, RateLimitDescriptor, RateLimitRequest};
use crate::grpc::envoy::tests::should_rate_limit;
use crate::testing;

const POLICIES: &str = r#"
allow_inline_limits = true

[policy.search-eu]
limit = "2/hour"

[policy.search-eu.override]
"198.51.100.0/24" = "1/hour"

[policy.billing]
limit = "2/hour"

[[envoy]]
domain = "edge"

[[envoy.rule]]
match = [{ key = "search" }]
policy = "search-eu"

[[envoy.rule]]
match = [{ key = "billing" }]
policy = "billing"
"#;

const SEARCH: &str = "search-0123456789";
const SEARCH_ADMIN: &str = "search-admin-0123456789";
const UNKNOWN: &str = "unknown-0123456789";

const ANY_PORT: &str = "127.0.0.1:0";

struct TestNode {
    server: testing::Server,
    address: SocketAddr,
    config: HttpConfig,
}

impl TestNode {
    fn start(configure: impl FnOnce(&mut HttpConfig)) -> Self {
        let set = PolicyFile::parse("limits.toml", POLICIES).unwrap().value;
        let mut config = HttpConfig::default();
        let server = testing::Server::start_with(&set, |options| {
            options.http.listen = ANY_PORT.parse().ok();
            options.http.timeout = Duration::from_secs(30);
            configure(&mut options.http);
            config = options.http.clone();
        });
        let server = server.unwrap();
        let address = server.node().http_address().unwrap();
        Self {
            server,
            address,
            config,
        }
    }

    /// Starts a node with a client and an admin token for `search-*`, each in a file that is named
    /// after it.
    fn with_tokens() -> (Self, TempDir) {
        Self::with_tokens_and(|_| {})
    }

    fn with_tokens_and(configure: impl FnOnce(&mut HttpConfig)) -> (Self, TempDir) {
        let dir = TempDir::new().unwrap();
        let roles = [
            (SEARCH, TokenRole::Client),
            (SEARCH_ADMIN, TokenRole::Admin),
        ];
        let tokens = roles.map(|(token, role)| {
            std::fs::write(dir.path().join(token), token).unwrap();
            TokenConfig {
                policies: Some(vec!["search-*".into()]),
                ..TokenConfig::new(dir.path().join(token), role)
            }
        });
        let node = Self::start(|http| {
            http.tokens = tokens.into();
            configure(http);
        });
        (node, dir)
    }

    async fn send(&self, start: &str, token: Option<&str>, body: Option<&Value>) -> Reply {
        let header = token.map_or_else(
            || "X-No-Token: 1".to_owned(),
            |token| format!("Authorization: Bearer {token}"),
        );
        let request = match body {
            Some(body) => {
                let head = format!("Content-Type: application/json\r\n{header}");
                with_body(start, &head, &body.to_string())
            }
            None => bodiless(start, &[&header]),
        };
        RawConnection::connect(self.address)
            .await
            .request(&request)
            .await
    }

    /// Returns the statuses of a proxy's successive checks, one for each entry of `headers`.
    async fn check_each(&self, key_from: &str, headers: &[&str]) -> Vec<u16> {
        let start = format!("GET /v1/forward-auth/policy=search-eu&key_from={key_from}");
        let mut statuses = Vec::new();
        for header in headers {
            let request = bodiless(&start, &header.lines().collect::<Vec<_>>());
            let mut connection = RawConnection::connect(self.address).await;
            statuses.push(connection.request(&request).await.status);
        }
        statuses
    }

    fn channel(&self) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address));
        endpoint.unwrap().connect_lazy()
    }
}

#[tokio::test]
async fn a_client_token_resets_an_inline_key_but_not_the_policy_of_the_same_name() {
    let (node, _dir) = TestNode::with_tokens();
    let configured = "GET /v1/check/search-eu?key=k&cost=2";
    let inline = "GET /v1/check/search-eu?key=k&cost=2&limit=2/hour";
    for (start, status) in [
        (configured, 200),
        (inline, 200),
        (inline, 429),
        ("DELETE /v1/keys/search-eu/k?limit=2/hour", 204),
        ("DELETE /v1/keys/search-eu/k?limit=", 400),
        ("DELETE /v1/keys/search-eu?key=k", 403),
        (inline, 200),
        (configured, 429),
    ] {
        let reply = node.send(start, Some(SEARCH), None).await;
        assert_eq!(reply.status, status, "{start}");
    }
}

#[tokio::test]
async fn a_client_token_is_required_and_limited_on_every_http_route() {
    let (node, _dir) = TestNode::with_tokens();
    let checks = json!({ "checks": [
        { "policy": "search-eu", "key": "k" },
        { "policy": "billing", "key": "k" },
    ]});
    let inline = json!({ "checks": [{ "policy": "other", "key": "k", "limit": "1/min" }] });
    let envoy = json!({ "domain": "edge", "descriptors": [
        { "entries": [{ "key": "billing", "value": "k" }] },
    ]});
    for (start, body) in [
        ("GET /v1/check/billing?key=k", None),
        ("GET /v1/check/missing?key=k", None),
        ("POST /v1/check/billing", Some(&json!({ "key": "k" }))),
        ("GET /v1/peek/billing?key=k", None),
        ("POST /v1/peek/billing", Some(&json!({ "key": "k" }))),
        ("POST /v1/check", Some(&checks)),
        ("POST /v1/check", Some(&inline)),
        ("POST /v1/reservations", Some(&checks)),
        ("GET /v1/keys/billing/k", None),
        ("DELETE /v1/keys/search-eu/k", None),
        ("DELETE /v1/keys/other/k?limit=1/min", None),
        ("GET /v1/policies", None),
        ("POST /json", Some(&envoy)),
    ] {
        for token in [None, Some(UNKNOWN)] {
            let reply = node.send(start, token, body).await;
            assert_eq!(reply.status, 401, "{start} {token:?}");
            assert_eq!(reply.header("www-authenticate"), Some("Bearer"), "{start}");
        }
        let refused = if start == "POST /json" { 429 } else { 403 };
        assert_eq!(
            node.send(start, Some(SEARCH), body).await.status,
            refused,
            "{start}"
        );
    }
    let batch = json!({ "requests": [checks] });
    assert_eq!(
        node.send("POST /v1/batch", None, Some(&batch)).await.status,
        401
    );
    let reply = node
        .send("POST /v1/batch", Some(SEARCH), Some(&batch))
        .await;
    assert_eq!(reply.json()["results"][0]["code"], "forbidden");

    // The permitted parts of the refused requests were not counted.
    let reply = node
        .send("GET /v1/check/search-eu?key=k", Some(SEARCH), None)
        .await;
    assert_eq!(reply.json()["remaining"], 1);

    for (start, status) in [
        ("DELETE /v1/keys/search-eu/k", 204),
        ("DELETE /v1/keys/billing/k", 403),
        ("PUT /v1/policies", 403),
    ] {
        let reply = node.send(start, Some(SEARCH_ADMIN), None).await;
        assert_eq!(reply.status, status, "{start}");
    }
    for path in ["/healthz", "/healthcheck", "/metrics"] {
        let reply = node.send(&format!("GET {path}"), None, None).await;
        assert_ne!(reply.status, 401, "{path}");
    }
}

#[tokio::test]
async fn envoy_needs_a_token_for_every_policy_of_its_request() {
    let (node, _dir) = TestNode::with_tokens();
    let call = async |token: Option<&str>, keys: &[&str]| {
        let descriptor = |key: &&str| RateLimitDescriptor {
            entries: vec![Entry {
                key: (*key).to_owned(),
                value: "k".into(),
            }],
            ..RateLimitDescriptor::default()
        };
        let mut request = tonic::Request::new(RateLimitRequest {
            domain: "edge".into(),
            descriptors: keys.iter().map(descriptor).collect(),
            ..RateLimitRequest::default()
        });
        if let Some(token) = token {
            let value = format!("Bearer {token}").parse().unwrap();
            request.metadata_mut().insert("authorization", value);
        }
        let response = should_rate_limit(node.channel(), request).await;
        let response = response.map_err(|status| status.code());
        response.map(|response| response.statuses[0].limit_remaining)
    };
    assert_eq!(call(None, &["search"]).await, Err(Code::Unauthenticated));
    assert_eq!(
        call(Some(UNKNOWN), &["search"]).await,
        Err(Code::Unauthenticated)
    );
    let both = call(Some(SEARCH), &["search", "billing"]).await;
    assert_eq!(both, Ok(0));
    assert_eq!(call(Some(SEARCH), &["search"]).await, Ok(1));

    let mut health = HealthClient::new(node.channel());
    health.check(HealthCheckRequest::default()).await.unwrap();
}

#[tokio::test]
async fn envoys_json_endpoint_needs_the_same_token_as_grpc() {
    let (node, _dir) = TestNode::with_tokens();
    for (token, key, expected) in [
        (None, "search", 401),
        (Some(SEARCH), "billing", 429),
        (Some(SEARCH), "search", 200),
    ] {
        let body = json!({"domain": "edge", "descriptors": [{"entries": [{"key": key}]}]});
        let reply = node.send("POST /json", token, Some(&body)).await;
        assert_eq!(reply.status, expected, "{key}");
    }
    assert_eq!(node.send("GET /healthcheck", None, None).await.status, 200);
}

#[tokio::test]
async fn a_reload_replaces_all_tokens_or_none() {
    let (node, dir) = TestNode::with_tokens();
    let accepts = async |token| {
        let reply = node.send("GET /v1/check/search-eu?key=k", Some(token), None);
        reply.await.status != 401
    };
    let write = |file, token| std::fs::write(dir.path().join(file), token).unwrap();
    write(SEARCH, UNKNOWN);
    for unusable in ["short", UNKNOWN] {
        write(SEARCH_ADMIN, unusable);
        node.server.node().reload_tokens(&node.config).unwrap_err();
        assert_eq!(
            [accepts(SEARCH).await, accepts(UNKNOWN).await],
            [true, false]
        );
    }
    write(SEARCH_ADMIN, SEARCH_ADMIN);
    assert!(node.server.node().reload_tokens(&node.config).unwrap());
    assert_eq!(
        [accepts(SEARCH).await, accepts(UNKNOWN).await],
        [false, true]
    );
}

#[tokio::test]
async fn a_long_header_value_is_counted_under_its_hash() {
    let node = TestNode::start(|_| {});
    let key_from = "header:authorization";
    for bytes in [600, 6000] {
        // The values differ only in their last byte.
        let [one, two] = [1, 2].map(|n| format!("Authorization: Bearer {n:0bytes$}"));
        let statuses = node.check_each(key_from, &[&one, &one, &one, &two]).await;
        assert_eq!(statuses, [200, 200, 429, 200]);
    }
}

#[tokio::test]
async fn an_api_key_falls_back_to_the_forwarded_address_and_cannot_drain_it() {
    let node = TestNode::start(|_| {});
    let key_from = "header:x-api-key,forwarded";
    for (address, forwarded) in [
        ("192.0.2.51", ["192.0.2.51"; 3]),
        (
            "2001:db8::/64",
            [
                "\"[2001:db8::1]\"",
                "\"[2001:db8::2]:80\"",
                "\"[2001:db8::3]\"",
            ],
        ),
    ] {
        let [a, b, c] = forwarded.map(|node| format!("Forwarded: for={node}"));
        let forged = format!("X-Api-Key: {address}\n{a}");
        assert_eq!(
            node.check_each(key_from, &[forged.as_str(); 3]).await,
            [200, 200, 429]
        );
        assert_eq!(
            node.check_each(key_from, &[&a, &b, &c]).await,
            [200, 200, 429]
        );
    }
    // The override for the range applies to the address, and not to an API key that looks like it.
    assert_eq!(
        node.check_each(key_from, &["Forwarded: for=198.51.100.7"; 2])
            .await,
        [200, 429]
    );
    assert_eq!(
        node.check_each(key_from, &["X-Api-Key: 198.51.100.7"; 2])
            .await,
        [200, 200]
    );
}

#[tokio::test]
async fn the_probe_listener_takes_over_monitoring_and_decides_no_checks() {
    let node = TestNode::start(|http| http.probe_listen = ANY_PORT.parse().ok());
    let listeners = [node.address, node.server.node().probe_address().unwrap()];
    for (start, expected) in [
        ("GET /healthz", [true, true]),
        ("GET /readyz", [true, true]),
        ("GET /metrics", [false, true]),
        ("GET /", [true, true]),
        ("GET /console.js", [true, true]),
        ("GET /v1/cluster", [true, true]),
        ("GET /v1/hot-keys", [true, false]),
        ("GET /v1/denials/billing/k", [true, false]),
        ("GET /v1/check/billing?key=k", [true, false]),
        ("DELETE /v1/keys/billing/k", [true, false]),
        ("POST /json", [true, false]),
    ] {
        for (address, is_served) in listeners.into_iter().zip(expected) {
            let mut connection = RawConnection::connect(address).await;
            let reply = connection.request(&bodiless(start, &[])).await;
            assert_eq!(reply.status != 404, is_served, "{start} at {address}");
        }
    }
}

#[tokio::test]
async fn the_cluster_view_needs_a_token_only_where_a_probe_listener_replaces_it() {
    let start = "GET /v1/cluster";
    let (node, _dir) = TestNode::with_tokens();
    assert_eq!(node.send(start, None, None).await.status, 200);

    let node = TestNode::start(|http| {
        http.probe_listen = ANY_PORT.parse().ok();
        http.token = BearerToken::parse(TOKEN).ok();
    });
    let mut probes = RawConnection::connect(node.server.node().probe_address().unwrap()).await;
    for start in [start, "GET /v1/cluster/policies/billing"] {
        for (token, status) in [(None, 401), (Some(UNKNOWN), 401), (Some(TOKEN), 200)] {
            assert_eq!(node.send(start, token, None).await.status, status);
        }
        assert_eq!(probes.request(&bodiless(start, &[])).await.status, 200);
    }
}

#[tokio::test]
async fn denied_keys_are_shown_only_to_an_admin_of_their_policy() {
    let (node, _dir) =
        TestNode::with_tokens_and(|http| http.token = BearerToken::parse(TOKEN).ok());
    for policy in ["search-eu", "billing"].repeat(7) {
        let start = format!("GET /v1/check/{policy}?key=alice");
        node.send(&start, Some(TOKEN), None).await;
    }
    let start = "GET /v1/hot-keys";
    assert_eq!(node.send(start, None, None).await.status, 401);
    assert_eq!(node.send(start, Some(SEARCH), None).await.status, 403);
    let limited = node.send(start, Some(SEARCH_ADMIN), None).await.json();
    let expected = json!([{
        "policy": "search-eu",
        "key": "alice",
        "count": 5,
        "cause": {"type": "limit", "limit": "2/hour"},
        "estimated": false,
    }]);
    assert_eq!(limited["denied"], expected);
    assert!(!limited.to_string().contains("billing"), "{limited}");
    let all = node.send(start, Some(TOKEN), None).await.json();
    assert_eq!(all["denied"].as_array().unwrap().len(), 2, "{all}");
    let start = "GET /v1/hot-keys?policy=search-eu";
    let filtered = node.send(start, Some(TOKEN), None).await.json();
    assert_eq!(filtered["denied"], expected);
    let cluster = node.send("GET /v1/cluster", None, None).await.json();
    assert!(!cluster.to_string().contains("alice"), "{cluster}");

    for (path, token, status) in [
        ("/v1/denials/search-eu/alice", None, 401),
        ("/v1/denials/search-eu/alice", Some(SEARCH), 403),
        ("/v1/denials/search-eu/alice", Some(SEARCH_ADMIN), 200),
        ("/v1/denials/search-eu?key=alice", Some(SEARCH_ADMIN), 200),
        ("/v1/denials/billing/alice", Some(SEARCH_ADMIN), 403),
        ("/v1/denials/http%2Fbilling/alice", Some(SEARCH_ADMIN), 403),
        ("/v1/denials/billing/alice", Some(TOKEN), 200),
        ("/v1/denials/biling/alice", Some(TOKEN), 404),
        ("/v1/denials/billing", Some(TOKEN), 400),
        ("/v1/hot-keys?policy=billing", Some(SEARCH_ADMIN), 403),
        ("/v1/hot-keys?policy=biling", Some(TOKEN), 404),
    ] {
        let reply = node.send(&format!("GET {path}"), token, None).await;
        assert_eq!(reply.status, status, "{path} with {token:?}");
        if status == 200 {
            let denials = &reply.json()["denials"];
            assert_eq!(denials[0]["cause"]["limit"], "2/hour", "{path}");
        }
    }
}
