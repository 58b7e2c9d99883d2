//! Commits out to links, and waits that end as they should.

use std::future::{Future, poll_fn};
use std::path::Path;
use std::sync::Arc;
use std::task::Poll;

use parking_lot::Mutex;

use super::{FrameSink, Replicator};
use crate::engine::test_util::options;
use crate::engine::{CommitBarrier, CommitOutcome, Engine, NodeRole, OnEvicted};
use crate::policy::{Durability, Limit, Policy, PolicySet};
use crate::protocol::client::{CheckRequest, PolicyKey, RequestBody, ResponseBody, WireSource};
use crate::protocol::error::WireError;
use crate::protocol::frame::FrameBuffer;
use crate::protocol::replication::{MAX_GROUPS_BYTES, MAX_REPLICATION_FRAME_BYTES, OwnerFrame};
use crate::table::commit_record::{CommitHeader, write_groups};
use crate::table::{CheckOutcome, commit_record};
use crate::types::{
    Epoch, MonoTime, NodeId, Position, Replicas, Slot, SlotConfig, SlotSet, SlotTime,
};

mod engine;

const ME: NodeId = NodeId(7);
const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const EPOCH: Epoch = Epoch {
    counter: 300,
    node: ME,
};

/// Links that take so many frames.
#[derive(Default)]
struct Links {
    sent: Mutex<Vec<(NodeId, u64, Vec<u8>)>>,
    closed: Mutex<Vec<(NodeId, u64)>>,
    full: Mutex<bool>,
}

impl FrameSink for Links {
    fn send(&self, peer: NodeId, link: u64, frame: Vec<u8>) -> bool {
        let has_room = !*self.full.lock();
        if has_room {
            self.sent.lock().push((peer, link, frame));
        }
        has_room
    }

    fn close(&self, peer: NodeId, link: u64) {
        self.closed.lock().push((peer, link));
    }
}

impl Links {
    /// What was sent, in words.
    fn take(&self) -> Vec<String> {
        let sent = std::mem::take(&mut *self.sent.lock());
        let words = sent.iter().map(|(peer, link, frame)| {
            let mut buffer = FrameBuffer::with_max(MAX_REPLICATION_FRAME_BYTES);
            buffer.push(frame);
            let body = buffer.take().unwrap().unwrap();
            match crate::protocol::frame::decode(body).unwrap() {
                OwnerFrame::Commit {
                    number,
                    stamp_ms,
                    last,
                    groups,
                } => format!(
                    "{}.{link}: {number} at {stamp_ms} {last} {}",
                    { peer.0 },
                    groups.len()
                ),
                OwnerFrame::Sync { through } => format!("{}.{link}: sync {through}", { peer.0 }),
                other => format!("{other:?}"),
            }
        });
        words.collect()
    }
}

fn slot(n: u16) -> Slot {
    Slot::new(n).unwrap()
}

/// A record of groups of these slots at such commits, each of so many bytes in all.
fn record(number: u64, groups: &[(u16, u64, usize)]) -> Vec<u8> {
    let groups = groups.iter().map(|(on, n, bytes)| {
        let mut group = slot(*on).number().to_le_bytes().to_vec();
        // The epoch's counter, the commit, and what the clock shows.
        group.extend_from_slice(&[0xac, 0x02, u8::try_from(*n).unwrap(), 0x80, 0x01]);
        let entries = bytes - group.len() - 4;
        group.extend_from_slice(&u32::try_from(entries).unwrap().to_le_bytes());
        group.resize(*bytes, 9);
        group
    });
    let groups: Vec<Vec<u8>> = groups.collect();
    let mut record = Vec::new();
    let head = CommitHeader {
        seq: number,
        stamp: SlotTime::from_ms(55),
        owner: ME,
    };
    write_groups(&mut record, head, groups.iter().map(Vec::as_slice));
    record
}

/// Slots 1 and 2 on A and B, slot 3 here alone; A, on link 5, is in sync for slot 1.
fn replication() -> (Replicator, Arc<Links>) {
    let replication = Replicator::new(ME, &Arc::default());
    let links = Arc::new(Links::default());
    replication.attach(Arc::clone(&links) as Arc<dyn FrameSink>);
    replication.on_connected(A, 5);
    for (n, nodes) in [(1, &[ME, A, B][..]), (2, &[ME, A, B]), (3, &[ME])] {
        let chosen = SlotConfig {
            version: 1,
            epoch: EPOCH,
            owner: ME,
            replicas: Replicas::from_nodes(nodes),
        };
        let in_sync = if n == 1 { &[A][..] } else { &[] };
        replication.start_serving(slot(n), &chosen, in_sync);
    }
    (replication, links)
}

fn wait(ticket: u64, on: u16, durability: Durability) -> CommitBarrier {
    CommitBarrier {
        commit: ticket,
        durability,
        slot: slot(on),
    }
}

/// What the wait gives at once.
async fn now(replication: &Replicator, wait: CommitBarrier) -> Option<CommitOutcome> {
    let mut kept = Box::pin(replication.wait_replicated(wait));
    poll_fn(|cx| match kept.as_mut().poll(cx) {
        Poll::Ready(kept) => Poll::Ready(Some(kept)),
        Poll::Pending => Poll::Ready(None),
    })
    .await
}

#[tokio::test]
async fn a_grant_waits_for_a_replica_and_is_released_by_its_acknowledgement() {
    let (replication, links) = replication();
    replication.on_commit(1, &record(1, &[(1, 1, 20), (3, 1, 20)]), false);
    assert_eq!(links.take(), ["1.5: 1 at 55 true 20"]);
    let granted = wait(1, 1, Durability::None);
    assert_eq!(now(&replication, granted).await, None);
    let waiting = replication.wait_replicated(granted);
    let acknowledge = async {
        tokio::task::yield_now().await;
        assert!(replication.on_applied(A, 5, 1, &SlotSet::EMPTY));
    };
    let (kept, ()) = tokio::join!(waiting, acknowledge);
    assert_eq!(kept, CommitOutcome::Durable);
    assert!(!replication.is_in_doubt(granted));
}

#[tokio::test]
async fn a_sync_is_asked_for_where_somebody_waits_for_one() {
    let (replication, links) = replication();
    let wanted = crate::engine::CommitQuorum::sync_waiters(&replication).register();
    replication.on_commit(1, &record(1, &[(1, 1, 19)]), false);
    assert_eq!(links.take(), ["1.5: 1 at 55 true 19", "1.5: sync 1"]);
    drop(wanted);
    assert!(replication.on_applied(A, 5, 1, &SlotSet::EMPTY));
    let granted = wait(1, 1, Durability::Fsync);
    assert_eq!(now(&replication, granted).await, None);
    assert!(replication.on_synced(A, 5, 1));
    assert_eq!(
        now(&replication, granted).await,
        Some(CommitOutcome::Durable)
    );
    replication.on_commit(2, &record(2, &[(1, 2, 19)]), false);
    assert_eq!(links.take(), ["1.5: 2 at 55 true 19"]);
    assert_eq!(now(&replication, wait(2, 1, Durability::Fsync)).await, None);
    assert_eq!(links.take(), ["1.5: sync 2"]);
}

#[tokio::test]
async fn without_a_majority_just_that_slots_answers_are_lost() {
    let (replication, _links) = replication();
    replication.on_commit(1, &record(1, &[(1, 1, 12), (2, 1, 12), (3, 1, 12)]), false);
    assert!(replication.on_applied(A, 5, 1, &SlotSet::EMPTY));
    let [one, two, three] = [1, 2, 3].map(|n| wait(1, n, Durability::Process));
    assert_eq!(now(&replication, one).await, None);
    assert!(!replication.any_slot_without_quorum());
    replication.tick(MonoTime::from_ns(1));
    replication.tick(MonoTime::from_ns(600_000_000));
    assert!(replication.any_slot_without_quorum());
    assert_eq!(
        [1, 2, 3].map(|n| replication.has_quorum(slot(n))),
        [true, false, true]
    );
    assert_eq!(
        now(&replication, one).await,
        Some(CommitOutcome::PartlyInDoubt)
    );
    assert_eq!(
        [one, two, three].map(|it| replication.is_in_doubt(it)),
        [false, true, false]
    );
    // It comes back.
    let at = Position {
        epoch: EPOCH,
        index: 1,
    };
    replication.on_in_sync(A, 5, &[(slot(2), at)]);
    assert!(!replication.any_slot_without_quorum() && replication.has_quorum(slot(2)));
    assert!(replication.is_in_doubt(two));
    assert!(!replication.is_in_doubt(wait(2, 2, Durability::Process)));
}

/// Whether that is so at once.
async fn settled(replication: &Replicator, slots: &[u16]) -> bool {
    let slots: SlotSet = slots.iter().map(|n| slot(*n)).collect();
    let mut settled = Box::pin(replication.wait_slots_replicated(&slots));
    poll_fn(|cx| Poll::Ready(settled.as_mut().poll(cx).is_ready())).await
}

#[tokio::test]
async fn a_seal_waits_for_what_was_granted_in_its_slots_and_for_no_others() {
    let (replication, _links) = replication();
    assert!(settled(&replication, &[1, 2, 3]).await);
    replication.on_commit(1, &record(1, &[(1, 1, 12), (2, 1, 12), (3, 1, 12)]), false);
    assert!(settled(&replication, &[3]).await);
    let sealed = SlotSet::from_iter([slot(1)]);
    let acknowledge = async {
        tokio::task::yield_now().await;
        assert!(!settled(&replication, &[1]).await);
        assert!(replication.on_applied(A, 5, 1, &SlotSet::EMPTY));
    };
    tokio::join!(replication.wait_slots_replicated(&sealed), acknowledge);
    // Slot 2 has no majority, and holds the watermark back.
    assert_eq!(
        now(&replication, wait(1, 1, Durability::Process)).await,
        None
    );
    assert!(!settled(&replication, &[2]).await);
    let _wanted = crate::engine::CommitQuorum::sync_waiters(&replication).register();
    assert!(!settled(&replication, &[1]).await, "it is not synced there");
    assert!(replication.on_synced(A, 5, 1));
    assert!(settled(&replication, &[1]).await);
    replication.tick(MonoTime::from_ns(1));
    replication.tick(MonoTime::from_ns(600_000_000));
    assert!(settled(&replication, &[2]).await, "lost is lost");
}

#[test]
fn a_node_is_cut_off_when_none_of_its_slots_of_several_replicas_has_a_majority() {
    let (replication, _links) = replication();
    let later = |ms: u64| replication.tick(MonoTime::from_ns(ms * 1_000_000));
    later(1);
    later(600);
    // Slot 2 lacks one, slot 1 does not.
    assert!(replication.any_slot_without_quorum() && !replication.is_partitioned());
    replication.on_disconnected(A, 5);
    assert!(
        !replication.is_partitioned(),
        "the link may be made anew at once"
    );
    // Clients are to have gone to others before they are answered without the counts.
    later(700);
    assert!(replication.is_partitioned() && replication.has_quorum(slot(1)));
    later(1300);
    assert!(replication.is_partitioned() && !replication.has_quorum(slot(1)));
    replication.on_connected(A, 6);
    let at = Position {
        epoch: EPOCH,
        index: 0,
    };
    replication.on_in_sync(A, 6, &[(slot(1), at)]);
    assert!(!replication.is_partitioned());
}

#[tokio::test]
async fn a_full_link_is_given_up_and_no_commit_waits_for_it() {
    let (replication, links) = replication();
    *links.full.lock() = true;
    replication.on_commit(1, &record(1, &[(1, 1, 12)]), false);
    assert_eq!(*links.closed.lock(), [(A, 5)]);
    assert!(
        replication
            .replica_lags()
            .iter()
            .all(|peer| !peer.connected)
    );
    replication.on_commit(2, &record(2, &[(1, 2, 12)]), false);
    assert_eq!(links.closed.lock().len(), 1);
}

#[tokio::test]
async fn a_large_commit_is_cut_between_groups_and_a_group_too_large_is_left_out() {
    let (replication, links) = replication();
    let half = MAX_GROUPS_BYTES / 2 + 1;
    let groups = [(1, 1, half), (2, 1, half)];
    replication.on_commit(1, &record(1, &groups), false);
    let parts = [
        format!("1.5: 1 at 55 false {half}"),
        format!("1.5: 1 at 55 true {half}"),
    ];
    assert_eq!(links.take(), parts);
    replication.on_commit(2, &record(2, &[(1, 2, 2 * half)]), false);
    assert_eq!(links.take(), ["1.5: 2 at 55 true 0"]);
    assert!(replication.on_applied(A, 5, 2, &SlotSet::EMPTY));
    assert_eq!(replication.replicated().appended, 0, "A lacks slot 1 now");
    assert_eq!(replication.take_reports().len(), 2);
}

#[tokio::test]
async fn where_nothing_is_replicated_nothing_waits() {
    let replication = Replicator::new(ME, &Arc::default());
    replication.on_commit(1, &record(1, &[(3, 1, 12)]), false);
    let granted = wait(9, 3, Durability::Fsync);
    assert_eq!(
        now(&replication, granted).await,
        Some(CommitOutcome::Durable)
    );
    assert!(!replication.is_active() && !replication.is_in_doubt(granted));
}
