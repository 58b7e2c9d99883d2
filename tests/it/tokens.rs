//! A node stays closed, and a revoked token stays revoked, across reloads and restarts.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use crate::resp::{RedisConnection, logged_address, reload};
use crate::support::{Node, Sandbox, bin_dir, field, http, ratelimitd};

const ALICE: &str = "alice-0123456789";
const BOB: &str = "bob-0123456789ab";
const BOTH: &str =
    "tokens = [{ file = 'alice', role = 'client' }, { file = 'bob', role = 'client' }]";

/// The files of a node, among them the tokens `alice` and `bob`.
struct Setup(Sandbox);

impl Setup {
    fn new() -> Self {
        let setup = Self(Sandbox::new("policy.api.limit = '100/min'"));
        fs::write(setup.file("alice"), ALICE).unwrap();
        fs::write(setup.file("bob"), BOB).unwrap();
        setup
    }

    fn file(&self, name: &str) -> PathBuf {
        self.0.policies().with_file_name(name)
    }

    /// Writes a `node.toml` whose table `[http]` ends with `settings`.
    fn configure(&self, settings: &str) {
        self.0.write_settings(&format!(
            "[resp]\nlisten = '127.0.0.1:0'\n[log]\nformat = 'json'\n\
             [http]\nlisten = '127.0.0.1:0'\n{settings}\n"
        ));
    }

    fn start(&self, settings: &str) -> Node {
        self.configure(settings);
        self.0.start()
    }
}

/// The status of a check with this token.
fn status(node: &Node, token: &str) -> u16 {
    let header = format!("Authorization: Bearer {token}");
    let address = logged_address(node, "serving HTTP");
    http::get(address, "/v1/check/api?key=k", &[&header]).status
}

/// Whether callers without a token get in, on which HTTP and Redis must agree.
fn is_open(node: &Node) -> bool {
    let address = logged_address(node, "serving HTTP");
    let over_http = http::get(address, "/v1/check/api?key=k", &[]).status == 200;
    let over_redis = RedisConnection::open(node).send("RATELIMIT api k") == "*5";
    assert_eq!(over_http, over_redis);
    over_http
}

#[test]
fn a_node_stays_closed_until_its_settings_say_that_it_is_open() {
    let setup = Setup::new();
    let mut node = setup.start("");
    assert!(is_open(&node));
    for settings in [BOTH, ""] {
        setup.configure(settings);
        assert!(reload(&node));
        assert!(!is_open(&node));
    }
    node.kill();

    let mut node = setup.start("");
    assert!(!is_open(&node));
    assert_eq!(status(&node, ALICE), 401);

    // Follow the warning's advice. The setting is needed only once.
    node.log().wait_for("allow_anonymous = true").unwrap();
    setup.configure("allow_anonymous = true");
    assert!(reload(&node));
    assert!(is_open(&node));
    node.kill();
    assert!(is_open(&setup.start("")));
}

#[test]
fn a_public_port_is_open_only_while_the_settings_say_so() {
    let setup = Setup::new();
    let configure = |settings: &str| {
        let public = "log.format = 'json'\n[http]\nlisten = ':0'";
        setup.0.write_settings(&format!("{public}\n{settings}\n"));
    };
    configure("");
    let mut refused = setup.0.spawn(([127, 0, 0, 1], 0).into());
    assert!(refused.log().wait_for("allow_anonymous = true").is_some());
    assert_eq!(refused.wait(), Some(1));

    configure("allow_anonymous = true");
    let node = setup.0.start();
    let port = logged_address(&node, "serving HTTP").port();
    let check = || http::get(([127, 0, 0, 1], port).into(), "/v1/check/api?key=k", &[]).status;
    assert_eq!(check(), 200);
    configure("");
    assert!(reload(&node));
    assert_eq!(check(), 401);
}

#[test]
fn tokens_that_vanish_from_the_settings_of_a_stopped_node_do_not_open_it() {
    let setup = Setup::new();
    // A client token takes precedence over the setting.
    assert!(!is_open(
        &setup.start(&format!("allow_anonymous = true\n{BOTH}"))
    ));
    assert!(!is_open(&setup.start("")));

    // Nor does the loss of its database, which a node of a cluster would set aside.
    fs::remove_dir_all(setup.0.data().join("database")).unwrap();
    fs::remove_file(setup.0.data().join("watermark")).unwrap();
    assert!(!is_open(&setup.start("")));
    assert!(is_open(&setup.start("allow_anonymous = true")));
}

#[test]
fn deleting_a_file_revokes_its_token_whatever_else_is_wrong() {
    let setup = Setup::new();
    let mut node = setup.start(BOTH);

    // Bob's file is unreadable, even for root, which fails the reload and keeps his token.
    fs::remove_file(setup.file("alice")).unwrap();
    fs::remove_file(setup.file("bob")).unwrap();
    fs::create_dir(setup.file("bob")).unwrap();
    assert!(!reload(&node));
    assert_eq!([status(&node, ALICE), status(&node, BOB)], [401, 200]);

    fs::remove_dir(setup.file("bob")).unwrap();
    assert!(reload(&node));
    assert_eq!(status(&node, BOB), 401);
    node.kill();

    let mut node = setup.start(BOTH);
    assert!(!is_open(&node));
    assert_eq!([status(&node, ALICE), status(&node, BOB)], [401, 401]);
    fs::write(setup.file("bob"), BOB).unwrap();
    assert!(reload(&node));
    assert_eq!([status(&node, ALICE), status(&node, BOB)], [401, 200]);
    node.kill();

    // No reload has seen this one go, so its volume may just not be mounted.
    fs::remove_file(setup.file("bob")).unwrap();
    let (code, log) = setup.0.start_failing();
    assert_eq!(code, Some(1), "{log}");
    assert!(log.contains("cannot read the token"), "{log}");
}

#[tokio::test]
async fn the_calls_of_an_envoy_with_a_revoked_token_are_counted_for_the_alert() {
    let setup = Setup::new();
    let node = setup.start(BOTH);
    fs::remove_file(setup.file("alice")).unwrap();
    assert!(reload(&node));

    let address = logged_address(&node, "serving HTTP");
    let mut envoy = http::Connection::open(address).await;
    let header = format!("Authorization: Bearer {ALICE}");
    let response = envoy.send("POST /json", &[&header], "").await;
    assert_eq!(response.unwrap().status, 401);
    let metrics = http::get(address, "/metrics", &[]).body;
    assert!(
        metrics.contains("\nratelimit_grpc_errors_total 1\n"),
        "{metrics}"
    );
}

#[tokio::test]
async fn refused_credentials_are_logged_with_the_address_on_every_port() {
    const ATTEMPTS: usize = 20;

    let setup = Setup::new();
    let mut node = setup.start(BOTH);
    for _ in 0..ATTEMPTS {
        assert_eq!(status(&node, "guessed-secret"), 401);
        let reply = RedisConnection::open(&node).send("AUTH guessed-secret");
        assert_eq!(reply, "-WRONGPASS");
    }
    let other_cluster = Setup::new();
    other_cluster.start("").kill();
    let of_another_ca = other_cluster.0.client(&node);
    of_another_ca.connect().await.unwrap_err();
    node.log().wait_for("does not trust").unwrap();
    node.stop();

    let log = node.log().wait_for_end();
    assert!(!log.contains("guessed-secret"), "{log}");
    for protocol in ["http", "redis", "quic"] {
        let refusals = log.lines().filter(|line| line.contains("access refused"));
        let lines: Vec<_> = refusals
            .filter(|line| field(line, "protocol") == protocol)
            .collect();
        assert!((1..ATTEMPTS).contains(&lines.len()), "{protocol}: {log}");
        assert_eq!(field(lines[0], "address"), "127.0.0.1");
    }
}

#[test]
fn a_reservation_is_repeated_only_for_the_token_that_made_it() {
    let setup = Setup::new();
    let node = setup.start(&BOTH.replace("role", "name = 'same', role"));
    let address = logged_address(&node, "serving HTTP");
    let reserve = |token: &str, query: &str| {
        let start = format!("POST /v1/reservations{query}");
        let authorization = format!("Authorization: Bearer {token}");
        let headers = [authorization.as_str(), "Content-Type: application/json"];
        let body = r#"{"id": "job-1", "checks": [{"policy": "api", "key": "k"}]}"#;
        let reply = http::send(address, &start, &headers, body);
        reply.json()["reservation"].as_str().unwrap().to_owned()
    };

    let first = reserve(ALICE, "");
    assert!(reload(&node));
    for query in ["", "?wait_ms=60000"] {
        assert_ne!(reserve(BOB, query), first);
        assert_eq!(reserve(ALICE, query), first);
    }
}

#[test]
fn a_viewer_sees_only_its_own_policies_in_every_listing() {
    let setup = Setup::new();
    let policies = "
        policy.api.limit = '1/hour'
        policy.hidden.limit = '1/hour'
        envoy = [{ domain = 'edge', rule = [{ match = [{ key = 'user' }], policy = 'hidden' }] }]";
    fs::write(setup.0.policies(), policies).unwrap();
    let node = setup.start(
        "token_file = 'alice'\ntokens = [{ file = 'bob', role = 'viewer', policies = ['a*'] }]",
    );
    let address = logged_address(&node, "serving HTTP");
    let send = |token: &str, start: &str, header: &str, body: &str| {
        let authorization = format!("Authorization: Bearer {token}");
        http::send(address, start, &[&authorization, header], body)
    };
    let get = |token, path: &str| send(token, &format!("GET /v1/{path}"), "Accept: */*", "");
    for policy in ["api", "hidden"] {
        let start = format!("PUT /v1/overrides/{policy}/k");
        let block = r#"{"limits": ["blocked"]}"#;
        send(ALICE, &start, "Content-Type: application/json", block);
        assert_eq!(get(ALICE, &format!("check/{policy}?key=k")).status, 429);
    }

    for path in [
        "overrides",
        "hot-keys",
        "cluster",
        "policies",
        "policies/history/1",
    ] {
        assert!(get(ALICE, path).body.contains("hidden"), "{path}");
        let reply = get(BOB, path);
        assert_eq!(reply.status, 200, "{path}");
        assert!(reply.body.contains("api"), "{path}");
        assert!(!reply.body.contains("hidden"), "{path}");
    }

    // An admin who is handed the viewer's part of the file does not delete the rest with it.
    let part = get(BOB, "policies");
    let if_match = format!("If-Match: {}", part.header("etag").unwrap());
    let reply = send(ALICE, "PUT /v1/policies", &if_match, &part.body);
    assert_eq!(reply.status, 412);
}

#[test]
fn a_reload_without_a_configuration_file_says_so() {
    let setup = Setup::new();
    let mut command = Command::new(ratelimitd());
    let arguments = "serve --create --listen 127.0.0.1:0 --http 127.0.0.1:0 --log-format json";
    command.args(arguments.split(' ')).arg("--follow-policies");
    command.current_dir(setup.file("")).env_remove("RUST_LOG");
    let node = Node::start(command);

    setup.configure(BOTH);
    node.signal("HUP");
    node.log().wait_for("policies reloaded").unwrap();
    let log = node.log().snapshot();
    assert!(log.contains("no configuration file to read"), "{log}");
    assert!(!log.contains("reloaded the bearer tokens"), "{log}");
}

/// Follows the guide without systemd, for a cluster of one node on loopback.
#[test]
#[ignore = "needs curl (tools/test --all)"]
fn the_guide_to_deploying_a_cluster_ends_with_closed_nodes() {
    let guide = include_str!("../../src/docs/operations/cluster.md");
    let block_with = |text: &str| {
        let mut blocks = guide.split("```").skip(1).step_by(2);
        let block = blocks.find(|block| block.contains(text)).unwrap();
        let (_language, code) = block.split_once('\n').unwrap();
        code
    };
    let setup = Setup::new();
    let shell = |script: &str| {
        let script = format!("PATH='{}':$PATH\n{script}", bin_dir().display());
        let mut command = Command::new("bash");
        command.args(["-ec", &script]).current_dir(setup.file(""));
        let output = command.output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };

    // A machine that only builds the project need not have OpenSSL.
    shell(&block_with("certs init").replace("openssl rand -hex 32", "mktemp -u XXXXXXXXXXXXXXXX"));
    shell("cp limits-1/node.* certs");
    assert!(!block_with("[cluster]").contains("follow_policies"));
    setup.0.write_settings(block_with("[cluster]"));
    let mut command = Command::new(ratelimitd());
    command.args(["serve", "--config"]).arg(setup.0.settings());
    command.args(["--create", "--log-format", "json"]);
    command.env_remove("RUST_LOG");
    command.env("RATELIMITD_CLUSTER_JOIN", "");
    command.env("RATELIMITD_DATA_DIR", setup.0.data());
    command.env("RATELIMITD_LISTEN", "127.0.0.1:0");
    command.env("RATELIMITD_HTTP_LISTEN", "127.0.0.1:0");
    command.env("RATELIMITD_HTTP_PROBE_LISTEN", "127.0.0.1:0");
    let node = Node::start(command);

    let address = logged_address(&node, "serving HTTP");
    let curl = format!("curl --http1.1 --noproxy '*' --connect-to ::{address}");
    let check = block_with("--cacert").replace("curl", &curl);
    let anonymous_check = check.replace("Authorization", "X-Ignored");
    assert!(shell(&check).starts_with("HTTP/1.1 200"));
    assert!(shell(&anonymous_check).starts_with("HTTP/1.1 401"));

    // The guide's node certificate is also the one for HTTPS, and needs only one renewal.
    let probes = logged_address(&node, "serving probes");
    let metrics = shell(&format!("curl --noproxy '*' http://{probes}/metrics"));
    assert!(metrics.contains(r#"_seconds{kind="node"}"#), "{metrics}");
    assert!(!metrics.contains(r#"_seconds{kind="https"}"#), "{metrics}");
}
