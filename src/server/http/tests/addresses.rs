//! Keys that are addresses, and keys that are unlimited or blocked, against a real node.

use serde_json::json;

use super::*;

const POLICIES: &str = r#"
[policy.api]
limit = "2 per hour"
[policy.api.override]
"172.16.0.0/12" = "5/hour"
"partner" = "unlimited"
"2001:db8:bad::/48" = "blocked"
"#;

fn start(policies: &str) -> TestNode {
    let policies = PolicyFile::parse("limits.toml", policies).unwrap().value;
    let server = testing::Server::start_with(&policies, |options| {
        options.http.listen = Some(SocketAddr::from(([127, 0, 0, 1], 0)));
        options.http.headers = HeaderStyle::Both;
        options.http.timeout = Duration::from_secs(60);
    });
    let server = server.unwrap();
    TestNode {
        address: server.node().http_address().unwrap(),
        _server: server,
    }
}

async fn check_by_header(node: &TestNode, address: &str) -> Reply {
    let start = "GET /v1/forward-auth/policy=api&key_from=header:cf-connecting-ip";
    let header = format!("CF-Connecting-IP: {address}");
    node.send(start, &[&header]).await
}

#[tokio::test]
#[ignore = "takes long (tools/test --all)"]
async fn addresses_in_a_header_are_grouped_by_the_configured_prefix() {
    let one_64 = ["2001:db8::1", "2001:db8::2", "2001:db8::3"];
    let one_56 = ["2001:db8:0:1::1", "2001:db8:0:2::1", "2001:db8:0:3::1"];
    for (setting, addresses, expected) in [
        ("", one_64, [200, 200, 429]),
        ("", one_56, [200; 3]),
        ("ipv6_prefix = 56", one_56, [200, 200, 429]),
        ("ipv6_prefix = 128", one_64, [200; 3]),
    ] {
        let node = start(&format!("{setting}{POLICIES}"));
        for (address, status) in addresses.into_iter().zip(expected) {
            let reply = check_by_header(&node, address).await;
            assert_eq!(reply.status, status, "{address} {setting}");
        }
    }
}

#[tokio::test]
async fn addresses_in_the_query_the_body_and_the_path_are_grouped_alike() {
    let node = start(POLICIES);
    let reply = node.send("GET /v1/check/api?key=2001:db8::1", &[]).await;
    assert_eq!(reply.status, 200);
    let checks = |keys: [&str; 2]| {
        let checks = keys.map(|key| json!({"policy": "api", "key": key}));
        json!({"checks": checks})
    };
    for path in ["/v1/check", "/v1/reservations"] {
        let reply = node
            .post(path, &checks(["2001:db8::2", "2001:DB8::3"]))
            .await;
        assert_eq!(reply.status, 429, "{path}");
        assert_eq!(node.used("api/2001:db8::4").await, [1]);
    }
    let one_address = checks(["::ffff:172.16.0.1", "172.16.0.1"]);
    let reply = node.post("/v1/reservations", &one_address).await;
    assert_eq!(reply.status, 201);
    assert_eq!(reply.json()["decisions"][0]["limit"], 5);
    assert_eq!(node.used("api/64:ff9b::172.16.0.1").await, [2]);
}

#[tokio::test]
async fn unlimited_and_blocked_keys_have_no_limits() {
    let node = start(POLICIES);
    for (key, status, source, retry_after, is_blocked) in [
        ("partner", 200, "unlimited", None, false),
        ("2001:db8:bad:1::1", 429, "blocked", Some("60"), true),
    ] {
        for _ in 0..3 {
            let reply = node
                .send(&format!("GET /v1/check/api?key={key}"), &[])
                .await;
            assert_eq!(reply.status, status);
            assert_eq!(reply.header("retry-after"), retry_after);
            assert_eq!(reply.json()["source"], source);
            let quota = is_blocked.then_some("\"api\";q=0");
            assert_eq!(reply.header("ratelimit-policy"), quota);
            assert_eq!(reply.header("ratelimit").is_some(), is_blocked);
        }
        let usage = node
            .send(&format!("GET /v1/keys/api/{key}"), &[])
            .await
            .json();
        assert_eq!(usage["limits"], json!([]));
        assert_eq!(usage["block"].is_object(), is_blocked);
    }
}

#[tokio::test]
async fn a_reservation_may_include_an_unlimited_key_but_not_a_blocked_one() {
    let node = start(POLICIES);
    let with_user = |key: &str| {
        let checks = [key, "user"].map(|key| json!({"policy": "api", "key": key}));
        json!({"checks": checks})
    };
    let denied = node
        .post("/v1/reservations", &with_user("2001:db8:bad::1"))
        .await;
    assert_eq!(denied.status, 429);
    assert_eq!(node.used("api/user").await, [0]);

    let reserved = node
        .post("/v1/reservations", &with_user("partner"))
        .await
        .json();
    let token = reserved["reservation"].as_str().unwrap();
    let path = format!("/v1/reservations/{token}/settle");
    let settled = node.post(&path, &json!({"costs": [1000, 2]})).await;
    assert_eq!(settled.status, 204);
    assert_eq!(node.used("api/user").await, [2]);
}
