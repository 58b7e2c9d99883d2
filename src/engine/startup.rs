//! Builds an engine: opens the store, takes in what it holds, works out what time it is, and puts
//! in quarantine what it cannot vouch for.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::incomplete::HeldSlots;
use super::loader::TableLoader;
use super::maintenance::MaintenanceSignal;
use super::policies::PolicyRegistry;
use super::repair::Repair;
use super::wal_source::WalSource;
use super::{Engine, EngineCounters, NodeInfo, clock, clock_stamp as stamp, slots};
use crate::algorithm::resume_slot_clock;
use crate::cluster::peer::ClusterIdentity;
use crate::cluster::replication::replicator::Replicator;
use crate::config::AfterPowerLoss;
use crate::node::StartError;
use crate::policy::PolicySet;
use crate::routing::KeyHasher;
use crate::storage::NodeIdentity;
use crate::storage::committer::Committer;
use crate::storage::fail_stop::FailStop;
use crate::storage::memory::MemoryStore;
use crate::storage::open::StoreOptions;
use crate::storage::recovery::{RecoveryReport, recover};
use crate::storage::rocks::RocksStore;
use crate::storage::row_writer::RowLock;
use crate::storage::store::Store;
use crate::storage::watermark::BootId;
use crate::table::slot_clocks::SlotClocks;
use crate::table::{Table, TableCapacity};
use crate::types::{NodeId, SLOT_COUNT, SlotTime};

/// How an engine is to be built.
#[derive(Debug, Clone)]
pub(crate) struct EngineOptions {
    /// Where to keep counts; `None`: in memory only.
    pub(crate) data_dir: Option<PathBuf>,
    /// Make the directory if it is missing or empty.
    pub(crate) create: bool,
    pub(crate) max_keys: u64,
    pub(crate) max_bytes: u64,
    pub(crate) sync_interval: Duration,
    /// By how much the wall clock may be wrong; `None`: no time is credited after a reboot.
    pub(crate) max_clock_error: Option<Duration>,
    pub(crate) after_power_loss: AfterPowerLoss,
    pub(crate) max_in_flight: u32,
    pub(crate) role: NodeRole,
}

/// What the node is, and what it becomes if its directory is created now.
#[derive(Debug, Clone, Copy)]
pub(crate) enum NodeRole {
    /// A limiter by itself: it serves all slots at once.
    Standalone,
    /// A node of a cluster, which it creates; what it serves is decided by its ownership.
    Bootstrap,
    /// A node of a cluster that is there already.
    Join {
        /// The id that it has told the cluster.
        node: NodeId,
        /// What it was told.
        cluster: ClusterIdentity,
    },
}

/// A store and who it belongs to.
struct Opened {
    store: Arc<dyn Store>,
    identity: NodeIdentity,
    boots: u64,
    slot_clocks: Arc<SlotClocks>,
}

impl Engine {
    /// Builds an engine with `set` in force. It serves all slots at once if it is [`NodeRole::Standalone`];
    /// else none, until who owns them is worked out from [`Engine::found_registers`].
    ///
    /// # Errors
    /// [`StartError`]; nothing serves then.
    pub(crate) fn open(options: &EngineOptions, set: &PolicySet) -> Result<Arc<Self>, StartError> {
        let opened = open_store(options)?;
        let fence = Arc::new(FailStop::new());
        let stored = stamp::read(&*opened.store)?;
        let clocks = clock::start_clocks();
        let known = resume_slot_clock(
            stored.as_ref(),
            SlotTime::ZERO,
            &clocks,
            options.max_clock_error,
        );
        let mut table = new_table(options, &opened)?;
        let registers = opened.store.acceptor_states()?;
        if matches!(options.role, NodeRole::Standalone) && !registers.is_empty() {
            return Err(StartError::ClusterDataDirectory);
        }
        let (recovery, newest) = replay(&opened, &table, known.read(clocks.mono))?;
        let clock = resume_slot_clock(stored.as_ref(), newest, &clocks, options.max_clock_error);
        table.set_next_commit_seq(recovery.next_commit);
        let table = Arc::new(table);
        let now = clock.read(clock::mono_now());
        let held = HeldSlots::by(opened.identity.node, &registers, &table);
        let incomplete = held.incomplete(&*opened.store, &recovery, options.after_power_loss)?;
        let replication = Arc::new(Replicator::new(
            opened.identity.node,
            &table.replicated_slots,
        ));
        let journal = WalSource {
            table: Arc::clone(&table),
            clock,
            replication: Arc::clone(&replication),
        };
        let mending = Repair {
            store: &*opened.store,
            journal: &journal,
            fence: &fence,
            held: &held,
            now,
        };
        let quarantine = mending.judge(&recovery, options.after_power_loss)?;
        let committer = Committer::start(
            journal,
            Arc::clone(&opened.store),
            Arc::clone(&fence),
            recovery.next_commit.saturating_sub(1),
            options.sync_interval,
            clock::mono_now,
        )?;
        let about = about(options, &opened);
        let engine = Arc::new(Self {
            table,
            clock,
            policies: PolicyRegistry::new(KeyHasher::new(&opened.identity.key_secret)),
            store: opened.store,
            committer,
            fail_stop: fence,
            maintenance: MaintenanceSignal::default(),
            counters: EngineCounters::default(),
            info: about,
            replication,
            cluster: OnceLock::new(),
            quarantine,
            slot_clocks: opened.slot_clocks,
            row_lock: RowLock::default(),
            stored_acceptor_states: registers,
            incomplete_slots: incomplete,
        });
        engine.activate_policies(set)?;
        engine.forget_ended_quarantines()?;
        if let NodeRole::Standalone = options.role {
            engine.serve_standalone();
        }
        engine.tell_start(&recovery);
        Ok(engine)
    }

    fn tell_start(&self, recovery: &RecoveryReport) {
        tracing::info!(
            node = %self.info.node,
            boot = self.info.boot_counter,
            keys = self.table.counters().keys,
            rows = recovery.rows,
            records = recovery.records,
            unclean = recovery.unclean,
            data_dir = self.info.data_dir,
            "counts recovered"
        );
    }
}

fn about(options: &EngineOptions, opened: &Opened) -> NodeInfo {
    let data_dir = options.data_dir.as_deref();
    let data_dir = data_dir.map_or_else(|| "memory".into(), Path::to_string_lossy);
    NodeInfo {
        node: opened.identity.node,
        cluster: opened.identity.cluster,
        key_secret: opened.identity.key_secret,
        is_bootstrap_node: opened.identity.bootstrapped,
        boot_counter: opened.boots,
        started: clock::mono_now(),
        data_dir: data_dir.into_owned(),
        max_in_flight: options.max_in_flight,
        persistent: options.data_dir.is_some(),
    }
}

/// A table that holds the slots that are the node's own, and nothing of them yet.
fn new_table(options: &EngineOptions, opened: &Opened) -> Result<Table, StartError> {
    let capacity = TableCapacity {
        max_keys: options.max_keys,
        max_bytes: options.max_bytes,
        can_evict: options.data_dir.is_some(),
    };
    let clocks = Arc::clone(&opened.slot_clocks);
    let table = Table::new(capacity, 1, opened.identity.node, clocks);
    slots::hold(&table, &*opened.store)?;
    Ok(table)
}

/// Reads what is stored into the table; and the newest stamp that was seen.
fn replay(
    opened: &Opened,
    table: &Table,
    now: SlotTime,
) -> Result<(RecoveryReport, SlotTime), StartError> {
    let mut sink = TableLoader::new(table, &*opened.store, now);
    let recovery = recover(&*opened.store, &mut sink)?;
    Ok((recovery, sink.newest_stamp()))
}

fn open_store(options: &EngineOptions) -> Result<Opened, StartError> {
    let slot_clocks = Arc::new(SlotClocks::default());
    let newborn = match options.role {
        NodeRole::Standalone | NodeRole::Bootstrap => NodeIdentity {
            node: NodeId(rand::random()),
            cluster: rand::random(),
            key_secret: rand::random(),
            slot_count: SLOT_COUNT,
            bootstrapped: true,
        },
        NodeRole::Join { node, cluster } => NodeIdentity {
            node,
            cluster: cluster.cluster,
            key_secret: cluster.key_secret,
            slot_count: cluster.slot_count,
            bootstrapped: false,
        },
    };
    let Some(path) = &options.data_dir else {
        let store: Arc<dyn Store> = Arc::new(MemoryStore::volatile());
        return Ok(Opened {
            store,
            identity: newborn,
            boots: 1,
            slot_clocks,
        });
    };
    let store = RocksStore::open(&StoreOptions {
        path: path.clone(),
        create: options.create,
        new_identity: newborn,
        // One that cannot be read is taken for another one than before: for a reboot.
        boot: BootId::parse(&clock::boot_id()).unwrap_or_else(|| BootId(rand::random())),
        slot_clocks: Arc::clone(&slot_clocks),
    })?;
    if options.create && !store.open_state().created {
        tracing::info!(path = %path.display(), "--create has no effect: the directory is in use already");
    }
    let (identity, boots) = (store.identity(), store.boot_counter().0);
    Ok(Opened {
        store: Arc::new(store),
        identity,
        boots,
        slot_clocks,
    })
}
