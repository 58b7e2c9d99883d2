//! What the health verdict says about certificates, tokens and revocation lists.

use std::fs;
use std::time::Duration;

use distributed_rate_limiter::Role;
use distributed_rate_limiter::admin::RingStatus;
use ratelimit_presentation::overview::{ClusterSnapshot, Health, NodeReply, NodeReport};
use ratelimit_transport::atomic_file::IfExists;
use ratelimit_transport::certs::CertificateAuthority;
use ratelimit_transport::tls::load_allow_expired;

use super::eventually_async;
use crate::revocation::revoke_and_copy;
use crate::support::Cluster;
use crate::support::http::get;

const POLICIES: &str = "[policy.api]\nlimit = \"1000/s\"\n";

/// Starts two nodes. Which slots they own does not matter, so it does not wait for those to move.
async fn two_nodes() -> Cluster {
    let mut cluster = Cluster::start(1, POLICIES).await;
    cluster.add();
    let are_joined = |views: &[RingStatus]| views.iter().all(|view| view.nodes.len() == 2);
    cluster.wait_until("joined", are_joined).await;
    cluster
}

/// Sends SIGHUP, waits until the node has read all its files, and returns what it has logged about
/// its certificate.
fn reload(cluster: &Cluster, index: usize) -> String {
    let node = cluster.node(index);
    let log_len = node.log().len();
    node.signal("HUP");
    let wait_for = |words| node.log().wait_for_after(log_len, words).unwrap();
    wait_for("reloaded the bearer tokens");
    wait_for("the node certificate")
}

/// Gives a running node a new certificate.
fn renew(cluster: &Cluster, index: usize, mut lifetime: Duration) {
    let dir = cluster.certs_of(index);
    let old = load_allow_expired(&dir, Role::Node).unwrap();
    let name = old.name().unwrap();
    let hosts = [cluster.address(index).ip().to_string()];
    // On a busy machine, the certificate can expire before the node has loaded it.
    loop {
        let ca = CertificateAuthority::load(&dir)
            .unwrap()
            .with_lifetime(lifetime);
        let issued = ca.issue(Role::Node, &name, &hosts).unwrap();
        issued.save(&dir, IfExists::Replace).unwrap();
        if !reload(cluster, index).contains("has expired") {
            return;
        }
        lifetime *= 2;
    }
}

/// Waits until the console of a node blames `cause`, and asserts that its advice is safe.
async fn assert_blames(cluster: &Cluster, index: usize, cause: &str) {
    let mut action = String::new();
    eventually_async(cause, || {
        let view = get(cluster.http(index), "/v1/cluster", &[]).json();
        action = view["health"]["action"].to_string();
        view["health"]["summary"].to_string().contains(cause)
    })
    .await;
    assert!(action.contains("Do not restart any node"), "{action}");
    assert!(action.contains("SIGHUP"), "{action}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn expired_certificates_are_named_as_the_cause_and_the_advice_works() {
    let cluster = two_nodes().await;
    for index in 0..2 {
        renew(&cluster, index, Duration::from_secs(1));
    }
    for index in 0..2 {
        let status = || cluster.ctl(index, &["status"]).1;
        eventually_async("the certificate has expired", || {
            status().contains("must not be restarted")
        })
        .await;
    }
    let first = cluster.address(0);
    let second = cluster.address(1);
    assert_blames(&cluster, 0, &format!("{first}, {second} have expired")).await;

    let year = Duration::from_hours(365 * 24);
    renew(&cluster, 0, year);
    let cause = format!("node certificate of {second} has expired");
    assert_blames(&cluster, 1, &cause).await;
    let status = || cluster.ctl(0, &["status"]).1;
    eventually_async(&cause, || status().contains(&cause)).await;

    renew(&cluster, 1, year);
    eventually_async("the nodes reach each other", || {
        let view = get(cluster.http(1), "/v1/cluster", &[]).json();
        view["nodes"][0]["reachable"] == true && !view["health"].to_string().contains("expire")
    })
    .await;
}

/// The sample on which the alert `RatelimitTokensDiverged` is based.
fn tokens_hash(cluster: &Cluster, index: usize) -> String {
    let page = get(cluster.http(index), "/metrics", &[]).body;
    let mut samples = page.lines();
    let sample = samples.find(|line| line.starts_with("ratelimit_tokens_hash "));
    sample.expect("the metric exists").to_owned()
}

/// The causes in the verdict, as it will be if nothing changes for five minutes.
async fn causes_in_five_minutes(cluster: &Cluster) -> String {
    let mut replies = Vec::new();
    for index in cluster.running() {
        let admin = cluster.admin(index).await;
        let mut status = admin.status().await.unwrap();
        let credentials = &mut status.credentials;
        for setting in [&mut credentials.tokens, &mut credentials.revocations] {
            setting.as_mut().unwrap().age_ms += 5 * 60_000;
        }
        let report = NodeReport {
            ring: admin.ring().await.unwrap(),
            status: Some(status),
            ..NodeReport::default()
        };
        replies.push(NodeReply {
            node: report.node(),
            address: cluster.address(index).to_string(),
            result: Ok(report),
        });
    }
    let findings = Health::new(&ClusterSnapshot::new(&replies)).findings;
    findings.into_iter().map(|finding| finding.cause).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn nodes_that_let_in_different_callers_are_reported_also_after_a_restart() {
    const TOKENS: &str = "different access tokens";
    const LISTS: &str = "different revocation lists";
    let mut cluster = two_nodes().await;
    let file = cluster.policies().with_file_name("node.toml");
    let settings = fs::read_to_string(&file).unwrap();
    let write_token = |secret: &str, fields: &str| {
        fs::write(file.with_file_name("app.token"), secret.repeat(32)).unwrap();
        let entry = format!("[[http.tokens]]\nfile = 'app.token'\n{fields}");
        fs::write(&file, format!("{settings}\n{entry}")).unwrap();
    };

    // The second node has no token and no list.
    let ca = file.with_file_name("certs");
    revoke_and_copy(&ca.join("client.pem"), &ca, &cluster.certs_of(0));
    write_token("a", "role = 'client'");
    reload(&cluster, 0);
    let after_reload = causes_in_five_minutes(&cluster).await;
    cluster.kill(0);
    cluster.restart(0);
    let after_restart = causes_in_five_minutes(&cluster).await;
    for causes in [after_reload, after_restart] {
        assert!(causes.contains(TOKENS), "{causes}");
        assert!(causes.contains(LISTS), "{causes}");
    }

    revoke_and_copy(&ca.join("client.pem"), &ca, &cluster.certs_of(1));
    for (secret, fields, differs) in [
        ("b", "role = 'client'", true),
        ("a", "role = 'admin'", true),
        ("a", "role = 'client'\npolicies = ['api']", true),
        ("a", "role = 'client'\nname = 'another'", false),
    ] {
        write_token(secret, fields);
        reload(&cluster, 1);
        let causes = causes_in_five_minutes(&cluster).await;
        assert_eq!(causes.contains(TOKENS), differs, "{fields}: {causes}");
        assert!(!causes.contains(LISTS), "{causes}");
        eventually_async("the metrics agree with `status`", || {
            differs == (tokens_hash(&cluster, 0) != tokens_hash(&cluster, 1))
        })
        .await;
    }

    let admin = cluster.admin(0).await;
    let tokens = async || admin.status().await.unwrap().credentials.tokens.unwrap();
    let before = tokens().await;
    reload(&cluster, 0);
    assert!(
        tokens().await.age_ms >= before.age_ms,
        "nothing has changed"
    );
    for path in ["/v1/cluster", "/metrics", "/readyz"] {
        let page = get(cluster.http(0), path, &[]).body;
        assert!(!page.contains(&before.digest), "{path}");
    }
}
