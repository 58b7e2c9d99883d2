//! Snapshot streams: ordering, and detection of aborted transfers.

use ratelimit_core::protocol::snapshot::{SnapshotChunk, SnapshotRequest, WireRow};
use ratelimit_core::types::{NodeId, Slot};
use ratelimit_transport::certs::CertificateAuthority;

use super::{PeerEvent, TestNode, connected_pair};
use crate::peer::snapshot::SnapshotClient;
use crate::peer::{ChunkWriter, SnapshotStreamError};

async fn next_request(node: &mut TestNode) -> (SnapshotRequest, ChunkWriter) {
    match node.event().await {
        PeerEvent::SnapshotRequested {
            from,
            request,
            chunks,
        } => {
            assert_eq!(from, NodeId(2));
            (request, chunks)
        }
        other => panic!("{other:?}"),
    }
}

async fn snapshot_client(node: &mut TestNode) -> SnapshotClient {
    node.with_network(|net| net.snapshot_client()).await
}

#[tokio::test]
async fn concurrent_large_transfers_arrive_complete_and_in_order() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (mut one, mut two) = connected_pair(&authority).await;
    let client = snapshot_client(&mut two).await;
    let sending = async {
        let mut tasks = Vec::new();
        for _ in 0..3 {
            let (request, mut chunks) = next_request(&mut one).await;
            assert_eq!(request, SnapshotRequest::Catalog(Vec::new()));
            tasks.push(tokio::spawn(async move {
                for slot in Slot::all().take(8) {
                    let bytes = vec![u8::try_from(slot.number()).unwrap(); 1000];
                    let row = |id| WireRow { id, bytes: &bytes };
                    let rows = (0..1000).map(row).collect();
                    chunks
                        .send(&SnapshotChunk::Rows { slot, rows })
                        .await
                        .unwrap();
                }
                assert!(chunks.sent_bytes() > 8_000_000);
                chunks.finish(&SnapshotChunk::End).await.unwrap();
            }));
        }
        for task in tasks {
            task.await.unwrap();
        }
    };
    let receive = || async {
        let request = SnapshotRequest::Catalog(Vec::new());
        let mut reader = client.fetch(NodeId(1), &request).await.unwrap();
        for expected in 0..8 {
            match reader.next().await.unwrap() {
                Some(SnapshotChunk::Rows { slot, rows }) => {
                    assert_eq!((slot.number(), rows.len()), (expected, 1000));
                    assert_eq!(rows[999].id, 999);
                    assert_eq!(usize::from(rows[7].bytes[999]), usize::from(expected));
                }
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(reader.next().await.unwrap(), Some(SnapshotChunk::End));
        assert_eq!(reader.next().await.unwrap(), None);
        assert!(reader.received_bytes() > 8_000_000);
    };
    tokio::join!(sending, receive(), receive(), receive());
}

#[tokio::test]
async fn dropping_the_writer_interrupts_the_transfer() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (mut one, mut two) = connected_pair(&authority).await;
    let client = snapshot_client(&mut two).await;
    let sending = async {
        let (_, mut chunks) = next_request(&mut one).await;
        chunks.send(&SnapshotChunk::Catalog(b"half")).await.unwrap();
        drop(chunks);
    };
    let receiving = async {
        let mut reader = client
            .fetch(NodeId(1), &SnapshotRequest::Catalog(Vec::new()))
            .await
            .unwrap();
        loop {
            match reader.next().await {
                Ok(Some(chunk)) => assert_eq!(chunk, SnapshotChunk::Catalog(b"half")),
                Ok(None) => panic!("the transfer looks complete"),
                Err(error) => break error,
            }
        }
    };
    let (error, ()) = tokio::join!(receiving, sending);
    assert!(
        matches!(error, SnapshotStreamError::Interrupted),
        "{error:?}"
    );

    let unknown = client
        .fetch(NodeId(9), &SnapshotRequest::Catalog(Vec::new()))
        .await;
    assert!(matches!(
        unknown,
        Err(SnapshotStreamError::UnknownAddress { .. })
    ));
}
