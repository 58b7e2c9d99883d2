//! A peer with a good certificate says what cannot be: all of it is refused, counted and logged, and
//! nothing changes owner.

use super::bed::{Bed, FORGER, gossip_of};
use crate::cluster::consensus::message::{ConsensusMessage, Proposal, SlotPromise};
use crate::cluster::gossip::roster::{MemberStatus, RosterEntry};
use crate::cluster::peer::frame::{PeerFrame, consensus_frames};
use crate::protocol::snapshot::{SnapshotChunk, SnapshotRejection, SnapshotRequest};
use crate::types::{Epoch, NodeId, Position, Replicas, Slot, SlotConfig, SlotRecord, SlotSet};

const fn ballot(counter: u64, node: NodeId) -> Epoch {
    Epoch { counter, node }
}

/// What the forger would like to be chosen.
fn usurped(version: u64, epoch: Epoch) -> SlotConfig {
    SlotConfig {
        version,
        epoch,
        owner: FORGER,
        replicas: Replicas::single(FORGER),
    }
}

/// Messages that cannot be, each with its name.
fn senseless(slot: Slot, chosen: SlotConfig) -> Vec<(&'static str, ConsensusMessage)> {
    let (own, high) = (ballot(500, FORGER), ballot(500, chosen.owner));
    let slots: SlotSet = [slot].into_iter().collect();
    let sealed = SlotPromise {
        slot,
        chosen: None,
        accepted: None,
        position: Position::default(),
        clock: crate::types::SlotTime::from_ms(9),
        complete: true,
    };
    let seal = |ballot| ConsensusMessage::Prepare {
        ballot,
        slots: slots.clone(),
    };
    let answer = |ballot| ConsensusMessage::Promise {
        ballot,
        slots: vec![sealed],
        rejected: Vec::new(),
    };
    let next = chosen.version + 1;
    let propose = |base, proposed| ConsensusMessage::Accept {
        ballot: own,
        slots: vec![Proposal {
            slot,
            base,
            proposed,
        }],
    };
    let tell = |chosen| ConsensusMessage::Chosen {
        records: vec![SlotRecord { slot, chosen }],
    };
    let stolen = SlotConfig {
        owner: FORGER,
        replicas: Replicas::single(FORGER),
        ..chosen
    };
    let foreign = usurped(chosen.version, ballot(chosen.epoch.counter, FORGER));
    vec![
        ("a seal under the owner's ballot", seal(high)),
        (
            "a seal far above all numbers",
            seal(ballot(1 << 50, FORGER)),
        ),
        ("an answer to its own seal", answer(own)),
        (
            "a proposal before the seal",
            propose(chosen, usurped(next, own)),
        ),
        (
            "a proposal that skips one",
            propose(chosen, usurped(next + 1, own)),
        ),
        (
            "a proposal on another base",
            propose(foreign, usurped(next, own)),
        ),
        ("a record that contradicts", tell(foreign)),
        ("a record whose owner did not win", tell(stolen)),
        (
            "a digest of the wrong size",
            ConsensusMessage::Digest { groups: vec![1; 3] },
        ),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_cannot_be_said_is_refused_and_nothing_changes_owner() {
    let mut bed = Bed::start().await;
    let (slot, chosen) = (bed.slot().await, bed.chosen().await);
    for (what, message) in senseless(slot, chosen) {
        let before = bed.refused().await;
        bed.send(consensus_frames(&message)).await;
        bed.refuses(what, before).await;
        // Twice is no better.
        bed.send(consensus_frames(&message)).await;
        bed.refuses(what, before + 1).await;
        assert_eq!(bed.chosen().await, chosen, "{what}");
        bed.is_unmoved(what).await;
    }
    let before = bed.refused().await;
    let nobody = RosterEntry {
        node: NodeId(67),
        boot: crate::types::BootCounter(1),
        revision: 1,
        status: MemberStatus::Active,
        weight: 0,
        policy_hash: 0,
        addresses: Vec::new(),
        certificate: String::new(),
        zone: String::new(),
    };
    bed.send(vec![PeerFrame::Roster(vec![nobody])]).await;
    bed.refuses("a node without an address", before).await;
    bed.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_answer_that_nobody_waits_for_is_left_aside_and_not_counted() {
    let mut bed = Bed::start().await;
    let (slot, chosen) = (bed.slot().await, bed.chosen().await);
    let before = bed.refused().await;
    let late = ConsensusMessage::Accepted {
        ballot: ballot(500, chosen.owner),
        slots: [slot].into_iter().collect(),
        rejected: Vec::new(),
    };
    bed.send(consensus_frames(&late)).await;
    // It is heard once what was sent after it is refused.
    let senseless = ConsensusMessage::Digest { groups: vec![1; 3] };
    bed.send(consensus_frames(&senseless)).await;
    bed.refuses("a digest of the wrong size", before).await;
    assert_eq!(bed.chosen().await, chosen);
    bed.is_unmoved("a late answer").await;
    assert_eq!(bed.refused().await, before + 1);
    bed.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_seal_that_nobody_finishes_is_undone_and_its_late_proposal_is_refused() {
    let mut bed = Bed::start().await;
    let (slot, chosen) = (bed.slot().await, bed.chosen().await);
    let slots: SlotSet = [slot].into_iter().collect();
    let seal = |ballot| ConsensusMessage::Prepare {
        ballot,
        slots: slots.clone(),
    };
    // The first is good; the same again, and one below it, are not.
    let own = ballot(500, FORGER);
    for (ballot, granted) in [(own, 1), (own, 0), (ballot(1, FORGER), 0)] {
        bed.send(consensus_frames(&seal(ballot))).await;
        let answer = loop {
            if let ConsensusMessage::Promise {
                slots,
                rejected: refused,
                ..
            } = bed.said.recv().await.unwrap()
            {
                break (slots.len(), refused.len());
            }
        };
        assert_eq!(answer, (granted, 1 - granted), "{ballot:?}");
    }
    // The owner takes its slot back under a higher number.
    while bed.chosen().await.epoch <= own {
        tokio::task::yield_now().await;
    }
    let taken_back = bed.chosen().await;
    let late = ConsensusMessage::Accept {
        ballot: own,
        slots: vec![Proposal {
            slot,
            base: chosen,
            proposed: usurped(chosen.version + 1, own),
        }],
    };
    bed.send(consensus_frames(&late)).await;
    loop {
        if let ConsensusMessage::Accepted {
            slots,
            rejected: refused,
            ..
        } = bed.said.recv().await.unwrap()
        {
            assert_eq!((slots.len(), refused.len()), (0, 1));
            break;
        }
    }
    assert_eq!(bed.chosen().await, taken_back);
    bed.is_unmoved("a late proposal").await;
    bed.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slots_that_were_not_sealed_are_not_told() {
    let mut bed = Bed::start().await;
    let (slot, owner) = (bed.slot().await, bed.owner);
    let fetcher = bed.forger.tell(|net| net.snapshot_client()).await;
    for (copied, node) in [(false, FORGER), (true, FORGER), (false, owner)] {
        let before = bed.refused().await;
        let request = SnapshotRequest::FinalDelta {
            ballot: ballot(500, node),
            slots: vec![(slot.number(), Position::default())],
            copied,
        };
        let mut reader = fetcher.fetch(owner, &request).await.unwrap();
        let told = reader.next().await.unwrap().unwrap();
        let number = slot.number();
        let expected = SnapshotChunk::Rejected(SnapshotRejection::NotHeld { slot: number });
        assert_eq!(told, expected);
        bed.refuses("a request for what was not sealed", before)
            .await;
    }
    bed.is_unmoved("asking").await;
    bed.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_bytes_and_forged_senders_in_gossip_are_refused() {
    let mut bed = Bed::start().await;
    let mut packets: Vec<Vec<u8>> = vec![
        gossip_of(NodeId(67), bed.owner),
        gossip_of(bed.owner, FORGER),
    ];
    packets.extend((1..60).map(|n| (0..n * 17).map(|_| rand::random()).collect()));
    for packet in packets {
        let before = bed.refused().await;
        let (owner, what) = (bed.owner, format!("{packet:?}"));
        assert!(
            bed.forger
                .tell(move |net| net.send_datagram(owner, packet))
                .await
        );
        bed.refuses(&what, before).await;
    }
    bed.is_unmoved("gossip").await;
    let nodes = bed.admin.ring().await.unwrap().nodes;
    assert!(!nodes.iter().any(|node| node.node == 67), "{nodes:?}");
    bed.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_bytes_on_a_bulk_stream_are_refused() {
    let mut bed = Bed::start().await;
    let owner = bed.owner;
    let fetcher = bed.forger.tell(|net| net.snapshot_client()).await;
    for garbage in [&[0xff_u8; 64][..], &[5, 0, 0, 0, 9, 9, 9, 9, 9]] {
        let before = bed.refused().await;
        fetcher.send_garbage(owner, garbage).await.unwrap();
        bed.refuses("garbage on a bulk stream", before).await;
    }
    bed.is_unmoved("garbage").await;
    bed.end().await;
}
