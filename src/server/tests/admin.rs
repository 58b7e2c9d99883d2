//! Admin connections: a hello, then one request per stream.

use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::policy::{Durability, OnFailure};
use ratelimit_core::protocol::admin::{AdminRequest, AdminResponse, PolicySummary};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::frame::{FrameBuffer, MAX_ADMIN_RESPONSE_BYTES};
use ratelimit_core::protocol::hello::ALPN_ADMIN;
use ratelimit_core::types::Role;
use ratelimit_transport::CloseCode;
use ratelimit_transport::endpoint::client_endpoint;

use super::{TestClient, TestNode};
use crate::ServerLimits;

async fn send_admin_request(first: &TestClient, request: &AdminRequest<'static>) -> AdminResponse {
    let mut client = TestClient::open(first.connection.clone()).await;
    client.buffer = FrameBuffer::with_max(MAX_ADMIN_RESPONSE_BYTES);
    client.send_frames(&[request]).await;
    client.read_frame().await.unwrap()
}

async fn admin(node: &TestNode) -> TestClient {
    let config = node.config(Role::Admin, ALPN_ADMIN);
    TestClient::handshake(node.try_connect(config).await.unwrap()).await
}

fn policy_summary(name: String) -> PolicySummary {
    PolicySummary {
        name,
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
    }
}

#[tokio::test]
async fn admin_is_served_while_checks_are_rejected() {
    let node = TestNode::start(ServerLimits {
        max_total_in_flight: 0,
        ..ServerLimits::default()
    });
    let status = send_admin_request(&admin(&node).await, &AdminRequest::NodeStatus).await;
    assert!(matches!(status, AdminResponse::NodeStatus(_)));
}

#[tokio::test]
async fn an_unknown_field_of_an_admin_request_is_ignored() {
    let node = TestNode::start(ServerLimits::default());
    let first = admin(&node).await;
    let mut client = TestClient::open(first.connection.clone()).await;
    client
        .send_frames(&[(AdminRequest::NodeStatus, "unknown")])
        .await;
    let response: AdminResponse = client.read_frame().await.unwrap();
    assert!(
        matches!(response, AdminResponse::NodeStatus(_)),
        "{response:?}"
    );
}

#[tokio::test]
async fn response_size_is_limited() {
    let node = TestNode::start(ServerLimits::default());
    let first = admin(&node).await;
    let many: Vec<_> = (0..1024)
        .map(|n| policy_summary(format!("{n:060}")))
        .collect();
    node.backend.policies.lock().clone_from(&many);
    let response = send_admin_request(&first, &AdminRequest::Policies).await;
    assert_eq!(response, AdminResponse::Policies(many));

    let name = "x".repeat(MAX_ADMIN_RESPONSE_BYTES);
    *node.backend.policies.lock() = vec![policy_summary(name)];
    let response = send_admin_request(&first, &AdminRequest::Policies).await;
    let failed = matches!(response, AdminResponse::Failed(WireError::Malformed { .. }));
    assert!(failed, "{response:?}");
}

#[tokio::test]
async fn invalid_admin_request_gets_an_error_or_a_reset() {
    let node = TestNode::start(ServerLimits::default());
    let first = admin(&node).await;
    let mut unknown = TestClient::open(first.connection.clone()).await;
    unknown.send.write_all(&[1, 0, 0, 0, 99]).await.unwrap();
    let response: AdminResponse = unknown.read_frame().await.unwrap();
    let malformed = matches!(response, AdminResponse::Failed(WireError::Malformed { .. }));
    assert!(malformed, "{response:?}");

    let mut oversized = TestClient::open(first.connection.clone()).await;
    oversized.send.write_all(&[255; 4]).await.unwrap();
    let end = oversized.read_frame::<AdminResponse>().await;
    assert_eq!(end, Err(Some(CloseCode::BadFrame)));
    let status = send_admin_request(&first, &AdminRequest::NodeStatus).await;
    assert!(matches!(status, AdminResponse::NodeStatus(_)));
}

#[tokio::test]
async fn an_admin_that_does_not_acknowledge_a_response_is_no_slow_reader() {
    let node = TestNode::start(ServerLimits {
        slow_reader_timeout: Duration::from_millis(10),
        ..ServerLimits::default()
    });
    let backend = Arc::clone(&node.backend);
    backend.status_permits.forget_permits(usize::MAX);
    let address = node.address;
    let config = node.config(Role::Admin, ALPN_ADMIN);

    let session = async move {
        let endpoint = client_endpoint(address).unwrap();
        let connecting = endpoint.connect_with(config, address, "localhost").unwrap();
        let admin = TestClient::handshake(connecting.await.unwrap()).await;
        let mut stream = TestClient::open(admin.connection.clone()).await;
        stream.send_frames(&[AdminRequest::NodeStatus]).await;
        // A round trip, so that the request has been sent.
        send_admin_request(&admin, &AdminRequest::Policies).await;

        // The response arrives while the client's runtime is blocked.
        backend.status_permits.add_permits(1);
        std::thread::sleep(Duration::from_millis(200));

        send_admin_request(&admin, &AdminRequest::Policies).await;
        admin.connection.close_reason()
    };
    let close_reason = tokio::task::spawn_blocking(|| {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_all().build().unwrap().block_on(session)
    });
    assert_eq!(close_reason.await.unwrap(), None);
}
