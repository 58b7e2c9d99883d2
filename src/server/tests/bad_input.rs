//! Invalid input gets a typed error or close code, and does not affect other clients.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use ratelimit_core::protocol::client::{Response, ResponseBody};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::hello::{ALPN_ADMIN, ALPN_CLIENT, Hello, HelloResponse, VERSIONS};
use ratelimit_core::types::Role;
use ratelimit_transport::CloseCode;

use super::{TestClient, TestNode, check, hello};
use crate::ServerLimits;

async fn is_served(client: &mut TestClient) -> bool {
    client.send_frames(&[check(77, &["free"])]).await;
    let response: Result<Response, _> = client.read_frame().await;
    response.is_ok_and(|response| response.id == 77)
}

#[tokio::test]
async fn undecodable_request_gets_an_error_with_its_id() {
    let node = TestNode::start(ServerLimits::default());
    let mut client = node.client().await;
    // Id 9, followed by: nothing, only a deadline, an unknown request, a truncated check.
    let cases: &[&[u8]] = &[&[9], &[9, 50], &[9, 50, 99], &[9, 50, 0, 1, 0]];
    for body in cases {
        let mut frame = u32::try_from(body.len()).unwrap().to_le_bytes().to_vec();
        frame.extend_from_slice(body);
        client.send.write_all(&frame).await.unwrap();
        let response = client.response().await;
        assert_eq!(response.id, 9);
        let malformed = matches!(
            response.body,
            ResponseBody::Failed(WireError::Malformed { .. })
        );
        assert!(malformed, "{body:?}: {response:?}");
    }
    assert!(is_served(&mut client).await);
}

#[tokio::test]
async fn invalid_frame_resets_only_its_stream() {
    let node = TestNode::start(ServerLimits::default());
    let mut other = node.client().await;
    let cases: &[(&str, &[u8])] = &[
        ("an empty frame", &[0, 0, 0, 0]),
        ("a length above the maximum", &[1, 0, 1, 0]),
        ("an unterminated id", &[3, 0, 0, 0, 0xff, 0xff, 0xff]),
    ];
    for (case, bytes) in cases {
        let mut first = node.client().await;
        let mut bad = TestClient::open(first.connection.clone()).await;
        bad.send.write_all(bytes).await.unwrap();
        let end = bad.read_frame::<Response>().await;
        assert_eq!(end, Err(Some(CloseCode::BadFrame)), "{case}");
        assert!(is_served(&mut first).await);
    }
    let mut truncated = TestClient::open(other.connection.clone()).await;
    truncated.send.write_all(&[5, 0, 0, 0, 1]).await.unwrap();
    truncated.send.finish().unwrap();
    assert_eq!(
        truncated.read_frame::<Response>().await,
        Err(Some(CloseCode::BadFrame))
    );
    assert!(is_served(&mut other).await);
}

#[tokio::test]
async fn random_bytes_do_not_affect_other_connections() {
    let node = TestNode::start(ServerLimits {
        hello_timeout: Duration::from_millis(200),
        ..ServerLimits::default()
    });
    let mut other = node.client().await;
    let mut random = StdRng::seed_from_u64(1);
    for round in 0..60 {
        let connected = node.client().await;
        let mut bad = if round % 2 == 0 {
            TestClient::open(connected.connection).await
        } else {
            let config = node.config(Role::Client, ALPN_CLIENT);
            TestClient::open(node.try_connect(config).await.unwrap()).await
        };
        let mut bytes = vec![0; random.random_range(1..3000)];
        random.fill_bytes(&mut bytes);
        if round % 3 == 0 {
            // Prefix a plausible length, so that the body is decoded.
            bytes.splice(..0, u32::try_from(bytes.len() / 2).unwrap().to_le_bytes());
        }
        // The node may reset the stream before the write completes.
        drop(bad.send.write_all(&bytes).await);
        assert!(is_served(&mut other).await, "round {round}");
    }
}

#[tokio::test]
async fn incomplete_frame_times_out_and_resets_only_its_stream() {
    let node = TestNode::start(ServerLimits {
        slow_frame_timeout: Duration::from_millis(50),
        ..ServerLimits::default()
    });
    let mut first = node.client().await;
    let mut slow = TestClient::open(first.connection.clone()).await;
    slow.send.write_all(&[200, 0, 0, 0]).await.unwrap();
    // Trickling bytes does not extend the timeout.
    let trickling = async {
        while slow.send.write_all(&[1]).await.is_ok() {
            assert!(is_served(&mut first).await);
        }
    };
    trickling.await;
    let mut idle = TestClient::open(first.connection.clone()).await;
    idle.send.write_all(&[200]).await.unwrap();
    assert_eq!(
        idle.read_frame::<Response>().await,
        Err(Some(CloseCode::SlowFrame))
    );
    assert!(is_served(&mut first).await);
}

#[tokio::test]
async fn missing_or_invalid_hello_closes_the_connection_with_a_reason() {
    let node = TestNode::start(ServerLimits {
        hello_timeout: Duration::from_millis(50),
        ..ServerLimits::default()
    });
    let connect = || node.try_connect(node.config(Role::Client, ALPN_CLIENT));

    let silent = connect().await.unwrap();
    let silent = TestClient::open(silent).await;
    assert_eq!(silent.closed().await, CloseCode::NoHello);

    let mut half = TestClient::open(connect().await.unwrap()).await;
    half.send.write_all(&[20, 0, 0, 0, 1]).await.unwrap();
    assert_eq!(half.closed().await, CloseCode::NoHello);

    let mut other = TestClient::open(connect().await.unwrap()).await;
    other.send_frames(&["not a hello"]).await;
    let response: HelloResponse = other.read_frame().await.unwrap();
    assert!(
        matches!(response, Err(WireError::Malformed { .. })),
        "{response:?}"
    );
    assert_eq!(other.closed().await, CloseCode::NoHello);

    let mut newer = TestClient::open(connect().await.unwrap()).await;
    let versions = Hello {
        oldest: VERSIONS.1 + 1,
        newest: VERSIONS.1 + 8,
        ..hello()
    };
    newer.send_frames(&[versions]).await;
    let response: HelloResponse = newer.read_frame().await.unwrap();
    let (oldest, newest) = VERSIONS;
    let expected = WireError::VersionMismatch { oldest, newest };
    assert_eq!(response, Err(expected));
    assert_eq!(newer.closed().await, CloseCode::VersionMismatch);
    assert!(node.backend.batches.lock().is_empty());
}

#[tokio::test]
async fn unauthorized_role_is_refused() {
    let node = TestNode::start(ServerLimits::default());
    let config = node.config(Role::Client, ALPN_ADMIN);
    let connection = node.try_connect(config).await.unwrap();
    let client = TestClient::open(connection).await;
    assert_eq!(client.closed().await, CloseCode::RoleRefused);
}
