//! The replicator with hand-made commit records: the frames that it queues, and when waits
//! complete.

use std::path::Path;
use std::sync::Arc;

use futures_util::FutureExt as _;
use ratelimit_core::policy::{Durability, Limit, Policy, PolicySet};
use ratelimit_core::protocol::client::{
    CheckRequest, PolicyKey, RequestBody, ResponseBody, WireSource,
};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::frame::{FrameBuffer, decode};
use ratelimit_core::protocol::replication::{
    MAX_GROUPS_BYTES, MAX_REPLICATION_FRAME_BYTES, OwnerFrame, ReplicaFrame,
};
use ratelimit_core::types::{
    Epoch, MonoTime, NodeId, Position, Replicas, Slot, SlotConfig, SlotSet, SlotTime, put_varint,
};
use ratelimit_engine::table::codec::commit_record;
use ratelimit_engine::table::codec::commit_record::{CommitHeader, write_groups};
use ratelimit_engine::test_util::options;
use ratelimit_engine::{CommitBarrier, CommitQuorum, CommitStatus, Engine, NodeRole, OnEvicted};

use super::Replicator;
use crate::replication::send_queue::{MAX_SEND_QUEUE_BYTES, SendQueue};

mod confirmation;
mod corrupt_record;
mod engine;
mod provisional;

const ME: NodeId = NodeId(7);
const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const EPOCH: Epoch = Epoch {
    counter: 300,
    node: ME,
};

/// Opens stream 5 to A, and returns its send queue.
fn connect(replicator: &Replicator, max_bytes: usize) -> Arc<SendQueue> {
    let send_queue = replicator.send_queues().open(A, 5, max_bytes);
    replicator.on_connected(A, 5);
    send_queue
}

/// Drains the send queue, and returns the body of each frame.
fn take_frames(send_queue: &SendQueue) -> Vec<Vec<u8>> {
    let mut buffer = FrameBuffer::with_max(MAX_REPLICATION_FRAME_BYTES);
    let mut frames = Vec::new();
    while let Some(Some(chunk)) = send_queue.next_chunk().now_or_never() {
        send_queue.mark_written(chunk.len());
        buffer.push(&chunk);
        while let Some(body) = buffer.take().unwrap() {
            frames.push(body.to_vec());
        }
    }
    frames
}

/// Drains the send queue, and describes each frame.
fn sent(send_queue: &SendQueue) -> Vec<String> {
    let describe = |body: &Vec<u8>| match decode(body).unwrap() {
        OwnerFrame::Commit {
            number,
            is_last,
            groups,
        } => {
            let more = if is_last { "" } else { ", continued" };
            format!("commit {number}: {} bytes{more}", groups.len())
        }
        OwnerFrame::Sync { through } => format!("sync {through}"),
        other => format!("{other:?}"),
    };
    take_frames(send_queue).iter().map(describe).collect()
}

/// Lets the grace period of every slot without a quorum expire.
fn expire_grace_periods(replicator: &Replicator) {
    replicator.tick(MonoTime::from_ns(1));
    replicator.tick(MonoTime::from_ns(600_000_000));
}

fn slot(n: u16) -> Slot {
    Slot::new(n).unwrap()
}

fn applied(through: u64) -> ReplicaFrame {
    let rejected = SlotSet::EMPTY;
    ReplicaFrame::Applied { through, rejected }
}

fn in_sync_at(slot: Slot, position: Position) -> ReplicaFrame {
    let slots = vec![(slot, position)];
    ReplicaFrame::InSync { slots }
}

/// A commit record with one group for each `(slot, index, size in bytes)`.
fn record(number: u64, groups: &[(u16, u64, usize)]) -> Vec<u8> {
    let groups = groups.iter().map(|(slot_number, n, bytes)| {
        let mut group = slot(*slot_number).number().to_le_bytes().to_vec();
        // The epoch counter, the index and the slot clock, as varints.
        for field in [EPOCH.counter, *n, 128] {
            put_varint(&mut group, field);
        }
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

/// Slots 1 and 2 are replicated to A and B, and slot 3 is unreplicated. A is connected, and is in
/// sync for slot 1 only.
fn setup() -> (Replicator, Arc<SendQueue>) {
    let replicator = Replicator::new(ME, &Arc::default());
    let send_queue = connect(&replicator, MAX_SEND_QUEUE_BYTES);
    for (n, nodes) in [(1, &[ME, A, B][..]), (2, &[ME, A, B]), (3, &[ME])] {
        let chosen = SlotConfig {
            version: 1,
            epoch: EPOCH,
            owner: ME,
            replicas: Replicas::from_nodes(nodes),
        };
        let in_sync = if n == 1 { &[A][..] } else { &[] };
        replicator.start_serving(slot(n), &chosen, in_sync);
    }
    (replicator, send_queue)
}

fn barrier(commit: u64, slot_number: u16, durability: Durability) -> CommitBarrier {
    CommitBarrier {
        commit,
        durability,
        slot: slot(slot_number),
        fails_open: ratelimit_engine::FailsOpen::Never,
    }
}

/// Whether the barrier is durable, if a wait for it completes immediately.
fn try_wait(replicator: &Replicator, barrier: CommitBarrier) -> Option<bool> {
    replicator.wait_replicated(&[barrier]).now_or_never()
}

#[tokio::test]
async fn a_grant_waits_for_a_replica_and_is_released_by_its_acknowledgement() {
    let (replicator, send_queue) = setup();
    replicator
        .on_commit(1, &record(1, &[(1, 1, 20), (3, 1, 20)]), false)
        .unwrap();
    assert_eq!(sent(&send_queue), ["commit 1: 20 bytes"]);
    let granted = barrier(1, 1, Durability::None);
    assert_eq!(try_wait(&replicator, granted), None);
    let waiting = replicator.wait_replicated(std::slice::from_ref(&granted));
    let acknowledge = async {
        tokio::task::yield_now().await;
        replicator.on_frame(A, 5, &applied(1)).unwrap();
    };
    let (outcome, ()) = tokio::join!(waiting, acknowledge);
    assert!(outcome);
}

#[test]
fn replicas_are_sent_a_sync_request_only_while_a_caller_waits_for_one() {
    let (replicator, send_queue) = setup();
    let sync_demand = replicator.sync_demand().register();
    replicator
        .on_commit(1, &record(1, &[(1, 1, 19)]), false)
        .unwrap();
    assert_eq!(sent(&send_queue), ["commit 1: 19 bytes", "sync 1"]);
    drop(sync_demand);
    replicator.on_frame(A, 5, &applied(1)).unwrap();
    let granted = barrier(1, 1, Durability::Fsync);
    assert_eq!(try_wait(&replicator, granted), None);
    replicator
        .on_frame(A, 5, &ReplicaFrame::Synced { through: 1 })
        .unwrap();
    assert_eq!(try_wait(&replicator, granted), Some(true));
    replicator
        .on_commit(2, &record(2, &[(1, 2, 19)]), false)
        .unwrap();
    assert_eq!(sent(&send_queue), ["commit 2: 19 bytes"]);
    assert_eq!(
        try_wait(&replicator, barrier(2, 1, Durability::Fsync)),
        None
    );
    assert_eq!(sent(&send_queue), ["sync 2"]);
}

#[test]
fn losing_a_quorum_puts_only_that_slots_commits_in_doubt() {
    let (replicator, _send_queue) = setup();
    replicator
        .on_commit(1, &record(1, &[(1, 1, 12), (2, 1, 12), (3, 1, 12)]), false)
        .unwrap();
    replicator.on_frame(A, 5, &applied(1)).unwrap();
    let [one, two, three] = [1, 2, 3].map(|n| barrier(1, n, Durability::Process));
    let waits = [one, two, three].map(|barrier| try_wait(&replicator, barrier));
    assert_eq!(waits, [Some(true), None, Some(true)]);
    let mut waiting = replicator.wait_replicated(std::slice::from_ref(&two));
    assert_eq!((&mut waiting).now_or_never(), None);
    assert!(!replicator.any_slot_without_quorum());
    expire_grace_periods(&replicator);
    assert!(replicator.any_slot_without_quorum());
    assert_eq!(
        [1, 2, 3].map(|n| replicator.lacks_quorum(slot(n))),
        [false, true, false]
    );
    assert_eq!(waiting.now_or_never(), Some(false));
    assert_eq!(
        [one, two, three].map(|barrier| replicator.status(barrier) == CommitStatus::InDoubt),
        [false, true, false]
    );
    // The quorum is restored.
    let at = Position {
        epoch: EPOCH,
        index: 1,
    };
    replicator.on_frame(A, 5, &in_sync_at(slot(2), at)).unwrap();
    assert!(!replicator.any_slot_without_quorum() && !replicator.lacks_quorum(slot(2)));
    assert_eq!(replicator.status(two), CommitStatus::Durable);
}

/// Whether a wait for these slots completes immediately.
fn is_replicated(replicator: &Replicator, slots: &[u16]) -> bool {
    let slots: SlotSet = slots.iter().map(|n| slot(*n)).collect();
    replicator
        .wait_slots_replicated(&slots)
        .now_or_never()
        .is_some()
}

#[tokio::test]
async fn a_freeze_waits_for_the_commits_of_its_own_slots_only() {
    let (replicator, _send_queue) = setup();
    assert!(is_replicated(&replicator, &[1, 2, 3]));
    replicator
        .on_commit(1, &record(1, &[(1, 1, 12), (2, 1, 12), (3, 1, 12)]), false)
        .unwrap();
    assert!(is_replicated(&replicator, &[3]));
    let frozen = SlotSet::from_iter([slot(1)]);
    let acknowledge = async {
        tokio::task::yield_now().await;
        assert!(!is_replicated(&replicator, &[1]));
        replicator.on_frame(A, 5, &applied(1)).unwrap();
    };
    tokio::join!(replicator.wait_slots_replicated(&frozen), acknowledge);
    assert!(
        is_replicated(&replicator, &[2]),
        "no replica could acknowledge"
    );
    let _sync_demand = replicator.sync_demand().register();
    assert!(!is_replicated(&replicator, &[1]), "A has not synced yet");
    replicator
        .on_frame(A, 5, &ReplicaFrame::Synced { through: 1 })
        .unwrap();
    assert!(is_replicated(&replicator, &[1]));
}

#[test]
fn a_node_is_partitioned_when_none_of_its_replicated_slots_has_a_quorum() {
    let (replicator, _send_queue) = setup();
    let tick_at = |ms: u64| replicator.tick(MonoTime::from_ns(ms * 1_000_000));
    tick_at(1);
    tick_at(600);
    // Slot 2 has no quorum, but slot 1 does.
    assert!(replicator.any_slot_without_quorum() && !replicator.is_partitioned());
    replicator.on_disconnected(A, 5);
    assert!(
        !replicator.is_partitioned(),
        "the stream may reconnect at once"
    );
    // Detected within the grace period, so that clients are rerouted before they get degraded
    // decisions.
    tick_at(700);
    assert!(replicator.is_partitioned() && !replicator.lacks_quorum(slot(1)));
    tick_at(1300);
    assert!(replicator.is_partitioned() && replicator.lacks_quorum(slot(1)));
    replicator.on_connected(A, 6);
    let at = Position {
        epoch: EPOCH,
        index: 0,
    };
    replicator.on_frame(A, 6, &in_sync_at(slot(1), at)).unwrap();
    assert!(!replicator.is_partitioned());
}

#[test]
fn a_stream_whose_send_queue_is_full_is_closed_without_blocking_commits() {
    let (replicator, _) = setup();
    let full = replicator.send_queues().open(A, 5, 0);
    replicator
        .on_commit(1, &record(1, &[(1, 1, 12)]), false)
        .unwrap();
    assert_eq!(full.overflowed().now_or_never(), Some(()));
    assert!(replicator.replica_lags().iter().all(|peer| !peer.connected));
    // Nothing more is sent on that stream, even if there is space.
    let empty = replicator.send_queues().open(A, 5, MAX_SEND_QUEUE_BYTES);
    replicator
        .on_commit(2, &record(2, &[(1, 2, 12)]), false)
        .unwrap();
    assert_eq!(empty.next_chunk().now_or_never(), None);
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn a_stream_with_too_many_unsynced_commits_is_closed() {
    let (replicator, send_queue) = setup();
    let mut seq = 0;
    while replicator.replica_lags()[0].connected {
        assert_eq!(send_queue.overflowed().now_or_never(), None);
        replicator.on_frame(A, 5, &applied(seq)).unwrap();
        seq += 1;
        replicator
            .on_commit(seq, &record(seq, &[(1, seq, 16)]), false)
            .unwrap();
    }
    assert_eq!(seq, (1 << 16) + 1);
    let never_sent = barrier(seq, 1, Durability::Process);
    assert_eq!(try_wait(&replicator, never_sent), None);
    assert_eq!(send_queue.overflowed().now_or_never(), Some(()));
}

#[test]
fn a_large_commit_is_split_between_groups_and_an_oversized_group_is_skipped() {
    let (replicator, send_queue) = setup();
    let half = MAX_GROUPS_BYTES / 2 + 1;
    let groups = [(1, 1, half), (2, 1, half)];
    replicator.on_commit(1, &record(1, &groups), false).unwrap();
    let frames = [
        format!("commit 1: {half} bytes, continued"),
        format!("commit 1: {half} bytes"),
    ];
    assert_eq!(sent(&send_queue), frames);
    replicator
        .on_commit(2, &record(2, &[(1, 2, 2 * half)]), false)
        .unwrap();
    assert_eq!(sent(&send_queue), ["commit 2: 0 bytes"]);
    replicator.on_frame(A, 5, &applied(2)).unwrap();
    let skipped = barrier(2, 1, Durability::Process);
    assert_eq!(
        try_wait(&replicator, skipped),
        None,
        "A is behind on slot 1"
    );
    assert_eq!(replicator.take_reports().len(), 2);
}

#[test]
fn nothing_waits_while_no_slot_is_replicated() {
    let replicator = Replicator::new(ME, &Arc::default());
    replicator
        .on_commit(1, &record(1, &[(3, 1, 12)]), false)
        .unwrap();
    let granted = barrier(9, 3, Durability::Fsync);
    assert_eq!(try_wait(&replicator, granted), Some(true));
    assert!(!replicator.is_active());
    // A learner activates the replicator only for as long as it is there.
    replicator.on_connected(A, 5);
    replicator.add_learner(A, 5, &SlotSet::from_iter([slot(3)]));
    assert!(replicator.is_active());
    replicator.on_disconnected(A, 5);
    replicator.tick(MonoTime::from_ns(1));
    assert!(!replicator.is_active());
}
