//! Which policies decide while an operator applies some, changes the file, or has a node join.

use std::net::SocketAddr;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use tokio::sync::oneshot;

use crate::client::{Admin, Client, Error};
use crate::cluster::gossip::policies::versioned::MAX_POLICY_TEXT_BYTES;
use crate::cluster::peer::tests::credentials;
use crate::engine::clock;
use crate::node::{Node, NodeOptions};
use crate::policy::{Limit, Limits, Policy, PolicySet};
use crate::protocol::error::WireError;
use crate::transport::Role;
use crate::transport::certs::CertificateAuthority;
use crate::transport::tls::Credentials;

fn policies(limit: &str) -> PolicySet {
    let mut set = PolicySet::default();
    let policy = Policy::new(limit.parse::<Limit>().unwrap());
    set.policies.insert("api".to_owned(), policy);
    set
}

/// Policies that have more bytes than can be told to other nodes.
fn long_policies() -> PolicySet {
    let mut set = policies("5/hour");
    let policy = set.policies.get_mut("api").unwrap();
    let limits: Limits = "9/hour".parse::<Limit>().unwrap().into();
    for n in 0..=MAX_POLICY_TEXT_BYTES / 250 {
        policy.exact.insert(format!("{n:0250}"), limits.clone());
    }
    set
}

/// A node with this file that joins these others, and its admin.
async fn start(
    authority: &CertificateAuthority,
    file: &PolicySet,
    join: &[SocketAddr],
) -> (Node, Admin) {
    let name = format!("node-{}", join.len());
    let own = authority.issue(Role::Node, &name, &["127.0.0.1".to_owned()]);
    let own = Credentials::issued(authority, &own.unwrap()).unwrap();
    let mut options = NodeOptions::new(own);
    options.workers = 1;
    options.cluster.join = join.iter().map(SocketAddr::to_string).collect();
    let node = Node::start(&options, file).unwrap();
    let admin = Client::builder()
        .seeds([node.address()])
        .tls(credentials(authority, Role::Admin, "operator"))
        .timeout(Duration::from_secs(60));
    let admin = admin.connect_admin().await.unwrap();
    (node, admin)
}

/// Stops nodes at once, where it may block.
async fn end(nodes: Vec<Node>) {
    tokio::task::spawn_blocking(move || drop(nodes))
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_that_is_read_again_unchanged_does_not_undo_what_was_applied() {
    let authority = CertificateAuthority::create("test").unwrap();
    let file = policies("5/hour");
    let (node, admin) = start(&authority, &file, &[]).await;
    assert!(node.set_policies(&file).unwrap());
    let applied = admin.apply_policies("policy.api.limit = \"7/hour\"").await;
    let applied = applied.unwrap();
    assert!(!node.set_policies(&file).unwrap(), "the file does not hold");
    assert_eq!(admin.policy_file().await.unwrap(), applied);
    assert!(node.set_policies(&policies("6/hour")).unwrap());
    assert!(admin.policy_file().await.unwrap().version > applied.version);
    end(vec![node]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cluster_is_told_of_a_set_that_came_with_a_changed_file() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (node, admin) = start(&authority, &policies("5/hour"), &[]).await;
    assert!(node.set_policies(&policies("6/hour")).unwrap());
    let in_force = admin.policy_file().await.unwrap();
    let given_up = clock::mono_now().plus(Duration::from_secs(60));
    while admin.ring().await.unwrap().nodes[0].policies != in_force.hash {
        assert!(clock::mono_now() < given_up, "the ring shows the old set");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    end(vec![node]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_another_admin_applied_meanwhile_is_not_undone() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (node, admin) = start(&authority, &policies("5/hour"), &[]).await;
    let seen = admin.policy_file().await.unwrap();
    let others = admin.apply_policies("policy.api.limit = \"7/hour\"").await;
    let others = others.unwrap();
    let text = "policy.api.limit = \"9/hour\"";
    let refused = admin.replace_policies(&seen, text).await.unwrap_err();
    assert!(refused.to_string().contains("look again"), "{refused}");
    assert_eq!(admin.policy_file().await.unwrap(), others);
    let replaced = admin.replace_policies(&others, text).await.unwrap();
    assert!(replaced.version > others.version);
    end(vec![node]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policies_that_are_too_long_to_spread_can_be_looked_at_and_replaced() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (node, admin) = start(&authority, &long_policies(), &[]).await;
    let seen = admin.policy_file().await.unwrap();
    assert!(seen.text.len() > MAX_POLICY_TEXT_BYTES);
    let text = "policy.api.limit = \"7/hour\"";
    let replaced = admin.replace_policies(&seen, text).await.unwrap();
    assert!(replaced.version > seen.version);
    end(vec![node]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_joins_takes_slots_once_it_has_the_clusters_policies() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (founder, operator) = start(&authority, &long_policies(), &[]).await;
    let seeds = [founder.address()];
    let (joined, admin) = start(&authority, &policies("1000/hour"), &seeds).await;
    let target = admin.owner("key").await.unwrap().target;
    assert_eq!(target, 0, "it would take slots with its own policies");
    let refused = admin.apply_policies("policy.api.limit = \"5/hour\"").await;
    let Error::Refused(WireError::CommandRefused { reason }) = refused.unwrap_err() else {
        panic!("no refusal of a command");
    };
    assert!(reason.contains("has just joined"), "{reason}");
    operator
        .apply_policies("policy.api.limit = \"5/hour\"")
        .await
        .unwrap();
    let given_up = clock::mono_now().plus(Duration::from_secs(60));
    while admin.ring().await.unwrap().load.slots == 0 {
        assert!(clock::mono_now() < given_up, "it never took any");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let in_force = admin.policy_file().await.unwrap();
    assert_eq!(in_force, operator.policy_file().await.unwrap());
    end(vec![joined, founder]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_worker_serves_on_while_a_change_of_the_policies_waits_for_the_disk() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (node, admin) = start(&authority, &policies("5/hour"), &[]).await;
    let client = Client::builder()
        .seeds([node.address()])
        .tls(credentials(&authority, Role::Client, "someone"))
        .timeout(Duration::from_secs(60));
    let client = client.connect().await.unwrap();
    let engine = Arc::clone(node.engine());
    let cluster = Arc::clone(node.cluster());
    let (begins, begun) = oneshot::channel();
    let (write, written) = mpsc::sync_channel::<()>(1);
    let hanging = tokio::task::spawn_blocking(move || {
        cluster.policies(&engine, |_| {
            begins.send(()).unwrap();
            written.recv().ok();
            Vec::new()
        });
    });
    begun.await.unwrap();
    let meanwhile = async {
        // The first may be answered before the node has read what is applied.
        for _ in 0..10 {
            admin.status().await.unwrap();
            let decision = client.peek("api", "key").await.unwrap();
            assert_eq!(decision.limit, 5, "nothing else is in force yet");
        }
        drop(write);
    };
    let apply = admin.apply_policies("policy.api.limit = \"7/hour\"");
    let (applied, ()) = tokio::join!(apply, meanwhile);
    assert_eq!(admin.policy_file().await.unwrap(), applied.unwrap());
    let decision = client.peek("api", "key").await.unwrap();
    assert_eq!(decision.limit, 7);
    hanging.await.unwrap();
    end(vec![node]).await;
}
