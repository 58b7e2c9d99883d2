use std::path::Path;
use std::sync::Arc;

use super::*;
use crate::cluster::peer::ClusterIdentity;
use crate::engine::decide::OnEvicted;
use crate::engine::maintenance::write_checkpoint;
use crate::engine::slots::{Installation, SlotSource};
use crate::engine::slots_tests::{options, policies};
use crate::engine::startup::NodeRole;
use crate::policy::Durability;
use crate::protocol::client::CheckRequest;
use crate::server::CheckMode;
use crate::table::FuzzySnapshot;
use crate::table::commit_record::{parse, split_groups};

pub(crate) fn open(dir: &Path, birth: NodeRole) -> Arc<Engine> {
    Engine::open(&options(Some(dir), birth), &policies(Durability::Process)).unwrap()
}

/// Has a replica take in whole frames; what was refused, of which slot and position.
#[expect(
    clippy::type_complexity,
    reason = "what `Engine::take_in` returns, told by slots"
)]
pub(crate) fn apply_frames<'e>(
    replica: &'e Engine,
    owner: NodeId,
    frames: &[&[u8]],
) -> (
    Vec<(Slot, Position, ApplyRejection)>,
    impl Future<Output = Result<u64, StorageFailed>> + use<'e>,
) {
    let groups = frames.iter().flat_map(|frame| split_groups(owner, frame));
    let groups: Vec<_> = groups.map(Result::unwrap).collect();
    let (refused, appended) = replica.apply_replicated(owner, &groups);
    let refused = refused.into_iter();
    let told = refused.map(|(place, why)| (groups[place].slot, groups[place].position, why));
    (told.collect(), appended)
}

/// An owner of all slots and a replica that follows, of one cluster, with what the one commits.
pub(crate) struct ReplicaPair {
    pub(crate) dirs: [tempfile::TempDir; 2],
    pub(crate) owner: Arc<Engine>,
    pub(crate) replica: Arc<Engine>,
    pub(crate) epoch: Epoch,
}

fn all() -> impl Iterator<Item = Slot> {
    Slot::all()
}

fn joins(owner: &Engine) -> NodeRole {
    NodeRole::Join {
        node: NodeId(77),
        cluster: ClusterIdentity {
            cluster: owner.info.cluster,
            key_secret: owner.info.key_secret,
            slot_count: crate::types::SLOT_COUNT,
        },
    }
}

fn install(engine: &Engine, epoch: Epoch, n: u64, state: impl Fn() -> SlotSource) {
    let installations = all().map(|slot| Installation {
        slot,
        n,
        acceptor_state: Vec::new(),
        clock: engine.table.slot_now(slot, engine.now()),
        state: state(),
    });
    engine.install(epoch, installations.collect()).unwrap();
}

impl ReplicaPair {
    pub(crate) fn new() -> Self {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let owner = open(dirs[0].path(), NodeRole::Bootstrap);
        let replica = open(dirs[1].path(), joins(&owner));
        let epoch = Epoch {
            counter: 5,
            node: owner.info.node,
        };
        install(&owner, epoch, 0, || SlotSource::Local);
        let slots: Vec<_> = all().map(|slot| (slot, epoch)).collect();
        owner.serve(&slots).unwrap();
        install(&replica, epoch, 0, || SlotSource::Rows(Vec::new()));
        replica.follow(&slots).unwrap();
        Self {
            dirs,
            owner,
            replica,
            epoch,
        }
    }

    /// Grants a permit of each key; the groups of the commit.
    pub(crate) fn grant(&self, keys: std::ops::Range<usize>) -> Vec<u8> {
        let keys: Vec<String> = keys.map(|n| format!("key-{n}")).collect();
        let asks: Vec<_> = keys
            .iter()
            .map(|key| CheckRequest::named("api", key, 1))
            .collect();
        let mut answers = Vec::new();
        self.owner
            .check_batch(&asks, (CheckMode::Consume, OnEvicted::Load), &mut answers);
        assert!(
            answers
                .iter()
                .all(|it| it.decision.as_ref().unwrap().allowed)
        );
        let mut record = Vec::new();
        self.owner.table.take_commit(self.owner.now(), &mut record);
        let (_, groups) = parse(&record).unwrap();
        let raw = groups.map(|group| group.unwrap().raw().to_vec());
        raw.collect::<Vec<_>>().concat()
    }

    /// Restarts the replica: after a crash, or cleanly.
    async fn restart(&mut self, clean: bool) {
        if clean {
            self.replica.close().await.unwrap();
        }
        let birth = joins(&self.owner);
        // The directory is free once the old engine is gone.
        let spare = tempfile::tempdir().unwrap();
        self.replica = open(spare.path(), birth);
        self.replica = open(self.dirs[1].path(), birth);
    }

    fn positions(&self) -> Vec<(Position, SlotTime)> {
        let now = SlotTime::from_ms(u64::MAX / 4);
        let table = &self.replica.table;
        all()
            .map(|slot| (table.position(slot), table.slot_now(slot, now)))
            .collect()
    }

    fn owner_positions(&self) -> Vec<Position> {
        all().map(|slot| self.owner.table.position(slot)).collect()
    }
}

#[tokio::test]
async fn positions_and_clocks_of_followed_slots_survive_checkpoints_and_restarts() {
    for (checkpoints, clean) in [(false, false), (true, false), (false, true), (true, true)] {
        let mut pair = ReplicaPair::new();
        for _ in 0..3 {
            let frame = pair.grant(0..40);
            let (refused, appended) = apply_frames(&pair.replica, pair.epoch.node, &[&frame]);
            assert!(refused.is_empty());
            appended.await.unwrap();
            if checkpoints {
                pair.replica.committer.flush().await.unwrap();
                write_checkpoint(&pair.replica).unwrap();
            }
        }
        // In a slot with keys these would have expired.
        let table = &pair.replica.table;
        let bare = all().find(|slot| table.position(*slot).index == 0).unwrap();
        table.advance_replica_clock(bare, pair.epoch, SlotTime::from_ms(99_000_000));
        let before = pair.positions();
        assert!(before.iter().any(|(at, _)| at.index == 3));
        assert!(before.iter().map(|it| it.0).eq(pair.owner_positions()));
        pair.restart(clean).await;
        let after = pair.positions();
        for slot in all() {
            let (before, after) = (before[slot.index()], after[slot.index()]);
            assert_eq!(after.0, before.0, "{checkpoints} {clean} {slot}");
            if clean || slot != bare {
                assert_eq!(after.1, before.1, "{checkpoints} {clean} {slot}");
            }
            assert!(!pair.replica.table.is_followed(slot));
        }
        let counts = pair.replica.table.counters().keys;
        assert_eq!(counts, 40);
        let slots: Vec<_> = all().map(|slot| (slot, pair.epoch)).collect();
        pair.replica.follow(&slots).unwrap();
        let frame = pair.grant(40..50);
        let (refused, appended) = apply_frames(&pair.replica, pair.epoch.node, &[&frame]);
        assert!(refused.is_empty());
        appended.await.unwrap();
    }
}

#[tokio::test]
async fn an_owners_own_position_survives_a_checkpoint() {
    let pair = ReplicaPair::new();
    for _ in 0..3 {
        let asks = [CheckRequest::named("api", "one", 1)];
        pair.owner.check_batch(
            &asks,
            (CheckMode::Consume, OnEvicted::Load),
            &mut Vec::new(),
        );
        pair.owner.committer.flush().await.unwrap();
    }
    let slot = pair.owner.slot_of("one");
    assert_eq!(pair.owner.table.position(slot).index, 3);
    write_checkpoint(&pair.owner).unwrap();
    pair.owner.close().await.unwrap();
    let ReplicaPair { dirs, owner, .. } = pair;
    drop(owner);
    let owner = open(dirs[0].path(), NodeRole::Bootstrap);
    let at = owner.table.position(slot);
    assert_eq!((at.epoch, at.index), (pair_epoch(&owner), 3));
}

fn pair_epoch(owner: &Engine) -> Epoch {
    Epoch {
        counter: 5,
        node: owner.info.node,
    }
}

#[tokio::test]
async fn groups_come_again_with_gaps_or_as_nonsense_and_only_the_next_is_taken_in() {
    let pair = ReplicaPair::new();
    let frames = [(); 3].map(|()| pair.grant(0..1));
    let slot = pair.owner.slot_of("key-0");
    let owner = pair.epoch.node;
    let replica = &pair.replica;
    let (refused, appended) = apply_frames(replica, owner, &[&frames[0], &frames[0], &frames[2]]);
    let at = |n| Position {
        epoch: pair.epoch,
        index: n,
    };
    let gap = ApplyRejection::Gap;
    assert_eq!(refused, [(slot, at(3), gap)]);
    let number = appended.await.unwrap();
    assert_eq!(
        replica.table.durable_positions(u64::MAX)[slot.index()].position,
        at(1)
    );
    let (refused, appended) = apply_frames(replica, owner, &[&frames[0]]);
    assert!(refused.is_empty());
    assert!(appended.await.unwrap() >= number, "acknowledged again");
    let (refused, _) = apply_frames(replica, NodeId(3), &[&frames[1]]);
    assert!(matches!(refused[..], [(_, _, ApplyRejection::Closed)]));
    let (refused, appended) = apply_frames(replica, owner, &[&frames[1]]);
    assert!(refused.is_empty());
    let number = appended.await.unwrap();
    replica
        .committer
        .wait_durable(number, Durability::Fsync)
        .await
        .unwrap();
    assert!(replica.committer.synced() >= number);
    assert_eq!(replica.table.position(slot), at(2));
}

#[tokio::test]
async fn a_known_group_is_acknowledged_only_once_it_is_appended() {
    let pair = ReplicaPair::new();
    let frame = pair.grant(0..1);
    let slot = pair.owner.slot_of("key-0");
    let (_, appended) = apply_frames(&pair.replica, pair.epoch.node, &[&frame]);
    drop(appended);
    let written = || {
        pair.replica.table.durable_positions(u64::MAX)[slot.index()]
            .position
            .index
    };
    assert_eq!(written(), 0);
    let (refused, appended) = apply_frames(&pair.replica, pair.epoch.node, &[&frame]);
    assert!(refused.is_empty());
    appended.await.unwrap();
    assert_eq!(written(), 1);
}

#[tokio::test]
async fn a_replica_that_has_it_all_becomes_the_new_reigns_durably_and_others_do_not() {
    let mut pair = ReplicaPair::new();
    let frame = pair.grant(0..40);
    let (_, appended) = apply_frames(&pair.replica, pair.epoch.node, &[&frame]);
    appended.await.unwrap();
    let (first, second) = (pair.owner.slot_of("key-0"), Slot::new(4000).unwrap());
    let next = Epoch {
        counter: 9,
        node: NodeId(123),
    };
    let clock = SlotTime::from_ms(4_000_000);
    let at = pair.replica.table.position(first);
    let wrong = Position {
        index: at.index + 7,
        ..at
    };
    let told = [(first, at), (second, wrong)].map(|(slot, at)| SlotPosition {
        slot,
        position: at,
        clock,
    });
    let became = pair.replica.adopt_epoch(next, &told).unwrap();
    assert!(became.contains(first) && became.len() == 1);
    let begun = Position {
        epoch: next,
        index: 0,
    };
    let keys = pair.replica.table.counters().keys;
    let registers = pair.replica.store.acceptor_states().unwrap();
    pair.restart(false).await;
    let table = &pair.replica.table;
    assert_eq!(table.position(first), begun);
    assert_eq!(table.slot_now(first, pair.replica.now()), clock);
    assert_ne!(table.position(second).epoch, next);
    assert_eq!(table.counters().keys, keys, "with all of its counts");
    assert_eq!(pair.replica.store.acceptor_states().unwrap(), registers);
    pair.replica.follow(&[(first, next)]).unwrap();
}

#[tokio::test]
async fn a_copy_at_a_position_goes_on_from_there_after_a_restart() {
    let mut pair = ReplicaPair::new();
    let frames = [(); 2].map(|()| pair.grant(0..1));
    let slot = pair.owner.slot_of("key-0");
    let owner = pair.epoch.node;
    let (_, appended) = apply_frames(&pair.replica, owner, &[&frames[0]]);
    appended.await.unwrap();
    // A copy of all that the owner has at its second commit, and a little more.
    let mut copy = FuzzySnapshot::new([slot].into_iter().collect());
    let (mut rows, stored) = (Vec::new(), pair.owner.stored_rows());
    while pair
        .owner
        .table
        .export_fuzzy(&mut copy, &stored, &mut rows)
        .unwrap()
    {}
    let installation = Installation {
        slot,
        n: 2,
        acceptor_state: Vec::new(),
        clock: SlotTime::from_ms(1234),
        state: SlotSource::Rows(rows),
    };
    pair.replica
        .install(pair.epoch, vec![installation])
        .unwrap();
    pair.restart(false).await;
    // The first commit is in the journal still, and part of the copy.
    let at = pair.replica.table.position(slot);
    assert_eq!((at.epoch, at.index), (pair.epoch, 2));
    assert_eq!(
        pair.replica
            .table
            .slot_now(slot, pair.replica.now())
            .as_ms(),
        1234
    );
    pair.replica.follow(&[(slot, pair.epoch)]).unwrap();
    let (refused, _) = apply_frames(&pair.replica, owner, &[&frames[1], &pair.grant(0..1)]);
    assert!(refused.is_empty());
    assert_eq!(pair.replica.table.position(slot).index, 3);
}
