//! Stored overrides and setting usage, against a real node.

use std::collections::BTreeSet;

use ratelimit_core::types::TokenRole;
use serde_json::json;

use super::metrics::{parse_metrics, value};
use super::*;

const POLICIES: &str = r#"
policy.api.limits = ["5/hour", "8/day"]
policy.api.store_keys = true
policy.api.tier.pro = ["50/hour", "900/calendar-month", "3 concurrent"]
policy.plan = { limit = "5/calendar-month", tier.pro = "900/calendar-month" }
policy.login = { limit = "1/hour", block_for = "2day" }
"#;

impl TestNode {
    /// Sends an admin's `PUT /v1/{path}`.
    async fn put(&self, path: &str, body: &Value) -> Reply {
        let start = format!("PUT /v1/{path}");
        let head = format!("{JSON}\r\n{ADMIN}");
        self.request(&with_body(&start, &head, &body.to_string()))
            .await
    }

    /// Sends an admin's `PATCH /v1/overrides/{path}`.
    async fn patch(&self, path: &str, body: Value) -> Reply {
        let start = format!("PATCH /v1/overrides/{path}");
        let head = format!("Content-Type: application/merge-patch+json\r\n{ADMIN}");
        self.request(&with_body(&start, &head, &body.to_string()))
            .await
    }

    /// Returns `POLICY/KEY` of each listed override, following the cursors.
    async fn list(&self, filter: &str) -> Vec<String> {
        let mut listed = Vec::new();
        let mut cursor = String::new();
        loop {
            let start = format!("GET /v1/overrides?{filter}&{cursor}");
            let page = self.send(&start, &[ADMIN]).await.json();
            for entry in page["overrides"].as_array().unwrap() {
                let names = ["policy", "key"].map(|name| entry[name].as_str().unwrap());
                listed.push(names.join("/"));
            }
            match page["next_cursor"].as_str() {
                Some(next) => cursor = format!("cursor={next}"),
                None => return listed,
            }
        }
    }
}

#[tokio::test]
async fn usage_that_an_admin_has_erased_does_not_return_with_the_old_plan() {
    let node = TestNode::start(POLICIES);
    // The old plan has a limit per hour and one per day.
    for (key, plan, used, expected) in [
        ("zero", "9/30min", json!([0]), [0, 0]),
        ("lower", "9/week", json!([2]), [2, 2]),
        ("higher", "9/week", json!([7]), [5, 5]),
        ("shorter", "9/2hour", json!([4]), [4, 4]),
        ("bucket", "900/day burst 9", json!([6]), [5, 5]),
        ("partly", "9/30min, 20/week", json!([0, null]), [5, 5]),
    ] {
        let target = format!("api/{key}");
        node.send(&format!("GET /v1/check/api?key={key}&cost=5"), &[])
            .await;
        node.put(&format!("overrides/{target}"), &json!({"limits": plan}))
            .await;
        let set = node
            .put(&format!("keys/{target}"), &json!({"used": used}))
            .await;
        assert_eq!(set.status, 204);
        let downgrade = format!("DELETE /v1/overrides/{target}?layer=permanent");
        node.send(&downgrade, &[ADMIN]).await;
        assert_eq!(node.used(&target).await, expected, "{key}");
    }
}

#[tokio::test]
async fn a_hash_works_beside_an_exempt_range_and_is_a_plain_text_under_an_inline_limit() {
    let node = TestNode::start(
        "allow_inline_limits = true
        policy.api = { limit = '5/day', secret_keys = true, override.'10.0.0.0/8' = 'unlimited' }",
    );
    let set = node
        .put("overrides/api/secret", &json!({"limits": "9/hour"}))
        .await
        .json();
    let hash = set["override"]["key"].as_str().unwrap();
    node.send("GET /v1/check/api?key=secret", &[]).await;
    let delete = format!("DELETE /v1/overrides/api?key_hash={hash}&layer=permanent");
    node.send(&delete, &[ADMIN]).await;
    node.put(&format!("keys/api?key_hash={hash}"), &json!({"used": [3]}))
        .await;
    assert_eq!(node.used("api/secret").await, [3]);

    assert_eq!(node.used(&format!("login/{hash}?limit=5/day")).await, [0]);
}

#[tokio::test]
async fn override_is_set_read_and_deleted() {
    let node = TestNode::start(POLICIES);
    let get = async || node.send("GET /v1/overrides/api?key=a/b", &[ADMIN]).await;
    let check = async || node.send("GET /v1/check/api?key=a/b", &[]).await.json();
    assert_eq!(get().await.code(), "no-override");
    assert_eq!(check().await["remaining"], 4);

    let body = json!({"limits": "20 per hour", "expires_in_ms": 86_400_000});
    assert_eq!(node.put("overrides/api/a%2Fb", &body).await.status, 200);
    assert_eq!(check().await["remaining"], 18);
    let mut stored = get().await.json();
    let left_ms = stored["expires_in_ms"].take().as_u64().unwrap();
    assert!((1..=86_400_000).contains(&left_ms), "{left_ms}");
    assert_eq!(
        stored,
        json!({
            "policy": "api", "key": "a/b", "layer": "temporary", "limits": ["20/hour"],
            "expires_in_ms": null,
        })
    );

    let body = json!({"tier": "pro", "reset_day": 15});
    assert_eq!(node.put("overrides/api?key=a/b", &body).await.status, 200);
    let covered = "GET /v1/overrides/api/a/b?layer=permanent";
    assert_eq!(
        node.send(covered, &[ADMIN]).await.json(),
        json!({"policy": "api", "key": "a/b", "layer": "permanent", "tier": "pro", "reset_day": 15})
    );

    let body = json!({"limits": ["blocked"]});
    assert_eq!(node.put("overrides/api/a/b", &body).await.status, 200);
    assert_eq!(get().await.json()["limits"], body["limits"]);
    assert_eq!(check().await["source"], "blocked");

    let misspelt = node.send("DELETE /v1/overrides/api/a/b?layer=blocked", &[ADMIN]);
    assert_eq!(misspelt.await.code(), "bad-request");
    for top in ["block", "temporary", "permanent"] {
        assert_eq!(get().await.json()["layer"], top);
        let unnamed = node.send("DELETE /v1/overrides/api/a/b", &[ADMIN]).await;
        assert_eq!(unnamed.code(), "bad-request");
        let delete = format!("DELETE /v1/overrides/api/a/b?layer={top}");
        for _ in 0..2 {
            assert_eq!(node.send(&delete, &[ADMIN]).await.status, 204);
        }
    }
    assert_eq!(get().await.code(), "no-override");
    assert_eq!(check().await["limit"], 5);
}

#[tokio::test]
async fn concurrent_patches_of_different_fields_all_apply() {
    let node = TestNode::start(POLICIES);
    tokio::join!(
        node.patch("plan/k", json!({"tier": "pro"})),
        node.patch("plan/k", json!({"reset_day": 15})),
        node.patch("plan/k", json!({"timezone": "Asia/Tokyo"})),
    );
    let stored = node.send("GET /v1/overrides/plan/k", &[ADMIN]).await.json();
    assert_eq!(stored["tier"], "pro");
    assert_eq!(stored["reset_day"], 15);
    assert_eq!(stored["timezone"], "Asia/Tokyo");
}

#[tokio::test]
async fn a_range_or_a_prefix_is_refused_with_a_rule_that_works() {
    let policies = format!("{POLICIES}\npolicy.'v1.api'.limit = '5/s'");
    let node = TestNode::start(&policies);
    for (policy, pattern, body, key, limit) in [
        (
            "api",
            "198.51.100.0/24",
            json!({"limits": "blocked"}),
            "198.51.100.7",
            0,
        ),
        (
            "v1.api",
            "2001:DB8::1/48",
            json!({"limits": ["70/min", "80/day"]}),
            "2001:db8:0:9::1",
            70,
        ),
        ("plan", "trial-*", json!({"tier": "pro"}), "trial-7", 900),
    ] {
        let path = format!("{policy}/{pattern}");
        let put = node.put(&format!("overrides/{path}"), &body).await;
        assert_eq!(put.code(), "invalid-argument");
        let problem = node.patch(&path, body).await.json();
        let parts: Vec<_> = problem["detail"].as_str().unwrap().split('`').collect();
        let rule = parts[3];
        let table = parts[5];

        let advised = TestNode::start(&format!(
            "[policy.'{policy}']\nlimit = '5/s'\n{table}\n{rule}"
        ));
        let check = format!("GET /v1/check/{policy}?key={key}");
        assert_eq!(advised.send(&check, &[]).await.json()["limit"], limit);
    }
    assert!(node.list("").await.is_empty());
}

#[tokio::test]
async fn a_plan_returns_when_a_block_or_a_raise_expires() {
    let node = TestNode::start(POLICIES);
    let top = async || node.send("GET /v1/overrides/plan/k", &[ADMIN]).await.json();
    node.put("overrides/plan/k", &json!({"tier": "pro", "reset_day": 15}))
        .await;
    node.send("GET /v1/check/plan?key=k&cost=7", &[]).await;
    let plan = top().await;

    for limits in ["blocked", "5000/calendar-month", "5000/s"] {
        let brief = json!({"limits": limits, "expires_in_ms": 20});
        assert_eq!(node.put("overrides/plan/k", &brief).await.status, 200);
        let expiry = async {
            while top().await != plan {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), expiry)
            .await
            .unwrap();
        let usage = node.send("GET /v1/keys/plan/k", &[ADMIN]).await.json();
        assert_eq!(usage["limits"][0]["remaining"], 893, "{limits}");
    }
}

#[tokio::test]
async fn a_reset_day_or_a_time_zone_needs_no_limits() {
    let node = TestNode::start(POLICIES);
    for (field, value) in [("reset_day", json!(15)), ("timezone", json!("Asia/Tokyo"))] {
        let reply = node.put("overrides/plan/k", &json!({field: value})).await;
        assert_eq!(reply.status, 200);
        let stored = node.send("GET /v1/overrides/plan/k", &[ADMIN]).await.json();
        assert_eq!(
            stored,
            json!({"policy": "plan", "key": "k", "layer": "permanent", field: value})
        );
        let decision = node.send("GET /v1/check/plan?key=k", &[]).await.json();
        assert_eq!(decision["limit"], 5);
    }
}

#[tokio::test]
#[rustfmt::skip]
async fn invalid_override_is_explained_and_changes_nothing() {
    let node = TestNode::start(POLICIES);
    let valid = json!({"limits": ["7/hour"]});
    assert_eq!(node.put("overrides/api/k", &valid).await.status, 200);
    for (body, code, detail) in [
        (json!({"limits": ["1/s", "9/month"]}), "invalid-limit", "`limits[1]`: `month` has no"),
        (json!({"limits": ["1/s", "blocked"]}), "invalid-limit", "must stand alone"),
        (json!({"limits": "1/s, 1,000/day"}), "invalid-limit", "write `1000/day`"),
        (json!({"limits": []}), "invalid-limit", "1 to 4 limits"),
        (json!({}), "invalid-argument", "send `limits`"),
        (json!({"limits": "1/s", "tier": "pro"}), "invalid-argument", "not both"),
        (json!({"timezone": "Berlin"}), "invalid-argument", "an IANA name"),
        (json!({"timezone": "z".repeat(60_000)}), "invalid-argument", "too long"),
        (json!({"tier": "gold"}), "invalid-argument", "its tiers are pro"),
        (json!({"tier": "t".repeat(60_000)}), "invalid-argument", "too long"),
        (json!({"tier": "pro", "reset_day": 32}), "invalid-argument", "from 1 to 31"),
        (json!({"limits": "1/s", "reset_day": 2}), "invalid-argument", "calendar-month"),
        (json!({"tier": "pro", "expires_in_ms": 0}), "invalid-argument", "at least 1"),
        (json!({"tier": "pro", "expires_in_ms": "1h"}), "bad-request", "`expires_in_ms`"),
        (json!({"limits": 5}), "bad-request", "`limits`: expected a string"),
        (json!({"limit": "1/s"}), "bad-request", "unknown field `limit`"),
    ] {
        let reply = node.put("overrides/api/k", &body).await;
        assert_eq!((reply.status, reply.code().as_str()), (400, code), "{detail}");
        let found = reply.json()["detail"].to_string();
        assert!(found.contains(detail), "{found}");
    }
    for (path, code) in [
        ("overrides/nobody/k", "unknown-policy"),
        ("overrides/api/k?layer=temporary", "bad-request"),
        ("overrides/api", "key-empty"),
        ("overrides/api/k?limit=1/s", "bad-request"),
    ] {
        assert_eq!(node.put(path, &valid).await.code(), code, "{path}");
    }
    let stored = node.send("GET /v1/overrides/api/k", &[ADMIN]).await.json();
    assert_eq!(stored["limits"], valid["limits"]);
}

#[tokio::test]
async fn listing_filters_by_policy_and_layer() {
    let node = TestNode::start(POLICIES);
    let policy = |n: u32| if n < 5 { "login" } else { "api" };
    let paths: BTreeSet<_> = (0..20).map(|n| format!("{}/{n}", policy(n))).collect();
    for path in &paths {
        let path = format!("overrides/{path}");
        let body = json!({"limits": "blocked"});
        assert_eq!(node.put(&path, &body).await.status, 200);
    }
    for (filter, prefix) in [
        ("", ""),
        ("policy=login", "login/"),
        ("policy=log", "log/"),
        ("layer=block", ""),
        ("layer=permanent", "nothing/"),
    ] {
        let mut listed = node.list(filter).await;
        listed.sort();
        let expected = paths.iter().filter(|path| path.starts_with(prefix));
        assert_eq!(listed, expected.cloned().collect::<Vec<_>>(), "{filter}");
    }
    let page = node.send("GET /v1/overrides", &[ADMIN]).await.json();
    assert_eq!(page["overrides"].as_array().unwrap().len(), paths.len());
    assert_eq!(page.get("next_cursor"), Some(&Value::Null));

    let invalid = node.send("GET /v1/overrides?cursor=next", &[ADMIN]).await;
    assert_eq!(invalid.code(), "bad-request");
}

#[tokio::test]
async fn usage_is_listed_by_share_and_type() {
    let node = TestNode::start(POLICIES);
    let get = async |query: &str| node.send(&format!("GET /v1/usage?{query}"), &[ADMIN]).await;
    node.send("GET /v1/check/api?key=low&cost=3", &[]).await;
    node.send("GET /v1/check/api?key=high&cost=4", &[]).await;
    node.put("overrides/api/paying", &json!({"tier": "pro"}))
        .await;

    let mut page = get("policy=api&min_share=0.8").await.json();
    let limits = page["keys"][0]["limits"].take();
    assert_eq!([&limits[1]["used"], &limits[1]["limit"]], [4, 8]);
    let high = json!({"policy": "api", "key": "high", "tier": null, "share": 0.8, "limits": null});
    assert_eq!(page, json!({"keys": [high], "next_cursor": null}));

    let page = get("policy=api&type=calendar_quota").await.json();
    assert_eq!(page["keys"].as_array().unwrap().len(), 1);
    assert_eq!(page["keys"][0]["tier"], "pro");

    for (query, code) in [
        ("", "bad-request"),
        ("policy=api&type=monthly", "bad-request"),
        ("policy=api&min_share=high", "bad-request"),
        ("policy=api&min_share=NaN", "invalid-argument"),
        ("policy=api&min_share=-1", "invalid-argument"),
        ("policy=login", "invalid-argument"),
        ("policy=other", "unknown-policy"),
    ] {
        assert_eq!(get(query).await.code(), code, "{query}");
    }
}

#[tokio::test]
async fn only_an_admin_of_the_policy_may_use_these_endpoints() {
    let token = |secret: &str, role, policy: &str| AccessToken {
        role,
        policies: Some(vec![policy.into()]),
        ..AccessToken::admin(secret, BearerToken::parse(&secret.repeat(16)).unwrap())
    };
    let mut settings = settings();
    settings.auth = admin_token_and([
        token("c", TokenRole::Client, "free"),
        token("a", TokenRole::Admin, "other"),
    ]);
    let server = TestServer::with(&settings, HttpLimits::default()).await;
    for start in [
        "GET /v1/overrides?policy=free",
        "GET /v1/usage?policy=free",
        "GET /v1/overrides/free/k",
        "PUT /v1/overrides/free/k",
        "PUT /v1/overrides/free?key=k",
        "PATCH /v1/overrides/free/k",
        "DELETE /v1/overrides/free/k",
        "PUT /v1/keys/free/k",
    ] {
        for (secret, status) in [("x", 401), ("c", 403), ("a", 403)] {
            let header = format!("Authorization: Bearer {}", secret.repeat(16));
            let reply = server.request(&bodiless(start, &[&header])).await;
            assert_eq!(reply.status, status, "{start} {secret}");
        }
    }
    assert!(server.backend.commands().is_empty());
}

#[tokio::test]
async fn override_decides_which_costs_are_possible_and_what_the_headers_say() {
    let node = TestNode::start(POLICIES);
    let body = json!({"limits": "1/hour burst 40"});
    assert_eq!(node.put("overrides/api/k", &body).await.status, 200);
    let checks = |cost: u64| json!({"checks": [{"policy": "api", "key": "k", "cost": cost}]});
    let replies = [
        node.send("GET /v1/check/api?key=k&cost=10", &[]).await,
        node.post("/v1/check", &checks(10)).await,
        node.post("/v1/reservations", &checks(10)).await,
        node.post("/v1/check", &checks(11)).await,
    ];
    for (reply, status) in replies.iter().zip([200, 200, 201, 429]) {
        assert_eq!(reply.status, status);
        let policies = reply.header("ratelimit-policy");
        assert_eq!(policies, Some("\"api\";q=40;w=144000"));
    }
    assert_eq!(replies[0].json().get("limits"), None);
    let denial = replies[3].json();
    assert_eq!(denial["violated-policies"], json!(["api"]));
    let detail = denial["detail"].to_string();
    assert!(
        detail.contains("allows 1/hour burst 40, and open"),
        "{detail}"
    );
    let above = node.post("/v1/check", &checks(41)).await;
    assert_eq!(above.code(), "cost-above-limit");
}

#[tokio::test]
async fn headers_list_the_limits_of_the_keys_override_or_tier() {
    let node = TestNode::start(
        r#"
        policy.api.limits = ["10/hour", "100/calendar-month"]
        policy.api.tier.pro = ["50/hour", "900/calendar-month"]
        "#,
    );
    for (key, body, expected) in [
        (
            "same-hour",
            json!({"limits": ["10/hour", "5000/calendar-month"]}),
            r#""api:10/hour";q=10;w=3600, "api:5000/calendar-month";q=5000;w=2678400"#,
        ),
        (
            "pro",
            json!({"tier": "pro"}),
            r#""api:50/hour";q=50;w=3600, "api:900/calendar-month";q=900;w=2678400"#,
        ),
        (
            "no-month",
            json!({"limits": "10/hour"}),
            r#""api";q=10;w=3600"#,
        ),
    ] {
        let path = format!("overrides/api/{key}");
        assert_eq!(node.put(&path, &body).await.status, 200);
        let checks = json!({"checks": [{"policy": "api", "key": key}]});
        for query in ["timeout_ms=5000", "wait_ms=1000"] {
            for reply in [
                node.send(&format!("GET /v1/check/api?key={key}&{query}"), &[])
                    .await,
                node.post(&format!("/v1/check/api?{query}"), &json!({"key": key}))
                    .await,
                node.post(&format!("/v1/check?{query}"), &checks).await,
                node.post(&format!("/v1/reservations?{query}"), &checks)
                    .await,
            ] {
                assert_eq!(reply.header("ratelimit-policy"), Some(expected), "{query}");
            }
        }
    }

    let too_costly = json!({"checks": [{"policy": "api", "key": "pro", "cost": 50}]});
    let denial = node.post("/v1/check", &too_costly).await.json();
    assert_eq!(denial["violated-policies"], json!(["api:50/hour"]));
    let batch = node
        .post("/v1/batch", &json!({"requests": [too_costly]}))
        .await
        .json();
    let limits = &batch["results"][0]["decisions"][0]["limits"];
    assert_eq!(limits[1]["name"], "api:900/calendar-month");
}

#[tokio::test]
async fn usage_shows_a_block_and_the_counts_beneath_it() {
    let node = TestNode::start(POLICIES);
    let usage = async |path| node.send(&format!("GET /v1/keys/{path}"), &[]).await.json();
    node.send("GET /v1/check/api?key=k&cost=3", &[]).await;
    assert_eq!(usage("api/k").await.get("block"), None);

    let block = json!({"limits": "blocked"});
    assert_eq!(node.put("overrides/api/k", &block).await.status, 200);
    let listing = node.send("GET /v1/usage?policy=api", &[ADMIN]).await.json();
    for body in [&usage("api/k").await, &listing["keys"][0]] {
        assert_eq!(body["block"], json!({"automatic": false}));
        assert_eq!(body["limits"][1]["limit"], 8);
        assert_eq!(body["limits"][1]["used"], 3);
    }

    // The usage that is shown can also be set, and the block stays.
    let used = json!({"used": [1, null]});
    assert_eq!(node.put("keys/api/k", &used).await.status, 204);
    assert_eq!(node.used("api/k").await, [1, 3]);
    assert_eq!(node.send("GET /v1/check/api?key=k", &[]).await.status, 429);

    for _ in 0..2 {
        node.send("GET /v1/check/login?key=k", &[]).await;
    }
    let login = usage("login/k").await;
    assert_eq!(login["limits"][0]["used"], 1);
    assert_eq!(login["block"]["automatic"], true);
    assert!(login["block"]["expires_in_ms"].as_u64() > Some(86_400_000));
}

#[tokio::test]
async fn usage_is_set_for_each_limit() {
    let node = TestNode::start(POLICIES);
    node.send("GET /v1/check/api?key=k", &[]).await;
    let body = json!({"used": [null, 7]});
    assert_eq!(node.put("keys/api/k", &body).await.status, 204);
    for used in [vec![1], vec![], vec![1; 2000]] {
        let reply = node.put("keys/api?key=k", &json!({"used": used})).await;
        assert_eq!(reply.code(), "invalid-argument");
    }
    assert_eq!(node.used("api/k").await, [1, 7]);

    node.put("overrides/api/k", &json!({"tier": "pro"})).await;
    let too_high = json!({"used": [1_u64 << 63, null]});
    let reply = node.put("keys/api/k", &too_high).await;
    assert_eq!(reply.code(), "invalid-argument");
    let reply = node.put("keys/api/k", &json!({"used": [0, 0, 0]})).await;
    assert_eq!(reply.code(), "invalid-argument");
}

#[tokio::test]
async fn metrics_count_blocks_and_changes() {
    let node = TestNode::start(POLICIES);
    for status in [200, 429, 429] {
        let reply = node.send("GET /v1/check/login?key=k", &[]).await;
        assert_eq!(reply.status, status);
    }
    for tier in ["pro", "pro", "unknown"] {
        node.put("overrides/api/k", &json!({"tier": tier})).await;
    }
    node.send("DELETE /v1/overrides/api/k?layer=permanent", &[ADMIN])
        .await;
    node.put("keys/login/k", &json!({"used": [0]})).await;

    let reply = node.send("GET /metrics", &[]).await;
    let families = parse_metrics(std::str::from_utf8(&reply.body).unwrap());
    let blocks = ["api", "login"].map(|name| {
        value(
            &families,
            "ratelimit_blocks_started_total",
            &[("policy", name)],
        )
    });
    assert_eq!(blocks, [0.0, 1.0]);
    for (policy, kind, expected) in [
        ("api", "set_override", 2.0),
        ("api", "delete_override", 1.0),
        ("api", "set_usage", 0.0),
        ("login", "set_usage", 1.0),
    ] {
        let labels = [("policy", policy), ("kind", kind)];
        let found = value(&families, "ratelimit_key_changes_total", &labels);
        assert_eq!(found, expected, "{labels:?}");
    }
}
