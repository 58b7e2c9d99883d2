//! Which policies are active after an admin applies some, the file changes, or a node joins.

use std::net::SocketAddr;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use ratelimit_client::Client;
use ratelimit_client::admin::Admin;
use ratelimit_core::policy::{Limit, Limits, Policy, PolicySet};
use ratelimit_core::types::{Role, Source};
use ratelimit_engine::clock;
use ratelimit_server::node::{Node, NodeOptions};
use ratelimit_transport::certs::CertificateAuthority;
use tokio::sync::oneshot;

use crate::catalog::MAX_POLICY_TEXT_BYTES;
use crate::peer::tests::credentials;

fn policies(limit: &str) -> PolicySet {
    let mut set = PolicySet::default();
    let policy = Policy::new(limit.parse::<Limit>().unwrap());
    set.policies.insert("api".to_owned(), policy);
    set
}

/// Policies that are too large to send to other nodes.
fn oversized_policies() -> PolicySet {
    let mut set = policies("5/hour");
    let policy = set.policies.get_mut("api").unwrap();
    let limits: Limits = "9/hour".parse::<Limit>().unwrap().into();
    for n in 0..=MAX_POLICY_TEXT_BYTES / 250 {
        policy.exact.insert(format!("{n:0250}"), limits.clone());
    }
    set
}

/// Starts a node with this policy file and these seeds, and connects an admin to it.
async fn start(
    authority: &CertificateAuthority,
    file: &PolicySet,
    join: &[SocketAddr],
) -> (Node, Admin) {
    let name = format!("node-{}", join.len());
    let certificate = authority.issue(Role::Node, &name, &["127.0.0.1".to_owned()]);
    let certificate = authority.credentials(&certificate.unwrap()).unwrap();
    let mut options = NodeOptions::new(certificate);
    options.workers = 1;
    options.follow_policies = true;
    options.cluster.join = join.iter().map(SocketAddr::to_string).collect();
    let node = Node::start(&options, file).unwrap();
    let admin = Client::builder()
        .endpoints([node.address()])
        .tls(credentials(authority, Role::Admin, "operator"))
        .timeout(Duration::from_secs(60));
    let admin = admin.connect_admin().await.unwrap();
    (node, admin)
}

/// Stops the nodes on a thread that may block.
async fn stop_nodes(nodes: Vec<Node>) {
    tokio::task::spawn_blocking(move || drop(nodes))
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reloading_an_unchanged_file_does_not_undo_applied_policies() {
    let authority = CertificateAuthority::create("test").unwrap();
    let file = policies("5/hour");
    let (node, admin) = start(&authority, &file, &[]).await;
    assert!(node.set_policies(&file).unwrap());
    let applied = admin.apply_policies("policy.api.limit = \"7/hour\"").await;
    let applied = applied.unwrap();
    assert!(
        !node.set_policies(&file).unwrap(),
        "the file must not become active"
    );
    assert_eq!(admin.policy_file().await.unwrap(), applied);
    assert!(node.set_policies(&policies("6/hour")).unwrap());
    assert!(admin.policy_file().await.unwrap().version > applied.version);
    stop_nodes(vec![node]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_changed_policy_file_is_announced_to_the_cluster() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (node, admin) = start(&authority, &policies("5/hour"), &[]).await;
    assert!(node.set_policies(&policies("6/hour")).unwrap());
    let active = admin.policy_file().await.unwrap();
    let deadline = clock::mono_now().plus(Duration::from_secs(60));
    while admin.ring().await.unwrap().nodes[0].policy_hash != Some(active.hash) {
        assert!(clock::mono_now() < deadline, "the ring shows the old set");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    stop_nodes(vec![node]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_conditional_replace_does_not_undo_another_admins_change() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (node, admin) = start(&authority, &policies("5/hour"), &[]).await;
    let seen = admin.policy_file().await.unwrap();
    let concurrent = admin.apply_policies("policy.api.limit = \"7/hour\"").await;
    let concurrent = concurrent.unwrap();
    let text = "policy.api.limit = \"9/hour\"";
    let refused = admin.replace_policies(&seen, text).await.unwrap_err();
    assert!(refused.to_string().contains("in the meantime"), "{refused}");
    assert_eq!(admin.policy_file().await.unwrap(), concurrent);
    let replaced = admin.replace_policies(&concurrent, text).await.unwrap();
    assert!(replaced.version > concurrent.version);
    stop_nodes(vec![node]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_policies_can_be_read_and_replaced() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (node, admin) = start(&authority, &oversized_policies(), &[]).await;
    let seen = admin.policy_file().await.unwrap();
    assert!(seen.text.len() > MAX_POLICY_TEXT_BYTES);
    let text = "policy.api.limit = \"7/hour\"";
    let replaced = admin.replace_policies(&seen, text).await.unwrap();
    assert!(replaced.version > seen.version);
    stop_nodes(vec![node]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_node_takes_slots_only_once_it_has_the_clusters_policies() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (bootstrap_node, operator) = start(&authority, &oversized_policies(), &[]).await;
    let seeds = [bootstrap_node.address()];
    let (joined, admin) = start(&authority, &policies("1000/hour"), &seeds).await;
    let target = admin.owner("key").await.unwrap().target;
    assert_eq!(target, None, "it would take slots with its own policies");
    operator
        .apply_policies("policy.api.limit = \"5/hour\"")
        .await
        .unwrap();
    let deadline = clock::mono_now().plus(Duration::from_secs(60));
    while admin.ring().await.unwrap().load.slots == 0 {
        assert!(
            clock::mono_now() < deadline,
            "the new node never took a slot"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let active = admin.policy_file().await.unwrap();
    assert_eq!(active, operator.policy_file().await.unwrap());
    stop_nodes(vec![joined, bootstrap_node]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn all_nodes_and_clients_group_addresses_by_the_clusters_prefix() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (first, operator) = start(&authority, &policies("5/hour"), &[]).await;
    let text = "ipv6_prefix = 56\npolicy.api.limit = \"2/hour\"";
    let active = operator.policy_file().await.unwrap();
    operator.force_policies(&active, text).await.unwrap();
    let (second, admin) = start(&authority, &policies("5/hour"), &[first.address()]).await;
    let deadline = clock::mono_now().plus(Duration::from_secs(60));
    while admin.ring().await.unwrap().load.slots < 1000 {
        assert!(clock::mono_now() < deadline, "the new node took no slots");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let client = Client::builder()
        .endpoints([second.address()])
        .tls(credentials(&authority, Role::Client, "someone"))
        .denial_cache_size(100)
        .timeout(Duration::from_secs(60));
    let client = client.connect().await.unwrap();
    for network in 0..16 {
        let key = |subnet: u32| format!("2001:db8:{network}:{subnet:x}::1");
        let mut allowed = Vec::new();
        for subnet in 0..3 {
            allowed.push(client.check("api", &key(subnet)).await.unwrap().allowed);
        }
        assert_eq!(allowed, [true, true, false]);
        let slot = operator.owner(&key(0)).await.unwrap().slot;
        assert_eq!(admin.owner(&key(0xff)).await.unwrap().slot, slot);
    }
    // No /64 is used twice, so only the group's denial can be in the client's cache.
    for subnet in 3_u32.. {
        let key = format!("2001:db8:0:{subnet:x}::1");
        if client.check("api", &key).await.unwrap().source == Source::Cached {
            break;
        }
        assert!(subnet < 255, "the denial was never cached for the /56");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    stop_nodes(vec![second, first]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_worker_keeps_serving_while_a_policy_change_waits_for_the_disk() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (node, admin) = start(&authority, &policies("5/hour"), &[]).await;
    let client = Client::builder()
        .endpoints([node.address()])
        .tls(credentials(&authority, Role::Client, "someone"))
        .timeout(Duration::from_secs(60));
    let client = client.connect().await.unwrap();
    let cluster = Arc::clone(node.cluster());
    let (locked_tx, locked) = oneshot::channel();
    let (release, released) = mpsc::sync_channel::<()>(1);
    let stalled_change = tokio::task::spawn_blocking(move || {
        let _guard = cluster.catalog.stall();
        locked_tx.send(()).unwrap();
        released.recv().ok();
    });
    locked.await.unwrap();
    let meanwhile = async {
        // Several rounds, since the first may finish before the node reads the apply request.
        for _ in 0..10 {
            admin.status().await.unwrap();
            let decision = client.peek("api", "key").await.unwrap();
            assert_eq!(decision.limit, 5, "the new policies must not be active yet");
        }
        drop(release);
    };
    let apply = admin.apply_policies("policy.api.limit = \"7/hour\"");
    let (applied, ()) = tokio::join!(apply, meanwhile);
    assert_eq!(admin.policy_file().await.unwrap(), applied.unwrap());
    let decision = client.peek("api", "key").await.unwrap();
    assert_eq!(decision.limit, 7);
    stalled_change.await.unwrap();
    stop_nodes(vec![node]).await;
}
