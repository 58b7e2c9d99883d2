//! Engines that replicate over real loopback connections. Each has a minimal stand-in for the
//! controller.

mod acknowledgement;
mod behind;
mod faults;
mod protocol_violations;
mod rows;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::policy::{Durability, Limit, Policy, PolicySet};
use ratelimit_core::protocol::client::CheckRequest;
use ratelimit_core::protocol::peer::Generation;
use ratelimit_core::protocol::snapshot::SnapshotRequest;
use ratelimit_core::types::{
    BootCounter, ClusterVersion, Epoch, NodeId, Replicas, Role, SLOT_COUNT, Slot, SlotConfig,
    SlotSet,
};
use ratelimit_engine::slots::{Installation, SlotSource};
use ratelimit_engine::table::codec::Row;
use ratelimit_engine::test_util::options;
use ratelimit_engine::{
    CheckMode, CommitBarrier, CommitQuorum, CommitStatus, Engine, NodeRole, OnEvicted, VersionGate,
};
use ratelimit_transport::CloseCode;
use ratelimit_transport::certs::CertificateAuthority;
use ratelimit_transport::endpoint::{ServerEndpointConfig, UdpOptions, bind};
use ratelimit_transport::tls::ClientAuth;
pub(crate) use rows::{assert_same, rows_of};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::{ReplicationStreams, StreamContext, StreamRuntime};
use crate::consensus::ConsensusEvent;
use crate::gossip::identity::{Address, MemberId};
use crate::gossip::roster::Roster;
use crate::peer::tests::server::serve_peers;
use crate::peer::tests::{CLUSTER, credentials, node_name};
use crate::peer::{ChunkWriter, LinkHandler, LocalPeer, PeerDialer, PeerEvent, PeerNetwork};
use crate::test_util::{open_engine, replicator};

type Command = Box<dyn FnOnce(&mut PeerNetwork) + Send>;
type IncomingRequest = (NodeId, SnapshotRequest, ChunkWriter);

pub(crate) struct TestNode {
    pub(crate) engine: Arc<Engine>,
    pub(crate) streams: Arc<ReplicationStreams>,
    pub(crate) snapshot_requests: mpsc::Receiver<IncomingRequest>,
    pub(crate) identity: MemberId,
    commands: mpsc::Sender<Command>,
    endpoint: quinn::Endpoint,
    running: Vec<JoinHandle<()>>,
}

fn policies() -> PolicySet {
    let mut set = PolicySet::default();
    for durability in [Durability::Process, Durability::Fsync] {
        let mut policy = Policy::new("1000/hour".parse::<Limit>().unwrap());
        policy.durability = Some(durability);
        set.policies.insert(format!("{durability:?}"), policy);
    }
    set
}

pub(crate) const fn join_as(node: u128) -> NodeRole {
    NodeRole::Join {
        node: NodeId(node),
        cluster: CLUSTER.cluster,
        key_secret: CLUSTER.key_secret,
        slot_count: CLUSTER.slot_count,
    }
}

fn open(dir: Option<&Path>, node: u128) -> Arc<Engine> {
    let mut options = options(dir, join_as(node));
    options.max_keys = 100_000;
    open_engine(&options, &policies()).unwrap()
}

impl TestNode {
    pub(crate) fn start(authority: &CertificateAuthority, node: u128) -> Self {
        Self::start_with(authority, open(None, node), None)
    }

    /// Starts a node with a data directory.
    pub(crate) fn start_in(authority: &CertificateAuthority, node: u128, dir: &Path) -> Self {
        Self::start_with(authority, open(Some(dir), node), None)
    }

    /// Starts a node around `engine`. If there is a `handler`, it replaces the node's own stream
    /// acceptor.
    fn start_with(
        authority: &CertificateAuthority,
        engine: Arc<Engine>,
        handler: Option<Arc<dyn LinkHandler>>,
    ) -> Self {
        let node = engine.info().node;
        let credentials = credentials(authority, Role::Node, &node_name(node.0));
        let socket = bind("127.0.0.1:0".parse().unwrap(), 1).unwrap().remove(0);
        let address = Address::new(&socket.local_addr().unwrap().to_string()).unwrap();
        let identity = MemberId::new(node, address, BootCounter(1));
        let local = LocalPeer {
            cluster: CLUSTER,
            identity: identity.clone(),
            generation: Generation::default(),
            source_ip: None,
            udp: UdpOptions::default(),
            versions: VersionGate::in_memory(ClusterVersion::OLDEST),
            max_in_flight: 100,
            lateness: Arc::default(),
        };
        let network = PeerNetwork::new(local, Roster::default(), &credentials).unwrap();
        let runtime = StreamRuntime {
            handle: Handle::current(),
            dialer: Arc::new(network.new_dialer(&credentials).unwrap()),
        };
        let rejections = Arc::clone(network.verifier().counters());
        let context = StreamContext::new(
            &engine,
            &replicator(&engine),
            rejections,
            Arc::default(),
            Arc::default(),
        );
        let streams = ReplicationStreams::start(context, vec![runtime]);
        let listener = network.listener();
        listener.set_replication_handler(handler.unwrap_or_else(|| streams.acceptor()));
        let setup =
            ServerEndpointConfig::new(&credentials, ClientAuth::Optional, UdpOptions::default())
                .unwrap();
        let endpoint = setup.endpoint(socket).unwrap();
        let serving = serve_peers(endpoint.clone(), listener);
        let mut running = vec![tokio::spawn(serving)];
        let (commands, commands_rx) = mpsc::channel(1);
        let (requests_tx, snapshot_requests) = mpsc::channel(4);
        running.push(tokio::spawn(run_network(
            network,
            Arc::clone(&streams),
            commands_rx,
            requests_tx,
        )));
        Self {
            engine,
            streams,
            snapshot_requests,
            identity,
            commands,
            endpoint,
            running,
        }
    }

    pub(crate) fn id(&self) -> NodeId {
        self.identity.node
    }

    /// Runs `command` on the task that owns the node's network.
    pub(crate) async fn with_network<T: Send + 'static>(
        &self,
        command: impl FnOnce(&mut PeerNetwork) -> T + Send + 'static,
    ) -> T {
        let (result_tx, mut result_rx) = mpsc::channel(1);
        let command: Command = Box::new(move |network| {
            assert!(result_tx.try_send(command(network)).is_ok());
        });
        self.commands.send(command).await.ok().unwrap();
        result_rx.recv().await.unwrap()
    }

    pub(crate) async fn connect_to(&self, others: &[&Self]) {
        let others = others.iter().map(|peer| &peer.identity);
        let targets = others
            .map(|peer| (peer.node, peer.address.clone()))
            .collect();
        self.with_network(|network| network.set_targets(targets))
            .await;
    }

    /// A dialer for opening streams by hand.
    async fn dialer(&self, authority: &CertificateAuthority) -> PeerDialer {
        let credentials = credentials(authority, Role::Node, &node_name(self.id().0));
        let dialer = self
            .with_network(move |network| network.new_dialer(&credentials))
            .await;
        dialer.unwrap()
    }

    /// The number of peer messages that the node has rejected.
    async fn rejected_count(&self) -> u64 {
        self.with_network(|network| network.verifier().counters().total())
            .await
    }

    /// Installs each `(slot, index, rows)` in `epoch`. Without rows, the local state is kept.
    fn install(&self, epoch: Epoch, slots: Vec<(Slot, u64, Option<Vec<Row>>)>) {
        let slots = slots.into_iter().map(|(slot, index, rows)| Installation {
            is_truncated: false,
            slot,
            index,
            acceptor_state: vec![1],
            clock: self.engine.table().slots().time(slot, self.engine.now()),
            state: rows.map_or(SlotSource::Local, SlotSource::Rows),
        });
        self.engine.slots().install(epoch, slots.collect()).unwrap();
    }

    /// Serves all slots in `epoch`, with these replicas.
    pub(crate) fn serve(&self, epoch: Epoch, replicas: &[NodeId]) {
        self.install(epoch, Slot::all().map(|slot| (slot, 0, None)).collect());
        let chosen = SlotConfig {
            version: 1,
            epoch,
            owner: self.id(),
            replicas: Replicas::from_nodes(replicas),
        };
        for slot in Slot::all() {
            replicator(&self.engine).start_serving(slot, &chosen, &[]);
            self.engine.slots().serve(&[(slot, epoch)]).unwrap();
        }
    }

    /// Installs an empty state for all slots, in another node's epoch.
    pub(crate) fn install_empty(&self, epoch: Epoch) {
        let empty = |slot| (slot, 0, Some(Vec::new()));
        self.install(epoch, Slot::all().map(empty).collect());
    }

    /// Copies all slots directly from the owner's table, and follows them.
    async fn catch_up(&self, owner: &Self, epoch: Epoch) {
        let slots = Slot::all().collect();
        self.streams.begin_catch_up(owner.id(), &slots);
        while !owner.streams.add_learner(self.id(), &slots) {
            // The replica's end of the stream is registered before the owner's.
            tokio::task::yield_now().await;
        }
        let table = owner.engine.table();
        let positions = Slot::all().map(|slot| (slot, table.slots().position(slot)));
        let positions: Vec<_> = positions.collect();
        let mut rows = rows_of(&owner.engine);
        let snapshots = positions.into_iter().map(|(slot, position)| {
            assert_eq!(position.epoch, epoch);
            (
                slot,
                position.index,
                Some(rows.remove(&slot).unwrap_or_default()),
            )
        });
        self.install(epoch, snapshots.collect());
        let all: Vec<_> = Slot::all().map(|slot| (slot, epoch)).collect();
        self.streams.follow(&all);
    }

    /// Catches up whenever this node falls behind, until `owner` considers it in sync for all
    /// slots.
    pub(crate) async fn follow(&self, owner: &Self, epoch: Epoch) {
        let in_sync = self.wait_until_in_sync(owner);
        let mut in_sync = std::pin::pin!(in_sync);
        loop {
            tokio::select! {
                event = self.streams.next_event() => match event {
                    ConsensusEvent::FellBehind { .. } => self.catch_up(owner, epoch).await,
                    other => panic!("{other:?}"),
                },
                () = in_sync.as_mut() => return,
            }
        }
    }

    /// Resolves when `owner` considers this node in sync for all slots.
    pub(crate) async fn wait_until_in_sync(&self, owner: &Self) {
        let mut in_sync = SlotSet::EMPTY;
        while in_sync.len() < usize::from(SLOT_COUNT) {
            match owner.streams.next_event().await {
                ConsensusEvent::InSync { peer, slots } => {
                    assert_eq!(peer, self.id());
                    in_sync.extend(slots.iter());
                }
                ConsensusEvent::OutOfSync { slots, .. } => in_sync.remove_all(&slots),
                other => panic!("{other:?}"),
            }
        }
    }

    /// Checks each key once, and returns the barriers of the grants.
    pub(crate) fn grant(&self, keys: &[String], durability: Durability) -> Vec<CommitBarrier> {
        let policy = format!("{durability:?}");
        let checks = keys.iter().map(|key| CheckRequest::named(&policy, key, 1));
        let checks: Vec<_> = checks.collect();
        let mut decisions = Vec::new();
        self.engine
            .check_batch(&checks, CheckMode::Consume, OnEvicted::Load, &mut decisions);
        let barriers = decisions
            .into_iter()
            .zip(keys)
            .filter_map(|(pending, key)| {
                // After the grace period, a slot without a quorum grants nothing.
                let allowed = pending.unreleased().unwrap().allowed;
                let commit = pending.barrier().filter(|_| allowed)?.commit;
                let slot = self.engine.resolver().slot_of(key);
                Some(CommitBarrier {
                    commit,
                    durability,
                    slot,
                    fails_open: ratelimit_engine::FailsOpen::Never,
                })
            });
        barriers.collect()
    }

    /// Checks each key once, and waits for the local commit only.
    pub(crate) async fn grant_and_commit_locally(&self, keys: &[String]) {
        let barriers = self.grant(keys, Durability::Process);
        let committer = self.engine.committer();
        committer
            .wait_durable(barriers[0].commit, Durability::Process)
            .await
            .unwrap();
    }
    /// Checks each key once, and waits for the local commit and the quorum. Returns the keys whose
    /// grants may be acknowledged to a client.
    pub(crate) async fn grant_and_replicate(
        &self,
        keys: &[String],
        durability: Durability,
    ) -> Vec<String> {
        let barriers = self.grant(keys, durability);
        self.engine.wait_durable(&barriers, None).await;
        if barriers.len() < keys.len() {
            return Vec::new();
        }
        let acknowledged = keys.iter().zip(barriers);
        let acknowledged = acknowledged.filter(|(_, barrier)| {
            replicator(&self.engine).status(*barrier) == CommitStatus::Durable
        });
        acknowledged.map(|(key, _)| key.clone()).collect()
    }

    /// Stops the node abruptly, like a crash.
    pub(crate) async fn stop(mut self) {
        self.endpoint.close(CloseCode::ShuttingDown.number(), b"");
        drop(self.commands);
        for task in self.running.drain(..) {
            task.await.unwrap();
        }
        let shared = Arc::downgrade(&self.streams.shared);
        drop(self.streams);
        // The sender tasks run on this runtime, and hold references to the engine.
        while shared.strong_count() > 0 {
            tokio::task::yield_now().await;
        }
    }
}

pub(crate) fn keys(names: std::ops::Range<usize>) -> Vec<String> {
    names.map(|n| format!("key-{n}")).collect()
}

pub(crate) const fn epoch_of(owner: NodeId) -> Epoch {
    Epoch {
        counter: 7,
        node: owner,
    }
}

/// The controller's stand-in: opens and closes streams, and passes on snapshot requests.
async fn run_network(
    mut network: PeerNetwork,
    streams: Arc<ReplicationStreams>,
    mut commands_rx: mpsc::Receiver<Command>,
    snapshot_requests: mpsc::Sender<IncomingRequest>,
) {
    loop {
        tokio::select! {
            biased;
            command = commands_rx.recv() => match command {
                Some(command) => command(&mut network),
                None => return network.shut_down(),
            },
            event = network.next() => match event {
                PeerEvent::Connected { peer } => streams.connect(&peer),
                PeerEvent::Disconnected { peer } => streams.disconnect(peer),
                PeerEvent::SnapshotRequested { from, request, chunks } => {
                    snapshot_requests.send((from, request, chunks)).await.ok().unwrap();
                }
                PeerEvent::Frame { .. } | PeerEvent::Datagram(_) => {}
                PeerEvent::Rejected { reason, .. } | PeerEvent::RejectedBySeed { reason, .. } => {
                panic!("{reason}")
                }
            },
        }
    }
}

/// An owner of all slots, and a replica that is in sync.
pub(crate) async fn start_pair(authority: &CertificateAuthority) -> (TestNode, TestNode) {
    start_pair_with(authority, TestNode::start(authority, 2)).await
}

/// Like [`start_pair`], with the given replica.
async fn start_pair_with(
    authority: &CertificateAuthority,
    replica: TestNode,
) -> (TestNode, TestNode) {
    let owner = TestNode::start(authority, 1);
    let epoch = epoch_of(owner.id());
    owner.serve(epoch, &[owner.id(), replica.id()]);
    replica.install_empty(epoch);
    owner.connect_to(&[&replica]).await;
    replica.connect_to(&[&owner]).await;
    replica.follow(&owner, epoch).await;
    (owner, replica)
}
