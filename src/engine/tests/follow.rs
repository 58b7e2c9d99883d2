//! A replica applies its owner's commits and adopts new epochs.
use ratelimit_core::policy::Durability;
use ratelimit_core::protocol::client::CheckRequest;
use ratelimit_core::types::{Epoch, NodeId, Position, Slot, SlotPosition, SlotTime};

use crate::slots::{ApplyRejection, Installation, SlotSource};
use crate::table::FuzzySnapshot;
use crate::test_util::{ReplicaPair, all, apply_frames, open};
use crate::{CheckMode, Engine, NodeRole, OnEvicted};

#[tokio::test]
#[ignore = "takes long (tools/test --all)"]
async fn positions_and_clocks_of_followed_slots_survive_checkpoints_and_restarts() {
    for (checkpoints, clean) in [(false, false), (true, false), (false, true), (true, true)] {
        let mut pair = ReplicaPair::new();
        for _ in 0..3 {
            let frame = pair.grant(0..40);
            let (rejected, appended) = apply_frames(&pair.replica, pair.epoch.node, &[&frame]);
            assert!(rejected.is_empty());
            appended.await.unwrap();
            if checkpoints {
                pair.replica.committer().flush().await.unwrap();
                pair.replica.states().checkpoint().unwrap();
            }
        }
        // Use an empty slot, because advancing the clock would expire its keys.
        let table = &pair.replica.table();
        let empty_slot = all()
            .find(|slot| table.slots().position(*slot).index == 0)
            .unwrap();
        table
            .slots()
            .advance_replica_clock(empty_slot, pair.epoch, SlotTime::from_ms(99_000_000));
        let before = pair.positions();
        assert!(before.iter().any(|(at, _)| at.index == 3));
        assert!(
            before
                .iter()
                .map(|state| state.0)
                .eq(pair.owner_positions())
        );
        pair.restart(clean).await;
        let after = pair.positions();
        for slot in all() {
            let before = before[slot.index()];
            let after = after[slot.index()];
            assert_eq!(after.0, before.0, "{checkpoints} {clean} {slot}");
            if clean || slot != empty_slot {
                assert_eq!(after.1, before.1, "{checkpoints} {clean} {slot}");
            }
            assert!(!pair.replica.table().slots().is_followed(slot));
        }
        let keys = pair.replica.table().counters().keys;
        assert_eq!(keys, 40);
        let slots: Vec<_> = all().map(|slot| (slot, pair.epoch)).collect();
        pair.replica.slots().follow(&slots).unwrap();
        let frame = pair.grant(40..50);
        let (rejected, appended) = apply_frames(&pair.replica, pair.epoch.node, &[&frame]);
        assert!(rejected.is_empty());
        appended.await.unwrap();
    }
}

#[tokio::test]
async fn the_owners_position_survives_a_checkpoint() {
    let pair = ReplicaPair::new();
    for _ in 0..3 {
        let requests = [CheckRequest::named("api", "one", 1)];
        pair.owner.check_batch(
            &requests,
            CheckMode::Consume,
            OnEvicted::Load,
            &mut Vec::new(),
        );
        pair.owner.committer().flush().await.unwrap();
    }
    let slot = pair.owner.resolver().slot_of("one");
    assert_eq!(pair.owner.table().slots().position(slot).index, 3);
    pair.owner.states().checkpoint().unwrap();
    pair.owner.close().await.unwrap();
    let ReplicaPair { dirs, owner, .. } = pair;
    drop(owner);
    let owner = open(dirs[0].path(), NodeRole::Bootstrap);
    let at = owner.table().slots().position(slot);
    assert_eq!((at.epoch, at.index), (pair_epoch(&owner), 3));
}

fn pair_epoch(owner: &Engine) -> Epoch {
    Epoch {
        counter: 5,
        node: owner.info().node,
    }
}

#[tokio::test]
async fn only_the_next_group_is_applied_despite_duplicates_gaps_and_wrong_owners() {
    let pair = ReplicaPair::new();
    let frames = [(); 3].map(|()| pair.grant(0..1));
    let slot = pair.owner.resolver().slot_of("key-0");
    let owner = pair.epoch.node;
    let replica = &pair.replica;
    let (rejected, appended) = apply_frames(replica, owner, &[&frames[0], &frames[0], &frames[2]]);
    let at = |n| Position {
        epoch: pair.epoch,
        index: n,
    };
    let gap = ApplyRejection::Gap;
    assert_eq!(rejected, [(slot, at(3), gap)]);
    let seq = appended.await.unwrap();
    assert_eq!(
        replica.table().slots().durable_positions(u64::MAX)[slot.index()].position,
        at(1)
    );
    let (rejected, appended) = apply_frames(replica, owner, &[&frames[0]]);
    assert!(rejected.is_empty());
    assert!(appended.await.unwrap() >= seq, "acknowledged again");
    let (rejected, _) = apply_frames(replica, NodeId(3), &[&frames[1]]);
    assert!(matches!(
        rejected[..],
        [(_, _, ApplyRejection::NotFollowing)]
    ));
    let (rejected, appended) = apply_frames(replica, owner, &[&frames[1]]);
    assert!(rejected.is_empty());
    let seq = appended.await.unwrap();
    replica
        .committer()
        .wait_durable(seq, Durability::Fsync)
        .await
        .unwrap();
    assert!(replica.committer().synced() >= seq);
    assert_eq!(replica.table().slots().position(slot), at(2));
}

#[tokio::test]
async fn a_duplicate_group_is_acknowledged_only_once_the_original_is_appended() {
    let pair = ReplicaPair::new();
    let frame = pair.grant(0..1);
    let slot = pair.owner.resolver().slot_of("key-0");
    let (_, appended) = apply_frames(&pair.replica, pair.epoch.node, &[&frame]);
    drop(appended);
    let written = || {
        pair.replica.table().slots().durable_positions(u64::MAX)[slot.index()]
            .position
            .index
    };
    assert_eq!(written(), 0);
    let (rejected, appended) = apply_frames(&pair.replica, pair.epoch.node, &[&frame]);
    assert!(rejected.is_empty());
    appended.await.unwrap();
    assert_eq!(written(), 1);
}

#[tokio::test]
async fn only_up_to_date_slots_adopt_a_new_epoch_and_do_so_durably() {
    let mut pair = ReplicaPair::new();
    let frame = pair.grant(0..40);
    let (_, appended) = apply_frames(&pair.replica, pair.epoch.node, &[&frame]);
    appended.await.unwrap();
    let first = pair.owner.resolver().slot_of("key-0");
    let second = Slot::new(4000).unwrap();
    let next = Epoch {
        counter: 9,
        node: NodeId(123),
    };
    let clock = SlotTime::from_ms(4_000_000);
    let at = pair.replica.table().slots().position(first);
    let wrong = Position {
        index: at.index + 7,
        ..at
    };
    let expected = [(first, at), (second, wrong)].map(|(slot, position)| SlotPosition {
        slot,
        position,
        clock,
    });
    let adopted = pair.replica.slots().adopt_epoch(next, &expected).unwrap();
    assert!(adopted.contains(first) && adopted.len() == 1);
    let start = Position {
        epoch: next,
        index: 0,
    };
    let keys = pair.replica.table().counters().keys;
    let acceptor_states = pair.replica.store().acceptor_states().unwrap();
    pair.restart(false).await;
    let table = &pair.replica.table();
    assert_eq!(table.slots().position(first), start);
    assert_eq!(table.slots().time(first, pair.replica.now()), clock);
    assert_ne!(table.slots().position(second).epoch, next);
    assert_eq!(table.counters().keys, keys, "no counts were lost");
    assert_eq!(
        pair.replica.store().acceptor_states().unwrap(),
        acceptor_states
    );
    pair.replica.slots().follow(&[(first, next)]).unwrap();
}

#[tokio::test]
async fn an_installed_snapshot_continues_from_its_position_after_a_restart() {
    let mut pair = ReplicaPair::new();
    let frames = [(); 2].map(|()| pair.grant(0..1));
    let slot = pair.owner.resolver().slot_of("key-0");
    let owner = pair.epoch.node;
    let (_, appended) = apply_frames(&pair.replica, owner, &[&frames[0]]);
    appended.await.unwrap();
    // A snapshot of the owner's state as of its second commit.
    let mut snapshot = FuzzySnapshot::new([slot].into_iter().collect());
    let mut rows = Vec::new();
    let stored = pair.owner.slots().stored_rows();
    while snapshot
        .next_chunk(pair.owner.table(), stored, &mut rows)
        .unwrap()
    {}
    let installation = Installation {
        is_truncated: false,
        slot,
        index: 2,
        acceptor_state: Vec::new(),
        clock: SlotTime::from_ms(1234),
        state: SlotSource::Rows(rows),
    };
    pair.replica
        .slots()
        .install(pair.epoch, vec![installation])
        .unwrap();
    pair.restart(false).await;
    // The first commit is both in the WAL and in the snapshot.
    let at = pair.replica.table().slots().position(slot);
    assert_eq!((at.epoch, at.index), (pair.epoch, 2));
    assert_eq!(
        pair.replica
            .table()
            .slots()
            .time(slot, pair.replica.now())
            .as_ms(),
        1234
    );
    pair.replica.slots().follow(&[(slot, pair.epoch)]).unwrap();
    let (rejected, _) = apply_frames(&pair.replica, owner, &[&frames[1], &pair.grant(0..1)]);
    assert!(rejected.is_empty());
    assert_eq!(pair.replica.table().slots().position(slot).index, 3);
}
