//! Whatever a client sends, it gets a typed answer or end, and the others go on being served.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, RngCore, SeedableRng};

use super::{TestClient, TestNode, check, hello};
use crate::protocol::client::{Response, ResponseBody};
use crate::protocol::error::WireError;
use crate::protocol::hello::{ALPN_ADMIN, ALPN_CLIENT, Hello, HelloResponse, VERSIONS};
use crate::server::ServerLimits;
use crate::transport::{CloseCode, Role};

async fn is_served(caller: &mut TestClient) -> bool {
    caller.send_frames(&[check(77, &["free"])]).await;
    let answer: Result<Response, _> = caller.read_frame().await;
    answer.is_ok_and(|answer| answer.id == 77)
}

#[tokio::test]
async fn a_request_that_cannot_be_read_is_answered_by_its_id() {
    let node = TestNode::start(ServerLimits::default());
    let mut caller = node.client().await;
    // Id 9, a deadline, then: nothing, an unknown request, a check that is cut off, one too many.
    let cases: &[&[u8]] = &[
        &[9],
        &[9, 50],
        &[9, 50, 99],
        &[9, 50, 0, 1, 0],
        &[9, 50, 0, 0, 0],
    ];
    for body in cases {
        let mut frame = u32::try_from(body.len()).unwrap().to_le_bytes().to_vec();
        frame.extend_from_slice(body);
        caller.send.write_all(&frame).await.unwrap();
        let answer = caller.response().await;
        assert_eq!(answer.id, 9);
        let malformed = matches!(
            answer.body,
            ResponseBody::Failed(WireError::Malformed { .. })
        );
        assert!(malformed, "{body:?}: {answer:?}");
    }
    assert!(is_served(&mut caller).await);
}

#[tokio::test]
async fn bytes_that_are_no_frame_end_their_stream_alone() {
    let node = TestNode::start(ServerLimits::default());
    let mut other = node.client().await;
    let cases: &[(&str, &[u8])] = &[
        ("an empty frame", &[0, 0, 0, 0]),
        ("a length above the cap", &[1, 0, 1, 0]),
        ("an endless id", &[3, 0, 0, 0, 0xff, 0xff, 0xff]),
    ];
    for (what, bytes) in cases {
        let mut first = node.client().await;
        let mut bad = TestClient::open(first.connection.clone()).await;
        bad.send.write_all(bytes).await.unwrap();
        let end = bad.read_frame::<Response>().await;
        assert_eq!(end, Err(Some(CloseCode::BadFrame)), "{what}");
        assert!(is_served(&mut first).await);
    }
    let mut cut_off = TestClient::open(other.connection.clone()).await;
    cut_off.send.write_all(&[5, 0, 0, 0, 1]).await.unwrap();
    cut_off.send.finish().unwrap();
    assert_eq!(
        cut_off.read_frame::<Response>().await,
        Err(Some(CloseCode::BadFrame))
    );
    assert!(is_served(&mut other).await);
}

#[tokio::test]
async fn random_bytes_never_disturb_other_connections() {
    let node = TestNode::start(ServerLimits {
        hello_timeout: Duration::from_millis(200),
        ..ServerLimits::default()
    });
    let mut other = node.client().await;
    let mut random = StdRng::seed_from_u64(1);
    for round in 0..60 {
        let greeted = node.client().await;
        let mut bad = if round % 2 == 0 {
            TestClient::open(greeted.connection).await
        } else {
            let config = node.config(Role::Client, ALPN_CLIENT);
            TestClient::open(node.try_connect(config).await.unwrap()).await
        };
        let mut bytes = vec![0; random.random_range(1..3000)];
        random.fill_bytes(&mut bytes);
        if round % 3 == 0 {
            // A frame of a plausible length, so that its body is looked at.
            bytes.splice(..0, u32::try_from(bytes.len() / 2).unwrap().to_le_bytes());
        }
        // The node may end the stream before all is written.
        drop(bad.send.write_all(&bytes).await);
        assert!(is_served(&mut other).await, "round {round}");
    }
}

#[tokio::test]
async fn a_frame_whose_end_does_not_come_ends_its_stream_alone() {
    let node = TestNode::start(ServerLimits {
        slow_frame_timeout: Duration::from_millis(50),
        ..ServerLimits::default()
    });
    let mut first = node.client().await;
    let mut slow = TestClient::open(first.connection.clone()).await;
    slow.send.write_all(&[200, 0, 0, 0]).await.unwrap();
    // A byte now and then gives no more time.
    let dripping = async {
        while slow.send.write_all(&[1]).await.is_ok() {
            assert!(is_served(&mut first).await);
        }
    };
    dripping.await;
    let mut idle = TestClient::open(first.connection.clone()).await;
    idle.send.write_all(&[200]).await.unwrap();
    assert_eq!(
        idle.read_frame::<Response>().await,
        Err(Some(CloseCode::SlowFrame))
    );
    assert!(is_served(&mut first).await);
}

#[tokio::test]
async fn who_does_not_say_hello_is_sent_away_with_the_reason() {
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
    let answer: HelloResponse = other.read_frame().await.unwrap();
    assert!(
        matches!(answer, Err(WireError::Malformed { .. })),
        "{answer:?}"
    );
    assert_eq!(other.closed().await, CloseCode::NoHello);

    let mut newer = TestClient::open(connect().await.unwrap()).await;
    let versions = Hello {
        oldest: VERSIONS.1 + 1,
        newest: VERSIONS.1 + 8,
        ..hello()
    };
    newer.send_frames(&[versions]).await;
    let answer: HelloResponse = newer.read_frame().await.unwrap();
    let (oldest, newest) = VERSIONS;
    let expected = WireError::VersionMismatch { oldest, newest };
    assert_eq!(answer, Err(expected));
    assert_eq!(newer.closed().await, CloseCode::VersionMismatch);
    assert!(node.backend.batches.lock().is_empty());
}

#[tokio::test]
async fn a_role_that_may_not_speak_the_protocol_is_sent_away() {
    let node = TestNode::start(ServerLimits::default());
    for role in [Role::Client, Role::Node] {
        let config = node.config(role, ALPN_ADMIN);
        let connection = node.try_connect(config).await.unwrap();
        let caller = TestClient::open(connection).await;
        assert_eq!(caller.closed().await, CloseCode::RoleRefused, "{role}");
    }
}
