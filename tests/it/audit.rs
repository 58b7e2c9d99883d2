//! Permissions and the audit log, over every protocol.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};

use distributed_rate_limiter::{Client, Credentials, Error, KeyOverride, Limit};
use ratelimit_core::protocol::admin::NodeCommand;
use ratelimit_core::protocol::client::Receipt;
use ratelimit_core::protocol::error::WireError;
use serde_json::Value;

use crate::support::http::send;
use crate::support::{Cluster, Log, Node, Sandbox, connect, field, free_address};

const POLICIES: &str = r#"
allow_inline_limits = true
[policy.api]
limits = ["100/hour", "1000/day"]
tier.pro = ["200/hour", "2000/day"]
[policy.monthly]
limit = "1000/calendar-month"
"#;

const SETTINGS: &str = r#"
insecure = true
log.format = "json"
resp.listen = "127.0.0.1:0"
[http]
listen = "127.0.0.1:0"
tokens = [
    { name = "billing", file = "admin.token", role = "admin" },
    { file = "search.token", role = "client" },
]
"#;

const ADMIN_TOKEN: &str = "secret-of-the-admin";
const CLIENT_TOKEN: &str = "secret-of-the-client";

/// A node that serves every protocol.
struct TestNode {
    node: Node,
    sandbox: Sandbox,
}

impl TestNode {
    fn start() -> Self {
        let sandbox = Sandbox::new(POLICIES);
        sandbox.write_settings(SETTINGS);
        for (file, token) in [("admin.token", ADMIN_TOKEN), ("search.token", CLIENT_TOKEN)] {
            std::fs::write(sandbox.policies().with_file_name(file), token).unwrap();
        }
        let node = sandbox.start();
        Self { node, sandbox }
    }

    fn listener(&self, message: &str) -> SocketAddr {
        let line = self.node.log().wait_for(message).unwrap();
        field(&line, "address").parse().unwrap()
    }

    /// Returns the response's status.
    fn http(&self, token: &str, start: &str, body: &str) -> u16 {
        let authorization = format!("Authorization: Bearer {token}");
        let mut headers = vec![authorization.as_str(), "Content-Type: application/json"];
        if start.starts_with("PUT /v1/policies") {
            headers.push("If-Match: *");
        }
        send(self.listener("serving HTTP"), start, &headers, body).status
    }

    /// Resets `key` over the Redis protocol, where even an admin token makes only a client.
    fn reset_over_redis(&self, key: &str) {
        let mut redis = TcpStream::connect(self.listener("serving the Redis protocol")).unwrap();
        write!(redis, "AUTH {ADMIN_TOKEN}\r\nDEL {key}\r\n").unwrap();
        let reply = BufReader::new(redis).lines().nth(1).unwrap();
        assert_eq!(reply.unwrap(), ":0");
    }
}

/// Joins the fields of a line that do not depend on the time or the machine.
fn summary(line: &Value) -> String {
    #[rustfmt::skip]
    let names = ["actor", "protocol", "action", "policy", "key", "layer", "old", "new", "outcome"];
    let values: Vec<_> = names
        .iter()
        .filter_map(|name| line[name].as_str())
        .collect();
    values.join(" | ")
}

fn summaries(log: &Log, target: &str) -> Vec<String> {
    let mut lines = log.audit_lines();
    lines.retain(|line| line["target"] == target);
    lines.iter().map(summary).collect()
}

/// Sends the QUIC equivalent of an HTTP request, and returns whether it was permitted.
async fn is_permitted_over_quic(client: &Client, http_request: &str) -> bool {
    let pro = KeyOverride::tier("pro");
    let result = match http_request {
        "GET /v1/check/api?key=k" => client.check("api", "k").await.map(drop),
        "GET /v1/keys/api/k" => client.usage("api", "k").await.map(drop),
        "DELETE /v1/keys/own/k?limit=5/min" => client.reset("native/own", "k").await,
        "DELETE /v1/keys/monthly/k" => client.reset("monthly", "k").await,
        "PUT /v1/keys/monthly/k" => client.set_usage("monthly", "k", &[Some(0)]).await,
        "PUT /v1/overrides/api/k" => client.set_override("api", "k", pro).await.map(drop),
        "GET /v1/overrides/api/k" => client.get_override("api", "k").await.map(drop),
        "DELETE /v1/overrides/api/k?layer=block" => client.unblock("api", "k").await.map(drop),
        other => unreachable!("{other}"),
    };
    match result {
        Ok(()) => true,
        Err(Error::Refused(WireError::RoleRefused { .. })) => false,
        Err(error) => unreachable!("{http_request}: {error}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_role_has_the_same_permissions_over_every_protocol() {
    let test = TestNode::start();
    let admin = test.sandbox.client_as_admin(&test.node).await;
    let builder = test.sandbox.client(&test.node);
    let client = connect(builder.clone()).await;
    let credentials = Credentials::load_anonymous(test.sandbox.certs()).unwrap();
    let anonymous = connect(builder.clone().tls(credentials)).await;

    for (request, body, clients_may) in [
        ("GET /v1/check/api?key=k", "", true),
        ("GET /v1/keys/api/k", "", true),
        ("DELETE /v1/keys/own/k?limit=5/min", "", true),
        ("DELETE /v1/keys/monthly/k", "", false),
        ("PUT /v1/keys/monthly/k", r#"{"used": [0]}"#, false),
        ("PUT /v1/overrides/api/k", r#"{"tier": "pro"}"#, false),
        ("GET /v1/overrides/api/k", "", false),
        ("DELETE /v1/overrides/api/k?layer=block", "", false),
    ] {
        for (token, may) in [(CLIENT_TOKEN, clients_may), (ADMIN_TOKEN, true)] {
            let status = test.http(token, request, body);
            let expected = if may { 200..=204 } else { 403..=403 };
            assert!(expected.contains(&status), "{request}, {token}: {status}");
        }
        for (caller, may) in [
            (&anonymous, clients_may),
            (&client, clients_may),
            (&admin, true),
        ] {
            assert_eq!(
                is_permitted_over_quic(caller, request).await,
                may,
                "{request}"
            );
        }
    }

    assert_eq!(test.http(CLIENT_TOKEN, "PUT /v1/policies", POLICIES), 403);
    assert!(builder.connect_admin().await.is_err());

    // Neither the Redis protocol nor the refund of a future grant reaches a configured policy.
    assert!(client.check("api", "paid").cost(7).await.unwrap().allowed);
    test.reset_over_redis("paid");
    assert_eq!(client.usage("api", "paid").await.unwrap().limits[0].used, 7);

    let paid = client.check("monthly", "paid").cost(7).await.unwrap();
    let mut receipt = Receipt::of(paid.grant.unwrap());
    receipt.at_ms += 1 << 50;
    let forged = receipt.grant(7);
    assert_eq!(client.refund("monthly", "paid", forged).await.unwrap(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn every_change_writes_one_line_with_its_actor_and_both_values() {
    let mut test = TestNode::start();
    let quic = test.sandbox.client_as_admin(&test.node).await;
    let operator = test.sandbox.admin(&test.node).await;
    let http = |start, body| test.http(ADMIN_TOKEN, start, body);

    assert!(quic.check("api", "acme").cost(7).await.unwrap().allowed);
    http("PUT /v1/overrides/api/acme", r#"{"tier": "pro"}"#);
    http("PUT /v1/overrides/api/acme", r#"{"tier": "gold"}"#);
    http("PUT /v1/keys/api/acme", r#"{"used": [null, 500]}"#);
    http(
        "PUT /v1/overrides/api/acme",
        r#"{"limits": "blocked", "note": "fraud"}"#,
    );
    http("GET /v1/overrides/api/acme", "");
    quic.unblock("api", "acme").await.unwrap();
    quic.reset("api", "acme").await.unwrap();
    let own = KeyOverride::limits(Limit::per_minute(5).into());
    quic.set_override("api", "acme", own).await.unwrap();
    operator.node_command(NodeCommand::Weight(7)).await.unwrap();

    http("PUT /v1/policies", &POLICIES.replace("100/", "101/"));
    let mistake = format!("password = '{ADMIN_TOKEN}'");
    operator.apply_policies(&mistake).await.unwrap_err();
    let edited = test.sandbox.policies().with_extension("new");
    std::fs::write(&edited, POLICIES.replace("100/", "102/")).unwrap();
    std::fs::rename(edited, test.sandbox.policies()).unwrap();
    test.node
        .log()
        .wait_for(r#""actor":"policy file""#)
        .unwrap();

    test.reset_over_redis("acme");
    test.node.stop();

    let log = test.node.log();
    assert!(!log.wait_for_end().contains("secret-of"));
    assert_eq!(
        summaries(log, "ratelimit_audit"),
        [
            "billing | http | override.set | api | acme | permanent | none | tier pro | ok",
            "billing | http | override.set | api | acme | permanent | tier gold | failed",
            "billing | http | usage.set | api | acme | 7,7 | -,500 | ok",
            "billing | http | override.set | api | acme | block | none | blocked; note: fraud | ok",
            "admin | quic | override.delete | api | acme | block | blocked; note: fraud | none | ok",
            "admin | quic | usage.reset | api | acme | 500 | 0 | ok",
            "admin | quic | override.set | api | acme | permanent | tier pro | 5/min | ok",
            "admin | quic | node.set-weight | 1 | 7 | ok",
            "billing | http | policies.apply | 1 | 2 | ok",
            "admin | quic | policies.apply | failed",
            "policy file | local | policies.apply | 2 | 3 | ok",
        ]
    );
    assert_eq!(
        summaries(log, "ratelimit_audit::client"),
        ["billing | redis | usage.reset | redis/throttle | acme | 0 | 0 | ok",]
    );
    for line in log.audit_lines() {
        let expected = (line["protocol"] != "local").then_some("127.0.0.1");
        assert_eq!(line["address"].as_str(), expected, "{line}");
    }

    // The file can also be edited while the node is down.
    std::fs::write(test.sandbox.policies(), POLICIES).unwrap();
    let restarted = test.sandbox.start();
    restarted.log().wait_for("ratelimit_audit").unwrap();
    assert_eq!(
        summaries(restarted.log(), "ratelimit_audit"),
        ["policy file | local | policies.apply | 3 | 4 | ok"]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "takes long (tools/test --all)"]
async fn no_log_level_flood_or_hostile_key_hides_a_change() {
    let sandbox = Sandbox::new(POLICIES);
    // The first start creates the certificates.
    sandbox.start().stop();
    sandbox.write_settings("log.level = 'off'");
    let address = free_address(Ipv4Addr::LOCALHOST.into());
    let (unread, stderr) = std::io::pipe().unwrap();
    let mut node = Node::with_stderr(sandbox.command(address), address, stderr);
    let admin = sandbox.client_as_admin(&node).await;
    let client = &connect(sandbox.client(&node)).await;

    // More lines than the pipe and the general queue hold.
    for _ in 0..100 {
        let resets = (0..100).map(async |_| client.reset("native/own", "k").await.unwrap());
        futures_util::future::join_all(resets).await;
    }
    let hostile = "k\" actor=\"bob\"\n\u{1b}[2K";
    admin.reset("api", hostile).await.unwrap();

    let log = Log::capture(unread);
    log.wait_for("dropped log lines").unwrap();
    let line = log.wait_for("actor=\"admin\"").unwrap();
    let expected = r#"key="k\" actor=\"bob\"\n\u{1b}[2K" old="0" new="0" outcome="ok""#;
    assert!(line.ends_with(expected), "{line}");
    node.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "takes long (tools/test --all)"]
async fn a_forwarded_change_is_recorded_once_for_the_admin_and_once_for_the_node() {
    let token = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&token, ADMIN_TOKEN).unwrap();
    let settings = format!(
        "[http]\nlisten = '127.0.0.1:0'\ntoken_file = '{}'\n",
        token.path().display()
    );
    let cluster = Cluster::start_with(2, 1, POLICIES, &settings).await;
    let authorization = format!("Authorization: Bearer {ADMIN_TOKEN}");
    let headers = [&authorization, "Content-Type: application/json"];

    // One of the two nodes must forward its request.
    for (node, body) in [(0, r#"{"used": [1, 2]}"#), (1, r#"{"used": [3, 4]}"#)] {
        let reply = send(cluster.http(node), "PUT /v1/keys/api/k", &headers, body);
        assert_eq!(reply.status, 204, "{reply:?}");
    }

    for (node, values) in [(0, "0,0 | 1,2"), (1, "1,2 | 3,4")] {
        // A last change shows that all earlier lines have been written.
        let operator = cluster.admin(node).await;
        operator
            .node_command(NodeCommand::ConfirmClock)
            .await
            .unwrap();
        let log = cluster.node(node).log();
        log.wait_for("node.confirm-clock").unwrap();
        assert_eq!(
            summaries(log, "ratelimit_audit"),
            [
                &format!("admin | http | usage.set | api | k | {values} | ok"),
                "admin | quic | node.confirm-clock | ok",
            ]
        );
    }
    let forwarded =
        (0..2).flat_map(|node| summaries(cluster.node(node).log(), "ratelimit_audit::node"));
    let made = forwarded.filter(|line| line.contains("usage.set") && line.ends_with("ok"));
    assert_eq!(made.count(), 1);
}
