//! Links that are cut, replicas that are slow or dead.

use std::sync::mpsc::{SyncSender, sync_channel};

use tokio::sync::oneshot;

use super::*;
use crate::engine::test_util::open as open_small;
use crate::transport::CloseCode;

#[tokio::test]
async fn a_cut_link_is_made_anew_and_what_was_missed_is_caught_up_with() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (owner, replica) = couple(&authority).await;
    for round in 0..2 {
        let first = keys(round * 50..round * 50 + 20);
        let answered = owner.granted(&first, Durability::Process).await;
        assert_eq!(answered, first);
        assert_same(&owner.engine, &replica.engine);
        let visit = replica.links.replica.visit(owner.id()).unwrap();
        let code = CloseCode::Interrupted;
        visit
            .connection
            .close(code.number(), code.as_str().as_bytes());
        // Counted here, and not answered before the replica has it.
        for part in keys(round * 50 + 20..round * 50 + 50).chunks(7) {
            let waits = owner.grant(part, Durability::Process);
            let kept = owner
                .engine
                .committer()
                .wait_durable(waits[0].commit, Durability::Process);
            kept.await.unwrap();
        }
        replica.follow(&owner, reign(owner.id())).await;
    }
    let last = keys(0..200);
    assert_eq!(owner.granted(&last, Durability::Fsync).await, last);
    assert_same(&owner.engine, &replica.engine);
    owner.stop().await;
    replica.stop().await;
}

#[tokio::test]
async fn what_a_cut_link_has_not_brought_is_never_answered() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (owner, replica) = couple(&authority).await;
    let before = owner.engine.table().position(Slot::new(0).unwrap()).epoch;
    owner.tell(|net| net.set_targets(Vec::new())).await;
    replica.stop().await;
    let answered = owner.granted(&keys(0..20), Durability::Process).await;
    assert_eq!(answered, Vec::<String>::new());
    assert_eq!(before, reign(owner.id()));
    owner.stop().await;
}

#[tokio::test]
async fn of_three_one_may_die_and_all_that_was_answered_is_on_two() {
    let authority = CertificateAuthority::create("test").unwrap();
    let nodes = [1, 2, 3].map(|n| TestNode::start(&authority, n));
    let [owner, two, three] = nodes;
    let epoch = reign(owner.id());
    owner.serve(epoch, &[owner.id(), two.id(), three.id()]);
    // A link that comes finds them there, as one behind.
    two.hold(epoch);
    three.hold(epoch);
    for replica in [&two, &three] {
        owner.knows(&[&two, &three]).await;
        replica.knows(&[&owner]).await;
        replica.follow(&owner, epoch).await;
    }
    let first = keys(0..100);
    assert_eq!(owner.granted(&first, Durability::Process).await, first);
    three.stop().await;
    let second = keys(50..150);
    for part in second.chunks(10) {
        assert_eq!(owner.granted(part, Durability::Fsync).await, part);
    }
    assert_same(&owner.engine, &two.engine);
    owner.stop().await;
    two.stop().await;
}

/// Keeps a node from writing rows until it is told to go on: what tells it, and whether it was told in time.
async fn hold_rows(engine: &Arc<Engine>) -> (SyncSender<()>, JoinHandle<bool>) {
    let (tell, told) = sync_channel(1);
    let (holds, held) = oneshot::channel();
    let engine = Arc::clone(engine);
    let holder = tokio::task::spawn_blocking(move || {
        let mut in_time = false;
        let wait = || {
            holds.send(()).unwrap();
            in_time = told.recv_timeout(Duration::from_secs(10)).is_ok();
        };
        engine
            .states()
            .row_writer()
            .put_manifests(&[], wait)
            .unwrap();
        in_time
    });
    held.await.unwrap();
    (tell, holder)
}

/// An owner and a replica that follows it and is full, with keys in the order of their slots: the replica
/// has the first one, and must write rows to make room for the others.
async fn full_replica(
    authority: &CertificateAuthority,
    dir: &Path,
) -> (TestNode, TestNode, Vec<String>) {
    let birth = NodeRole::Join {
        node: NodeId(2),
        cluster: CLUSTER.cluster,
        key_secret: CLUSTER.key_secret,
        slot_count: CLUSTER.slot_count,
    };
    let replica = TestNode::with(authority, open_small(dir, birth), None);
    let (owner, replica) = couple_with(authority, replica).await;
    // As many as it has room for. None can be evicted before it is saved.
    let known = keys(0..1000);
    assert_eq!(owner.granted(&known, Durability::Process).await, known);
    let table = replica.engine.table();
    assert_eq!(table.counters().keys, table.capacity().max_keys);

    let slot_of = |key: &String| owner.engine.slot_of(key);
    let first = known.into_iter().min_by_key(slot_of).unwrap();
    let slot = slot_of(&first);
    let new = keys(1000..1050).into_iter();
    let new = new.filter(|key| slot_of(key) > slot);
    let asked = std::iter::once(first).chain(new).collect();
    (owner, replica, asked)
}

#[tokio::test]
async fn a_replica_that_waits_for_its_store_holds_up_nothing_else() {
    let authority = CertificateAuthority::create("test").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let (owner, replica, asked) = full_replica(&authority, dir.path()).await;
    let (table, slot) = (replica.engine.table(), owner.engine.slot_of(&asked[0]));
    let (tell, holder) = hold_rows(&replica.engine).await;
    let before = table.position(slot);
    let something_else = async {
        while table.position(slot) == before {
            tokio::task::yield_now().await;
        }
        // Nobody hears it any more if it came too late.
        tell.send(()).ok();
    };
    let (granted, ()) = tokio::join!(owner.granted(&asked, Durability::Process), something_else);
    assert!(holder.await.unwrap());
    assert_eq!(granted, asked);
    owner.stop().await;
    replica.stop().await;
}

#[tokio::test]
async fn a_link_that_waits_for_the_end_of_the_one_before_holds_up_nothing_else() {
    let authority = CertificateAuthority::create("test").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let (owner, replica, asked) = full_replica(&authority, dir.path()).await;
    let (table, slot) = (replica.engine.table(), owner.engine.slot_of(&asked[0]));
    let (tell, holder) = hold_rows(&replica.engine).await;
    let before = table.position(slot);
    let waits = owner.grant(&asked, Durability::Process);
    let committer = owner.engine.committer();
    let kept = committer.wait_durable(waits[0].commit, Durability::Process);
    kept.await.unwrap();
    while table.position(slot) == before {
        tokio::task::yield_now().await;
    }

    // Its thread waits for rows. The owner dials anew, and who takes the new link gets hold of the old one.
    let visit = || replica.links.replica.visit(owner.id());
    let old = visit().unwrap();
    let known_to = Arc::strong_count(&old);
    let code = CloseCode::Interrupted;
    old.connection
        .close(code.number(), code.as_str().as_bytes());
    while Arc::strong_count(&old) == known_to {
        tokio::task::yield_now().await;
    }
    // Nobody hears it any more if it came too late.
    tell.send(()).ok();
    assert!(holder.await.unwrap());
    while visit().is_none_or(|it| it.link == old.link) {
        tokio::task::yield_now().await;
    }
    owner.stop().await;
    replica.stop().await;
}

#[tokio::test]
async fn what_was_promised_elsewhere_is_told_to_the_owner() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (owner, replica) = couple(&authority).await;
    let slot = Slot::new(9).unwrap();
    let sealed: SlotSet = std::iter::once(slot).collect();
    replica.engine.slots().freeze(&sealed).await.unwrap();
    replica.links.close(&sealed);
    let promised = Epoch {
        counter: 8,
        node: replica.id(),
    };
    replica
        .links
        .send_stale_epoch(owner.id(), &[(slot, promised)]);
    let (peer, slots) = (replica.id(), sealed);
    let told = [
        owner.links.next_event().await,
        owner.links.next_event().await,
    ];
    let deaf = vec![(slot, promised)];
    assert_eq!(
        told,
        [
            ConsensusEvent::OutOfSync { peer, slots },
            ConsensusEvent::StaleEpoch { peer, slots: deaf }
        ]
    );
    owner.stop().await;
    replica.stop().await;
}
