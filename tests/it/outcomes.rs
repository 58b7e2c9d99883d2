//! A node counts what its callers get on each port, and does not look healthy while they fail.
//!
//! None of the clients here retries. The Rust client does, so the server's own tests cover QUIC.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read as _, Write as _};
use std::iter::repeat_n;
use std::net::TcpStream;

use regex::Regex;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::http::{Reply, get, send};
use crate::support::{Cluster, connect, eventually, field};

const TOKEN: &str = "client-token-for-tests";

/// The token `shop`, which may use only the policy `api`.
const SHOP_TOKEN: &str = "restricted-token-for-tests";

const VIEWER_TOKEN: &str = "viewer-token-for-tests";

const ONE_POLICY: &str = "policy.api.limit = '1/hour'\n";

/// Without a trusted clock, the counts of calendar quotas are unavailable.
const NO_CLOCK: &str = "[clock]\nmax_error = 'off'\n";

const POLICIES: &str = "
policy.api.limit = '1/hour'
policy.closed.limit = '1/calendar-month'
policy.open = { limit = '1/calendar-month', on_failure = 'allow' }
policy.small = { limit = '1/hour', max_keys = 1 }
policy.jobs = { limit = '1 concurrent', max_ttl = '1min' }

[[envoy]]
domain = 'edge'
rule = [
    { match = [{ key = 'api' }], policy = 'api' },
    { match = [{ key = 'closed' }], policy = 'closed' },
    { match = [{ key = 'open' }], policy = 'open' },
]
";

/// A node that requires a token, and what its caller has got so far.
struct Caller {
    cluster: Cluster,
    tally: BTreeMap<String, u64>,
    _token_dir: TempDir,
}

impl Caller {
    async fn start(policies: &str, settings: &str) -> Self {
        let dir = TempDir::new().unwrap();
        let file = dir.path().join("client.token");
        fs::write(&file, TOKEN).unwrap();
        let shop = dir.path().join("shop.token");
        fs::write(&shop, SHOP_TOKEN).unwrap();
        let viewer = dir.path().join("viewer.token");
        fs::write(&viewer, VIEWER_TOKEN).unwrap();
        let settings = format!(
            "{settings}[resp]\nlisten = '127.0.0.1:0'\n[http]\nlisten = '127.0.0.1:0'\n\
             [[http.tokens]]\nrole = 'client'\nfile = '{}'\n\
             [[http.tokens]]\nrole = 'client'\nfile = '{}'\npolicies = ['api']\n\
             [[http.tokens]]\nrole = 'viewer'\nfile = '{}'\n",
            file.display(),
            shop.display(),
            viewer.display()
        );
        Self {
            cluster: Cluster::start_with(1, 1, policies, &settings).await,
            tally: BTreeMap::new(),
            _token_dir: dir,
        }
    }

    fn post(&self, token: &str, path: &str, body: &Value) -> Reply {
        let authorization = format!("Authorization: Bearer {token}");
        let headers = [&authorization, "Content-Type: application/json"];
        let start = format!("POST {path}");
        send(self.cluster.http(0), &start, &headers, &body.to_string())
    }

    /// Repeats `request` until `status` prints `words`, and returns all that it has printed.
    fn until_status_says(&self, words: &str, request: impl Fn()) -> String {
        let mut status = String::new();
        eventually(words, || {
            (0..10).for_each(|_| request());
            let (code, printed) = self.cluster.ctl(0, &["status"]);
            status = printed;
            status.contains(words) && code == Some(0)
        });
        status
    }

    /// Adds one to each of `counts`, and asserts that the node has the same tally.
    #[track_caller]
    fn assert_counted(&mut self, counts: &[&str]) {
        for &name in counts {
            *self.tally.entry(name.to_owned()).or_default() += 1;
        }

        let page = get(self.cluster.http(0), "/metrics", &[]).body;
        let by_policy = r#"check_(?:outcomes|failures)_total\{policy="(.+)",\w+="(.+)"\}"#;
        let sample = format!(r"\nratelimit_(?:{by_policy}|(access)_(refused)_total) ([1-9]\d*)");
        let mut counted = BTreeMap::new();
        for found in Regex::new(&sample).unwrap().captures_iter(&page) {
            let (_, [subject, outcome, count]) = found.extract();
            counted.insert(format!("{subject} {outcome}"), count.parse().unwrap());
        }
        assert_eq!(counted, self.tally);
    }
}

const UNAVAILABLE: &[&str] = &["closed failed", "closed unavailable"];
const UNKNOWN: &[&str] = &["(unknown) failed", "(unknown) unknown_policy"];
const NO_INLINE: &[&str] = &["(inline) failed", "(inline) inline_limits_disabled"];
const NO_RESERVATION: &[&str] = &["jobs failed", "jobs reservation_required"];
const NO_ROOM: &[&str] = &["small failed", "small new_key_refused"];
const REFUSED: &[&str] = &["access refused"];
const NOT_PERMITTED: &[&str] = &["open failed", "open not_permitted", "access refused"];

#[tokio::test]
async fn an_http_callers_tally_equals_the_nodes() {
    let mut caller = Caller::start(POLICIES, NO_CLOCK).await;
    for (token, policy, key, status, counts) in [
        (TOKEN, "api", "k", 200, &["api allowed"][..]),
        (TOKEN, "api", "k", 429, &["api denied"]),
        (TOKEN, "open", "k", 200, &["open degraded"]),
        (TOKEN, "closed", "k", 503, UNAVAILABLE),
        (TOKEN, "missing", "k", 404, UNKNOWN),
        (TOKEN, "jobs", "k", 400, NO_RESERVATION),
        (TOKEN, "api", "", 400, &[]),
        ("wrong", "missing", "k", 401, REFUSED),
    ] {
        let body = json!({"key": key});
        let reply = caller.post(token, &format!("/v1/check/{policy}"), &body);
        assert_eq!(reply.status, status, "{reply:?}");
        caller.post(TOKEN, &format!("/v1/peek/{policy}"), &body);
        caller.assert_counted(counts);
    }

    let mut keys = 0..;
    eventually("a new key is refused", || {
        let body = json!({"key": keys.next().unwrap().to_string()});
        let is_refused = caller.post(TOKEN, "/v1/check/small", &body).status == 409;
        caller.assert_counted(if is_refused {
            NO_ROOM
        } else {
            &["small allowed"]
        });
        is_refused
    });

    let too_long = json!({"checks": [{"policy": "jobs", "key": "k"}], "ttl_ms": 61_000});
    assert_eq!(
        caller.post(TOKEN, "/v1/reservations", &too_long).status,
        400
    );
    caller.assert_counted(&["jobs failed", "jobs invalid_argument"]);

    // These operations validate their checks before they start any.
    let checks = json!({"checks": [{"policy": "missing", "key": "k"}]});
    for (path, body) in [
        ("/v1/check", &checks),
        ("/v1/reservations", &checks),
        ("/v1/charge", &checks),
        ("/v1/batch", &json!({"requests": [checks]})),
        ("/v1/check/missing", &json!({"key": "k", "wait_ms": 1})),
    ] {
        let reply = caller.post(TOKEN, path, body);
        assert!(reply.body.contains("unknown-policy"), "{reply:?}");
        caller.assert_counted(UNKNOWN);

        let path = path.replace("missing", "open");
        let body = body.to_string().replace("missing", "open");
        let reply = caller.post(SHOP_TOKEN, &path, &body.parse().unwrap());
        assert!(reply.body.contains("may not use policy"), "{reply:?}");
        caller.assert_counted(NOT_PERMITTED);
    }

    caller.post(SHOP_TOKEN, "/v1/peek/open", &json!({"key": "k"}));
    caller.assert_counted(REFUSED);
}

#[tokio::test]
async fn envoys_tally_equals_the_nodes() {
    let mut caller = Caller::start(POLICIES, NO_CLOCK).await;
    let descriptor = |key| json!({"entries": [{"key": key, "value": "k"}]});
    let mut inline = descriptor("api");
    inline["limit"] = json!({"requests_per_unit": 1, "unit": "HOUR"});
    let mut invalid = descriptor("api");
    invalid["hits_addend"] = json!(-1);
    for (token, descriptor, status, counts) in [
        (TOKEN, descriptor("api"), 200, &["api allowed"][..]),
        (TOKEN, descriptor("api"), 429, &["api denied"]),
        (TOKEN, descriptor("open"), 200, &["open degraded"]),
        (TOKEN, descriptor("closed"), 429, UNAVAILABLE),
        (TOKEN, inline, 429, NO_INLINE),
        (TOKEN, invalid, 429, &[]),
        ("wrong", descriptor("api"), 401, REFUSED),
        (SHOP_TOKEN, descriptor("open"), 429, NOT_PERMITTED),
    ] {
        let body = json!({"domain": "edge", "descriptors": [descriptor]});
        let reply = caller.post(token, "/json", &body);
        assert_eq!(reply.status, status, "{body}: {reply:?}");
        caller.assert_counted(counts);
    }

    for domain in ["missing", "api"] {
        caller.post(TOKEN, "/v1/check/api", &json!({"key": "k"}));
        let body = json!({"domain": domain, "descriptors": [descriptor("api")]});
        let reply = caller.post(TOKEN, "/json", &body);
        assert_eq!(reply.status, 429, "{reply:?}");
        assert!(reply.body.contains("has no rules"), "{reply:?}");
        caller.assert_counted(&["api denied", "(unknown) failed", "(unknown) unknown_domain"]);
    }
}

/// Over HTTP/1.1, the status of a call would not reach Envoy, which then lets the request pass.
#[tokio::test]
async fn a_grpc_call_over_http1_fails_and_takes_no_permit() {
    let mut caller = Caller::start(POLICIES, NO_CLOCK).await;
    // The domain `edge`, and one descriptor with the entry `api` = `k`.
    let message = "\0\0\0\0\x12\x0a\x04edge\x12\x0a\x0a\x08\x0a\x03api\x12\x01k";
    for (token, status, counts) in [
        (
            TOKEN,
            "9",
            &["(unknown) failed", "(unknown) needs_http2"][..],
        ),
        ("wrong", "16", REFUSED),
    ] {
        let authorization = format!("Authorization: Bearer {token}");
        let headers = [&authorization, "Content-Type: application/grpc"];
        let start = "POST /envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";
        let reply = send(caller.cluster.http(0), start, &headers, message);
        caller.assert_counted(counts);
        assert_eq!(reply.header("grpc-status"), Some(status), "{reply:?}");
    }

    let check = caller.post(TOKEN, "/v1/check/api", &json!({"key": "k"}));
    assert_eq!(check.status, 200);
}

/// Istio's name for the cluster becomes the authority, unless the filter sets another.
#[tokio::test]
#[ignore = "takes long (tools/test --all)"]
async fn a_request_that_cannot_be_read_is_a_notice() {
    let caller = Caller::start(ONE_POLICY, "").await;
    let mut request = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    // SETTINGS, and HEADERS with `POST`, `http`, `/` and an authority (RFC 7541, appendix A).
    request.extend(b"\0\0\0\x04\0\0\0\0\0");
    request.extend(b"\0\0\x13\x01\x05\0\0\0\x01\x83\x86\x84\x01\x0eoutbound|7480|");
    let reset = b"\0\0\x04\x03\0\0\0\0\x01\0\0\0\x01";

    let status = caller.until_status_says("requests could not be read", || {
        let mut stream = TcpStream::connect(caller.cluster.http(0)).unwrap();
        stream.write_all(&request).unwrap();
        let mut response = Vec::new();
        while !response.ends_with(reset) {
            let mut byte = [0];
            stream.read_exact(&mut byte).unwrap();
            response.extend(byte);
        }
    });
    assert!(status.starts_with("The node is healthy"), "{status}");
    let log = caller.cluster.node(0).log();
    assert!(log.wait_for("cannot read an HTTP/2 request").is_some());
}

#[tokio::test]
async fn a_redis_callers_tally_equals_the_nodes() {
    let mut caller = Caller::start(POLICIES, NO_CLOCK).await;
    let as_shop = format!("AUTH {SHOP_TOKEN}\r\nRATELIMIT open k");
    for (command, reply, counts) in [
        ("RATELIMIT api k", "*5\r\n:0", &["api allowed"][..]),
        ("RATELIMIT api k", "*5\r\n:1", &["api denied"]),
        ("RATELIMIT open k", "*5\r\n:0", &["open degraded"]),
        ("RATELIMIT closed k", "-UNAVAILABLE", UNAVAILABLE),
        ("RATELIMIT missing k", "-NOPOLICY", UNKNOWN),
        ("RATELIMIT jobs k", "-RESERVATIONREQUIRED", NO_RESERVATION),
        ("CL.THROTTLE k 1 1 1", "-NOINLINELIMITS", NO_INLINE),
        ("RATELIMIT api k many", "-ERR", &[]),
        ("AUTH wrong", "-WRONGPASS", REFUSED),
        ("RESET\r\nRATELIMIT missing k", "-NOAUTH", REFUSED),
        (&as_shop, "-NOPERM", NOT_PERMITTED),
    ] {
        let mut stream = TcpStream::connect(caller.cluster.resp(0)).unwrap();
        let input = format!("AUTH {TOKEN}\r\n{command}\r\nQUIT\r\n");
        stream.write_all(input.as_bytes()).unwrap();
        let mut replies = String::new();
        stream.read_to_string(&mut replies).unwrap();
        assert!(replies.contains(reply), "{command}: {replies}");
        caller.assert_counted(counts);
    }
}

#[tokio::test]
#[ignore = "takes long (tools/test --all)"]
async fn a_missing_policy_is_a_fault_and_a_wrong_token_only_a_notice() {
    let caller = Caller::start(ONE_POLICY, "").await;
    let cluster = &caller.cluster;
    let check = |token| {
        caller
            .post(token, "/v1/check/api", &json!({"key": "k"}))
            .status
    };
    let status = caller.until_status_says("were refused for their credentials", || {
        check("wrong");
    });
    assert!(status.starts_with("The node is healthy"), "{status}");

    let file = cluster.policies();
    fs::write(&file, ONE_POLICY.replace("api", "other")).unwrap();
    let (code, printed) = cluster.ctl(0, &["policy", "apply", file.to_str().unwrap(), "--yes"]);
    assert_eq!(code, Some(0), "{printed}");
    caller.until_status_says("because their policy does not exist", || {
        check(TOKEN);
    });
    let view = get(cluster.http(0), "/v1/cluster", &[]).json();
    assert_eq!(view["health"]["state"], "warning", "{view}");
    assert_eq!(get(cluster.http(0), "/readyz", &[]).status, 200);

    let (code, printed) = cluster.ctl(0, &["policy", "rollback", "--yes"]);
    assert_eq!(code, Some(0), "{printed}");
    eventually("the advice has helped", || check(TOKEN) != 404);
}

#[tokio::test]
#[ignore = "takes long (tools/test --all)"]
async fn a_failure_names_the_policy_and_the_caller() {
    let caller = Caller::start(POLICIES, "").await;
    let cluster = &caller.cluster;
    let quic = connect(cluster.client()).await;
    for _ in 0..10 {
        quic.check("over-quic", "k").await.unwrap_err();
    }
    let line = cluster
        .node(0)
        .log()
        .wait_for("a policy that does not exist");
    assert_eq!(field(&line.unwrap(), "policy"), "over-quic");

    let status = caller.until_status_says("for `open` from `shop`", || {
        caller.post(SHOP_TOKEN, "/v1/check/open", &json!({"key": "k"}));
        caller.post(TOKEN, "/v1/check/chekout", &json!({"key": "k"}));

        let mut redis = TcpStream::connect(cluster.resp(0)).unwrap();
        let input = format!("AUTH {TOKEN}\r\nRATELIMIT \u{202e}redis k\r\nQUIT\r\n");
        redis.write_all(input.as_bytes()).unwrap();
        redis.read_to_end(&mut Vec::new()).unwrap();
    });
    assert!(status.starts_with("Checks have failed"), "{status}");
    for named in ["`chekout` from `client`", r"`\u{202e}redis` from `client`"] {
        caller.until_status_says(named, || {});
    }
    let console = |token: &str| {
        let authorization = format!("Authorization: Bearer {token}");
        get(cluster.http(0), "/v1/cluster", &[&authorization]).body
    };
    eventually("the console names them too", || {
        console(VIEWER_TOKEN).contains("`chekout` from `client`")
    });
    for token in ["wrong", TOKEN, SHOP_TOKEN] {
        let view = console(token);
        assert!(view.contains("Checks have failed"), "{view}");
        assert!(
            !view.contains("chekout") && !view.contains("shop"),
            "{view}"
        );
    }
}

#[tokio::test]
#[ignore = "takes long (tools/test --all)"]
async fn many_made_up_names_hide_no_name_that_is_sent_often() {
    let caller = Caller::start(ONE_POLICY, "").await;
    let made_up = (0..40).map(|n| format!("made-up-{n}"));
    let policies = made_up.chain(repeat_n("chekout".to_owned(), 240));
    let check = |policy| json!({"checks": [{"policy": policy, "key": "k"}]});
    let requests: Vec<_> = policies.map(check).collect();
    caller.post(TOKEN, "/v1/batch", &json!({"requests": requests}));
    caller.until_status_says("(280 in the last 30 s: 240 for `chekout`", || {});
}

#[tokio::test]
#[ignore = "takes long (tools/test --all)"]
async fn a_restricted_token_is_not_blamed_for_a_policy_that_does_not_exist() {
    let mut caller = Caller::start(ONE_POLICY, "").await;
    let named = json!({"key": "k"});
    let inline = json!({"key": "k", "limit": "1/s"});
    for (body, reason) in [
        (&named, "(unknown) unknown_policy"),
        (&inline, "(unknown) not_permitted"),
    ] {
        let reply = caller.post(SHOP_TOKEN, "/v1/check/chekout", body);
        assert_eq!(reply.status, 403, "{reply:?}");
        caller.assert_counted(&["(unknown) failed", reason, "access refused"]);
    }

    let status = caller.until_status_says("for `chekout` from `shop`", || {
        caller.post(SHOP_TOKEN, "/v1/check/chekout", &named);
    });
    assert!(status.contains("their policy does not exist"), "{status}");
    assert!(!status.contains("token's `policies`"), "{status}");
}
