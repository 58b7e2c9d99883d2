//! Requests and responses of the admin client.

use ratelimit_core::policy::{Durability, OnFailure};
use ratelimit_core::protocol::admin::{AdminRequest, AdminResponse};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::frame;
use ratelimit_core::protocol::frame::MAX_ADMIN_RESPONSE_BYTES;
use ratelimit_core::types::Role;

use super::fake_node::{FakeNode, credentials};
use crate::Error;
use crate::admin::{ActivePolicies, KeyOwner, NodeCommand, NodeStatus, PolicySummary, RingStatus};

/// Responds to the requests about the cluster and its policies.
fn cluster_response(request: &AdminRequest<'_>) -> AdminResponse {
    match request {
        AdminRequest::RingStatus => AdminResponse::RingStatus(Box::new(RingStatus {
            node: 3,
            ..RingStatus::default()
        })),
        AdminRequest::KeyOwner(key) => AdminResponse::KeyOwner(KeyOwner {
            slot: if *key == "user" { 11 } else { 0 },
            ..KeyOwner::default()
        }),
        AdminRequest::Node(command) => {
            assert_eq!(*command, NodeCommand::Remove { node: 4 });
            AdminResponse::Done
        }
        AdminRequest::ActivePolicies => AdminResponse::ActivePolicies(ActivePolicies {
            version: 1,
            ..ActivePolicies::default()
        }),
        AdminRequest::ApplyPolicies { text, .. } => {
            let active = ActivePolicies {
                version: 2,
                text: (*text).to_owned(),
                ..ActivePolicies::default()
            };
            AdminResponse::Applied {
                active,
                replaced: 1,
            }
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn each_admin_request_uses_its_own_stream() {
    let node = FakeNode::start();
    let admin = node.client().tls(credentials(&node.authority, Role::Admin));
    let (admin, stream) = tokio::join!(admin.connect_admin(), node.accept_client());
    let admin = admin.unwrap();
    let summaries: Vec<PolicySummary> = (0..5000)
        .map(|n| PolicySummary {
            name: format!("policy-{n}"),
            limits: vec!["100/min".to_owned()],
            shadow_limits: Vec::new(),
            on_failure: OnFailure::Deny,
            durability: Durability::Process,
            shadow: false,
            overrides: 0,
            tiers: Vec::new(),
            timezone: "UTC".to_owned(),
            block_for_ms: None,
            max_pause_ms: None,
            max_ttl_ms: None,
            store_keys: false,
            max_keys: None,
            secret_keys: false,
            tolerance: None,
        })
        .collect();
    let expected = summaries.clone();
    let calls = async {
        let policies = admin.policies().await.unwrap();
        assert_eq!(policies, expected);
        let status = admin.status().await.unwrap();
        assert_eq!(status.checks, 7);
        let error = admin.hot_keys(None).await.unwrap_err();
        let expected = Error::Refused(WireError::StorageFailed);
        assert_eq!(error.to_string(), expected.to_string());
        let error = admin.inspect("api", "user").await.unwrap_err();
        assert!(matches!(error, Error::UnexpectedResponse), "{error:?}");
        assert_eq!(admin.ring().await.unwrap().node, 3);
        assert_eq!(admin.owner("user").await.unwrap().slot, 11);
        let error = admin.owner("").await.unwrap_err();
        assert!(matches!(error, Error::InvalidKey(_)), "{error:?}");
        admin
            .node_command(NodeCommand::Remove { node: 4 })
            .await
            .unwrap();
        assert_eq!(admin.policy_file().await.unwrap().version, 1);
        let long = "# limits\n".repeat(20_000);
        let applied = admin.apply_policies(&long).await.unwrap();
        assert_eq!((applied.version, applied.text), (2, long));
        let replaced = admin
            .replace_policies(&ActivePolicies::default(), "a")
            .await;
        assert_eq!(replaced.unwrap().text, "a");
    };
    let script = async {
        for _ in 0..10 {
            let (mut send, mut recv) = stream.connection.accept_bi().await.unwrap();
            let request = recv.read_to_end(1 << 20).await.unwrap();
            let response = match frame::decode_extensible(&request[4..]).unwrap() {
                AdminRequest::Policies => AdminResponse::Policies(summaries.clone()),
                AdminRequest::NodeStatus => AdminResponse::NodeStatus(Box::new(NodeStatus {
                    checks: 7,
                    ..NodeStatus::default()
                })),
                AdminRequest::HotKeys { .. } => AdminResponse::Failed(WireError::StorageFailed),
                AdminRequest::Inspect(_) => AdminResponse::Done,
                other => cluster_response(&other),
            };
            let mut bytes = Vec::new();
            let with_unknown_field = (response, "unknown");
            frame::encode_within(MAX_ADMIN_RESPONSE_BYTES, &with_unknown_field, &mut bytes)
                .unwrap();
            send.write_all(&bytes).await.unwrap();
            send.finish().unwrap();
        }
    };
    tokio::join!(calls, script);
}

#[tokio::test]
async fn an_admin_request_fails_after_the_connection_is_lost() {
    let node = FakeNode::start();
    let (admin, stream) = tokio::join!(node.client().connect_admin(), node.accept_client());
    let admin = admin.unwrap();
    stream.close();
    let error = admin.status().await.unwrap_err();
    assert!(matches!(error, Error::ConnectionLost), "{error:?}");
}
