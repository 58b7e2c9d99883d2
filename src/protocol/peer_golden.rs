//! Every message between nodes byte for byte: a vector that changes is a wire format that broke.
#![cfg(feature = "server")]

use serde::Serialize;

use super::frame::{decode, encode};
use super::golden::{hex, pinned};
use super::peer::{
    ConnectionKind, PeerConfirm, PeerHello, PeerHelloResponse, PeerRejection, PeerWelcome,
};
use super::snapshot::{SnapshotChunk, SnapshotRejection, SnapshotRequest, WireRow};
use crate::types::{Epoch, NodeId, Position, Slot, SlotSet};

const EPOCH: Epoch = Epoch {
    counter: 300,
    node: NodeId(1),
};

fn slots() -> SlotSet {
    let numbers = [0, 9, 64].map(|n| Slot::new(n).unwrap());
    numbers.into_iter().collect()
}

fn position() -> Position {
    Position {
        epoch: EPOCH,
        index: 5,
    }
}

#[test]
fn hellos_keep_their_bytes() {
    let hello = |purpose| PeerHello {
        oldest: 1,
        newest: 1,
        cluster: 5,
        slot_count: 4096,
        node: 300,
        boot: 7,
        address: "a:1".to_owned(),
        agent: "drl".to_owned(),
        kind: purpose,
    };
    let purposes = [
        (ConnectionKind::Control, "00"),
        (ConnectionKind::Requests, "01"),
        (ConnectionKind::Snapshot, "02"),
        (ConnectionKind::Join, "03"),
        (ConnectionKind::Replicate, "04"),
    ];
    for (purpose, last) in purposes {
        let golden = format!("110000000101058020ac020703613a310364726c{last}");
        pinned(&hello(purpose), &golden);
    }
    pinned(&PeerConfirm { node: 300 }, "02000000ac02");
    let welcome = |key_secret| PeerWelcome {
        version: 1,
        cluster: 5,
        slot_count: 4096,
        node: 300,
        boot: 7,
        address: "a:1".to_owned(),
        key_secret,
        max_in_flight: 8192,
    };
    pinned::<PeerHelloResponse>(&Ok(welcome(None)), "0f0000000001058020ac020703613a31008040");
    pinned::<PeerHelloResponse>(
        &Ok(welcome(Some(*b"0123456789abcdef"))),
        "1f0000000001058020ac020703613a3101303132333435363738396162636465668040",
    );
}

#[test]
fn refusals_keep_their_bytes() {
    let reason = || "x".to_owned();
    let cases = [
        (
            PeerRejection::VersionMismatch {
                oldest: 1,
                newest: 2,
            },
            "0400000001000102",
        ),
        (
            PeerRejection::Malformed { reason: reason() },
            "0400000001010178",
        ),
        (
            PeerRejection::ClusterMismatch { cluster: 300 },
            "040000000102ac02",
        ),
        (
            PeerRejection::SlotCountMismatch { slot_count: 16 },
            "03000000010310",
        ),
        (
            PeerRejection::NotAdmitted { reason: reason() },
            "0400000001040178",
        ),
        (PeerRejection::SameNode { node: 300 }, "040000000105ac02"),
        (PeerRejection::DuplicateNodeId, "020000000106"),
        (PeerRejection::Removed { node: 300 }, "040000000107ac02"),
        (
            PeerRejection::StaleDataDir { reason: reason() },
            "0400000001080178",
        ),
    ];
    for (refusal, golden) in cases {
        pinned::<PeerHelloResponse>(&Err(refusal), golden);
    }
}

#[test]
fn bulk_requests_keep_their_bytes() {
    let cases = [
        (
            SnapshotRequest::PreCopy { slots: slots() },
            "050000000002810401",
        ),
        (
            SnapshotRequest::FinalDelta {
                ballot: EPOCH,
                slots: vec![(9, position())],
                copied: true,
            },
            "0b00000001ac02010109ac02010501",
        ),
        (SnapshotRequest::Policies, "0100000002"),
        (
            SnapshotRequest::CatchUp {
                slots: vec![(9, EPOCH, None), (10, EPOCH, Some(position()))],
            },
            "10000000030209ac0201000aac020101ac020105",
        ),
    ];
    for (request, golden) in cases {
        pinned(&request, golden);
    }
}

fn pinned_chunk(chunk: &SnapshotChunk<'_>, golden: &str) {
    let mut frame = Vec::new();
    encode(chunk, &mut frame).unwrap();
    assert_eq!(hex(&frame), golden, "{chunk:?}");
    assert_eq!(decode::<SnapshotChunk<'_>>(&frame[4..]).as_ref(), Ok(chunk));
}

#[test]
fn bulk_chunks_keep_their_bytes() {
    let row = WireRow {
        id: 300,
        bytes: b"row",
    };
    let refusals = [
        SnapshotRejection::NotHeld { slot: 9 },
        SnapshotRejection::Busy,
        SnapshotRejection::StorageFailed,
        SnapshotRejection::Malformed {
            reason: "x".to_owned(),
        },
    ];
    let [not_held, busy, storage, malformed] = refusals.map(SnapshotChunk::Rejected);
    let cases = [
        (
            SnapshotChunk::Rows {
                slot: 9,
                rows: vec![row],
            },
            "09000000000901ac0203726f77",
        ),
        (
            SnapshotChunk::SlotEnd {
                slot: 9,
                count: 1,
                digest: 300,
                at: position(),
                clock_ms: 1000,
            },
            "0b000000010901ac02ac020105e807",
        ),
        (SnapshotChunk::End, "0100000002"),
        (not_held, "03000000030009"),
        (busy, "020000000301"),
        (storage, "020000000302"),
        (malformed, "0400000003030178"),
        (SnapshotChunk::Policies(b"set"), "050000000403736574"),
        (
            SnapshotChunk::CatchUpEnd {
                slot: 9,
                at: position(),
                clock_ms: 1000,
                count: 3,
            },
            "090000000509ac020105e80703",
        ),
        (
            SnapshotChunk::UpToDate {
                slot: 9,
                at: position(),
                clock_ms: 1000,
            },
            "080000000609ac020105e807",
        ),
        (SnapshotChunk::NotServed { slot: 9 }, "020000000709"),
    ];
    for (chunk, golden) in cases {
        pinned_chunk(&chunk, golden);
    }
}

/// Bytes and lists of bytes are written alike, so that a row may be told as either.
#[test]
fn raw_bytes_are_written_as_a_list_of_bytes_is() {
    #[derive(Serialize)]
    struct Listed<'a> {
        id: u128,
        bytes: &'a [u8],
    }
    let (id, bytes) = (300, b"row".as_slice());
    let mut pieces = Vec::new();
    encode(&WireRow { id, bytes }, &mut pieces).unwrap();
    let mut listed = Vec::new();
    encode(&Listed { id, bytes }, &mut listed).unwrap();
    assert_eq!(pieces, listed);
}
