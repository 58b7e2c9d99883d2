//! Credentials as keys. The text of a secret key is never shown, logged or stored, and that of any
//! key can be erased.

use std::convert::Infallible;
use std::fs;
use std::path::Path;
use std::time::Duration;

use http::{HeaderName, Request, Response};
use ratelimit_client::internal::key_hasher;
use ratelimit_client::{HeaderKey, KeyHash, RateLimitLayer};
use serde_json::{Value, json};
use tempfile::TempDir;
use tower::{Layer as _, ServiceExt as _, service_fn};

use super::connect;
use crate::cli::online::InProcessNode;
use crate::resp::RedisConnection;
use crate::support::http::{Reply, get, send};
use crate::support::{Cluster, eventually};

const MARK: &str = "sk-live-MARKED";
const ADMIN_TOKEN: &str = "token-of-the-admin";
const CLIENT_TOKEN: &str = "token-of-the-client";

const ENVOY: &str = r#"
[[envoy]]
domain = "edge"
rule = [{ match = [{ key = "authorization" }], policy = "api" }]
"#;

const API: &str = r#"
[policy.api]
limit = "4/hour"
block_for = "1hour"
store_keys = true
"#;

/// What the proxy calls.
const PROXY_CHECK: &str =
    "/v1/forward-auth/policy=api&key_from=header:x-client-authorization,client-address";

/// Part of the notice in `status` about keys that were stored as text.
const EXPOSED: &str = "earlier logs, exports and backups have them";

const LIMITED: [u16; 5] = [200, 200, 200, 200, 429];

fn secret_policies() -> String {
    format!("{ENVOY}{API}secret_keys = true\n")
}

fn readable_policies() -> String {
    format!("{ENVOY}{API}secret_keys = false\n")
}

/// A cluster that follows the recipe "By the Authorization header", and limits other clients by
/// address. Its methods fail if an admin gets to see the mark.
struct Deployment {
    cluster: Cluster,
    dir: TempDir,
}

impl Deployment {
    async fn start(nodes: u8, policies: &str) -> Self {
        let dir = TempDir::new().unwrap();
        fs::write(dir.path().join("admin"), ADMIN_TOKEN).unwrap();
        fs::write(dir.path().join("client"), CLIENT_TOKEN).unwrap();
        let path = dir.path().display();
        let settings = format!(
            "[resp]
            listen = '127.0.0.1:0'
            [http]
            listen = '127.0.0.1:0'
            tokens = [
                {{ file = '{path}/admin', role = 'admin' }},
                {{ file = '{path}/client', role = 'client' }},
            ]\n"
        );
        let cluster = Cluster::start_with(nodes.into(), nodes, policies, &settings).await;
        Self { cluster, dir }
    }

    fn file(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    /// Checks as a proxy does, and returns the status.
    fn check(&self, credential: &str) -> u16 {
        let proxy = format!("Authorization: Bearer {CLIENT_TOKEN}");
        let user = format!("X-Client-Authorization: Bearer {credential}");
        get(self.cluster.http(0), PROXY_CHECK, &[&proxy, &user]).status
    }

    /// Sends an Envoy request whose only entry is `authorization`, and returns the status.
    fn check_by_envoy(&self, authorization: &str) -> u16 {
        let entry = json!({"key": "authorization", "value": authorization});
        let request = json!({"domain": "edge", "descriptors": [{"entries": [entry]}]});
        self.http(0, CLIENT_TOKEN, "POST /json", &request.to_string())
            .status
    }

    /// Calls `path` as the proxy of a client at `address` does, and returns the status.
    fn proxy(&self, node: usize, path: &str, address: &str, authorization: &str) -> u16 {
        let proxy = format!("Authorization: Bearer {CLIENT_TOKEN}");
        let address = format!("X-Forwarded-For: {address}");
        let user = format!("X-Client-Authorization: {authorization}");
        get(self.cluster.http(node), path, &[&proxy, &address, &user]).status
    }

    /// Like [`Self::check`], for a client without a credential.
    fn check_from(&self, address: &str) -> u16 {
        let proxy = format!("Authorization: Bearer {CLIENT_TOKEN}");
        let user = format!("X-Forwarded-For: {address}");
        get(self.cluster.http(0), PROXY_CHECK, &[&proxy, &user]).status
    }

    #[track_caller]
    fn http(&self, node: usize, token: &str, start: &str, body: &str) -> Reply {
        let authorization = format!("Authorization: Bearer {token}");
        let headers = [&authorization, "Content-Type: application/json"];
        let reply = send(self.cluster.http(node), start, &headers, body);
        assert!(!reply.body.contains(MARK), "{start}: {reply:?}");
        reply
    }

    #[track_caller]
    fn read(&self, path: &str) -> Value {
        let reply = self.http(0, ADMIN_TOKEN, &format!("GET {path}"), "");
        assert_eq!(reply.status, 200, "{reply:?}");
        reply.json()
    }

    #[track_caller]
    fn ctl(&self, line: &str, expected: i32) -> String {
        let (code, printed) = self.cluster.ctl(0, &line.split(' ').collect::<Vec<_>>());
        assert_eq!(code, Some(expected), "{line}: {printed}");
        assert!(!printed.contains(MARK), "{line}: {printed}");
        printed
    }

    /// Returns the only key, which must be blocked, as all listings show it.
    fn listed_key(&self) -> String {
        let key = &self.read("/v1/overrides")["overrides"][0]["key"];
        assert_eq!(&self.read("/v1/usage?policy=api")["keys"][0]["key"], key);
        assert_eq!(&self.read("/v1/hot-keys")["denied"][0]["key"], key);
        key.as_str().unwrap().to_owned()
    }

    /// Runs a command that is given the text of a key that is not secret yet.
    fn ctl_in_the_clear(&self, line: &str) {
        let (code, printed) = self.cluster.ctl(0, &line.split(' ').collect::<Vec<_>>());
        assert_eq!(code, Some(0), "{line}: {printed}");
    }

    fn has_secret_policy(&self, node: usize) -> bool {
        let (_, listing) = self.cluster.ctl(node, &["policy", "list"]);
        listing.contains("secret_keys")
    }

    fn reports_exposure(&self) -> bool {
        self.cluster.ctl(0, &["status"]).1.contains(EXPOSED)
    }

    fn backup_contains(&self, text: &str) -> bool {
        let backup = self.file("backup");
        self.ctl(&format!("backup {backup}"), 0);
        // The restored files show the rows however the backup encodes them.
        let restored = TempDir::new().unwrap();
        let data = restored.path().join("data");
        self.ctl(
            &format!("restore {backup} --data-dir {}", data.display()),
            0,
        );
        contains(backup.as_ref(), text) || contains(&data, text)
    }
}

/// Searches a file, or all files below a directory.
fn contains(path: &Path, text: &str) -> bool {
    if let Ok(mut entries) = fs::read_dir(path) {
        return entries.any(|entry| contains(&entry.unwrap().path(), text));
    }
    String::from_utf8_lossy(&fs::read(path).unwrap()).contains(text)
}

/// Takes one permit through each protocol, and then gets the key denied until it is a hot one.
async fn exceed_through_every_port(test: &Deployment) {
    let client = connect(test.cluster.client()).await;
    let mut redis = RedisConnection::open(test.cluster.node(1));
    assert_eq!(redis.send(&format!("AUTH {CLIENT_TOKEN}")), "+OK");
    let entry = json!({"key": "authorization", "value": format!("Bearer {MARK}")});
    let envoy = json!({"domain": "edge", "descriptors": [{"entries": [entry]}]}).to_string();

    for status in [200, 429] {
        assert_eq!(test.check(MARK), status);
        assert_eq!(redis.send(&format!("RATELIMIT api {MARK}")), "*5");
        assert_eq!(
            test.http(2, CLIENT_TOKEN, "POST /json", &envoy).status,
            status
        );
        assert_eq!(
            client.check("api", MARK).await.unwrap().allowed,
            status == 200
        );
    }

    let request = json!({"checks": [{"policy": "api", "key": MARK}]});
    let batch = json!({"requests": vec![request; 1000]}).to_string();
    eventually("the key is among the most requested", || {
        let reply = test.http(0, CLIENT_TOKEN, "POST /v1/batch", &batch);
        assert_eq!(reply.status, 200, "{reply:?}");
        test.read("/v1/hot-keys")["requested"][0].is_object()
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_marked_secret_is_in_no_response_log_metric_or_file() {
    // The Envoy rule alone makes the keys secret.
    let mut test = Deployment::start(3, &format!("{ENVOY}{API}")).await;
    exceed_through_every_port(&test).await;
    let hash = test.listed_key();
    let export = test.file("export");

    for name in [format!("key={MARK}"), format!("key_hash={hash}")] {
        let denials = test.read(&format!("/v1/denials/api?{name}"));
        assert_eq!(denials["key"], hash);
        assert!(denials["denials"][0].is_object());
        assert_eq!(
            test.read(&format!("/v1/keys/api?{name}"))["limits"][0]["used"],
            4
        );
        // Two of the nodes have to forward this.
        for node in 0..3 {
            let start = format!("PUT /v1/overrides/api?{name}");
            let reply = test.http(node, ADMIN_TOKEN, &start, r#"{"limits": ["blocked"]}"#);
            assert!(
                reply.status == 200 && reply.body.contains(&hash),
                "{reply:?}"
            );
        }
    }

    test.ctl(&format!("pause api {MARK} 1hour"), 0);
    for name in [MARK.to_owned(), format!("--key-hash {hash}")] {
        test.ctl(&format!("usage api {name} --set 1=4"), 0);
        for command in [
            "override set --limit 9/hour",
            "override get",
            "override delete --layer permanent",
            "inspect",
            "reset",
            "unblock",
        ] {
            assert!(
                test.ctl(&format!("{command} api {name}"), 0)
                    .contains(&hash)
            );
        }
        assert_eq!(test.check(MARK), 200);
        test.ctl(&format!("block api {name}"), 0);
        assert_eq!(test.check(MARK), 429);
    }
    for listing in ["debug hot", "override list", "usage api -o csv"] {
        assert!(test.ctl(listing, 0).contains(&hash), "{listing}");
    }

    // Mistakes do not reveal a key either.
    test.ctl(&format!("reset misspelt {MARK}"), 4);
    test.ctl(&format!("block api {MARK}*"), 4);
    let as_hash = format!("DELETE /v1/keys/api?key_hash={MARK}");
    assert_eq!(test.http(0, ADMIN_TOKEN, &as_hash, "").status, 400);

    test.ctl(&format!("override export {export}"), 0);
    test.ctl(&format!("unblock api {MARK}"), 0);
    test.ctl(&format!("override import {export}"), 0);
    assert_eq!(test.check(MARK), 429);
    assert!(!contains(export.as_ref(), MARK));
    assert!(!test.backup_contains(MARK));
    assert!(test.backup_contains(&hash));

    for node in 0..3 {
        assert_eq!(test.http(node, ADMIN_TOKEN, "GET /metrics", "").status, 200);
        let log = test.cluster.node(node).log();
        log.wait_for(&hash).unwrap();
        assert!(!log.contains(MARK));
    }
    for node in 0..3 {
        test.cluster.kill(node);
        assert!(contains(&test.cluster.data(node), &hash));
        assert!(!contains(&test.cluster.data(node), MARK));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn keys_that_become_secret_are_hidden_and_keep_their_counts_and_blocks() {
    let test = Deployment::start(1, &readable_policies()).await;
    assert_eq!([(); 5].map(|()| test.check(MARK)), LIMITED);
    assert!(test.backup_contains(MARK));

    let policies = test.file("limits.toml");
    fs::write(&policies, format!("{ENVOY}{API}")).unwrap();
    test.ctl(&format!("policy apply {policies} --yes"), 0);
    let hash = test.listed_key();
    assert!(!test.backup_contains(MARK));
    let by_hash = format!("/v1/keys/api?key_hash={hash}");
    let usage = test.read(&by_hash);
    assert_eq!(usage["limits"][0]["used"], 4);
    assert!(usage["block"].is_object());

    // A hash is of no use to an end user or a client, and is not mistaken for a text.
    assert_eq!(test.check(&hash), 200);
    for path in [by_hash, format!("/v1/check/hash%2Fapi?key={hash}")] {
        assert_eq!(
            test.http(0, CLIENT_TOKEN, &format!("GET {path}"), "")
                .status,
            403
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_listed_hash_is_refused_as_the_text_of_a_key_unless_it_is_literal() {
    let test = Deployment::start(3, &secret_policies()).await;
    test.ctl(&format!("block api {MARK}"), 0);
    assert_eq!(test.check(MARK), 429);
    let hash = test.listed_key();
    assert_eq!(test.check(&hash), 200);

    for (start, status) in [
        ("GET /v1/keys/api?", 200),
        ("DELETE /v1/keys/api?", 204),
        ("GET /v1/overrides/api?", 404),
        ("DELETE /v1/overrides/api?layer=block&", 204),
        ("GET /v1/denials/api?", 200),
    ] {
        let in_path = start.replace('?', &format!("/{hash}?"));
        for start in [format!("{start}key={hash}"), in_path] {
            let refused = test.http(0, ADMIN_TOKEN, &start, "");
            assert_eq!(refused.status, 400, "{start}");
            assert_eq!(refused.json()["code"], "invalid-argument");
            assert!(refused.body.contains("literal=true"), "{refused:?}");
            let literal = test.http(0, ADMIN_TOKEN, &format!("{start}&literal=true"), "");
            assert_eq!(literal.status, status, "{literal:?}");
        }
    }
    for command in [
        "block",
        "override get",
        "unblock",
        "override set --clear tier",
        "override delete --layer block",
        "usage",
        "inspect",
        "reset",
    ] {
        let refusal = test.ctl(&format!("{command} api {hash}"), 4);
        assert!(refusal.contains("--key-hash"), "{refusal}");
        test.ctl(&format!("{command} api {hash} --literal"), 0);
    }

    let client = connect(test.cluster.client()).await;
    let refusal = client.reset("api", &hash).await.unwrap_err();
    assert!(refusal.to_string().contains("`KeyHash`"), "{refusal}");
    let admin = test.cluster.client_as_admin().await;
    let usage = admin.usage("api", hash.parse::<KeyHash>().unwrap()).await;
    assert!(usage.unwrap().block.is_some());

    // None of this has touched the key that has the hash.
    assert_eq!(test.check(MARK), 429);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn addresses_stay_readable_and_can_have_ranges() {
    let exempting = secret_policies() + "[policy.api.override]\n'10.0.0.0/8' = 'unlimited'\n";
    let test = Deployment::start(1, &exempting).await;

    let attacker = "203.0.113.9";
    assert_eq!([(); 5].map(|()| test.check_from(attacker)), LIMITED);
    assert_eq!(test.listed_key(), attacker);
    let denials = test.read(&format!("/v1/denials/api/{attacker}"));
    assert_eq!(denials["key"], attacker);
    assert!(test.backup_contains(attacker));

    let advice = test.ctl("block api 203.0.113.0/24", 4);
    let entry = r#""203.0.113.0/24" = "blocked""#;
    assert!(advice.contains(entry), "{advice}");
    let policies = test.file("limits.toml");
    fs::write(&policies, exempting + entry).unwrap();
    test.ctl(&format!("policy apply {policies} --yes"), 0);
    assert_eq!(test.check_from("203.0.113.10"), 429);

    // A credential that looks like an address gets neither its exemption nor its budget.
    for (address, expected) in [("10.0.0.1", [200; 5]), ("2001:db8::1", LIMITED)] {
        assert_eq!([(); 5].map(|()| test.check(address)), LIMITED);
        assert_eq!([(); 5].map(|()| test.check_from(address)), expected);
    }
    let listing = test.ctl("override list", 0);
    assert!(listing.contains("2001:db8::/64"), "{listing}");
    assert!(!listing.contains("10.0.0.1"), "{listing}");

    assert_eq!([(); 5].map(|()| test.check(MARK)), LIMITED);
    let denials = test.read(&format!("/v1/denials/api/{MARK}"));
    let hash = denials["key"].as_str().unwrap();
    test.ctl(&format!("usage api --key-hash {hash} --set 1=3"), 0);
    test.ctl(&format!("unblock api --key-hash {hash}"), 0);
    assert_eq!([(); 2].map(|()| test.check(MARK)), [200, 429]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_call_by_hash_leaves_the_counts_of_an_address_under_its_range() {
    const ADDRESS: &str = "10.0.0.1";
    let settings = "limit = '100/50ms'\nsecret_keys = true\noverride.'10.0.0.0/8' = '5/day'";
    let policies =
        format!("[policy.api]\n{settings}\n[policy.stored]\n{settings}\nstore_keys = true");
    let test = Deployment::start(1, &policies).await;
    // No node shows this hash.
    let hasher = key_hasher(&test.cluster.admin(0).await);
    let hash = hasher.show(hasher.key(ADDRESS));

    for policy in ["api", "stored"] {
        let by_hash =
            |command, code| test.ctl(&format!("{command} {policy} --key-hash {hash}"), code);
        test.ctl(&format!("check {policy} {ADDRESS} --cost 3"), 0);
        for command in ["usage", "inspect", "block", "unblock"] {
            by_hash(command, 0);
        }
        assert!(by_hash("usage --set 1=1", 4).contains("reset it first"));

        // Under the policy's own limit, the counts would expire meanwhile.
        tokio::time::sleep(Duration::from_millis(100)).await;
        let usage = test.read(&format!("/v1/keys/{policy}/{ADDRESS}"));
        assert_eq!(usage["limits"][0]["used"], 3, "{policy}");

        by_hash("reset", 0);
        by_hash("usage --set 1=1", 0);
    }
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn hashes_are_not_imported_into_a_cluster_with_another_secret() {
    let dir = TempDir::new().unwrap();
    let export = dir.path().join("export").display().to_string();
    let policies = secret_policies() + "[policy.plain]\nlimit = '1/s'";
    let source = InProcessNode::from_toml(&policies);
    source.json(&["block", "api", MARK]);
    source.json(&["block", "plain", "alice"]);
    source.json(&["override", "export", &export]);

    let other = InProcessNode::from_toml(&policies);
    let refused = other.ctl(&["override", "import", &export]);
    assert_eq!(refused.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("another secret"));
    assert_eq!(other.json(&["override", "list"])["overrides"], json!([]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_reset_erases_the_text_of_a_key_unless_an_override_needs_it() {
    let limits = "limits = ['4/hour', '1/day burst 9', '99/calendar-month']";
    let test = Deployment::start(
        1,
        &readable_policies().replace("limit = \"4/hour\"", limits),
    )
    .await;
    let erased = "erased@example.com";
    let kept = "kept@example.com";
    test.ctl(&format!("override set api {kept} --limit 9/hour"), 0);
    for key in [erased, kept] {
        for _ in 0..5 {
            test.check(key);
        }
        // Looking at the result must not store the key again.
        for command in ["reset", "usage", "inspect", "unblock", "check --peek"] {
            test.ctl(&format!("{command} api {key}"), 0);
        }
    }
    let listing = test.ctl("usage api", 0);
    assert!(
        listing.contains(kept) && !listing.contains(erased),
        "{listing}"
    );
    assert!(!test.backup_contains(erased));

    test.ctl(&format!("override delete api {kept} --layer permanent"), 0);
    assert!(!test.backup_contains(kept));
    test.check(erased);
    assert!(test.ctl("usage api", 0).contains(erased));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn an_inline_limit_keeps_the_secrets_of_the_policy_with_its_name() {
    let top = "allow_inline_limits = true\nmax_inline_pause = '1hour'\n";
    let mut test = Deployment::start(1, &format!("{top}{}", secret_policies())).await;
    let check = format!("GET /v1/check/api?key={MARK}&limit=1/hour");
    for status in [200, 429] {
        let reply = test.http(0, CLIENT_TOKEN, &check, "");
        assert_eq!(reply.status, status, "{reply:?}");
    }
    let hash = &test.read("/v1/hot-keys")["denied"][0]["key"];
    for name in [
        format!("key={MARK}"),
        format!("key_hash={}", hash.as_str().unwrap()),
    ] {
        let denials = test.read(&format!("/v1/denials/http%2Fapi?{name}"));
        assert_eq!(&denials["key"], hash);
        assert!(denials["denials"][0].is_object(), "{denials}");
    }

    let pause = format!("POST /v1/keys/api/{MARK}/pause?limit=1/hour");
    let reply = test.http(0, CLIENT_TOKEN, &pause, r#"{"duration_ms": 60000}"#);
    assert_eq!(reply.status, 200, "{reply:?}");
    test.cluster.node_mut(0).stop();
    assert!(!test.cluster.node(0).log().wait_for_end().contains(MARK));
    assert!(!contains(&test.cluster.data(0), MARK));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_limit_from_envoy_keeps_the_secrets_of_its_rule() {
    let policies = format!("allow_inline_limits = true\n{}", secret_policies());
    let test = Deployment::start(1, &policies).await;
    let descriptor = json!({
        "entries": [{"key": "authorization", "value": format!("Bearer {MARK}")}],
        "limit": {"requests_per_unit": 1, "unit": "HOUR"},
    });
    let request = json!({"domain": "edge", "descriptors": [descriptor]}).to_string();
    for status in [200, 429] {
        let reply = test.http(0, CLIENT_TOKEN, "POST /json", &request);
        assert_eq!(reply.status, status, "{reply:?}");
    }

    let listing = test.ctl("debug hot", 0);
    let denied = &test.read("/v1/hot-keys")["denied"][0];
    assert_eq!(denied["policy"], "envoy/hour");
    let hash = denied["key"].as_str().unwrap();
    assert!(
        KeyHash::matches(hash) && listing.contains(hash),
        "{listing}"
    );
    assert!(!test.backup_contains(MARK));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_credential_from_a_header_is_secret_by_default_at_its_owner_too() {
    let others = "[policy.users]\nlimit = '1/hour'\n[policy.addresses]\nlimit = '1000/hour'";
    let mut test = Deployment::start(3, &format!("{API}{others}")).await;
    let ways = [
        "",
        "&wait_ms=1",
        "&policy=addresses&key_from=client-address",
    ];
    // Two of the nodes have to forward each key.
    for (way, appended) in ways.into_iter().enumerate() {
        let path = format!("{PROXY_CHECK}{appended}");
        for node in 0..3 {
            let authorization = format!("Bearer {MARK}-{way}-{node}");
            for _ in 0..5 {
                let status = test.proxy(node, &path, "192.0.2.1", &authorization);
                assert!([200, 429].contains(&status), "{path}: {status}");
            }
        }
    }
    let listed = test.read("/v1/usage?policy=api");
    assert_eq!(listed["keys"].as_array().unwrap().len(), 3 * ways.len());
    assert!(test.read("/v1/hot-keys")["denied"][0].is_object());
    assert!(test.read("/v1/overrides")["overrides"][0].is_object());

    // An admin names a key that has been checked, and one that has not.
    for key in [format!("{MARK}-0-0"), format!("{MARK}-new")] {
        for command in ["override set --limit 9/hour", "block", "inspect", "reset"] {
            test.ctl(&format!("{command} api {key}"), 0);
        }
        assert_eq!(test.check(&key), 429);
    }
    test.ctl(&format!("block api {MARK}*"), 4);

    // A caller that names the same key does not reveal it. Only other policies stay readable.
    let check_named = |key: &str| {
        let start = format!("GET /v1/check/api?key={key}");
        test.http(0, CLIENT_TOKEN, &start, "").status
    };
    test.ctl(&format!("unblock api {MARK}-new"), 0);
    assert_eq!(check_named(&format!("{MARK}-new")), 200);
    assert_eq!([(); 5].map(|()| check_named("alice")), LIMITED);
    test.ctl("block users bob", 0);
    let listing = test.ctl("override list", 0);
    assert!(
        !listing.contains("alice") && listing.contains("bob"),
        "{listing}"
    );
    assert!(!test.ctl("debug hot", 0).contains("alice"));
    assert!(!test.reports_exposure());

    assert!(!test.backup_contains(MARK));
    for node in 0..3 {
        assert!(!test.cluster.node(node).log().contains(MARK));
        test.cluster.kill(node);
        assert!(!contains(&test.cluster.data(node), MARK));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_node_remembers_after_a_restart_which_policy_has_credentials() {
    let mut test = Deployment::start(1, API).await;
    assert_eq!(test.check("another"), 200);
    test.cluster.kill(0);
    test.cluster.restart(0);
    test.cluster.wait_balanced().await;

    test.ctl(&format!("block api {MARK}"), 0);
    test.ctl("override list", 0);
    test.cluster.node_mut(0).stop();
    assert!(!test.cluster.node(0).log().wait_for_end().contains(MARK));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn the_first_credential_hides_the_stored_keys_on_every_node() {
    let mut test = Deployment::start(3, API).await;
    for number in 0..4 {
        test.ctl_in_the_clear(&format!("override set api {MARK}-{number} --limit 1/hour"));
    }
    test.ctl_in_the_clear(&format!("block api {MARK}-leaked"));
    assert!(!test.reports_exposure());

    assert_eq!(test.check("another"), 200);
    for node in 0..3 {
        eventually("the node has the mark", || test.has_secret_policy(node));
    }
    test.ctl("override list", 0);
    test.read("/v1/overrides");
    assert!(!test.backup_contains(MARK));
    assert!(test.reports_exposure());
    assert_eq!(test.check(&format!("{MARK}-leaked")), 429);
    assert_eq!(
        [(); 2].map(|()| test.check(&format!("{MARK}-0"))),
        [200, 429]
    );

    let policies = test.file("limits.toml");
    let apply = format!("policy apply {policies} --yes");
    fs::write(&policies, API.replace("4/hour", "5/hour")).unwrap();
    test.ctl(&apply, 0);
    assert!(test.has_secret_policy(0) && test.reports_exposure());

    let newcomer = test.cluster.add();
    eventually("a new node has the mark", || {
        test.has_secret_policy(newcomer)
    });

    fs::write(&policies, format!("{API}secret_keys = true")).unwrap();
    test.ctl(&apply, 0);
    eventually("the notice has ended", || !test.reports_exposure());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn the_layer_hides_the_keys_from_a_header_whose_name_means_a_credential() {
    let test = Deployment::start(1, API).await;
    test.ctl_in_the_clear(&format!("block api {MARK}"));
    let client = connect(test.cluster.client()).await;
    let handler =
        service_fn(async |_: Request<()>| Ok::<_, Infallible>(Response::new(String::new())));

    for (header, is_secret) in [("x-user", false), ("x-api-key", true)] {
        let key = HeaderKey::new(HeaderName::from_static(header));
        let service = RateLimitLayer::new(client.clone(), "api", key).layer(handler);
        let request = Request::builder().header(header, MARK).body(()).unwrap();
        assert_eq!(service.oneshot(request).await.unwrap().status(), 429);

        assert_eq!(test.backup_contains(MARK), !is_secret, "{header}");
        // The check itself has replaced the only text that was stored.
        assert_eq!(test.reports_exposure(), is_secret, "{header}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn file_overrides_apply_to_secret_keys_and_a_listed_hash_can_be_used() {
    for (pattern, usage_code) in [("sk-gold-1", 0), ("sk-gold-*", 4)] {
        let policies = format!("{ENVOY}{API}override.'{pattern}' = '2/hour'");
        let test = Deployment::start(1, &policies).await;
        let check = || test.check_by_envoy("Bearer sk-gold-1");
        assert_eq!([(); 3].map(|()| check()), [200, 200, 429]);
        let hash = test.read("/v1/overrides")["overrides"][0]["key"].clone();
        let hash = hash.as_str().unwrap();
        assert!(KeyHash::matches(hash), "{hash}");

        // A hash does not say whether its key has a prefix.
        test.ctl("usage api", usage_code);
        test.ctl(&format!("usage api --key-hash {hash}"), usage_code);
        if usage_code == 0 {
            let usage = test.read(&format!("/v1/keys/api?key_hash={hash}"));
            assert_eq!(usage["limits"][0]["limit"], 2);
            let listed = test.read("/v1/usage?policy=api");
            assert_eq!(listed["keys"][0]["limits"][0]["limit"], 2);
        }

        let export = test.file("export");
        test.ctl(&format!("unblock api --key-hash {hash}"), 0);
        test.ctl(
            &format!("override set api --key-hash {hash} --limit 3/hour"),
            0,
        );
        test.ctl(&format!("override export {export}"), 0);
        test.ctl(
            &format!("override delete api --key-hash {hash} --layer permanent"),
            0,
        );
        test.ctl(&format!("override import {export}"), 0);
        assert_eq!([(); 2].map(|()| check()), [200, 429]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_key_that_looks_like_a_hash_is_listed_under_a_policy_with_prefixes() {
    let test = Deployment::start(1, &format!("{API}override.'gold-*' = '9/hour'")).await;
    let imitation = format!("hash:{}-{}", "a".repeat(32), "b".repeat(8));
    for key in ["gold-1", &imitation] {
        let start = format!("GET /v1/check/api?key={key}");
        assert_eq!(test.http(0, CLIENT_TOKEN, &start, "").status, 200);
    }
    let listed = test.read("/v1/usage?policy=api");
    assert_eq!(listed["keys"].as_array().unwrap().len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_scheme_without_a_credential_counts_as_no_header() {
    let test = Deployment::start(1, &format!("{ENVOY}{API}")).await;
    for (address, scheme) in [
        ("192.0.2.1", "Bearer"),
        ("192.0.2.2", "Bearer"),
        ("192.0.2.3", "basic"),
    ] {
        let check = || test.proxy(0, PROXY_CHECK, address, scheme);
        assert_eq!([(); 5].map(|()| check()), LIMITED, "{address}");
        assert_eq!(test.check_from(address), 429);
    }
    assert_eq!([(); 5].map(|()| test.check_by_envoy("Bearer")), [200; 5]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn only_an_enforced_policy_refuses_an_ambiguous_credential() {
    for (shadow, by_envoy, by_proxy) in [(true, 200, 200), (false, 429, 400)] {
        let test = Deployment::start(1, &format!("{ENVOY}{API}shadow = {shadow}")).await;
        for value in [
            format!("Token token=\"{MARK}\""),
            format!("AWS4-HMAC-SHA256 Credential={MARK}/20300101, Signature=5c0e"),
            format!("Digest username=\"{MARK}\", nonce=\"5c0e\""),
        ] {
            for _ in 0..3 {
                assert_eq!(test.check_by_envoy(&value), by_envoy, "{value}");
                let status = test.proxy(0, PROXY_CHECK, "192.0.2.1", &value);
                assert_eq!(status, by_proxy, "{value}");
            }
        }
        let hot = test.read("/v1/hot-keys");
        assert_eq!(hot["shadow_denied"][0].is_object(), shadow, "{hot}");
    }
}
