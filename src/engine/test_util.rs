//! Engine fixtures, shared with the cluster's tests.

use std::any::Any;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::slots::{ApplyRejection, Installation, SlotSource};
use super::{CheckMode, Engine, EngineError, EngineOptions, NodeRole, OnEvicted};
use crate::cluster::replication::replicator::Replicator;
use crate::config::AfterPowerLoss;
use crate::policy::{Durability, Limit, Policy, PolicySet};
use crate::protocol::client::{CheckRequest, WireSource};
use crate::protocol::error::WireError;
use crate::storage::fail_stop::StorageFailed;
use crate::storage::memory::MemoryStore;
use crate::storage::watermark::{BootId, Watermark, WatermarkFile};
use crate::table::commit_record::{parse, split_groups};
use crate::types::{Epoch, NodeId, Position, Slot, SlotTime};

/// Opens an engine that has a [`Replicator`].
pub(crate) fn open_engine(
    options: &EngineOptions,
    policies: &PolicySet,
) -> Result<Arc<Engine>, EngineError> {
    Ok(crate::cluster::open_engine(options, policies)?.0)
}

/// Opens a standalone engine that treats `store` as its disk, so that a test can inject faults.
pub(crate) fn open_on(store: &Arc<MemoryStore>, policies: &PolicySet) -> Arc<Engine> {
    let options = options(None, NodeRole::Standalone);
    let mut opened = super::startup::open_store(&options).unwrap();
    opened.store = Arc::<MemoryStore>::clone(store);
    opened.info.persistent = true;
    Engine::recover(opened, &options, policies, &super::NO_CLUSTER)
        .unwrap()
        .0
}

/// The replicator of an engine that these fixtures opened.
pub(crate) fn replicator(engine: &Engine) -> Arc<Replicator> {
    let quorum: Arc<dyn Any + Send + Sync> = engine.quorum();
    quorum.downcast().unwrap()
}

pub(crate) const KEYS: usize = 40;

pub(crate) fn policies(durability: Durability) -> PolicySet {
    let limit: Limit = "3/hour".parse().unwrap();
    let mut policy = Policy::new(limit);
    policy.durability = durability;
    let mut set = PolicySet::default();
    set.policies.insert("api".to_owned(), policy);
    set
}

/// What an engine of at most a thousand keys is opened with; it keeps its counts in `data_dir`, if any.
pub(crate) fn options(data_dir: Option<&Path>, birth: NodeRole) -> EngineOptions {
    EngineOptions {
        data_dir: data_dir.map(Path::to_owned),
        create: true,
        max_keys: 1000,
        max_bytes: u64::MAX,
        sync_interval: Duration::from_secs(1),
        max_clock_error: None,
        after_power_loss: AfterPowerLoss::Accept,
        max_in_flight: 0,
        role: birth,
    }
}

/// An engine on `dir` with these policies in force.
pub(crate) fn open_with(dir: &Path, policies: &PolicySet) -> Arc<Engine> {
    open_after(AfterPowerLoss::Accept, dir, policies)
}

/// The same, if the machine may have lost power.
pub(crate) fn open_after(
    after_power_loss: AfterPowerLoss,
    dir: &Path,
    policies: &PolicySet,
) -> Arc<Engine> {
    let mut options = options(Some(dir), NodeRole::Standalone);
    options.after_power_loss = after_power_loss;
    match open_engine(&options, policies) {
        // It was moved from or to, so it is a cluster's: nothing is served until that is decided.
        Err(EngineError::ClusterDataDirectory) => {
            options.role = NodeRole::Bootstrap;
            open_engine(&options, policies).unwrap()
        }
        opened => opened.unwrap(),
    }
}

/// As if all in `dir` had been written in an earlier boot of the machine, which then lost power.
pub(crate) fn lose_power(dir: &Path) {
    let (mut file, mark) = WatermarkFile::open(&dir.join("watermark")).unwrap();
    let mark = mark.unwrap();
    let boot = BootId(!mark.boot.0);
    file.put(Watermark { boot, ..mark }).unwrap();
}

/// What each key is answered: allowed or not, or the error.
pub(crate) fn check_all(engine: &Engine) -> Vec<Result<bool, WireError>> {
    check(engine, 0..KEYS)
}

/// The same of some keys.
pub(crate) fn check(engine: &Engine, keys: Range<usize>) -> Vec<Result<bool, WireError>> {
    let keys: Vec<String> = keys.map(|n| format!("key-{n}")).collect();
    let asks: Vec<_> = keys
        .iter()
        .map(|key| CheckRequest::named("api", key, 1))
        .collect();
    let mut answers = Vec::new();
    engine.check_batch(&asks, CheckMode::Consume, OnEvicted::Load, &mut answers);
    let allowed = answers.into_iter().map(|answer| {
        let decision = answer.decision?;
        Ok(decision.allowed && decision.source == WireSource::Owner)
    });
    allowed.collect()
}

pub(crate) fn open(dir: &Path, birth: NodeRole) -> Arc<Engine> {
    open_engine(&options(Some(dir), birth), &policies(Durability::Process)).unwrap()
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
    let (refused, appended) = replica.slots().apply_replicated(owner, &groups);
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

pub(crate) fn all() -> impl Iterator<Item = Slot> {
    Slot::all()
}

pub(crate) fn joins(owner: &Engine) -> NodeRole {
    NodeRole::Join {
        node: NodeId(77),

        cluster: owner.info().cluster,
        key_secret: owner.info().key_secret,
        slot_count: crate::types::SLOT_COUNT,
    }
}

pub(crate) fn install(engine: &Engine, epoch: Epoch, n: u64, state: impl Fn() -> SlotSource) {
    let installations = all().map(|slot| Installation {
        slot,
        n,
        acceptor_state: Vec::new(),
        clock: engine.table().slot_now(slot, engine.now()),
        state: state(),
    });
    engine
        .slots()
        .install(epoch, installations.collect())
        .unwrap();
}

impl ReplicaPair {
    pub(crate) fn new() -> Self {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let owner = open(dirs[0].path(), NodeRole::Bootstrap);
        let replica = open(dirs[1].path(), joins(&owner));
        let epoch = Epoch {
            counter: 5,
            node: owner.info().node,
        };
        install(&owner, epoch, 0, || SlotSource::Local);
        let slots: Vec<_> = all().map(|slot| (slot, epoch)).collect();
        owner.slots().serve(&slots).unwrap();
        install(&replica, epoch, 0, || SlotSource::Rows(Vec::new()));
        replica.slots().follow(&slots).unwrap();
        Self {
            dirs,
            owner,
            replica,
            epoch,
        }
    }

    /// Grants a permit of each key; the groups of the commit.
    pub(crate) fn grant(&self, keys: Range<usize>) -> Vec<u8> {
        let keys: Vec<String> = keys.map(|n| format!("key-{n}")).collect();
        let asks: Vec<_> = keys
            .iter()
            .map(|key| CheckRequest::named("api", key, 1))
            .collect();
        let mut answers = Vec::new();
        self.owner
            .check_batch(&asks, CheckMode::Consume, OnEvicted::Load, &mut answers);
        assert!(
            answers
                .iter()
                .all(|it| it.decision.as_ref().unwrap().allowed)
        );
        let mut record = Vec::new();
        self.owner
            .table()
            .take_commit(self.owner.now(), &mut record);
        let (_, groups) = parse(&record).unwrap();
        let raw = groups.map(|group| group.unwrap().raw().to_vec());
        raw.collect::<Vec<_>>().concat()
    }

    /// Restarts the replica: after a crash, or cleanly.
    pub(crate) async fn restart(&mut self, clean: bool) {
        if clean {
            self.replica.close().await.unwrap();
        }
        let birth = joins(&self.owner);
        // The directory is free once the old engine is gone.
        let spare = tempfile::tempdir().unwrap();
        self.replica = open(spare.path(), birth);
        self.replica = open(self.dirs[1].path(), birth);
    }

    pub(crate) fn positions(&self) -> Vec<(Position, SlotTime)> {
        let now = SlotTime::from_ms(u64::MAX / 4);
        let table = &self.replica.table();
        all()
            .map(|slot| (table.position(slot), table.slot_now(slot, now)))
            .collect()
    }

    pub(crate) fn owner_positions(&self) -> Vec<Position> {
        all()
            .map(|slot| self.owner.table().position(slot))
            .collect()
    }
}
