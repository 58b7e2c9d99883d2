//! Slots that do not arrive as their holder says they are.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::cluster::peer::PeerEvent;
use crate::cluster::peer::tests::couple;
use crate::cluster::transfer::receiver::{SnapshotReceiver, StagedSlots, TransferError};
use crate::protocol::snapshot::{SnapshotChunk, SnapshotRequest, WireRow};
use crate::table::codec::quarantine_row;
use crate::table::staging::{SlotDigest, row_hash};
use crate::transport::certs::CertificateAuthority;
use crate::types::{Epoch, NodeId, Position, Slot, SlotTime, StateId};

/// Where the slots were sealed.
const AT: Position = Position {
    epoch: Epoch {
        counter: 7,
        node: NodeId(1),
    },
    index: 3,
};

fn slot(number: u16) -> Slot {
    Slot::new(number).unwrap()
}

/// The end of a slot that has one row.
fn end(number: u16, change: impl FnOnce(&mut SlotDigest, &mut Position)) -> SnapshotChunk<'static> {
    let (id, row) = row(number);
    let (mut digest, mut at) = (SlotDigest::default(), AT);
    digest.add(row_hash(id, &row));
    change(&mut digest, &mut at);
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
    (id, quarantine_row(id, SlotTime::from_ms(5)))
}

/// What comes of slots 1 to 5 when their holder tells it so.
async fn told(chunks: Vec<SnapshotChunk<'static>>) -> Result<(Vec<u16>, usize), TransferError> {
    let authority = CertificateAuthority::create("test").unwrap();
    let (mut one, mut two) = couple(&authority).await;
    let fetcher = two.tell(|net| net.snapshot_client()).await;
    let giving = async {
        let PeerEvent::SnapshotRequested { chunks: mut to, .. } = one.event().await else {
            panic!("a request for bulk");
        };
        for number in 1..=5 {
            let (id, bytes) = row(number);
            let rows = vec![WireRow {
                id: id.0,
                bytes: &bytes,
            }];
            let rows = SnapshotChunk::Rows { slot: number, rows };
            to.send(&rows).await.unwrap();
        }
        for chunk in chunks {
            to.send(&chunk).await.unwrap();
        }
        // Fails if the other end has heard enough.
        to.finish(&SnapshotChunk::End).await.ok();
    };
    let taking = async {
        let reader = fetcher.fetch(NodeId(1), &SnapshotRequest::Policies).await;
        let pull = SnapshotReceiver::new(reader.unwrap(), Arc::default(), 1 << 20);
        let expected: BTreeMap<Slot, Position> = (1..=4).map(|it| (slot(it), AT)).collect();
        let (rest, _line) = pull
            .receive_final_delta(StagedSlots::new(), &expected)
            .await?;
        let whole = rest.slots.keys().map(|slot| slot.number()).collect();
        Ok((whole, rest.rejected))
    };
    let ((), taken) = tokio::join!(giving, taking);
    taken
}

#[tokio::test]
async fn only_slots_that_were_asked_for_and_add_up_are_taken() {
    let ends = vec![
        end(1, |_, _| {}),
        end(2, |digest, _| digest.xor ^= 1),
        end(3, |digest, _| digest.count += 1),
        end(4, |_, at| at.epoch.counter -= 1),
        // Never asked for.
        end(5, |_, _| {}),
        // Told twice: nothing is left of it.
        end(1, |_, _| {}),
    ];
    assert_eq!(told(ends).await.unwrap(), (vec![1], 5));
}

#[tokio::test]
async fn what_cannot_be_ends_the_transfer() {
    let end_of_none = SnapshotChunk::SlotEnd {
        slot: 4096,
        count: 0,
        digest: 0,
        at: AT,
        clock_ms: 0,
    };
    for senseless in [end_of_none, SnapshotChunk::Policies(b"x")] {
        let error = told(vec![senseless]).await.unwrap_err();
        assert!(
            matches!(error, TransferError::ProtocolViolation(_)),
            "{error:?}"
        );
    }
    // A row of another slot than it says.
    let stray = SnapshotChunk::Rows {
        slot: 9,
        rows: vec![WireRow {
            id: row(1).0.0,
            bytes: b"row",
        }],
    };
    let error = told(vec![stray]).await.unwrap_err();
    assert!(matches!(error, TransferError::Staging(_)), "{error:?}");
}
