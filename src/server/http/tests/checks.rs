//! Responses to single checks and resets.

use axum::body::to_bytes;
use axum::response::IntoResponse as _;
use futures_util::FutureExt as _;
use ratelimit_core::api::AtomicError;
use ratelimit_core::policy::Limits;
use ratelimit_core::protocol::client::{WireDecision, WireSource};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::types::TokenRole;
use ratelimit_engine::OWNER_UNREACHABLE;
use serde_json::json;

use super::*;
use crate::http::problem::{ApiError, Problem};
use crate::http::response::{DecisionView, ResponseRenderer};

const BY_API_KEY: &str = "GET /v1/forward-auth/policy=free&key_from=header:x-api-key";

fn take_json(response: &mut axum::response::Response) -> Value {
    let body = std::mem::take(response.body_mut());
    let bytes = to_bytes(body, usize::MAX).now_or_never().unwrap();
    serde_json::from_slice(&bytes.unwrap()).unwrap()
}

#[tokio::test]
async fn check_response_has_the_decision_and_headers() {
    let server = TestServer::start().await;
    server.backend.script("deny", Script::Deny);
    let reply = server
        .request(&bodiless("GET /v1/check/free?key=four&cost=3", &[]))
        .await;
    assert_eq!(reply.status, 200);
    let expected = json!({
        "policy": "free", "allowed": true, "limit": 4, "window_ms": 60_000, "remaining": 0,
        "reset_after_ms": 0, "replenish_after_ms": 0, "retry_after_ms": 0, "source": "owner",
        "shadow_denied": false,
    });
    assert_eq!(reply.json(), expected);
    assert_eq!(reply.header("content-type"), Some("application/json"));
    assert_eq!(reply.header("cache-control"), Some("no-store"));
    assert_eq!(reply.header("x-ratelimit-limit"), Some("4"));

    let denied = server
        .request(&bodiless("GET /v1/check/deny?key=four", &[]))
        .await;
    assert_eq!((denied.status, denied.code().as_str()), (429, "denied"));
    let body = denied.json();
    assert_eq!(body["violated-policies"], json!(["deny"]));
    assert_eq!(
        (&body["allowed"], &body["limit"]),
        (&json!(false), &json!(4))
    );
    assert_eq!(denied.header("retry-after"), Some("0"));
}

#[test]
fn headers_and_body_name_the_limit_that_decided() {
    let limits = "100/min, 100/hour".parse::<Limits>().unwrap();
    let renderer = ResponseRenderer::new(HeaderStyle::Ietf);
    for (window_ms, retry_after_ms, usage, retry, violated) in [
        (60_000, 0, "\"two:100/min\";r=0;t=5;a=0;w=5", None, None),
        (3_600_000, 0, "\"two:100/hour\";r=0;t=5;a=0;w=5", None, None),
        (
            60_000,
            13_500,
            "\"two:100/min\";r=0;t=14;a=0;w=14",
            Some("14"),
            Some(["two:100/min"]),
        ),
    ] {
        let decision = WireDecision {
            allowed: retry_after_ms == 0,
            shadow_denied: false,
            limit: 100,
            window_ms,
            remaining: 0,
            reset_after_ms: 60_000,
            replenish_after_ms: 4500,
            retry_after_ms,
            source: WireSource::Owner,
            receipt: None,
            cause: None,
            limits: Some(Box::new(limits.clone())),
            permanent_block: false,
        };
        let mut response = renderer.check(DecisionView {
            policy: "two",
            decision: &decision,
        });
        let header = |name: &str| {
            response
                .headers()
                .get(name)
                .map(|value| value.to_str().unwrap())
        };
        assert_eq!(header("ratelimit"), Some(usage));
        assert_eq!(header("retry-after"), retry);
        let body = take_json(&mut response);
        assert_eq!(body["violated-policies"], json!(violated));
        assert_eq!(body["window_ms"], window_ms);
        let listed = json!([
            {"name": "two:100/min", "limit": 100, "window_ms": 60_000},
            {"name": "two:100/hour", "limit": 100, "window_ms": 3_600_000},
        ]);
        assert_eq!(body["limits"], listed);
    }
}

#[tokio::test]
async fn key_and_cost_come_from_the_query_or_the_body() {
    let server = TestServer::start().await;
    let limit = |reply: &Reply| reply.json()["limit"].as_u64();
    for (path, body, expected) in [
        ("/v1/check/free", r#"{"key":"four"}"#, Some(4)),
        ("/v1/check/free?key=fi+ve", r#"{"cost":2}"#, Some(5)),
        ("/v1/check/free?key=%C3%BC%00%20", "", Some(4)),
        (
            "/v1/check/fr%65e",
            r#"{"key":"a\u0000\n","cost":0}"#,
            Some(3),
        ),
    ] {
        let reply = server.post(path, body).await;
        assert_eq!(limit(&reply), expected, "{path} {body}");
    }
    for (path, body, code) in [
        ("/v1/check/free?key=a", r#"{"key":"b"}"#, "bad-request"),
        (
            "/v1/check/free?key=a&cost=1",
            r#"{"cost":1}"#,
            "bad-request",
        ),
        ("/v1/check/free", r#"{"key":"a","kost":1}"#, "bad-request"),
        ("/v1/check/free", r#"{"key":7}"#, "bad-request"),
        ("/v1/check/free", r#"{"key":"a","cost":-1}"#, "bad-request"),
        ("/v1/check/free", "{", "bad-request"),
        ("/v1/check/free", "{}", "key-empty"),
        ("/v1/check/free?kost=1", "", "bad-request"),
        ("/v1/check/nobody?key=a", "", "unknown-policy"),
        ("/v1/check/free?key=a&timeout_ms=0", "", "bad-request"),
        ("/v1/check/free?key=a&timeout_ms=60001", "", "bad-request"),
    ] {
        let reply = server.post(path, body).await;
        assert_eq!(reply.code(), code, "{path} {body}");
    }
}

#[tokio::test]
async fn invalid_key_header_is_rejected_with_a_custom_deny_status() {
    let server = TestServer::start().await;
    for (deny_status, rejected) in [(429, 400), (403, 403), (401, 401)] {
        let start = format!("{BY_API_KEY}&deny_status={deny_status}");
        for (headers, code) in [
            (&[][..], "key-empty"),
            (&["X-Api-Key: "], "key-empty"),
            (&["X-Api-Key: a", "X-Api-Key: b"], "bad-request"),
        ] {
            let reply = server.request(&bodiless(&start, headers)).await;
            assert_eq!((reply.status, reply.code().as_str()), (rejected, code));
        }
        // Errors in the URL are the proxy's own, and keep their status.
        let misspelt = format!("{start}&kost=1");
        let reply = server.request(&bodiless(&misspelt, &[])).await;
        assert_eq!(reply.status, 400);
    }
}

#[tokio::test]
async fn headers_cannot_set_the_timeout() {
    let server = TestServer::start().await;
    for start in [BY_API_KEY, "GET /v1/check/free?key=a"] {
        for header in ["X-Timeout-Ms: 0", "X-Timeout-Ms: soon"] {
            let reply = server
                .request(&bodiless(start, &["X-Api-Key: a", header]))
                .await;
            assert_eq!(reply.status, 200, "{start} {header}");
        }
    }
}

#[tokio::test]
async fn admin_endpoints_require_the_token() {
    let server = TestServer::start().await;
    let authorization = &[ADMIN];
    for start in [
        "DELETE /v1/keys/free/a%2Fb",
        "PUT /v1/keys/free?limit=invalid",
        "GET /v1/policies",
        "PUT /v1/policies",
    ] {
        let without = server.request(&bodiless(start, &[])).await;
        assert_eq!(
            (without.status, without.code().as_str()),
            (401, "unauthorized")
        );
        assert_eq!(without.header("www-authenticate"), Some("Bearer"));
        let wrong_token = bodiless(start, &[&ADMIN.replace('f', "g")]);
        assert_eq!(server.request(&wrong_token).await.status, 401);
        assert!(server.backend.commands().is_empty());
    }
    let reset = server
        .request(&bodiless("DELETE /v1/keys/free/a%2Fb", authorization))
        .await;
    assert_eq!((reset.status, reset.body.as_slice()), (204, &b""[..]));
    let commands = server.backend.commands();
    assert!(
        commands[0].contains("Reset") && commands[0].contains("a/b"),
        "{commands:?}"
    );

    let open = HttpSettings {
        auth: Authenticator::default(),
        ..settings()
    };
    let server = TestServer::with(&open, HttpLimits::default()).await;
    let rejected = server
        .request(&bodiless("DELETE /v1/keys/free/a", authorization))
        .await;
    assert_eq!(
        (rejected.status, rejected.code().as_str()),
        (403, "no-token")
    );
    let detail = rejected.json()["detail"].to_string();
    assert!(detail.contains("token_file"), "{detail}");
}

#[tokio::test]
async fn head_request_is_counted_and_has_no_body() {
    let server = TestServer::start().await;
    server.backend.script("deny", Script::Deny);
    // An unexpected body would be parsed as the next response.
    let mut connection = server.connect().await;
    for (path, status) in [("deny?key=four", 429), ("free?key=four", 200)] {
        let start = format!("HEAD /v1/check/{path}");
        let reply = connection.request(&bodiless(&start, &[])).await;
        let limit = reply.header("x-ratelimit-limit");
        assert_eq!((reply.status, limit), (status, Some("4")), "{path}");
    }
    assert_eq!(server.backend.batches(), [1, 1]);
}

#[tokio::test]
async fn a_denial_without_rate_limit_headers_still_says_when_to_retry() {
    let without_headers = HttpSettings {
        headers: HeaderStyle::None,
        ..settings()
    };
    let server = TestServer::with(&without_headers, HttpLimits::default()).await;
    server.backend.script("deny", Script::Deny);
    let denied = server
        .request(&bodiless("GET /v1/check/deny?key=abc", &[]))
        .await;
    assert_eq!(denied.status, 429);
    assert!(
        denied
            .headers
            .keys()
            .all(|name| !name.contains("ratelimit")),
        "{denied:?}"
    );
    assert_eq!(denied.header("retry-after"), Some("0"));
}

#[tokio::test]
async fn the_url_of_a_proxy_selects_the_source_of_the_key() {
    let server = TestServer::start().await;
    let headers = ["X-Api-Key: abc", "X-Forwarded-For: 192.0.2.100"];
    for (source, key) in [
        ("header:x-api-key", "abc"),
        ("client-address", "192.0.2.100"),
        ("client-address&trusted_proxies=0", "127.0.0.1"),
    ] {
        let start = format!("GET /v1/forward-auth/policy=free&key_from={source}");
        let reply = server.request(&bodiless(&start, &headers)).await;
        // The fake backend reports the length of the key as its limit.
        assert_eq!(reply.json()["decisions"][0]["limit"], key.len(), "{source}");
    }
}

#[test]
fn wire_errors_map_to_statuses_and_retry_delays() {
    let status = |error: &WireError| ApiError::from(error.clone()).into_response();
    for (error, expected, retry) in [
        (WireError::UnknownPolicy { name: "a".into() }, 404, None),
        (WireError::KeyEmpty, 400, None),
        (WireError::KeyTooLong { bytes: 300 }, 400, None),
        (WireError::CostAboveLimit { cost: 2, limit: 1 }, 400, None),
        (WireError::Overloaded { retry_ms: 1001 }, 503, Some("2")),
        (WireError::DeadlineExceeded, 504, None),
        (WireError::Unavailable, 503, Some("1")),
        (WireError::StorageFailed, 503, None),
        (WireError::ResponseLost, 503, None),
        (WireError::CommandRefused { reason: "a".into() }, 409, None),
    ] {
        let mut response = status(&error);
        assert_eq!(response.status(), expected, "{error}");
        let body = take_json(&mut response);
        let in_doubt = matches!(error, WireError::StorageFailed | WireError::ResponseLost);
        assert_eq!(body["may_have_counted"], in_doubt, "{error}");
        assert_eq!(body.get("retry_after_ms").is_some(), retry.is_some());
        let retry_after = response.headers().get("retry-after");
        assert_eq!(
            retry_after.map(|value| value.to_str().unwrap()),
            retry,
            "{error}"
        );
    }
    let mut codes: Vec<_> = Problem::ALL.iter().map(|value| value.info().code).collect();
    codes.sort_unstable();
    codes.dedup();
    assert_eq!(codes.len(), Problem::ALL.len(), "codes are unique");
}

#[tokio::test]
async fn problems_have_their_retry_time_once_in_the_body() {
    let server = TestServer::start().await;
    server.backend.script("deny", Script::Deny);
    server
        .backend
        .script("degraded", Script::Fail(OWNER_UNREACHABLE));
    let single = server.post("/v1/check/degraded", r#"{"key":"k"}"#).await;
    let batch = json!({"requests": [{"checks": [{"policy": "degraded", "key": "k"}]}]});
    let batch = server.post("/v1/batch", &batch.to_string()).await;
    for problem in [&single.json(), &batch.json()["results"][0]] {
        assert_eq!(problem["code"], "counts-unavailable");
        assert_eq!(problem["retry_after_ms"], 1000);
    }

    let denied = server.post("/v1/check/deny", r#"{"key":"k"}"#).await;
    let body = String::from_utf8(denied.body).unwrap();
    assert_eq!(body.matches("retry_after_ms").count(), 1, "{body}");
}

#[test]
fn outage_after_a_failed_rollback_may_have_counted() {
    for (error, unrefunded, code) in [
        (WireError::Unavailable, 0, "unavailable"),
        (WireError::Unavailable, 3, "response-lost"),
        (OWNER_UNREACHABLE, 0, "counts-unavailable"),
        (OWNER_UNREACHABLE, 3, "response-lost"),
    ] {
        let failure = AtomicError {
            index: 1,
            error,
            unrefunded,
        };
        let body = ApiError::from(failure).into_body(());
        assert_eq!((body.code, body.may_have_counted), (code, unrefunded > 0));
        assert!(body.detail.starts_with("checks[1]: "), "{}", body.detail);
    }
}

#[tokio::test]
async fn token_must_cover_every_policy_of_a_request() {
    let client = AccessToken {
        role: TokenRole::Client,
        policies: Some(vec!["free".into()]),
        ..AccessToken::admin("client", BearerToken::parse("client-0123456789").unwrap())
    };
    let mut settings = settings();
    settings.auth = admin_token_and([client]);
    let server = TestServer::with(&settings, HttpLimits::default()).await;
    server.backend.script("process", Script::GrantAfterWrite);
    let send = async |start: &str, authorization: &str, body: &Value| {
        let head = format!("{JSON}\r\n{authorization}");
        server
            .request(&with_body(start, &head, &body.to_string()))
            .await
    };
    let own = json!({"policy": "free", "key": "k"});
    let both = json!({"checks": [own, {"policy": "process", "key": "k"}]});
    let reserved = send("POST /v1/reservations", ADMIN, &both).await.json();
    let path = format!(
        "/v1/reservations/{}",
        reserved["reservation"].as_str().unwrap()
    );
    let commands = server.backend.commands();

    let client = "Authorization: Bearer client-0123456789";
    for (start, body) in [
        ("POST /v1/check/process", &json!({"key": "k"})),
        ("POST /v1/check", &both),
        ("POST /v1/reservations", &both),
        (&format!("POST {path}/settle"), &json!({"costs": [0, 0]})),
        (&format!("POST {path}/renew"), &json!({})),
        (&format!("DELETE {path}"), &json!({})),
        ("GET /v1/keys/process/k", &json!({})),
        ("DELETE /v1/keys/free/k", &json!({})),
        ("GET /v1/policies", &json!({})),
    ] {
        assert_eq!(
            send(start, client, body).await.code(),
            "forbidden",
            "{start}"
        );
        assert_eq!(
            send(start, "A: b", body).await.code(),
            "unauthorized",
            "{start}"
        );
    }
    for (headers, code) in [(&[client][..], "forbidden"), (&[], "unauthorized")] {
        let fast = bodiless("GET /v1/check/process?key=k", headers);
        assert_eq!(server.request(&fast).await.code(), code);
    }
    assert!(server.backend.batches().is_empty());
    assert_eq!(server.backend.commands(), commands);

    let batch = json!({"requests": [both, {"checks": [own]}]});
    let results = send("POST /v1/batch", client, &batch).await.json();
    assert_eq!(results["results"][0]["code"], "forbidden");
    assert_eq!(results["results"][1]["allowed"], true);
    assert_eq!(send("POST /v1/batch", "A: b", &batch).await.status, 401);
}

#[tokio::test]
async fn pipelined_head_checks_get_no_body() {
    let server = TestServer::start().await;
    let mut connection = server.connect().await;
    let methods = ["HEAD", "GET", "HEAD", "GET"];
    let requests = methods.map(|method| bodiless(&format!("{method} /v1/check/free?key=a"), &[]));
    connection.send(requests.concat().as_bytes()).await;
    for method in methods {
        let reply = connection.reply(method == "HEAD").await.unwrap();
        assert_eq!(reply.status, 200);
        assert_eq!(reply.body.is_empty(), method == "HEAD");
    }
    assert!(connection.buffer.is_empty());
}
