//! Snapshots that do not match the request, or what the sender claims about them.

use std::sync::atomic::AtomicU64;

use ratelimit_algorithm::Quarantine;
use ratelimit_core::protocol::snapshot::{SlotRequest, SnapshotChunk, SnapshotRequest, WireRow};
use ratelimit_core::types::{Epoch, NodeId, Position, Slot, SlotTime, StateId};
use ratelimit_engine::table::codec::quarantine_row;
use ratelimit_engine::table::persistence::staging::SlotDigest;
use ratelimit_transport::certs::CertificateAuthority;

use crate::peer::PeerEvent;
use crate::peer::tests::connected_pair;
use crate::transfer::receiver::receive_slots;

const EPOCH: Epoch = Epoch {
    counter: 7,
    node: NodeId(1),
};

fn slot(number: u16) -> Slot {
    Slot::new(number).unwrap()
}

fn rows(number: u16, id: StateId, bytes: &[u8]) -> SnapshotChunk<'_> {
    SnapshotChunk::Rows {
        slot: slot(number),
        rows: vec![WireRow { id: id.0, bytes }],
    }
}

fn slot_end(number: u16, epoch: Epoch, digest: Option<u128>) -> SnapshotChunk<'static> {
    SnapshotChunk::SlotEnd {
        slot: slot(number),
        position: Position { epoch, index: 3 },
        clock: SlotTime::from_ms(5),
        digest,
    }
}

#[tokio::test]
async fn an_invalid_chunk_ends_the_transfer_and_only_verified_slots_are_kept() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (mut source, mut destination) = connected_pair(&authority).await;
    let client = destination.with_network(|net| net.snapshot_client()).await;
    let requested = [1, 2].map(|number| SlotRequest {
        slot: slot(number),
        epoch: EPOCH,
        held: None,
    });
    let id = StateId::first_in_slot(slot(1));
    let row = quarantine_row(id, Quarantine::new(SlotTime::from_ms(5)));
    let mut digest = SlotDigest::default();
    digest.add(id, &row);
    let valid = [rows(1, id, &row), slot_end(1, EPOCH, Some(digest.0))];
    for (name, invalid) in [
        ("a missing row", slot_end(2, EPOCH, Some(digest.0))),
        ("another epoch", slot_end(2, Epoch::ZERO, Some(0))),
        ("up to date without data", slot_end(2, EPOCH, None)),
        ("not requested", slot_end(3, EPOCH, Some(0))),
        ("ended twice", slot_end(1, EPOCH, Some(0))),
        ("a row of another slot", rows(2, id, &row)),
        (
            "commits that were not requested",
            SnapshotChunk::Commits {
                slot: slot(3),
                groups: b"x",
            },
        ),
        ("policies", SnapshotChunk::Catalog(b"x")),
    ] {
        let send = async {
            let PeerEvent::SnapshotRequested {
                chunks: mut writer, ..
            } = source.event().await
            else {
                panic!("expected a snapshot request");
            };
            for chunk in valid.iter().chain([&invalid]) {
                writer.send(chunk).await.unwrap();
            }
            // Fails if the receiver has already given up.
            writer.finish(&SnapshotChunk::End).await.ok();
        };
        let mut fetched = Vec::new();
        let receive = async {
            let reader = client
                .fetch(NodeId(1), &SnapshotRequest::Catalog(Vec::new()))
                .await
                .unwrap();
            receive_slots(
                reader,
                &requested,
                1 << 20,
                &AtomicU64::new(0),
                async |slot| fetched.push(slot),
            )
            .await
        };
        let ((), result) = tokio::join!(send, receive);
        assert!(result.unwrap_err().is_protocol_violation(), "{name}");
        assert!(
            fetched.iter().map(|data| data.fetched.slot).eq([slot(1)]),
            "{name}"
        );
    }
}
