//! Atomic checks, batches, inline limits and usage, against a real node.

use serde_json::json;

use super::*;

const POLICIES: &str = r#"
allow_inline_limits = true
policy.user.limit = "100/day"
policy.address.limit = "1000/day"
policy.tiers.limits = ["5/hour", "8/day"]
policy.trial = { limit = "1/day", shadow = true }
"#;

fn check(policy: &str, key: &str, cost: u64) -> Value {
    json!({"policy": policy, "key": key, "cost": cost})
}

#[tokio::test]
async fn denied_requests_of_one_user_do_not_drain_the_address() {
    let node = TestNode::start(POLICIES);
    let request = |user| json!({"checks": [check("user", user, 1), check("address", "nat", 1)]});
    let mut connection = RawConnection::connect(node.address).await;
    for n in 0..1000 {
        let body = request("greedy").to_string();
        let request = with_body("POST /v1/check", JSON, &body);
        let reply = connection.request(&request).await;
        assert_eq!(reply.status, if n < 100 { 200 } else { 429 }, "{n}");
    }
    assert_eq!(node.used("address/nat").await, [100]);
    assert_eq!(node.post("/v1/check", &request("other")).await.status, 200);
}

#[tokio::test]
async fn denial_by_the_last_check_counts_none_and_describes_every_policy() {
    let node = TestNode::start(POLICIES);
    let checks = [
        check("address", "a", 10),
        check("user", "u", 2),
        check("tiers", "t", 3),
    ];
    let request = json!({"checks": checks});
    let allowed = node.post("/v1/check", &request).await;
    let denied = node.post("/v1/check", &request).await;
    assert_eq!((allowed.status, denied.status), (200, 429));
    for (reply, is_allowed) in [(&allowed, true), (&denied, false)] {
        let policies = "\"address\";q=1000;w=86400, \"user\";q=100;w=86400, \
                        \"tiers:5/hour\";q=5;w=3600, \"tiers:8/day\";q=8;w=86400";
        assert_eq!(reply.header("ratelimit-policy"), Some(policies));
        let usages = reply.header("ratelimit").unwrap().split(", ");
        let usages: Vec<_> = usages.filter_map(|item| item.split(";t=").next()).collect();
        let expected = ["\"address\";r=990", "\"user\";r=98", "\"tiers:5/hour\";r=2"];
        assert_eq!(usages, expected);
        let body = reply.json();
        assert_eq!(body["allowed"], is_allowed);
        assert_eq!(body["decisions"][0]["allowed"], true);
        assert_eq!(body["decisions"][2]["allowed"], is_allowed);
        assert_eq!(body["decisions"][2]["window_ms"], 3_600_000);
    }
    let body = denied.json();
    assert_eq!(denied.code(), "denied");
    assert_eq!(body["violated-policies"], json!(["tiers:5/hour"]));
    assert_eq!(body["may_have_counted"], false);
    let seconds = body["retry_after_ms"].as_u64().unwrap().div_ceil(1000);
    assert!(seconds > 0);
    assert_eq!(denied.header("retry-after").unwrap(), seconds.to_string());
    assert_eq!(node.used("address/a").await, [10]);
    assert_eq!(node.used("user/u").await, [2]);
    assert_eq!(node.used("tiers/t").await, [3, 3]);
}

/// Checks that any node can tell are invalid, and the code of their problem.
fn invalid_checks() -> Vec<(Value, &'static str)> {
    let inline = |policy: &str, limit: Value| json!({"policy": policy, "key": "k", "limit": limit});
    let five = json!(["1/s", "1/2s", "1/3s", "1/4s", "1/5s"]);
    let above = json!({"policy": "own", "key": "k", "limit": "1/s", "cost": 2});
    vec![
        (check("nobody", "k", 1), "unknown-policy"),
        (check("user", "", 1), "key-empty"),
        (json!({"policy": "user"}), "key-empty"),
        (check("user", &"k".repeat(257), 1), "key-too-long"),
        (above, "cost-above-limit"),
        (inline("own", json!("often")), "invalid-limit"),
        (inline("own", json!("unlimited")), "invalid-limit"),
        (inline("own", json!([])), "invalid-limit"),
        (inline("own", five), "invalid-limit"),
        (inline("not \"a\" name", json!("1/s")), "invalid-limit"),
        (inline("own", json!(5)), "bad-request"),
        (
            json!({"policy": "user", "key": "k", "cost": -1}),
            "bad-request",
        ),
        (
            json!({"policy": "user", "key": "k", "kost": 2}),
            "bad-request",
        ),
        (json!(["user", "k"]), "bad-request"),
    ]
}

#[tokio::test]
async fn request_that_is_invalid_in_any_part_is_never_counted() {
    let node = TestNode::start(POLICIES);
    let valid = check("user", "u", 1);
    let invalid = invalid_checks().into_iter();
    let requests = invalid.map(|(check, code)| (json!({"checks": [valid, check]}), code));
    for (request, code) in requests.chain([
        (json!({"checks": vec![&valid; 17]}), "batch-too-large"),
        (json!({"checks": []}), "bad-request"),
        (json!({}), "bad-request"),
    ]) {
        for path in ["/v1/check", "/v1/reservations"] {
            let reply = node.post(path, &request).await;
            assert_eq!(reply.code(), code, "{path} {request}");
            assert_eq!(reply.json()["may_have_counted"], false);
        }
    }
    assert_eq!(node.used("user/u").await, [0]);
    // It was not counted and rolled back either.
    let metrics = node.send("GET /metrics", &[]).await;
    let metrics = metrics::parse_metrics(std::str::from_utf8(&metrics.body).unwrap());
    let labels = [("policy", "user"), ("outcome", "allowed")];
    assert!(metrics::value(&metrics, "ratelimit_checks_total", &labels) < 1.0);

    // A key may have an override, so only its owner can tell that a cost is above its limit.
    let request = json!({"checks": [valid, check("tiers", "k", 6)]});
    for path in ["/v1/check", "/v1/reservations"] {
        let reply = node.post(path, &request).await;
        assert_eq!(
            (reply.status, reply.code().as_str()),
            (400, "cost-above-limit")
        );
        let body = reply.json();
        assert!(body["detail"].as_str().unwrap().starts_with("checks[1]: "));
        assert_eq!(body["may_have_counted"], false);
        assert_eq!(node.used("user/u").await, [0]);
    }

    // In shadow mode a cost above the limit is not an error.
    let request = json!({"checks": [valid, check("trial", "k", 2)]});
    let reply = node.post("/v1/check", &request).await;
    assert_eq!(reply.json()["decisions"][1]["shadow_denied"], true);
}

#[tokio::test]
async fn requests_of_a_batch_succeed_or_fail_by_themselves() {
    let node = TestNode::start(POLICIES);
    let mut requests = Vec::new();
    let mut expected = Vec::new();
    let above = (check("tiers", "k", 6), "cost-above-limit");
    for (invalid, code) in invalid_checks().into_iter().chain([above]) {
        requests.push(json!({"checks": [check("user", "never", 1), invalid]}));
        requests.push(json!({"checks": [check("user", "u", 1)]}));
        expected.extend([json!(code), json!(true)]);
    }
    let valid = requests.len() as u64 / 2;
    let both = json!({"checks": [check("address", "a", 1), check("tiers", "t", 5)]});
    requests.extend([json!(7), both.clone(), both]);
    expected.extend([json!("bad-request"), json!(true), json!(false)]);

    let reply = node.post("/v1/batch", &json!({"requests": requests})).await;
    assert_eq!(reply.status, 200);
    let body = reply.json();
    let results = body["results"].as_array().unwrap().iter();
    let outcomes = results.map(|result| {
        result
            .get("code")
            .unwrap_or_else(|| &result["allowed"])
            .clone()
    });
    assert_eq!(outcomes.collect::<Vec<_>>(), expected);
    assert_eq!(body["results"][0]["status"], 404);
    assert_eq!(node.used("user/never").await, [0]);
    assert_eq!(node.used("user/u").await, [valid]);
    assert_eq!(node.used("address/a").await, [1]);
}

#[tokio::test]
async fn batch_holds_up_to_1024_checks_with_the_longest_keys() {
    let node = TestNode::start(POLICIES);
    let request = |n: usize| json!({"checks": [check("user", &format!("{n:0256}"), 1)]});
    let mut requests: Vec<_> = (0..1024).map(request).collect();
    let reply = node.post("/v1/batch", &json!({"requests": requests})).await;
    assert_eq!(reply.json()["results"][1023]["allowed"], true);

    requests[0] = json!({"checks": [check("user", "u", 1), check("user", "v", 1)]});
    for (requests, code) in [
        (requests, "batch-too-large"),
        (vec![json!({}); 1025], "batch-too-large"),
        (Vec::new(), "bad-request"),
    ] {
        let reply = node.post("/v1/batch", &json!({"requests": requests})).await;
        assert_eq!(reply.code(), code);
    }
    assert_eq!(node.used("user/u").await, [0]);
}

#[tokio::test]
async fn inline_limits_have_counts_of_their_own() {
    let node = TestNode::start(POLICIES);
    let limit = ["3/hour", "50/day"];
    let query = "limit=3/hour&limit=50%2Fday";
    let start = format!("GET /v1/check/user?key=k&{query}");
    let first = node.send(&start, &[]).await;
    let policies = "\"user:3/hour\";q=3;w=3600, \"user:50/day\";q=50;w=86400";
    assert_eq!(first.header("ratelimit-policy"), Some(policies));
    let body = json!({"key": "k", "limit": limit});
    assert_eq!(node.post("/v1/check/user", &body).await.status, 200);
    let body = json!({"checks": [{"policy": "user", "key": "k", "limit": limit}]});
    assert_eq!(node.post("/v1/check", &body).await.status, 200);
    assert_eq!(node.send(&start, &[]).await.status, 429);
    assert_eq!(node.used(&format!("user/k?{query}")).await, [3, 3]);
    assert_eq!(node.used("user/k").await, [0]);
    let reset = format!("DELETE /v1/keys/user/k?{query}");
    assert_eq!(node.send(&reset, &[ADMIN]).await.status, 204);
    assert_eq!(node.send(&start, &[]).await.status, 200);

    let node = TestNode::start("policy.user.limit = \"1/day\"");
    assert_eq!(
        node.send(&start, &[]).await.code(),
        "inline-limits-disabled"
    );
    let reply = node.post("/v1/check", &body).await;
    assert_eq!(reply.code(), "inline-limits-disabled");
}

#[tokio::test]
async fn usage_lists_every_limit_and_reaches_any_key() {
    let node = TestNode::start(POLICIES);
    for (cost, key, spellings) in [
        (1, "a/b", &["/a%2Fb", "/a/b", "?key=a/b"][..]),
        (2, "..", &["/..", "/%2E%2E", "?key=.."]),
        (3, "/", &["/%2F", "?key=%2F"]),
        (
            4,
            "ü +?#%",
            &["/%C3%BC%20+%3F%23%25", "?key=%C3%BC+%2B%3F%23%25"],
        ),
    ] {
        let body = json!({"key": key, "cost": cost});
        assert_eq!(node.post("/v1/check/tiers", &body).await.status, 200);
        for spelling in spellings {
            let used = node.used(&format!("tiers{spelling}")).await;
            assert_eq!(used, [cost, cost], "{spelling}");
        }
    }
    let mut usage = node.send("GET /v1/keys/tiers/..", &[]).await.json();
    for limit in usage["limits"].as_array_mut().unwrap() {
        assert!(limit["reset_after_ms"].take().as_u64().unwrap() > 0);
    }
    let expected = json!({"tier": null, "limits": [
        {"limit": 5, "window_ms": 3_600_000, "used": 2, "remaining": 3, "reset_after_ms": null,
         "resets_at_ms": null, "type": "sliding_window", "definition": "5/hour"},
        {"limit": 8, "window_ms": 86_400_000, "used": 2, "remaining": 6, "reset_after_ms": null,
         "resets_at_ms": null, "type": "sliding_window", "definition": "8/day"},
    ]});
    assert_eq!(usage, expected);
    for (start, code) in [
        ("GET /v1/keys/tiers", "key-empty"),
        ("GET /v1/keys/tiers/a?key=b", "bad-request"),
        ("GET /v1/keys/tiers/%ff", "bad-request"),
        ("GET /v1/keys/nobody/a", "unknown-policy"),
    ] {
        assert_eq!(node.send(start, &[]).await.code(), code, "{start}");
    }
}

#[tokio::test]
async fn an_unlimited_key_is_left_out_of_the_headers_and_a_blocked_one_has_no_permits() {
    let overrides = r#"override = { friend = "unlimited", foe = "blocked" }"#;
    let policies = format!("{POLICIES}policy.listed = {{ limit = \"1/day\", {overrides} }}");
    let node = TestNode::start(&policies);
    for (key, source, status, expected) in [
        ("friend", "unlimited", 200, r#""user";q=100;w=86400"#),
        (
            "foe",
            "blocked",
            429,
            r#""user";q=100;w=86400, "listed";q=0"#,
        ),
    ] {
        let request = json!({"checks": [check("user", "u", 1), check("listed", key, 5)]});
        let reply = node.post("/v1/check", &request).await;
        assert_eq!(reply.status, status);
        assert_eq!(reply.json()["decisions"][1]["source"], source);
        let policies = reply.header("ratelimit-policy");
        assert_eq!(policies, Some(expected));
    }
    assert_eq!(node.used("user/u").await, [1]);
}

#[tokio::test]
async fn a_shadow_limit_shows_in_no_header_and_cannot_be_sent_inline() {
    let node = TestNode::start(
        "allow_inline_limits = true
         policy.api.limits = ['100/day', '1/day shadow']",
    );
    let request = json!({"checks": [check("api", "u", 2)]});
    let reply = node.post("/v1/check", &request).await;
    assert_eq!(reply.status, 200);
    assert_eq!(reply.json()["decisions"][0]["shadow_denied"], true);
    let policies = reply.header("ratelimit-policy");
    assert_eq!(policies, Some("\"api\";q=100;w=86400"));
    let usage = reply.header("ratelimit").unwrap();
    assert!(usage.starts_with("\"api\";r=98;"), "{usage}");
    assert_eq!(node.used("api/u").await, [2]);

    let inline = json!({"checks": [{"policy": "own", "key": "u", "limit": "1/day shadow"}]});
    let refused = node.post("/v1/check", &inline).await;
    assert_eq!(refused.status, 400);
    let problem = refused.json().to_string();
    assert!(problem.contains("is a shadow limit"), "{problem}");
}
