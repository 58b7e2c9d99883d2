//! The HTTP frontend of a real node.

use ratelimit_core::policy::{Limit, Limits, Policy, PolicySet};
use ratelimit_transport::certs::{CA_VALIDITY, CERT_VALIDITY};

use super::metrics::{parse_metrics, value};
use super::*;
use crate::testing;

fn start(change: impl FnOnce(&mut crate::node::NodeOptions)) -> (testing::Server, SocketAddr) {
    let mut set = PolicySet::default();
    for (name, limits) in [("api", &["3/hour"][..]), ("two", &["5/10s", "1000/1500ms"])] {
        let limits = limits.iter().map(|limit| limit.parse::<Limit>().unwrap());
        let limits = Limits::new(limits.collect()).unwrap();
        set.policies.insert(name.into(), Policy::new(limits));
    }
    let server = testing::Server::start_with(&set, |options| {
        options.http.listen = Some(SocketAddr::from(([127, 0, 0, 1], 0)));
        change(options);
    });
    let server = server.unwrap();
    let address = server.node().http_address().unwrap();
    (server, address)
}

async fn send_request(address: SocketAddr, start: &str, headers: &[&str]) -> Reply {
    RawConnection::connect(address)
        .await
        .request(&bodiless(start, headers))
        .await
}

fn number(reply: &Reply, header: &str, name: &str) -> u64 {
    let value = reply
        .header(header)
        .unwrap_or_else(|| panic!("no {header} in {reply:?}"));
    let found = value.split(';').find_map(|param| param.strip_prefix(name));
    found.unwrap_or_else(|| panic!("{value}")).parse().unwrap()
}

#[tokio::test]
async fn limits_are_enforced_and_reported() {
    let (server, address) = start(|options| options.http.headers = HeaderStyle::Both);
    for remaining in [2, 1, 0] {
        let reply = send_request(address, "GET /v1/check/api?key=k", &[]).await;
        assert_eq!(reply.status, 200);
        assert_eq!(reply.header("ratelimit-policy"), Some("\"api\";q=3;w=3600"));
        assert_eq!(number(&reply, "ratelimit", "r="), remaining);
        let body = reply.json();
        let replenish = body["replenish_after_ms"].as_u64().unwrap().div_ceil(1000);
        assert_eq!(number(&reply, "ratelimit", "t="), replenish);
        assert_eq!(
            reply.header("x-ratelimit-remaining").unwrap(),
            remaining.to_string()
        );
    }
    let denied = send_request(address, "GET /v1/check/api?key=k", &[]).await;
    assert_eq!((denied.status, denied.code().as_str()), (429, "denied"));
    let wait_ms = denied.json()["retry_after_ms"].as_u64().unwrap();
    assert!(wait_ms > 0);
    let reported = denied
        .header("retry-after")
        .unwrap()
        .parse::<u64>()
        .unwrap();
    assert!(
        reported * 1000 >= wait_ms && reported * 1000 < wait_ms + 1000,
        "{reported} {wait_ms}"
    );
    assert_eq!(number(&denied, "ratelimit", "t="), reported);
    assert!(denied.json()["detail"].as_str().unwrap().contains("3/hour"));

    let two = send_request(address, "GET /v1/check/two?key=k&cost=2", &[]).await;
    let expected = "\"two:5/10s\";q=5;w=10, \"two:1000/1500ms\";q=1000";
    assert_eq!(two.header("ratelimit-policy"), Some(expected));
    assert!(
        two.header("ratelimit")
            .unwrap()
            .starts_with("\"two:5/10s\";r=3;t=")
    );
    let above = send_request(address, "GET /v1/check/api?key=k&cost=4", &[]).await;
    assert_eq!(above.code(), "cost-above-limit");
    drop(server);
}

#[tokio::test]
async fn counts_are_shared_with_quic_and_can_be_reset() {
    let (server, address) =
        start(|options| options.http.token = Some(BearerToken::parse(TOKEN).unwrap()));
    let client = server.client().connect().await.unwrap();
    for _ in 0..3 {
        assert!(client.check("api", "k").await.unwrap().allowed);
    }
    let authorization = format!("Authorization: Bearer {TOKEN}");
    let authorization = &[authorization.as_str()][..];
    assert_eq!(
        send_request(address, "GET /v1/check/api?key=k", &[])
            .await
            .status,
        429
    );
    let usage = send_request(address, "GET /v1/keys/api/k", &[]).await;
    assert_eq!(usage.json()["limits"][0]["used"], 3);
    assert_eq!(
        send_request(address, "DELETE /v1/keys/api/k", authorization)
            .await
            .status,
        204
    );
    assert_eq!(
        send_request(address, "GET /v1/keys/api/k", authorization)
            .await
            .json()["limits"][0]["remaining"],
        3
    );
    assert_eq!(
        send_request(address, "GET /v1/check/api?key=k", &[])
            .await
            .status,
        200
    );
    assert_eq!(send_request(address, "GET /readyz", &[]).await.status, 200);
    drop(server);
    assert!(TcpStream::connect(address).await.is_err());
}

#[tokio::test]
async fn metrics_count_decisions() {
    let (server, address) = start(|_| {});
    for _ in 0..4 {
        send_request(address, "GET /v1/check/api?key=secret-k", &[]).await;
    }
    let client = server.client().connect().await.unwrap();
    let _decision = client.check("two", "k").await.unwrap();
    server
        .node()
        .set_policies(&PolicySet {
            policies: [(
                "api".to_owned(),
                Policy::new("9/hour".parse::<Limit>().unwrap()),
            )]
            .into(),
            ..PolicySet::default()
        })
        .unwrap();
    let reply = send_request(address, "GET /metrics", &[]).await;
    let text = String::from_utf8(reply.body).unwrap();
    assert!(
        !text.contains("secret-k"),
        "keys must not appear in metrics"
    );
    let families = parse_metrics(&text);
    let metric = |name: &str, labels: &[(&str, &str)]| value(&families, name, labels);
    let api = |outcome| {
        metric(
            "ratelimit_checks_total",
            &[("policy", "api"), ("outcome", outcome)],
        )
    };
    assert_eq!(
        (api("allowed"), api("denied"), api("degraded")),
        (3.0, 1.0, 0.0)
    );
    assert!(
        metric(
            "ratelimit_request_duration_seconds",
            &[("protocol", "quic")]
        ) > 0.0
    );
    assert_eq!(metric("ratelimit_keys", &[]), 2.0);
    assert_eq!(metric("ratelimit_slots_served", &[]), 4096.0);
    assert_eq!(metric("ratelimit_nodes", &[("state", "alive")]), 1.0);
    assert_eq!(metric("ratelimit_new_nodes_possible", &[]), 4095.0);
    assert_eq!(metric("ratelimit_storage_up", &[]), 1.0);
    drop(server);
}

#[tokio::test]
async fn metrics_report_the_clock_and_certificate_expiry() {
    let (server, address) = start(|_| {});
    let reply = send_request(address, "GET /metrics", &[]).await;
    let families = parse_metrics(std::str::from_utf8(&reply.body).unwrap());
    let now = Duration::from_secs(rustls::pki_types::UnixTime::now().as_secs());
    let reported = value(&families, "ratelimit_time_seconds", &[]);
    assert!((reported - now.as_secs_f64()).abs() < 3600.0, "{reported}");
    for (kind, validity) in [("node", CERT_VALIDITY), ("authority", CA_VALIDITY)] {
        let name = "ratelimit_certificate_expiry_timestamp_seconds";
        let reported = value(&families, name, &[("kind", kind)]);
        let latest = (now + validity).as_secs_f64();
        assert!(
            reported <= latest && reported > latest - 3600.0,
            "{kind}: {reported}"
        );
    }
    drop(server);
}
