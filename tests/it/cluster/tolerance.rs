//! A policy with a tolerance, on three real nodes. The simulator checks how much it grants.

use std::convert::Infallible;
use std::time::Duration;

use distributed_rate_limiter::{Admitted, Client, HeaderKey, RateLimitLayer};
use http::{HeaderName, Request, Response};
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tower::{Layer as _, ServiceExt as _, service_fn};

use super::connect;
use crate::support::http::{Connection, get};
use crate::support::{Cluster, HANG_TIMEOUT, eventually};

/// The nodes answer from memory only after a window has passed.
const POLICIES: &str = "
policy.api = { limit = '100/2s', tolerance = '30%' }
envoy = [{ domain = 'edge', rule = [{ match = [{ key = 'user' }], policy = 'api' }] }]
";

fn answers_from_memory(cluster: &Cluster, index: usize) -> u64 {
    let metrics = get(cluster.http(index), "/metrics", &[]).body;
    let name = "ratelimit_checks_from_memory_total{policy=\"api\"} ";
    let value = metrics.lines().find_map(|line| line.strip_prefix(name));
    value.unwrap().parse().unwrap()
}

/// Repeats `ask` until the node has answered it from memory.
async fn until_from_memory(cluster: &Cluster, index: usize, mut ask: impl AsyncFnMut(String)) {
    let before = answers_from_memory(cluster, index);
    let answered = timeout(HANG_TIMEOUT, async {
        for number in 0.. {
            ask(format!("key-{number}")).await;
            if answers_from_memory(cluster, index) > before {
                break;
            }
            sleep(Duration::from_millis(100)).await;
        }
    });
    answered.await.expect("an answer from memory");
}

async fn until_console_shows_answers_from_memory(cluster: &Cluster) {
    let shown = timeout(HANG_TIMEOUT, async {
        loop {
            let page = get(cluster.http(0), "/v1/cluster/policies/api", &[]).json();
            assert_eq!(page["tolerance"], "30%", "{page}");
            let mut points = page["points"].as_array().unwrap().iter();
            if points.any(|point| point["from_memory"].as_f64().unwrap() > 0.0) {
                break;
            }
            sleep(Duration::from_millis(200)).await;
        }
    });
    shown.await.expect("a sample with answers from memory");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn every_node_and_protocol_answers_from_memory_and_denials_and_refunds_work() {
    let settings = "[resp]\nlisten = '127.0.0.1:0'\n";
    let cluster = Cluster::start_with(3, 3, POLICIES, settings).await;
    cluster.wait_in_sync().await;
    let mut connections = Vec::new();
    for index in 0..3 {
        let mut connection = Connection::open(cluster.http(index)).await;
        until_from_memory(&cluster, index, async |key| {
            let part = |key| json!({ "policy": "api", "key": key });
            let body = json!({ "checks": [part(format!("{key}-a")), part(format!("{key}-b"))] });
            connection.post("/v1/check", &body).await.unwrap();
        })
        .await;
        connections.push(connection);
    }
    let client = connect(cluster.client()).await;
    until_from_memory(&cluster, 0, async |key| {
        drop(client.check("api", &key).await);
    })
    .await;

    until_from_memory(&cluster, 1, async |key| {
        let descriptor = |key| json!({ "entries": [{ "key": "user", "value": key }] });
        let descriptors = [format!("{key}-a"), format!("{key}-b")].map(descriptor);
        let body = json!({ "domain": "edge", "descriptors": descriptors });
        connections[1].post("/json", &body).await.unwrap();
    })
    .await;
    let mut redis = TcpStream::connect(cluster.resp(2)).await.unwrap();
    until_from_memory(&cluster, 2, async |key| {
        let command = format!("RATELIMIT api {key}\r\n");
        redis.write_all(command.as_bytes()).await.unwrap();
    })
    .await;
    until_console_shows_answers_from_memory(&cluster).await;

    until_denied_within_the_tolerance(&cluster);
    assert_refunds_work(&cluster, &client).await;
}

/// The two checks of a key must fall into one window, so a slow machine may need several keys.
fn until_denied_within_the_tolerance(cluster: &Cluster) {
    let mut number = 0;
    eventually("a denial names the tolerance", || {
        number += 1;
        let [_, second] = [60, 20].map(|cost| {
            let path = format!("/v1/check/api?key=large-{number}&cost={cost}");
            get(cluster.http(0), &path, &[])
        });
        second.status == 429 && second.body.contains("only its tolerance is left")
    });
}

/// The permits that a handler has given back are free again, although other checks of the same
/// policy are answered from memory.
async fn assert_refunds_work(cluster: &Cluster, client: &Client) {
    let decision = client.check("api", "direct").refundable().await.unwrap();
    assert!(decision.grant.is_some());

    let handler = service_fn(async |request: Request<String>| {
        let admitted = request.extensions().get::<Admitted>().unwrap();
        admitted.refund().await.unwrap();
        Ok::<_, Infallible>(Response::new(String::new()))
    });
    let key = HeaderKey::new(HeaderName::from_static("x-user"));
    let layer = RateLimitLayer::new(client.clone(), "api", key);
    let call = async |layer: &RateLimitLayer, user: &str| {
        let request = Request::builder().header("x-user", user);
        let request = request.body(String::new()).unwrap();
        let response = layer.layer(handler).oneshot(request).await.unwrap();
        assert_eq!(response.status(), 200);
    };
    call(&layer, "ada").await;
    let usage = client.usage("api", "ada").await.unwrap();
    assert_eq!(usage.limits[0].used, 0);

    let without_refunds = layer.refundable(false);
    until_from_memory(cluster, 0, async |key| {
        call(&without_refunds, &key).await;
    })
    .await;
}
