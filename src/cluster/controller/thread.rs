//! The thread on which the node's control loop runs: started with all that the loop needs, and ended.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam::channel::{Receiver, RecvTimeoutError, Sender, bounded};
use tokio::runtime::{Handle, Runtime};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::{JoinSet, LocalSet};

use super::bootstrap::ClusterOptions;
use super::control::{COPIES_MAX, Controller, DONE_MAX, LocalSettings};
use super::downtime::Seals;
use super::handle::{ClusterHandle, ControllerCommand, MAX_QUEUED_COMMANDS};
use super::placement::Targeted;
use super::status::ClusterView;
use super::stored::{
    LoadedPolicyFile, cluster_settings, may_take_part, policies, registers, roster,
};
use super::unsynced::Unsynced;
use crate::cluster::consensus::{Consensus, ConsensusConfig as OwnershipSettings};
use crate::cluster::gossip::cluster_settings::ClusterSettings;
use crate::cluster::gossip::identity::{Address, MemberId};
use crate::cluster::gossip::policies::fetch_backoff::FetchBackoff;
use crate::cluster::gossip::roster::{MemberStatus, Roster};
use crate::cluster::gossip::swim::{Swim, SwimConfig};
use crate::cluster::peer::{ClusterIdentity, LocalPeer, PeerListener, PeerNetwork};
use crate::cluster::proxy::{Forwarder, peer_setup, relay_setup};
use crate::cluster::replication::replicator::Replicator;
use crate::cluster::replication::streams::{ReplicationStreams, StreamRuntime};
use crate::engine::{Engine, NodeInfo, clock};
use crate::node::StartError;
use crate::node::workers::runtime;
use crate::telemetry::{NodeLogThrottle, join_threads};
use crate::transport::CertError;
use crate::transport::tls::Credentials;
use crate::types::{BootCounter, NodeId, Replicas, SLOT_COUNT, Slot, SlotRecord, SlotSet};

/// How long a node may take until it serves what it owns: some synced writes of a slow disk.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Turns that tasks get to end in: a connection needs two or three.
const GOODBYE_TURNS: usize = 16;

/// The running thread, and the node's part in its cluster with it; it ends when this is dropped or
/// stopped.
#[derive(Debug)]
pub(crate) struct ControllerThread {
    pub(crate) cluster: Arc<ClusterHandle>,
    pub(crate) listener: Arc<PeerListener>,
    /// Dropped, it ends the control loop.
    stop: Option<oneshot::Sender<Infallible>>,
    thread: Option<JoinHandle<()>>,
}

impl ControllerThread {
    /// Starts the node's part in its cluster; it serves the slots that it owns when this returns. The
    /// links to other nodes are driven by `workers`.
    ///
    /// # Errors
    /// [`StartError`]; nothing serves then.
    pub(crate) fn start(
        engine: &Arc<Engine>,
        replicator: &Arc<Replicator>,
        part: &ClusterOptions<'_>,
        file: LoadedPolicyFile<'_>,
        workers: Vec<Handle>,
    ) -> Result<Self, StartError> {
        let seeds = part.seeds()?;
        let (stop, stopped) = oneshot::channel();
        let mut control = control(engine, replicator, part, (file, workers), stopped)?;
        let alone = held_alone(&control.ownership, engine.info().node);
        let cluster = Arc::clone(&control.cluster);
        let door = control.net.listener();
        door.set_replication_handler(control.links.acceptor());
        let (started, starting) = bounded(1);
        let runtime = runtime().map_err(StartError::Thread)?;
        let run = move || {
            {
                let _inside = runtime.enter();
                control.net.set_seeds(seeds);
            }
            run_on(runtime, control, started);
        };
        let thread = std::thread::Builder::new().name("control".to_owned());
        let thread = thread.spawn(run).map_err(StartError::Thread)?;
        let control = Self {
            cluster,
            listener: door,
            stop: Some(stop),
            thread: Some(thread),
        };
        control.wait_ready(engine, &starting, &alone)?;
        Ok(control)
    }

    /// Waits until the node serves all slots that it owns alone: for others it needs other nodes.
    fn wait_ready(
        &self,
        engine: &Engine,
        starting: &Receiver<()>,
        alone: &SlotSet,
    ) -> Result<(), StartError> {
        starting.recv().map_err(|_ended| StartError::NotReady)?;
        let map = self.cluster.forwarder.map();
        let since = clock::mono_now();
        let mine = || alone.iter().filter(|slot| map.is_local(*slot));
        while !mine().all(|slot| engine.table().is_served(slot)) {
            if let Some(reason) = self.cluster.view().eviction_reason.clone() {
                return Err(StartError::Evicted { reason });
            }
            if clock::mono_now().since(since) > START_TIMEOUT || engine.fail_stop().is_tripped() {
                return Err(StartError::NotReady);
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }

    /// Hands all slots to other nodes, for at most `patience`. What is left stays this node's. Whether
    /// nothing is.
    pub(crate) fn drain(&self, patience: Duration) -> bool {
        let (drained, waits) = bounded(1);
        if self
            .cluster
            .send_command(ControllerCommand::Drain(drained))
            .is_err()
        {
            return false;
        }
        let owns_none = waits.recv_timeout(patience);
        if owns_none == Err(RecvTimeoutError::Timeout) {
            tracing::warn!(
                "not all slots were handed over in time; they wait for this node to return"
            );
        }
        owns_none.unwrap_or(false)
    }

    /// Tells the others that this node goes, to be called before its connections end: else they and it would
    /// take each other for dead.
    pub(crate) fn announce_leave(&self) {
        // A loop that has no time for it says so when it ends.
        self.cluster
            .send_command(ControllerCommand::AnnounceLeave)
            .ok();
    }

    /// Ends the control loop, and the connections to other nodes with it. Blocks until it has ended.
    pub(crate) fn stop(&mut self) {
        drop(self.stop.take());
        join_threads(self.thread.take());
    }
}

impl Drop for ControllerThread {
    fn drop(&mut self) {
        self.stop();
    }
}

/// This node in this life, as the others are told of it.
fn own(about: &NodeInfo, part: &ClusterOptions<'_>, address: Address) -> LocalPeer {
    LocalPeer {
        cluster: ClusterIdentity {
            cluster: about.cluster,
            slot_count: SLOT_COUNT,
            key_secret: about.key_secret,
        },
        identity: MemberId::new(about.node, address, BootCounter(about.boot_counter)),
        source_ip: part.source_ip,
        max_in_flight: about.max_in_flight,
    }
}

/// The slots that are on this node and on no other.
fn held_alone(ownership: &Consensus, node: NodeId) -> SlotSet {
    let is_alone = |slot: &Slot| {
        let chosen = ownership.chosen(*slot);
        chosen.is_some_and(|it| it.replicas == Replicas::single(node))
    };
    Slot::all().filter(is_alone).collect()
}

/// A control loop about to run, until `stop` resolves.
pub(super) fn control(
    engine: &Arc<Engine>,
    replicator: &Arc<Replicator>,
    part: &ClusterOptions<'_>,
    (file, workers): (LoadedPolicyFile<'_>, Vec<Handle>),
    stop: oneshot::Receiver<Infallible>,
) -> Result<Controller, StartError> {
    let address = part.address()?;
    let about = engine.info();
    let own = own(about, part, address.clone());
    let registers = registers(engine)?;
    let roster = roster(engine)?;
    may_take_part(engine, &roster)?;
    let wanted = cluster_settings(engine, part.config.replicas)?;
    let peer = peer_setup(part.credentials, &own).map_err(StartError::Credentials)?;
    let relay = relay_setup(part.credentials, &own).map_err(StartError::Credentials)?;
    let forwarder = Forwarder::new(about.node, peer, relay, part.waits());
    let forwarder = Arc::new(forwarder);
    let (policies, effects) = policies(engine, &roster, file)?;
    let (command, commands) = mpsc::channel(MAX_QUEUED_COMMANDS);
    let cluster = Arc::new(ClusterHandle::new(
        forwarder,
        policies,
        ClusterView::default(),
        command,
    ));
    cluster.begin_policies(engine, effects);
    let net = PeerNetwork::new(own.clone(), roster.clone(), part.credentials)
        .map_err(StartError::Credentials)?;
    let runtimes = link_runtimes(&net, part.credentials, workers);
    let runtimes = runtimes.map_err(StartError::Credentials)?;
    let links =
        ReplicationStreams::start(engine, replicator, runtimes).map_err(StartError::Thread)?;
    let ownership = Consensus::new(
        about.node,
        registers,
        OwnershipSettings::default(),
        rand::random(),
    );
    let swim = Swim::new(own.identity, SwimConfig::default(), rand::random());
    let known = Slot::all().filter_map(|slot| {
        let chosen = ownership.chosen(slot)?;
        Some(SlotRecord { slot, chosen })
    });
    cluster.forwarder.apply(&known.collect::<Vec<_>>());
    let parts = (
        Arc::clone(engine),
        Arc::clone(replicator),
        cluster,
        part.settings(address),
    );
    let rooms = (ownership, swim, (roster, wanted));
    Ok(put_together(parts, rooms, (net, links), (commands, stop)))
}

type Parts = (
    Arc<Engine>,
    Arc<Replicator>,
    Arc<ClusterHandle>,
    LocalSettings,
);
type Rooms = (Consensus, Swim, (Roster, ClusterSettings));

fn put_together(
    (engine, replicator, cluster, settings): Parts,
    (ownership, swim, (roster, wanted)): Rooms,
    (net, links): (PeerNetwork, Arc<ReplicationStreams>),
    (commands, stop): (
        mpsc::Receiver<ControllerCommand>,
        oneshot::Receiver<Infallible>,
    ),
) -> Controller {
    let (done, ended) = mpsc::channel(DONE_MAX);
    let now = clock::mono_now();
    Controller {
        engine,
        replicator,
        cluster,
        settings,
        ownership,
        swim,
        roster,
        wanted,
        net,
        links,
        commands,
        stop,
        done,
        ended,
        unsynced: Unsynced::default(),
        tasks: JoinSet::new(),
        wake_at: now,
        tick_at: now,
        tell_at: now,
        staged: BTreeMap::new(),
        stored: SlotSet::EMPTY,
        whole: BTreeMap::new(),
        copying: BTreeMap::new(),
        copied_from: BTreeMap::new(),
        lines: BTreeMap::new(),
        seals: Seals::default(),
        bytes: BTreeMap::new(),
        exports: BTreeMap::new(),
        copies: Arc::new(Semaphore::new(COPIES_MAX)),
        not_caught_up: NodeLogThrottle::default(),
        becoming: Vec::new(),
        became: BTreeMap::new(),
        connected: BTreeSet::new(),
        was_let_in: false,
        met_at: now,
        targeted: Targeted::default(),
        down_since: BTreeMap::new(),
        targets: Arc::default(),
        standing: MemberStatus::Active,
        leaving: false,
        sought: FetchBackoff::default(),
        waits_drained: Vec::new(),
        shut_out: None,
        changed: true,
    }
}

/// Where the links are driven: on the workers.
fn link_runtimes(
    net: &PeerNetwork,
    credentials: &Credentials,
    workers: Vec<Handle>,
) -> Result<Vec<StreamRuntime>, CertError> {
    let runtimes = workers.into_iter().map(|handle| {
        let dialer = net.link_dialer(credentials)?;
        Ok(StreamRuntime { handle, dialer })
    });
    runtimes.collect()
}

/// Runs a control loop to its end.
fn run_on(runtime: Runtime, control: Controller, started: Sender<()>) {
    let tasks = LocalSet::new();
    tasks.block_on(&runtime, control.run(started));
    // The connections' own tasks tell the other nodes.
    tasks.block_on(&runtime, async {
        for _ in 0..GOODBYE_TURNS {
            tokio::task::yield_now().await;
        }
    });
    drop(tasks);
    // Does not wait for names that are being looked up.
    runtime.shutdown_background();
}
