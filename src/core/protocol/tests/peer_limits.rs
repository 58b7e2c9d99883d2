//! Version negotiation, and peer messages that are very large or made of arbitrary bytes.

use proptest::collection::vec;
use proptest::prelude::*;

use crate::protocol::frame::{decode, encode_within};
use crate::protocol::hello::{VERSIONS, negotiate_version};
use crate::protocol::peer::{PeerHello, PeerHelloResponse};
use crate::protocol::snapshot::{
    MAX_SNAPSHOT_FRAME_BYTES, ROW_OVERHEAD_BYTES, SlotRequest, SnapshotChunk, SnapshotRequest,
    TransferMode, WireRow,
};
use crate::types::{Epoch, NodeId, Position, Slot};

#[test]
fn negotiation_picks_the_newest_common_version() {
    assert_eq!(negotiate_version(0, 9), Some(VERSIONS.1));
    assert_eq!(negotiate_version(VERSIONS.1 + 1, 9), None);
    assert_eq!(negotiate_version(0, VERSIONS.0 - 1), None);
}

#[test]
fn a_full_chunk_of_rows_fits_its_frame() {
    let row = [7; 978];
    let row_bytes = row.len() + ROW_OVERHEAD_BYTES;
    let count = (MAX_SNAPSHOT_FRAME_BYTES - 16) / row_bytes;
    let row = WireRow {
        id: u128::MAX,
        bytes: &row,
    };
    let chunk = SnapshotChunk::Rows {
        slot: Slot::new(4095).unwrap(),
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
    let epoch = at.epoch;
    let held = Some(at);
    let request = SnapshotRequest::Slots {
        mode: TransferMode::Frozen { ballot: epoch },
        slots: Slot::all()
            .map(|slot| SlotRequest { slot, epoch, held })
            .collect(),
    };
    frame.clear();
    encode_within(MAX_SNAPSHOT_FRAME_BYTES, &request, &mut frame).unwrap();
    assert_eq!(
        decode::<SnapshotRequest>(&frame[4..]).as_ref(),
        Ok(&request)
    );
}

proptest! {
    #[test]
    fn arbitrary_bytes_never_panic(bytes in vec(any::<u8>(), 0..2000), variant in 0_u8..8) {
        let mut with_variant = vec![variant];
        with_variant.extend_from_slice(&bytes);
        for bytes in [bytes, with_variant] {
            // Decoding may succeed or fail, but must not panic.
            drop(decode::<PeerHello>(&bytes));
            drop(decode::<PeerHelloResponse>(&bytes));
            drop(decode::<SnapshotRequest>(&bytes));
            drop(decode::<SnapshotChunk<'_>>(&bytes));
        }
    }
}
