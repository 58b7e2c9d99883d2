//! Admin connections: a hello, then one request a stream.

use super::{TestClient, TestNode};
use crate::protocol::admin::{AdminRequest, AdminResponse, PolicySummary};
use crate::protocol::error::WireError;
use crate::protocol::frame::{FrameBuffer, MAX_ADMIN_RESPONSE_BYTES};
use crate::protocol::hello::ALPN_ADMIN;
use crate::server::ServerLimits;
use crate::transport::{CloseCode, Role};

async fn ask_admin(first: &TestClient, request: &AdminRequest<'static>) -> AdminResponse {
    let mut caller = TestClient::open(first.connection.clone()).await;
    caller.buffer = FrameBuffer::with_max(MAX_ADMIN_RESPONSE_BYTES);
    caller.send_frames(&[request]).await;
    caller.read_frame().await.unwrap()
}

async fn admin(node: &TestNode) -> TestClient {
    let config = node.config(Role::Admin, ALPN_ADMIN);
    TestClient::handshake(node.try_connect(config).await.unwrap()).await
}

fn line(name: String) -> PolicySummary {
    PolicySummary {
        name,
        limits: vec!["100/min".to_owned()],
        on_failure: "deny".to_owned(),
        durability: "process".to_owned(),
        shadow: false,
        overrides: 0,
        inline: false,
    }
}

#[tokio::test]
async fn an_admin_is_answered_while_checks_are_turned_away() {
    let node = TestNode::start(ServerLimits {
        max_total_in_flight: 0,
        ..ServerLimits::default()
    });
    let status = ask_admin(&admin(&node).await, &AdminRequest::NodeStatus).await;
    assert!(matches!(status, AdminResponse::NodeStatus(_)));
}

#[tokio::test]
async fn answers_may_be_long_but_not_endless() {
    let node = TestNode::start(ServerLimits::default());
    let first = admin(&node).await;
    let many: Vec<_> = (0..1024).map(|n| line(format!("{n:060}"))).collect();
    node.backend.policies.lock().clone_from(&many);
    let answer = ask_admin(&first, &AdminRequest::Policies).await;
    assert_eq!(answer, AdminResponse::Policies(many));

    let name = "x".repeat(MAX_ADMIN_RESPONSE_BYTES);
    *node.backend.policies.lock() = vec![line(name)];
    let answer = ask_admin(&first, &AdminRequest::Policies).await;
    let failed = matches!(answer, AdminResponse::Failed(WireError::Malformed { .. }));
    assert!(failed, "{answer:?}");
}

#[tokio::test]
async fn what_is_no_admin_request_is_answered_or_reset() {
    let node = TestNode::start(ServerLimits::default());
    let first = admin(&node).await;
    let mut unknown = TestClient::open(first.connection.clone()).await;
    unknown.send.write_all(&[1, 0, 0, 0, 99]).await.unwrap();
    let answer: AdminResponse = unknown.read_frame().await.unwrap();
    let malformed = matches!(answer, AdminResponse::Failed(WireError::Malformed { .. }));
    assert!(malformed, "{answer:?}");

    let mut endless = TestClient::open(first.connection.clone()).await;
    endless.send.write_all(&[255; 4]).await.unwrap();
    let end = endless.read_frame::<AdminResponse>().await;
    assert_eq!(end, Err(Some(CloseCode::BadFrame)));
    let status = ask_admin(&first, &AdminRequest::NodeStatus).await;
    assert!(matches!(status, AdminResponse::NodeStatus(_)));
}
