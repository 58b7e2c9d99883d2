//! A change of the policies is refused if it cannot do what it says, or if overrides, blocks or long
//! usage would stop applying.

use std::fs;
use std::process::Command;

use distributed_rate_limiter::policy::KeyOverride;
use distributed_rate_limiter::{Client, Limiter, LimiterOptions, testing};
use ratelimit_config::PolicyFile;
use serde_json::json;

use crate::support::{Cluster, DevCluster, bin_dir, eventually, http};

const PRO: &str = "policy.api = { limit = '10/hour', tier = { pro = '30/hour' } }\n";
const BUSINESS: &str = "policy.api = { limit = '10/hour', tier = { business = '30/hour' } }\n";
const BOTH_TIERS: &str =
    "policy.api = { limit = '10/hour', tier = { pro = '30/hour', business = '30/hour' } }\n";
const OTHER: &str = "policy.other.limit = '10/hour'\n";

const REJECTED: Option<i32> = Some(4);

fn apply(cluster: &Cluster, text: &str, options: &[&str]) -> (Option<i32>, String) {
    let file = cluster.policies().with_file_name("applied.toml");
    fs::write(&file, text).unwrap();
    let arguments = ["policy", "apply", "--yes", file.to_str().unwrap()];
    cluster.ctl(0, &[&arguments, options].concat())
}

#[track_caller]
fn succeeded((code, printed): (Option<i32>, String)) -> String {
    assert_eq!(code, Some(0), "{printed}");
    printed
}

#[track_caller]
fn refused((code, printed): (Option<i32>, String), reason: &str) -> String {
    assert_eq!(code, REJECTED, "{printed}");
    assert!(printed.contains(reason), "{printed}");
    printed
}

/// Runs the command in `advice` that starts with `start`, with these words for its placeholders.
fn follow(cluster: &Cluster, advice: &str, start: &str, words: &[(&str, &str)]) {
    let command = advice.split('`').find(|part| part.starts_with(start));
    let mut command = command.unwrap().to_owned();
    for (placeholder, word) in words {
        command = command.replace(placeholder, word);
    }
    let path = format!("{}:{}", bin_dir().display(), std::env::var("PATH").unwrap());
    let output = Command::new("sh")
        .args(["-ec", &command])
        .env("PATH", path)
        .env("RATELIMIT_ENDPOINTS", cluster.address(0).to_string())
        .env(
            "RATELIMIT_CERTS",
            cluster.policies().with_file_name("certs"),
        )
        .output()
        .unwrap();
    assert!(output.status.success(), "{command}: {output:?}");
}

async fn set(client: &Client, policy: &str, key: &str, value: KeyOverride) {
    client.set_override(policy, key, value).await.unwrap();
}

async fn limit_of(client: &Client, policy: &str, key: &str) -> u64 {
    client.peek(policy, key).await.unwrap().limit
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "takes long (tools/test --all)"]
async fn a_tier_in_use_is_renamed_by_following_the_advice() {
    let cluster = Cluster::start(2, PRO).await;
    let client = cluster.client_as_admin().await;
    // Enough keys that every node owns some.
    let keys: Vec<_> = (0..24).map(|n| format!("customer-{n}")).collect();
    for key in &keys {
        set(&client, "api", key, KeyOverride::tier("pro")).await;
    }
    set(&client, "api", "abuser", KeyOverride::blocked()).await;

    let advice = refused(apply(&cluster, BUSINESS, &[]), "so 24 overrides would stop");
    assert_eq!(limit_of(&client, "api", &keys[0]).await, 30);

    succeeded(apply(&cluster, BOTH_TIERS, &[]));
    let export = "ratelimitctl override export";
    follow(&cluster, &advice, export, &[("NEW", "business")]);
    succeeded(apply(&cluster, BUSINESS, &[]));
    for key in &keys {
        assert_eq!(limit_of(&client, "api", key).await, 30, "{key}");
    }

    let rollback = ["policy", "rollback", "1", "--yes"];
    refused(cluster.ctl(1, &rollback), "tier `business`");
    succeeded(cluster.ctl(1, &[&rollback[..], &["--force"]].concat()));
    assert_eq!(limit_of(&client, "api", &keys[0]).await, 10);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_policy_is_removed_only_once_its_admins_blocks_are_dealt_with() {
    let login = "policy.login = { limit = '1/hour', block_for = '1hour' }\n";
    let cluster = Cluster::start(1, &[login, OTHER].concat()).await;
    let client = cluster.client_as_admin().await;
    set(&client, "login", "abuser", KeyOverride::blocked()).await;
    for is_allowed in [true, false] {
        let decision = client.check("login", "hasty").await.unwrap();
        assert_eq!(decision.allowed, is_allowed);
    }
    succeeded(cluster.ctl(0, &["pause", "login", "paused", "1hour"]));

    let advice = refused(apply(&cluster, OTHER, &[]), "so 1 override or block would");
    let export = "ratelimitctl override export";
    follow(&cluster, &advice, export, &[("NEW", "other")]);
    assert!(!client.check("other", "abuser").await.unwrap().allowed);
    let words = [("KEY", "abuser"), ("LAYER", "block")];
    follow(&cluster, &advice, "ratelimitctl override delete", &words);
    succeeded(apply(&cluster, OTHER, &[]));

    // A block that a forced change has left behind can still be lifted.
    succeeded(apply(&cluster, login, &["--force"]));
    let printed = succeeded(cluster.ctl(0, &["unblock", "other", "abuser"]));
    assert!(printed.contains("unblocked"), "{printed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "takes long (tools/test --all)"]
async fn a_new_ipv6_prefix_is_forced_and_its_orphans_can_be_deleted() {
    const ADDRESS: &str = "2001:db8:1:2::5";
    let file = |bits| {
        let limits = "{ limit = '10/hour', override = { 'trial-*' = '1/hour' } }";
        format!("ipv6_prefix = {bits}\npolicy.api = {limits}\n")
    };
    let cluster = Cluster::start(2, &file(64)).await;
    refused(apply(&cluster, &file(56), &[]), "fresh budget");
    succeeded(cluster.ctl(0, &["block", "api", "192.0.2.1"]));
    succeeded(cluster.ctl(0, &["block", "api", ADDRESS]));

    for (bits, orphan) in [
        (56, "2001:db8:1:2::/64"),
        (128, "2001:db8:1::/56"),
        (64, "2001:db8:1:2::5/128"),
    ] {
        refused(apply(&cluster, &file(bits), &[]), "and 1 override or block");
        succeeded(apply(&cluster, &file(bits), &["--force"]));
        succeeded(cluster.ctl(0, &["block", "api", ADDRESS]));

        let list = || succeeded(cluster.ctl(0, &["override", "list"]));
        assert!(list().contains(orphan), "{}", list());
        let printed = succeeded(cluster.ctl(1, &["unblock", "api", orphan]));
        assert!(printed.contains("unblocked"), "{printed}");
        assert!(!list().contains(orphan), "{}", list());
        let (code, printed) = cluster.ctl(0, &["check", "api", ADDRESS]);
        assert_eq!(code, Some(1), "the new block must stay: {printed}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn another_key_in_an_envoy_rule_is_refused_while_its_policy_has_blocks() {
    let file = |key| {
        format!(
            "{OTHER}[[envoy]]\ndomain = 'edge'\n[[envoy.rule]]\nmatch = [{{ key = 'user' }}]\n\
             policy = 'other'\nkey = '{key}'\n"
        )
    };
    let cluster = Cluster::start(1, &file("{user}")).await;
    succeeded(apply(&cluster, &file("user:{user}"), &[]));
    succeeded(cluster.ctl(0, &["block", "other", "user:7"]));
    refused(apply(&cluster, &file("{user}"), &[]), "an Envoy rule");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "takes long (tools/test --all)"]
async fn a_followed_file_waits_until_the_overrides_are_gone_or_it_is_forced() {
    let mut cluster = Cluster::start(1, PRO).await;
    let file = cluster.followed_policies(0);
    let is_refused = |cluster: &Cluster| cluster.ctl(0, &["status"]).1.contains("was refused");
    let is_active = |cluster: &Cluster, tier| cluster.ctl(0, &["policy", "show"]).1.contains(tier);
    let set_tier = |tier| ["override", "set", "api", "customer", "--tier", tier];
    succeeded(cluster.ctl(0, &set_tier("pro")));
    cluster.kill(0);
    fs::write(&file, BUSINESS).unwrap();
    cluster.restart(0);
    assert!(is_refused(&cluster) && is_active(&cluster, "pro"));
    let node = cluster.address(0).to_string();
    let (_, printed) = cluster.ctl(0, &["status", "--node", &node]);
    assert!(printed.contains("`pro`"), "{printed}");

    let delete = [
        "override",
        "delete",
        "api",
        "customer",
        "--layer",
        "permanent",
    ];
    succeeded(cluster.ctl(0, &delete));
    eventually("the file is applied", || is_active(&cluster, "business"));
    assert!(!is_refused(&cluster));

    succeeded(cluster.ctl(0, &set_tier("business")));
    fs::write(&file, PRO).unwrap();
    eventually("the edit is refused", || is_refused(&cluster));
    assert!(is_active(&cluster, "business"));
    succeeded(apply(&cluster, PRO, &["--force"]));
    assert!(!is_refused(&cluster) && is_active(&cluster, "pro"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "takes long (tools/test --all)"]
async fn only_an_edit_that_can_affect_overrides_needs_every_slot() {
    let mut cluster = Cluster::start(2, PRO).await;
    let slot = cluster.admin(0).await.slot(0).await.unwrap();
    let (kept, lost) = if slot.serves { (0, 1) } else { (1, 0) };
    cluster.kill(lost);

    let admin = cluster.admin(kept).await;
    let active = admin.apply_policies(BOTH_TIERS).await.unwrap();
    let error = admin.apply_policies(BUSINESS).await.unwrap_err();
    assert!(error.to_string().contains("cannot be listed"), "{error}");
    admin.force_policies(&active, BUSINESS).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_upload_over_http_is_refused_unless_it_is_forced() {
    let dir = tempfile::TempDir::new().unwrap();
    let token = "0123456789abcdef0123456789abcdef";
    let token_file = dir.path().join("admin.token");
    fs::write(&token_file, token).unwrap();
    let settings = format!(
        "[http]\nlisten = '127.0.0.1:0'\ntoken_file = '{}'\n",
        token_file.display()
    );
    let cluster = Cluster::start_with(1, 1, PRO, &settings).await;
    let client = cluster.client_as_admin().await;
    set(&client, "api", "customer", KeyOverride::tier("pro")).await;

    let authorization = format!("Authorization: Bearer {token}");
    let headers = [authorization.as_str(), "If-Match: *"];
    let put = |start| http::send(cluster.http(0), start, &headers, BUSINESS);
    let reply = put("PUT /v1/policies");
    assert_eq!(reply.status, 409, "{reply:?}");
    assert!(reply.body.contains("force=true"), "{reply:?}");
    assert_eq!(put("PUT /v1/policies?force=true").status, 200);
}

#[tokio::test]
async fn an_embedded_limiter_refuses_such_a_change_too() {
    let parse = |text| PolicyFile::parse("limits.toml", text).unwrap().value;
    let limiter = Limiter::open(LimiterOptions::in_memory(parse(PRO))).unwrap();
    let plan = limiter.set_override("api", "customer", KeyOverride::tier("pro"));
    plan.await.unwrap();

    let error = limiter.set_policies(&parse(BUSINESS)).unwrap_err();
    assert!(format!("{error:?}").contains("1 override"), "{error:?}");
    assert_eq!(limiter.peek("api", "customer").await.unwrap().limit, 30);
    let misspelt = "policy.api = { limit = '1/s', override.'192.0.2.1:443' = 'blocked' }";
    let error = limiter.set_policies(&parse(misspelt)).unwrap_err();
    assert!(format!("{error:?}").contains("cannot do what"), "{error:?}");
    limiter.force_policies(&parse(BUSINESS)).unwrap();
    assert_eq!(limiter.peek("api", "customer").await.unwrap().limit, 10);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_block_that_matches_nobody_is_refused_by_files_and_commands_unless_it_is_literal() {
    let file = |value| format!("{OTHER}policy.other.override.'scraper ' = {value}\n");
    let mut cluster = Cluster::start(1, OTHER).await;
    for options in [&[][..], &["--force"]] {
        refused(apply(&cluster, &file("'blocked'"), options), "white space");
    }
    let (code, printed) = cluster.ctl(0, &["block", "other", "scraper "]);
    assert!(
        code != Some(0) && printed.contains("white space"),
        "{printed}"
    );

    let followed = cluster.followed_policies(0);
    cluster.kill(0);
    fs::write(&followed, file("'blocked'")).unwrap();
    cluster.restart(0);
    let is_refused = || cluster.ctl(0, &["status"]).1.contains("was refused");
    eventually("the edit is refused", is_refused);
    let (code, printed) = cluster.ctl(0, &["config", "validate", followed.to_str().unwrap()]);
    assert!(code == Some(0) && printed.contains(":2:"), "{printed}");

    fs::write(&followed, file("{ limits = 'blocked', literal = true }")).unwrap();
    let is_blocked = || cluster.ctl(0, &["check", "other", "scraper ", "--peek"]).0 == Some(1);
    eventually("the file is applied", is_blocked);
}

#[test]
fn a_new_node_refuses_such_a_block() {
    let file = format!("{OTHER}policy.other.override.'*@spam.example' = 'blocked'\n");
    let policies = PolicyFile::parse("limits.toml", &file).unwrap().value;
    let error = testing::Server::start_with(&policies, |_| {}).unwrap_err();
    assert!(
        format!("{error:?}").contains("only a final `*`"),
        "{error:?}"
    );
}

const QUOTA: &str = "policy.api.limit = '10/calendar-year'\n";

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_policy_is_renamed_only_while_no_key_has_usage_under_a_long_limit() {
    let renamed = QUOTA.replace("api", "plan");
    let cluster = Cluster::start(2, &[QUOTA, OTHER].concat()).await;
    let client = cluster.client_as_admin().await;
    // Enough keys that each node is likely to own one.
    for key in ["a", "b", "c", "d"] {
        assert!(client.check("other", key).await.unwrap().allowed);
        assert!(client.check("api", key).await.unwrap().allowed);
        refused(apply(&cluster, &renamed, &[]), "start again from zero");
        client.reset("api", key).await.unwrap();
    }
    succeeded(apply(&cluster, &renamed, &[]));

    assert!(client.check("plan", "a").await.unwrap().allowed);
    refused(apply(&cluster, QUOTA, &[]), "--force");
    succeeded(apply(&cluster, QUOTA, &["--force"]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_node_for_development_lets_any_policy_be_removed() {
    let dir = tempfile::TempDir::new().unwrap();
    let file = dir.path().join("limits.toml");
    fs::write(&file, QUOTA).unwrap();
    let dev = DevCluster::start("127.0.0.1:0", &["--policies", file.to_str().unwrap()]);
    let other = dir.path().join("other.toml");
    fs::write(&other, OTHER).unwrap();
    let output = dev.shell(&format!(
        "ratelimitctl check api a && ratelimitctl block api b && \
         ratelimitctl policy apply --yes {}",
        other.display()
    ));
    assert!(output.status.success(), "{output:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_envoy_rule_keeps_its_policy_and_a_misspelt_one_is_reported() {
    let file = |policy| {
        format!(
            "{OTHER}{PRO}[[envoy]]\ndomain = 'edge'\n[[envoy.rule]]\n\
             match = [{{ key = 'remote-address' }}]\npolicy = '{policy}'\n\
             [[envoy]]\ndomain = 'open'\n"
        )
    };
    let settings = "[http]\nlisten = '127.0.0.1:0'\n";
    let cluster = Cluster::start_with(1, 1, &file("other"), settings).await;
    for domain in ["open", "edge"] {
        let entries = [json!({"key": "remote_address", "value": "192.0.2.1"})];
        let body = json!({"domain": domain, "descriptors": [{"entries": entries}]}).to_string();
        for _ in 0..10 {
            let headers = ["Content-Type: application/json"];
            let reply = http::send(cluster.http(0), "POST /json", &headers, &body);
            assert_eq!(reply.status, 200, "{reply:?}");
        }
    }
    let is_reported = || cluster.ctl(0, &["status"]).1.contains("(10 for `edge` in");
    eventually("the domain is reported", is_reported);

    succeeded(cluster.ctl(0, &["block", "other", "192.0.2.1"]));
    let advice = refused(apply(&cluster, &file("api"), &[]), "instead of `other`");
    let export = "ratelimitctl override export";
    follow(&cluster, &advice, export, &[("NEW", "api")]);
    succeeded(apply(&cluster, &file("api"), &["--force"]));
    assert_eq!(cluster.ctl(0, &["check", "api", "192.0.2.1"]).0, Some(1));
}
