//! A peer violates the replication protocol: its stream is closed, the violation is counted, and no
//! state changes.

use futures_util::future::BoxFuture;
use ratelimit_core::protocol::frame::encode_within;
use ratelimit_core::protocol::replication::{
    MAX_REPLICATION_FRAME_BYTES, OwnerFrame, ReplicaFrame, SlotClock,
};
use ratelimit_core::types::{Position, SlotTime};
use ratelimit_transport::CloseCode;

use super::*;
use crate::peer::Link;

/// A replica that sends the same bytes on every stream, and reports how the owner closes it.
#[derive(Debug)]
pub(super) struct FaultyReplica {
    pub(super) bytes: Vec<u8>,
    pub(super) closed: mpsc::Sender<Option<CloseCode>>,
}

impl LinkHandler for FaultyReplica {
    fn serve(&self, mut link: Link) -> BoxFuture<'_, Option<CloseCode>> {
        Box::pin(async move {
            link.send.write_all(&self.bytes).await.ok();
            let code = code(link.connection.closed().await);
            // The test may have stopped listening.
            self.closed.send(code).await.ok();
            None
        })
    }
}

fn code(error: quinn::ConnectionError) -> Option<CloseCode> {
    match error {
        quinn::ConnectionError::ApplicationClosed(close) => {
            CloseCode::from_number(close.error_code)
        }
        _other => None,
    }
}

/// The next close code, skipping streams that were merely replaced after a reconnect.
pub(super) async fn next_close_code(
    close_codes: &mut mpsc::Receiver<Option<CloseCode>>,
) -> Option<CloseCode> {
    loop {
        let code = close_codes.recv().await.unwrap();
        // A connection that is dropped while it is being dialed closes with `Done`.
        if !matches!(code, Some(CloseCode::Replaced | CloseCode::Done)) {
            return code;
        }
    }
}

pub(super) fn frame(frame: &impl serde::Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_within(MAX_REPLICATION_FRAME_BYTES, frame, &mut bytes).unwrap();
    bytes
}

#[tokio::test]
async fn a_replica_that_violates_the_protocol_is_disconnected_every_time() {
    let authority = CertificateAuthority::create("test").unwrap();
    let owner = TestNode::start(&authority, 1);
    let position = Position {
        epoch: epoch_of(owner.id()),
        index: 1,
    };
    let violations = [
        vec![5, 0, 0, 0, 99, 1, 1, 1, 1],
        vec![255, 255, 255, 255, 0],
        frame(&ReplicaFrame::Applied {
            through: 9,
            rejected: SlotSet::EMPTY,
        }),
        frame(&ReplicaFrame::Synced { through: 9 }),
        // `InSync` for a slot that does not exist.
        frame(&(2_u8, vec![(SLOT_COUNT, position)])),
    ];
    for (n, bytes) in (2..).zip(violations) {
        let (closed, mut close_codes) = mpsc::channel(8);
        let faulty = Arc::new(FaultyReplica { bytes, closed });
        let replica = TestNode::start_with(&authority, open(None, n), Some(faulty));
        let before = owner.rejected_count().await;
        owner.serve(
            Epoch {
                counter: 7 + u64::try_from(n).unwrap(),
                node: owner.id(),
            },
            &[owner.id(), replica.id()],
        );
        owner.connect_to(&[&replica]).await;
        replica.connect_to(&[&owner]).await;
        for _ in 0..2 {
            assert_eq!(
                next_close_code(&mut close_codes).await,
                Some(CloseCode::BadFrame)
            );
        }
        assert!(owner.rejected_count().await >= before + 2);
        replica.stop().await;
    }
    owner.stop().await;
}

/// Sends `bytes` on the link, and returns the code with which the replica closes it.
async fn send_and_await_close(link: &mut Link, bytes: &[u8]) -> Option<CloseCode> {
    link.send.write_all(bytes).await.unwrap();
    code(link.connection.closed().await)
}

pub(super) fn commit(number: u64, groups: &[u8]) -> Vec<u8> {
    frame(&OwnerFrame::Commit {
        number,
        is_last: true,
        groups,
    })
}

/// An empty group for slot 5, at index 1 of the sender's epoch 7.
pub(super) const GROUP: [u8; 9] = [5, 0, 7, 1, 0, 0, 0, 0, 0];

#[tokio::test]
async fn an_owner_that_violates_the_protocol_is_disconnected_and_changes_nothing() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (owner, replica) = start_pair(&authority).await;
    let impostor = TestNode::start(&authority, 3);
    let dialer = impostor.dialer(&authority).await;
    let violations = [
        vec![5, 0, 0, 0, 99, 1, 1, 1, 1],
        vec![255, 255, 255, 255, 0],
        [commit(2, &GROUP), commit(1, &GROUP)].concat(),
        [commit(2, &GROUP), commit(2, &GROUP)].concat(),
        commit(1, &GROUP[..8]),
        commit(1, &[0; 40]),
        // `Clocks` for a slot that does not exist.
        frame(&(2_u8, vec![(SLOT_COUNT, 7_u64, 1_u64)])),
    ];
    for (n, bytes) in (1..).zip(violations) {
        let mut link = dialer.dial_replica(&replica.identity).await.unwrap();
        assert_eq!(
            send_and_await_close(&mut link, &bytes).await,
            Some(CloseCode::BadFrame)
        );
        assert_eq!(replica.rejected_count().await, n);
    }
    assert_eq!(
        owner
            .grant_and_replicate(&keys(0..50), Durability::Process)
            .await
            .len(),
        50
    );
    assert_same(&owner.engine, &replica.engine);
    for node in [owner, replica, impostor] {
        node.stop().await;
    }
}

#[tokio::test]
async fn a_node_cannot_send_commits_or_clocks_for_another_owners_slots() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (owner, replica) = start_pair(&authority).await;
    let impostor = TestNode::start(&authority, 3);
    let dialer = impostor.dialer(&authority).await;
    let mut link = dialer.dial_replica(&replica.identity).await.unwrap();
    let clocks = Slot::all().map(|slot| SlotClock {
        slot,
        epoch_counter: 7,
        time: SlotTime::from_ms(u64::MAX / 2),
    });
    let slots = clocks.collect();
    let bytes = [frame(&OwnerFrame::Clocks { slots }), commit(1, &GROUP)].concat();
    link.send.write_all(&bytes).await.unwrap();
    // The acknowledgement proves that both frames were handled.
    assert!(link.stream.read_chunk(1, true).await.unwrap().is_some());
    let slot = Slot::new(5).unwrap();
    let clock = |node: &TestNode| node.engine.table().slots().time(slot, node.engine.now());
    assert!(clock(&replica) <= clock(&owner));
    assert_same(&owner.engine, &replica.engine);
    for node in [owner, replica, impostor] {
        node.stop().await;
    }
}
