//! An acknowledged grant is in the replica's table and WAL.

use super::*;

#[tokio::test]
async fn acknowledged_grants_are_in_the_replicas_table() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (owner, replica) = start_pair(&authority).await;
    for round in 0..6 {
        let keys = keys(round * 10..round * 10 + 30);
        let durability = [Durability::Process, Durability::Fsync][round % 2];
        let before: Vec<_> = Slot::all()
            .map(|slot| owner.engine.table().slots().position(slot))
            .collect();
        assert_eq!(owner.grant_and_replicate(&keys, durability).await, keys);
        for (slot, before) in Slot::all().zip(before) {
            assert!(replica.engine.table().slots().position(slot) >= before);
        }
        assert_same(&owner.engine, &replica.engine);
    }
    assert_eq!(
        owner.rejected_count().await + replica.rejected_count().await,
        0
    );
    owner.stop().await;
    replica.stop().await;
}

#[tokio::test]
async fn acknowledged_grants_are_in_the_replicas_wal() {
    let authority = CertificateAuthority::create("test").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let replica = TestNode::start_with(&authority, open(Some(dir.path()), 2), None);
    let (owner, replica) = start_pair_with(&authority, replica).await;
    let keys = keys(0..300);
    for batch in keys.chunks(20) {
        assert_eq!(
            owner.grant_and_replicate(batch, Durability::Process).await,
            batch
        );
    }
    assert_same(&owner.engine, &replica.engine);
    replica.stop().await;
    let reopened = open(Some(dir.path()), 2);
    assert_same(&owner.engine, &reopened);
    owner.stop().await;
}

#[tokio::test]
async fn grants_that_the_replica_cannot_append_are_never_acknowledged() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (owner, replica) = start_pair(&authority).await;
    replica.engine.committer().close().await.unwrap();
    let acknowledged = owner
        .grant_and_replicate(&keys(0..20), Durability::Process)
        .await;
    assert_eq!(acknowledged, Vec::<String>::new());
    // The replica did apply them to its table.
    assert_same(&owner.engine, &replica.engine);
    owner.stop().await;
    replica.stop().await;
}

#[tokio::test]
async fn idle_streams_advance_the_replicas_clocks_and_show_both_nodes_alive() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (owner, replica) = start_pair(&authority).await;
    let slot = Slot::new(5).unwrap();
    let clock = |node: &TestNode| node.engine.table().slots().time(slot, node.engine.now());
    let before = clock(&owner);
    while clock(&replica) <= before {
        tokio::task::yield_now().await;
    }
    assert!(clock(&replica) <= clock(&owner));
    for (node, peer) in [(&owner, replica.id()), (&replica, owner.id())] {
        let alive = ConsensusEvent::Heartbeat {
            peer,
            is_responsive: true,
        };
        while node.streams.next_heartbeat().await != alive {}
    }
    owner.stop().await;
    replica.stop().await;
}
