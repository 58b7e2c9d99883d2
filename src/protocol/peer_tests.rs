//! Messages between nodes, from any bytes and at their bounds.
#![cfg(feature = "server")]

use proptest::collection::vec;
use proptest::prelude::*;

use super::frame::{decode, encode_within};
use super::hello::{VERSIONS, negotiate_version};
use super::peer::{PeerHello, PeerHelloResponse};
use super::snapshot::{
    MAX_SNAPSHOT_FRAME_BYTES, ROW_OVERHEAD_BYTES, SnapshotChunk, SnapshotRequest, WireRow,
};
use crate::types::{Epoch, NodeId, Position};

#[test]
fn versions_meet_at_the_newest_that_both_speak() {
    assert_eq!(negotiate_version(0, 9), Some(VERSIONS.1));
    assert_eq!(negotiate_version(VERSIONS.1 + 1, 9), None);
    assert_eq!(negotiate_version(0, VERSIONS.0 - 1), None);
}

#[test]
fn a_full_chunk_of_rows_fits_its_frame() {
    let row = [7; 978];
    let each = row.len() + ROW_OVERHEAD_BYTES;
    let count = (MAX_SNAPSHOT_FRAME_BYTES - 16) / each;
    let row = WireRow {
        id: u128::MAX,
        bytes: &row,
    };
    let chunk = SnapshotChunk::Rows {
        slot: 4095,
        rows: vec![row; count],
    };
    let mut frame = Vec::new();
    encode_within(MAX_SNAPSHOT_FRAME_BYTES, &chunk, &mut frame).unwrap();
    assert_eq!(
        decode::<SnapshotChunk<'_>>(&frame[4..]).as_ref(),
        Ok(&chunk)
    );

    let at = Position {
        epoch: Epoch {
            counter: u64::MAX,
            node: NodeId(u128::MAX),
        },
        index: u64::MAX,
    };
    let rest = SnapshotRequest::FinalDelta {
        ballot: at.epoch,
        slots: (0..4096).map(|slot| (slot, at)).collect(),
        copied: false,
    };
    frame.clear();
    encode_within(MAX_SNAPSHOT_FRAME_BYTES, &rest, &mut frame).unwrap();
    assert_eq!(decode::<SnapshotRequest>(&frame[4..]).as_ref(), Ok(&rest));
}

proptest! {
    #[test]
    fn arbitrary_bytes_never_panic(bytes in vec(any::<u8>(), 0..2000), first in 0_u8..8) {
        let mut begun = vec![first];
        begun.extend_from_slice(&bytes);
        for bytes in [bytes, begun] {
            // Outcomes do not matter, only that there are some.
            drop(decode::<PeerHello>(&bytes));
            drop(decode::<PeerHelloResponse>(&bytes));
            drop(decode::<SnapshotRequest>(&bytes));
            drop(decode::<SnapshotChunk<'_>>(&bytes));
        }
    }
}
