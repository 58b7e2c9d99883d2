//! What the control loop is told of slots that are behind, and of those that were.

use futures_util::FutureExt as _;
use quinn::Connection;

use super::forged::{GROUP, commit, frame};
use super::*;
use crate::cluster::peer::InboundLink;
use crate::cluster::replication::streams::inbound::InboundStream;
use crate::cluster::replication::streams::receiver::ReplicationReceiver;
use crate::protocol::frame::FrameBuffer;
use crate::protocol::replication::OwnerFrame;
use crate::transport::CloseCode;
use crate::types::Position;

#[tokio::test]
async fn a_slot_that_follows_by_now_is_not_told_as_behind_unless_its_owner_says_so() {
    let authority = CertificateAuthority::create("test").unwrap();
    let replica = TestNode::start(&authority, 2);
    let owner = TestNode::start(&authority, 3);
    let dialer = owner.dialer(&authority).await;
    let mut link = dialer.dial(&replica.identity).await.unwrap();
    // The first commit of a reign that the replica does not follow yet.
    link.send.write_all(&commit(1, &GROUP)).await.unwrap();
    // It is kept, and told as behind, before it is answered.
    assert!(link.stream.read_chunk(1, true).await.unwrap().is_some());
    let (slot, epoch) = (Slot::new(5).unwrap(), reign(owner.id()));
    replica.install(epoch, vec![(slot, 0, Some(Vec::new()))]);
    replica.links.follow(&[(slot, epoch)]);
    let at = replica.engine.table().position(slot);
    assert_eq!(at, Position { epoch, index: 1 });
    assert_eq!(replica.links.next_event().now_or_never(), None);

    let slots: SlotSet = std::iter::once(slot).collect();
    let said = OwnerFrame::Behind {
        slots: slots.clone(),
    };
    link.send.write_all(&frame(&said)).await.unwrap();
    let told = replica.links.next_event().await;
    let behind = ConsensusEvent::FellBehind {
        owner: owner.id(),
        slots,
    };
    assert_eq!(told, behind);
    owner.stop().await;
    replica.stop().await;
}

/// A link that the owner had dialled before all others. Of it only what had come before it ended matters: its
/// streams may be any.
async fn old_link(owner: &TestNode, connection: &Connection) -> InboundLink {
    let (send, stream) = connection.open_bi().await.unwrap();
    InboundLink {
        id: 0,
        peer: owner.identity.clone(),
        connection: connection.clone(),
        send,
        stream,
        buffer: FrameBuffer::default(),
    }
}

#[tokio::test]
async fn what_an_owner_said_on_a_link_that_was_replaced_is_not_heard_any_more() {
    let authority = CertificateAuthority::create("test").unwrap();
    let replica = TestNode::start(&authority, 2);
    let owner = TestNode::start(&authority, 3);
    let dialer = owner.dialer(&authority).await;
    let newest = dialer.dial(&replica.identity).await.unwrap();
    let mut old = old_link(&owner, &newest.connection).await;
    let slots = Slot::all().collect::<SlotSet>();
    old.buffer.push(&frame(&OwnerFrame::Behind { slots }));
    let connection = old.connection.clone();
    let visit = InboundStream::new(old.id, owner.id(), connection, SlotSet::EMPTY);
    visit.end();
    let visit = Arc::new(visit);
    let ended = ReplicationReceiver::new(&replica.links.replica, &visit, old).serve();
    assert_eq!(ended.await, Some(CloseCode::Replaced));
    assert_eq!(replica.links.next_event().now_or_never(), None);
    owner.stop().await;
    replica.stop().await;
}

#[tokio::test]
async fn a_link_that_is_late_does_not_end_the_one_that_has_taken_its_place() {
    let authority = CertificateAuthority::create("test").unwrap();
    let replica = TestNode::start(&authority, 2);
    let owner = TestNode::start(&authority, 3);
    let dialer = owner.dialer(&authority).await;
    let mut newest = dialer.dial(&replica.identity).await.unwrap();
    while replica.links.replica.visit(owner.id()).is_none() {
        tokio::task::yield_now().await;
    }
    let late = old_link(&owner, &newest.connection).await;
    let ended = replica.links.replica.serve(late).await;
    assert_eq!(ended, Some(CloseCode::Replaced));
    newest.send.write_all(&commit(1, &GROUP)).await.unwrap();
    assert!(newest.stream.read_chunk(1, true).await.unwrap().is_some());
    owner.stop().await;
    replica.stop().await;
}
