//! A final delta whose slots do not match what the sender claims about them.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::algorithm::Quarantine;
use crate::cluster::peer::PeerEvent;
use crate::cluster::peer::tests::connected_pair;
use crate::cluster::transfer::receiver::{SnapshotReceiver, StagedSlots, TransferError};
use crate::protocol::snapshot::{SnapshotChunk, SnapshotRequest, WireRow};
use crate::table::codec::quarantine_row;
use crate::table::staging::{SlotDigest, row_hash};
use crate::transport::certs::CertificateAuthority;
use crate::types::{Epoch, NodeId, Position, Slot, SlotTime, StateId};

/// The position at which the slots were frozen.
const FROZEN_AT: Position = Position {
    epoch: Epoch {
        counter: 7,
        node: NodeId(1),
    },
    index: 3,
};

fn slot(number: u16) -> Slot {
    Slot::new(number).unwrap()
}

/// The end marker of a slot with one row, after `corrupt` has been applied to it.
fn slot_end(
    number: u16,
    corrupt: impl FnOnce(&mut SlotDigest, &mut Position),
) -> SnapshotChunk<'static> {
    let (id, row) = row(number);
    let (mut digest, mut at) = (SlotDigest::default(), FROZEN_AT);
    digest.add(row_hash(id, &row));
    corrupt(&mut digest, &mut at);
    SnapshotChunk::SlotEnd {
        slot: number,
        count: digest.count,
        digest: digest.xor,
        at,
        clock_ms: 5,
    }
}

fn row(number: u16) -> (StateId, Vec<u8>) {
    let id = StateId::first_in_slot(slot(number));
    (
        id,
        quarantine_row(id, Quarantine::new(SlotTime::from_ms(5))),
    )
}

/// Receives one row for each of slots 1 to 5, followed by `chunks`. Only slots 1 to 4 are expected.
/// Returns the accepted slots and the number of rejected ones.
async fn receive(chunks: Vec<SnapshotChunk<'static>>) -> Result<(Vec<u16>, usize), TransferError> {
    let authority = CertificateAuthority::create("test").unwrap();
    let (mut source, mut destination) = connected_pair(&authority).await;
    let client = destination.with_network(|net| net.snapshot_client()).await;
    let send = async {
        let PeerEvent::SnapshotRequested {
            chunks: mut writer, ..
        } = source.event().await
        else {
            panic!("expected a snapshot request");
        };
        for number in 1..=5 {
            let (id, bytes) = row(number);
            let rows = vec![WireRow {
                id: id.0,
                bytes: &bytes,
            }];
            let rows = SnapshotChunk::Rows { slot: number, rows };
            writer.send(&rows).await.unwrap();
        }
        for chunk in chunks {
            writer.send(&chunk).await.unwrap();
        }
        // Fails if the receiver has already given up.
        writer.finish(&SnapshotChunk::End).await.ok();
    };
    let receive_delta = async {
        let reader = client.fetch(NodeId(1), &SnapshotRequest::Policies).await;
        let receiver = SnapshotReceiver::new(reader.unwrap(), Arc::default(), 1 << 20);
        let expected: BTreeMap<Slot, Position> =
            (1..=4).map(|number| (slot(number), FROZEN_AT)).collect();
        let (delta, _connection) = receiver
            .receive_final_delta(StagedSlots::new(), &expected)
            .await?;
        let accepted = delta.snapshots.keys().map(|slot| slot.number()).collect();
        Ok((accepted, delta.rejected))
    };
    let ((), result) = tokio::join!(send, receive_delta);
    result
}

#[tokio::test]
async fn only_requested_slots_with_the_right_position_and_digest_are_accepted() {
    let ends = vec![
        slot_end(1, |_, _| {}),
        slot_end(2, |digest, _| digest.xor ^= 1),
        slot_end(3, |digest, _| digest.count += 1),
        slot_end(4, |_, at| at.epoch.counter -= 1),
        // Not requested.
        slot_end(5, |_, _| {}),
        // Ended twice. Its rows were consumed the first time.
        slot_end(1, |_, _| {}),
    ];
    assert_eq!(receive(ends).await.unwrap(), (vec![1], 5));
}

#[tokio::test]
async fn an_invalid_chunk_fails_the_transfer() {
    let out_of_range = SnapshotChunk::SlotEnd {
        slot: 4096,
        count: 0,
        digest: 0,
        at: FROZEN_AT,
        clock_ms: 0,
    };
    for invalid in [out_of_range, SnapshotChunk::Policies(b"x")] {
        let error = receive(vec![invalid]).await.unwrap_err();
        assert!(
            matches!(error, TransferError::ProtocolViolation(_)),
            "{error:?}"
        );
    }
    // A row whose key belongs to another slot.
    let stray = SnapshotChunk::Rows {
        slot: 9,
        rows: vec![WireRow {
            id: row(1).0.0,
            bytes: b"row",
        }],
    };
    let error = receive(vec![stray]).await.unwrap_err();
    assert!(matches!(error, TransferError::Staging(_)), "{error:?}");
}
