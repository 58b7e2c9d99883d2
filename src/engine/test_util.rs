//! Engine fixtures, shared with the cluster's tests.

#![allow(clippy::unwrap_used, clippy::new_without_default, reason = "test code")]

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ratelimit_config::{AfterPowerLoss, WaitersConfig};
use ratelimit_core::policy::{Durability, Limit, Policy, PolicySet};
use ratelimit_core::protocol::client::{CheckRequest, WireSource};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::types::{ClusterVersion, Epoch, NodeId, Position, Slot, SlotTime};

use crate::engine::NO_CLUSTER;
use crate::slots::{ApplyRejection, Installation, SlotSource};
use crate::storage::fail_stop::StorageFailed;
use crate::storage::memory::MemoryStore;
use crate::storage::watermark::{BootId, Watermark, WatermarkFile};
use crate::table::FuzzySnapshot;
use crate::table::codec::Row;
use crate::table::codec::commit_record::{parse, split_groups};
use crate::table::persistence::staging::StagedSnapshot;
use crate::{
    CheckMode, ClusterHooks, Engine, EngineError, EngineOptions, NodeRole, OnEvicted,
    StoredSlotState,
};

/// Encodes a stand-in for the cluster's acceptor state, which is opaque to the engine.
pub fn encode_slot_state(state: StoredSlotState) -> Vec<u8> {
    let flags = [state.is_replicated, state.has_data, state.is_complete];
    flags.map(u8::from).to_vec()
}

/// The inverse of [`encode_slot_state`].
pub fn decode_slot_state(bytes: &[u8], _: NodeId, _: Epoch) -> Option<StoredSlotState> {
    let [is_replicated, has_data, is_complete] = bytes.try_into().ok()?;
    Some(StoredSlotState {
        is_replicated: is_replicated == 1,
        has_data: has_data == 1,
        is_complete: is_complete == 1,
    })
}

/// Opens an engine whose commits wait for no other node.
pub fn open_engine(
    options: &EngineOptions,
    policies: &PolicySet,
) -> Result<Arc<Engine>, EngineError> {
    let hooks = ClusterHooks {
        decode_slot_state,
        ..NO_CLUSTER
    };
    let store = crate::open_store(options)?;
    let (engine, _) = Engine::open_in_cluster(store, options, policies, &hooks)?;
    Ok(engine)
}

/// Opens a standalone engine that treats `store` as its disk, so that a test can inject faults.
pub fn open_on(store: &Arc<MemoryStore>, policies: &PolicySet) -> Arc<Engine> {
    open_with_clock_on(store, policies, None)
}

/// Like [`open_on`]. With a `max_clock_error`, the engine can decide calendar quotas.
pub fn open_with_clock_on(
    store: &Arc<MemoryStore>,
    policies: &PolicySet,
    max_clock_error: Option<Duration>,
) -> Arc<Engine> {
    let options = EngineOptions {
        max_clock_error,
        ..options(None, NodeRole::Standalone)
    };
    let mut opened = crate::recovery::startup::open_store(&options).unwrap();
    opened.store = Arc::<MemoryStore>::clone(store);
    opened.info.persistent = true;
    Engine::open_in_cluster(opened, &options, policies, &NO_CLUSTER)
        .unwrap()
        .0
}

/// Saves all keys, and drops those from memory that can be evicted.
pub async fn evict_all(engine: &Engine) {
    engine.committer().flush().await.unwrap();
    engine.states().checkpoint().unwrap();
    engine.table().evictor().evict_all(engine.now());
}

/// The number of keys that [`check_all`] checks.
pub const KEYS: usize = 40;

/// One policy, `api`, that allows 3 per hour.
pub fn policies(durability: Durability) -> PolicySet {
    let limit: Limit = "3/hour".parse().unwrap();
    let mut policy = Policy::new(limit);
    policy.durability = Some(durability);
    let mut set = PolicySet::default();
    set.policies.insert("api".to_owned(), policy);
    set
}

/// Options for an engine that holds at most 1,000 keys in memory.
pub fn options(data_dir: Option<&Path>, role: NodeRole) -> EngineOptions {
    EngineOptions {
        data_dir: data_dir.map(Path::to_owned),
        create: true,
        max_keys: 1000,
        max_bytes: u64::MAX,
        sync_interval: Duration::from_secs(1),
        max_clock_error: None,
        after_power_loss: AfterPowerLoss::Accept,
        max_in_flight: 0,
        waiters: WaitersConfig::default(),
        role,
        can_rejoin: false,
        supported_version: ClusterVersion::NEWEST,
    }
}

/// Opens a standalone engine, or a cluster node's if `dir` belongs to one.
pub fn open_with(dir: &Path, policies: &PolicySet) -> Arc<Engine> {
    open_after(AfterPowerLoss::Accept, dir, policies)
}

/// Like [`open_with`], with the given reaction to a power loss.
pub fn open_after(
    after_power_loss: AfterPowerLoss,
    dir: &Path,
    policies: &PolicySet,
) -> Arc<Engine> {
    let mut options = options(Some(dir), NodeRole::Standalone);
    options.after_power_loss = after_power_loss;
    match open_engine(&options, policies) {
        // A slot transfer has written acceptor states, so nothing is served until the test says so.
        Err(EngineError::ClusterDataDirectory) => {
            options.role = NodeRole::Bootstrap;
            open_engine(&options, policies).unwrap()
        }
        opened => opened.unwrap(),
    }
}

/// Makes `dir` look as if it was written before a power loss and reboot.
pub fn lose_power(dir: &Path) {
    let (mut file, watermark) = WatermarkFile::open(&dir.join("watermark")).unwrap();
    let watermark = watermark.unwrap();
    let boot = BootId(!watermark.boot.0);
    file.put(Watermark { boot, ..watermark }).unwrap();
}

/// Checks each of [`KEYS`] keys once and returns whether its counts allowed it.
pub fn check_all(engine: &Engine) -> Vec<Result<bool, WireError>> {
    check(engine, 0..KEYS)
}

/// Like [`check_all`], for a range of keys.
pub fn check(engine: &Engine, keys: Range<usize>) -> Vec<Result<bool, WireError>> {
    let keys: Vec<String> = keys.map(|n| format!("key-{n}")).collect();
    let requests: Vec<_> = keys
        .iter()
        .map(|key| CheckRequest::named("api", key, 1))
        .collect();
    let mut decisions = Vec::new();
    engine.check_batch(
        &requests,
        CheckMode::Consume,
        OnEvicted::Load,
        &mut decisions,
    );
    let allowed = decisions.into_iter().map(|pending| match pending.decision {
        Ok(decision) => Ok(decision.allowed && decision.source == WireSource::Owner),
        Err(WireError::CountsUnavailable { .. }) => Ok(false),
        Err(error) => Err(error),
    });
    allowed.collect()
}

pub fn open(dir: &Path, role: NodeRole) -> Arc<Engine> {
    open_engine(&options(Some(dir), role), &policies(Durability::Process)).unwrap()
}

/// Applies replication frames. Returns the slot and position of each rejected group, and the
/// pending append.
#[expect(
    clippy::type_complexity,
    reason = "mirrors `SlotManager::apply_replicated`"
)]
pub fn apply_frames<'e>(
    replica: &'e Engine,
    owner: NodeId,
    frames: &[&[u8]],
) -> (
    Vec<(Slot, Position, ApplyRejection)>,
    impl Future<Output = Result<u64, StorageFailed>> + use<'e>,
) {
    let groups = frames.iter().flat_map(|frame| split_groups(owner, frame));
    let groups: Vec<_> = groups.map(Result::unwrap).collect();
    let (rejected, appended) = replica.slots().apply_replicated(owner, &groups);
    let rejected = rejected.into_iter();
    let located =
        rejected.map(|(index, rejection)| (groups[index].slot, groups[index].position, rejection));
    (located.collect(), appended)
}

/// An owner of all slots and a replica that follows them. Tests pass commits between the two by
/// hand.
#[derive(Debug)]
pub struct ReplicaPair {
    pub dirs: [tempfile::TempDir; 2],
    pub owner: Arc<Engine>,
    pub replica: Arc<Engine>,
    pub epoch: Epoch,
}

pub fn all() -> impl Iterator<Item = Slot> {
    Slot::all()
}

/// The role of a second node in the cluster of `owner`.
pub fn joins(owner: &Engine) -> NodeRole {
    NodeRole::Join {
        node: NodeId(77),
        cluster: owner.info().cluster,
        key_secret: owner.info().key_secret,
        slot_count: ratelimit_core::types::SLOT_COUNT,
    }
}

pub fn install(engine: &Engine, epoch: Epoch, index: u64, state: impl Fn() -> SlotSource) {
    let installations = all().map(|slot| Installation {
        is_truncated: false,
        slot,
        index,
        acceptor_state: Vec::new(),
        clock: engine.table().slots().time(slot, engine.now()),
        state: state(),
    });
    engine
        .slots()
        .install(epoch, installations.collect())
        .unwrap();
}

impl ReplicaPair {
    pub fn new() -> Self {
        Self::opened_by(open)
    }

    /// Like [`ReplicaPair::new`], with another way to open each engine.
    pub fn opened_by(open: fn(&Path, NodeRole) -> Arc<Engine>) -> Self {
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

    /// Grants one permit per key on the owner, and returns the slot groups of the resulting commit.
    pub fn grant(&self, keys: Range<usize>) -> Vec<u8> {
        let keys: Vec<String> = keys.map(|n| format!("key-{n}")).collect();
        let requests: Vec<_> = keys
            .iter()
            .map(|key| CheckRequest::named("api", key, 1))
            .collect();
        let mut decisions = Vec::new();
        self.owner.check_batch(
            &requests,
            CheckMode::Consume,
            OnEvicted::Load,
            &mut decisions,
        );
        assert!(
            decisions
                .iter()
                .all(|pending| pending.decision.as_ref().unwrap().allowed)
        );
        let mut record = Vec::new();
        self.owner
            .table()
            .commits()
            .take(self.owner.now(), &mut record);
        let (_, groups) = parse(&record).unwrap();
        let raw = groups.map(|group| group.unwrap().raw().to_vec());
        raw.collect::<Vec<_>>().concat()
    }

    /// Restarts the replica, after a clean close or a crash.
    pub async fn restart(&mut self, clean: bool) {
        if clean {
            self.replica.close().await.unwrap();
        }
        let role = joins(&self.owner);
        // Drop the old engine first, to release the directory lock.
        let spare = tempfile::tempdir().unwrap();
        self.replica = open(spare.path(), role);
        self.replica = open(self.dirs[1].path(), role);
    }

    pub fn positions(&self) -> Vec<(Position, SlotTime)> {
        let now = SlotTime::from_ms(u64::MAX / 4);
        let table = &self.replica.table();
        all()
            .map(|slot| (table.slots().position(slot), table.slots().time(slot, now)))
            .collect()
    }

    pub fn owner_positions(&self) -> Vec<Position> {
        all()
            .map(|slot| self.owner.table().slots().position(slot))
            .collect()
    }
}

/// All rows that an engine holds, by slot.
pub fn rows_of(engine: &Engine) -> BTreeMap<Slot, Vec<Row>> {
    let mut snapshot = FuzzySnapshot::new(Slot::all().collect());
    let mut rows = Vec::new();
    let stored = engine.slots().stored_rows();
    while snapshot
        .next_chunk(engine.table(), stored, &mut rows)
        .unwrap()
    {}
    let mut staged = BTreeMap::new();
    for (id, row) in rows {
        let staging = staged
            .entry(id.slot())
            .or_insert_with(|| StagedSnapshot::new(id.slot(), 1 << 30));
        staging.insert(id, row).unwrap();
    }
    let finish = |(slot, staging): (Slot, StagedSnapshot)| {
        let clock = engine.table().slots().time(slot, engine.now());
        (slot, staging.finish(clock, snapshot.digest(slot)).unwrap())
    };
    staged.into_iter().map(finish).collect()
}
