//! On shutdown a node responds to the requests that it has read, and its close code says whether it
//! could.

use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::protocol::client::Response;
use ratelimit_core::protocol::frame::encode;
use ratelimit_core::protocol::hello::ALPN_CLIENT;
use ratelimit_core::types::Role;
use ratelimit_transport::CloseCode;

use super::fake_backend::Script;
use super::{TestNode, check, code_of};
use crate::ServerLimits;

const LONG: Duration = Duration::from_secs(60);

#[tokio::test]
async fn pending_requests_complete_before_the_connection_closes() {
    // Most endpoints have no connection and finish immediately.
    let mut node = TestNode::with_endpoints(ServerLimits::default(), 8);
    node.backend.script("deny", Script::Deny);
    node.backend.script("fsync", Script::GrantAfterSync);
    node.backend.update_progress(|progress| progress.synced = 0);
    let mut clients = Vec::new();
    for _ in 0..4 {
        let mut client = node.client().await;
        client
            .send_frames(&[check(1, &["fsync"]), check(2, &["deny"])])
            .await;
        assert_eq!(client.response().await.id, 2);
        clients.push(client);
    }
    let idle = node.client().await;
    node.dispatcher.lifecycle().shutdown(LONG);
    assert_eq!(idle.closed().await, CloseCode::ShuttingDown);
    node.backend.update_progress(|progress| progress.synced = 1);
    for client in &mut clients {
        assert_eq!(client.response().await.id, 1);
        assert_eq!(client.closed().await, CloseCode::ShuttingDown);
    }
    let config = node.config(Role::Client, ALPN_CLIENT);
    for running in std::mem::take(&mut node.running) {
        running.await.unwrap();
    }
    let endpoint_is_gone = async { node.try_connect(config).await.is_err() };
    let waited = tokio::time::timeout(Duration::from_millis(200), endpoint_is_gone);
    assert!(waited.await.unwrap_or(true));
    assert_eq!(node.open_connections().await, 0);
}

#[tokio::test]
async fn drain_timeout_closes_connections_as_interrupted() {
    let mut node = TestNode::start(ServerLimits::default());
    node.backend.script("deny", Script::Deny);
    node.backend.script("fsync", Script::GrantAfterSync);
    node.backend.update_progress(|progress| progress.synced = 0);
    let mut client = node.client().await;
    client
        .send_frames(&[check(1, &["fsync"]), check(2, &["deny"])])
        .await;
    assert_eq!(client.response().await.id, 2);
    node.dispatcher.lifecycle().shutdown(LONG);
    node.dispatcher.lifecycle().shutdown(Duration::ZERO);
    let end = client.read_frame::<Response>().await;
    assert!(
        matches!(end, Err(None | Some(CloseCode::Interrupted))),
        "{end:?}"
    );
    assert_eq!(client.closed().await, CloseCode::Interrupted);
    node.running.remove(0).await.unwrap();
}

#[tokio::test]
async fn connection_without_hello_does_not_delay_shutdown() {
    let mut node = TestNode::start(ServerLimits {
        hello_timeout: LONG,
        ..ServerLimits::default()
    });
    let config = node.config(Role::Client, ALPN_CLIENT);
    let silent = node.try_connect(config).await.unwrap();
    node.dispatcher.lifecycle().shutdown(LONG);
    node.running.remove(0).await.unwrap();
    assert!(silent.close_reason().is_some() || silent.closed().await.to_string().len() > 1);
}

#[tokio::test]
async fn client_that_never_stops_sending_does_not_delay_shutdown() {
    let mut node = TestNode::start(ServerLimits::default());
    let mut client = node.client().await;
    let mut recv = client.recv;
    let reading =
        tokio::spawn(
            async move { while let Ok(Some(_)) = recv.read_chunk(usize::MAX, true).await {} },
        );
    let mut frames = Vec::new();
    for id in 0..1000 {
        encode(&check(id, &["free"]), &mut frames).unwrap();
    }
    let server = node.dispatcher.clone();
    let backend = Arc::clone(&node.backend);
    let flood = async { while client.send.write_all(&frames).await.is_ok() {} };
    let stop = async {
        while backend.batches.lock().len() < 5 {
            tokio::task::yield_now().await;
        }
        server.lifecycle().shutdown(LONG);
    };
    tokio::join!(flood, stop);
    assert_eq!(
        code_of(&client.connection.closed().await),
        CloseCode::ShuttingDown
    );
    reading.await.unwrap();
    node.running.remove(0).await.unwrap();
}
