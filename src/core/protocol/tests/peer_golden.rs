//! Golden vectors for peer messages. If one changes, the wire format has changed.

use serde::Serialize;

use super::{assert_golden, hex};
use crate::protocol::frame::{decode, encode};
use crate::protocol::peer::{
    ConnectionKind, Generation, PeerConfirm, PeerHello, PeerHelloResponse, PeerRejection,
    PeerWelcome,
};
use crate::protocol::snapshot::{
    SlotRequest, SnapshotChunk, SnapshotRejection, SnapshotRequest, WireRow,
};
use crate::types::{Epoch, NodeId, Position, Slot, VersionRange};

const EPOCH: Epoch = Epoch {
    counter: 300,
    node: NodeId(1),
};

fn slot() -> Slot {
    Slot::new(9).unwrap()
}

fn position() -> Position {
    Position {
        epoch: EPOCH,
        index: 5,
    }
}

#[test]
fn hello_encodings_are_stable() {
    let hello = |kind| PeerHello {
        oldest: 1,
        newest: 1,
        cluster: 5,
        slot_count: 4096,
        node: 300,
        boot: 7,
        address: "a:1".to_owned(),
        agent: "drl".to_owned(),
        generation: Generation {
            incarnation: 8,
            counter: 9,
        },
        kind,
        versions: VersionRange::default(),
    };
    let kinds = [
        (ConnectionKind::Control, "00"),
        (ConnectionKind::Requests, "01"),
        (ConnectionKind::Snapshot, "02"),
        (ConnectionKind::Join, "03"),
        (ConnectionKind::Replicate, "04"),
        (ConnectionKind::Probe, "05"),
    ];
    for (kind, last) in kinds {
        let golden = format!("150000000101058020ac020703613a310364726c0809{last}0101");
        assert_golden(&hello(kind), &golden);
    }
    assert_golden(&PeerConfirm { node: 300 }, "02000000ac02");
    let welcome = |key_secret| PeerWelcome {
        version: 1,
        cluster: 5,
        slot_count: 4096,
        node: 300,
        boot: 7,
        address: "a:1".to_owned(),
        key_secret,
        max_in_flight: 8192,
        is_replicated: Some(true),
        versions: VersionRange::default(),
    };
    assert_golden::<PeerHelloResponse>(
        &Ok(welcome(None)),
        "130000000001058020ac020703613a3100804001010101",
    );
    assert_golden::<PeerHelloResponse>(
        &Ok(welcome(Some(*b"0123456789abcdef"))),
        "230000000001058020ac020703613a310130313233343536373839616263646566804001010101",
    );
}

#[test]
fn rejection_encodings_are_stable() {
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
    for (rejection, golden) in cases {
        assert_golden::<PeerHelloResponse>(&Err(rejection), golden);
    }
}

#[test]
fn snapshot_request_encodings_are_stable() {
    let request = |frozen_for, held| SnapshotRequest::Slots {
        frozen_for,
        is_paced: true,
        slots: vec![SlotRequest {
            slot: slot(),
            epoch: EPOCH,
            held,
        }],
    };
    let cases = [
        (
            request(Some(EPOCH), None),
            "0c0000000001ac0201010109ac020100",
        ),
        (
            request(None, Some(position())),
            "0d0000000000010109ac020101ac020105",
        ),
        (SnapshotRequest::Catalog(vec![7]), "03000000010107"),
    ];
    for (request, golden) in cases {
        assert_golden(&request, golden);
    }
}

fn assert_golden_chunk(chunk: &SnapshotChunk<'_>, golden: &str) {
    let mut frame = Vec::new();
    encode(chunk, &mut frame).unwrap();
    assert_eq!(hex(&frame), golden, "{chunk:?}");
    assert_eq!(decode::<SnapshotChunk<'_>>(&frame[4..]).as_ref(), Ok(chunk));
}

#[test]
fn snapshot_chunk_encodings_are_stable() {
    let row = WireRow {
        id: 300,
        bytes: b"row",
    };
    let rejections = [
        SnapshotRejection::NotHeld { slot: slot() },
        SnapshotRejection::Busy,
        SnapshotRejection::StorageFailed,
    ];
    let [not_held, busy, storage] = rejections.map(SnapshotChunk::Rejected);
    let cases = [
        (
            SnapshotChunk::Rows {
                slot: slot(),
                rows: vec![row],
            },
            "09000000000901ac0203726f77",
        ),
        (
            SnapshotChunk::SlotEnd {
                slot: slot(),
                at: position(),
                clock_ms: 1000,
                digest: Some(300),
            },
            "0b0000000109ac020105e80701ac02",
        ),
        (SnapshotChunk::End, "0100000002"),
        (not_held, "03000000030009"),
        (busy, "020000000301"),
        (storage, "020000000302"),
        (SnapshotChunk::Catalog(b"set"), "050000000403736574"),
        (
            SnapshotChunk::Commits {
                slot: slot(),
                groups: b"log",
            },
            "060000000509036c6f67",
        ),
    ];
    for (chunk, golden) in cases {
        assert_golden_chunk(&chunk, golden);
    }
}

#[test]
fn raw_bytes_encode_like_a_list_of_bytes() {
    #[derive(Serialize)]
    struct Listed<'a> {
        id: u128,
        bytes: &'a [u8],
    }
    let id = 300;
    let bytes = b"row".as_slice();
    let mut raw = Vec::new();
    encode(&WireRow { id, bytes }, &mut raw).unwrap();
    let mut listed = Vec::new();
    encode(&Listed { id, bytes }, &mut listed).unwrap();
    assert_eq!(raw, listed);
}
