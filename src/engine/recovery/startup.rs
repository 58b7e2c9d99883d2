//! Startup: opens the store, loads it into the table, resumes the slot clock, and quarantines
//! whatever may have lost counts. The [parent module](super) explains the steps, and what a power
//! loss changes.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ratelimit_algorithm::{SlotClock, resume_slot_clock};
use ratelimit_core::types::{AtomicSlotSet, NodeId, SLOT_COUNT, Slot, SlotTime};

use crate::clock;
use crate::error::EngineError;
use crate::options::{EngineOptions, NodeInfo, NodeRole};
use crate::recovery::incomplete::{DecodeSlotState, HeldSlots, IncompleteSlots};
use crate::recovery::loader::TableLoader;
use crate::recovery::repair::Repair;
use crate::state::clock_stamp;
use crate::state::quarantine::stored_unsynced;
use crate::state::quorum::CommitQuorum;
use crate::state::state_store::StateStore;
use crate::state::version_gate::VersionGate;
use crate::state::wal_source::WalSource;
use crate::storage::NodeIdentity;
use crate::storage::checkpoint::POSITIONS_KEY;
use crate::storage::committer::Committer;
use crate::storage::fail_stop::FailStop;
use crate::storage::memory::MemoryStore;
use crate::storage::mount;
use crate::storage::open::StoreOptions;
use crate::storage::recovery::{RecoveryReport, recover};
use crate::storage::rocks::RocksStore;
use crate::storage::store::{Store, StoreError};
use crate::storage::watermark::BootId;
use crate::table::codec::manifest::SlotManifest;
use crate::table::codec::positions;
use crate::table::slot_clocks::SlotClocks;
use crate::table::{Table, TableCapacity};

/// The cluster layer's part in opening an engine.
#[derive(Debug)]
pub struct ClusterHooks<Q> {
    /// Creates the quorum from the node's ID and the table's set of replicated slots, which the
    /// quorum keeps up to date.
    pub new_quorum: fn(NodeId, &Arc<AtomicSlotSet>) -> Q,
    pub decode_slot_state: DecodeSlotState,
}

/// A store that has been opened but not recovered yet.
#[derive(Debug)]
pub struct OpenedStore {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) info: NodeInfo,
    /// Shared with the store's compaction filter.
    pub(crate) slot_clocks: Arc<SlotClocks>,
}

#[cfg(feature = "test-util")]
impl OpenedStore {
    /// Wraps a simulated disk. `identity` is `None` if the disk is new, and is then filled in.
    pub fn simulated(
        store: Arc<MemoryStore>,
        identity: &mut Option<NodeIdentity>,
        boot_counter: u64,
        options: &EngineOptions,
    ) -> Self {
        let identity = identity.get_or_insert_with(|| new_identity(options.role));
        Self {
            store,
            info: node_info(options, identity, boot_counter),
            slot_clocks: Arc::default(),
        }
    }
}

/// The result of [`recover_node`].
pub(crate) struct RecoveredNode<Q> {
    pub(crate) info: NodeInfo,
    pub(crate) states: StateStore,
    pub(crate) versions: Arc<VersionGate>,
    pub(crate) quorum: Arc<Q>,
    pub(crate) acceptor_states: Vec<(Slot, Vec<u8>)>,
    pub(crate) incomplete_slots: IncompleteSlots,
}

/// Recovers the store, repairs any damage, and starts the committer. `window_ms` is the longest
/// window of the configured policies.
pub(crate) fn recover_node<Q: CommitQuorum>(
    opened: OpenedStore,
    options: &EngineOptions,
    window_ms: u64,
    hooks: &ClusterHooks<Q>,
) -> Result<RecoveredNode<Q>, EngineError> {
    let OpenedStore {
        store,
        info,
        slot_clocks,
    } = opened;
    let fail_stop = Arc::new(FailStop::new());
    let versions = VersionGate::load(&store, &fail_stop, options)?;
    let acceptor_states = store.acceptor_states()?;
    if matches!(options.role, NodeRole::Standalone) && !acceptor_states.is_empty() {
        return Err(EngineError::ClusterDataDirectory);
    }

    let capacity = TableCapacity {
        max_keys: options.max_keys,
        max_bytes: options.max_bytes,
        has_store: info.persistent,
    };
    let table = Table::new(capacity, 1, info.node, Arc::clone(&slot_clocks));
    table.set_versions(versions.node_versions());
    load_manifests(&table, &*store)?;
    let (mut report, slot_clock) = load_states(&table, &*store, options.max_clock_error)?;
    report.remounted = resume_unsynced(&table, &*store, &info)?;
    table.commits().set_open_seq(report.next_commit);
    let table = Arc::new(table);

    // After a power loss or damage, replicated slots are marked, to be restored from other nodes.
    let held = HeldSlots::classify(info.node, &acceptor_states, &table, hooks.decode_slot_state);
    if options.can_rejoin && held.are_all_replicated() {
        ensure_undamaged(&*store, &report)?;
    }
    let incomplete_slots = held.find_incomplete(&*store, &report)?;

    let quorum = Arc::new((hooks.new_quorum)(info.node, &table.replicated_slots));
    let source = WalSource::new(Arc::clone(&table), slot_clock, Arc::<Q>::clone(&quorum));
    // No other node can restore the remaining slots. Whatever they may have lost is quarantined.
    Repair::new(&*store, &source, &fail_stop, &held, &versions).run(
        &report,
        options.after_power_loss,
        window_ms,
    )?;

    // The clock may have resumed behind what the old stamp predicts. Resuming from that stamp again
    // after another crash would make the clock jump ahead of the grants made meanwhile.
    let clocks = clock::start_clocks();
    let now = slot_clock.read(clocks.mono);
    store.put_meta(clock_stamp::META_KEY, &clock_stamp::encode(now, &clocks))?;
    if info.persistent {
        table.unsynced().on_clock_stamp(now);
    }

    let committer = Committer::start(
        source,
        Arc::clone(&store),
        Arc::clone(&fail_stop),
        report.next_commit.saturating_sub(1),
        options.sync_interval,
        clock::mono_now,
    )?;

    tracing::info!(
        node = %info.node,
        cluster = format!("{:032x}", info.cluster),
        boot_counter = info.boot_counter,
        keys = table.counters().keys,
        rows = report.rows,
        records = report.records,
        unclean = report.unclean,
        data_dir = info.data_dir.as_deref(),
        "counts recovered"
    );
    if info.persistent && !crate::platform::IS_FOR_PRODUCTION {
        tracing::warn!(
            "on this operating system the limiter is for development only, and a power failure \
             can lose counts at any durability; use Linux in production"
        );
    }
    Ok(RecoveredNode {
        states: StateStore::new(
            committer,
            store,
            fail_stop,
            slot_clocks,
            info.persistent,
            report.rows + report.records,
            options.role,
        ),
        // Uptime does not include recovery.
        info: NodeInfo {
            started: clock::mono_now(),
            ..info
        },
        versions,
        quorum,
        acceptor_states,
        incomplete_slots,
    })
}

/// Tells the table what the previous process has left unsynced. Returns whether that process used
/// another mount of the volume.
fn resume_unsynced(table: &Table, store: &dyn Store, info: &NodeInfo) -> Result<bool, StoreError> {
    let mount = info
        .data_dir
        .as_ref()
        .map(Path::new)
        .and_then(mount::identify);
    let stored = stored_unsynced(store)?;
    let is_remounted = stored.as_ref().is_some_and(|record| record.mount != mount);
    let mut record = stored.unwrap_or_default();
    record.mount = mount;
    table.unsynced().resume(record, !info.is_bootstrap_node);
    Ok(is_remounted)
}

/// Fails if files are damaged. A node whose slots all have other replicas is rebuilt from those
/// instead of repairing its files, which may have lost promises as well as counts.
fn ensure_undamaged(store: &dyn Store, report: &RecoveryReport) -> Result<(), StoreError> {
    let source = match (&report.lost_commits, report.unreadable) {
        (Some(loss), _) => loss.clone().into(),
        (None, Some(_)) => "a file of rows is damaged".into(),
        (None, None) => return store.check_meta_files(),
    };
    Err(StoreError::Unreadable { source })
}

pub fn open_store(options: &EngineOptions) -> Result<OpenedStore, EngineError> {
    let slot_clocks = Arc::new(SlotClocks::default());
    let new_identity = new_identity(options.role);
    let Some(path) = &options.data_dir else {
        return Ok(OpenedStore {
            store: Arc::new(MemoryStore::volatile()),
            info: node_info(options, &new_identity, 1),
            slot_clocks,
        });
    };
    let store = RocksStore::open(&StoreOptions {
        path: path.clone(),
        create: options.create,
        new_identity,
        initial_version: options.initial_version(),
        supported_version: options.supported_version,
        boot: current_boot(),
        slot_clocks: Arc::clone(&slot_clocks),
    })?;
    if options.create && !store.open_state().created {
        tracing::info!(
            path = %path.display(),
            "--create has no effect: the data directory is already initialized"
        );
    }
    let info = node_info(options, &store.identity(), store.boot_counter().0);
    Ok(OpenedStore {
        store: Arc::new(store),
        info,
        slot_clocks,
    })
}

/// The machine's boot ID. An unreadable one is treated as a reboot.
pub(crate) fn current_boot() -> BootId {
    BootId::parse(&clock::boot_id()).unwrap_or_else(|| BootId(rand::random()))
}

/// The identity to use if the data directory turns out to be new.
pub(crate) fn new_identity(role: NodeRole) -> NodeIdentity {
    match role {
        NodeRole::Standalone | NodeRole::Bootstrap => NodeIdentity {
            node: NodeId(rand::random()),
            cluster: rand::random(),
            key_secret: rand::random(),
            slot_count: SLOT_COUNT,
            bootstrapped: true,
        },
        NodeRole::Join {
            node,
            cluster,
            key_secret,
            slot_count,
        } => NodeIdentity {
            node,
            cluster,
            key_secret,
            slot_count,
            bootstrapped: false,
        },
    }
}

fn node_info(options: &EngineOptions, identity: &NodeIdentity, boot_counter: u64) -> NodeInfo {
    let data_dir = options.data_dir.as_deref();
    NodeInfo {
        node: identity.node,
        cluster: identity.cluster,
        key_secret: identity.key_secret,
        is_bootstrap_node: identity.bootstrapped,
        boot_counter,
        started: clock::mono_now(),
        data_dir: data_dir.map(|path| path.display().to_string()),
        max_in_flight: options.max_in_flight,
        persistent: options.data_dir.is_some(),
    }
}

/// Loads which slots this node holds, and their positions as of the last checkpoint.
fn load_manifests(table: &Table, store: &dyn Store) -> Result<(), StoreError> {
    let mut manifests = store.slot_manifests()?.into_iter().peekable();
    for slot in Slot::all() {
        let Some((_, manifest)) = manifests.next_if(|(next, _)| *next == slot) else {
            table.slots().load_without_manifest(slot);
            continue;
        };
        match SlotManifest::decode(&manifest) {
            Ok(SlotManifest::Installed(installed)) => table.slots().load_manifest(slot, &installed),
            Ok(SlotManifest::Dropped) => {}
            Err(_) => {
                let name = format!("slot/{slot}");
                return Err(StoreError::MetaUndecodable { name });
            }
        }
    }

    if let Some(bytes) = store.meta(POSITIONS_KEY)?.filter(|bytes| !bytes.is_empty()) {
        let positions = positions::decode(&bytes).map_err(|_| StoreError::MetaUndecodable {
            name: POSITIONS_KEY.to_owned(),
        })?;
        for stored in positions {
            table
                .slots()
                .restore_position(stored.slot, stored.position, stored.clock);
        }
    }
    Ok(())
}

/// Loads the stored rows, replays the WAL, and resumes the slot clock.
fn load_states(
    table: &Table,
    store: &dyn Store,
    max_clock_error: Option<Duration>,
) -> Result<(RecoveryReport, SlotClock), EngineError> {
    let stamp = clock_stamp::read(store)?;
    // Count the downtime only if the wall clock can be trusted. Too much of it would expire counts
    // and blocks for good, while too little only prolongs them.
    let is_unconfirmed = clock_stamp::needs_confirmation(store)?;
    let max_clock_error = max_clock_error.filter(|_| !is_unconfirmed);

    let clocks = clock::start_clocks();
    let resume = |at_least| resume_slot_clock(stamp.as_ref(), at_least, &clocks, max_clock_error);
    // The WAL may hold later stamps, so this is only a lower bound on the slot time.
    let earliest_now = resume(SlotTime::ZERO).read(clocks.mono);
    let mut loader = TableLoader::new(table, store, earliest_now);
    let report = recover(store, &mut loader)?;
    loader.check_format()?;
    Ok((report, resume(loader.newest_stamp())))
}
