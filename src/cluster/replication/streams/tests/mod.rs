//! Engines that are linked over real connections on loopback, each with the part of a control loop
//! that matters here.

mod behind;
mod forged;
mod linked;
mod lost;
mod rows;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use rows::{assert_same, rows_of};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::{ReplicationStreams, StreamRuntime};
use crate::cluster::consensus::event::ConsensusEvent;
use crate::cluster::gossip::identity::{Address, MemberId};
use crate::cluster::gossip::roster::Roster;
use crate::cluster::peer::tests::{CLUSTER, credentials, name};
use crate::cluster::peer::{
    ChunkWriter, LinkDialer, LinkHandler, LocalPeer, PeerEvent, PeerNetwork,
};
use crate::engine::slots::{Installation, SlotSource};
use crate::engine::test_util::options;
use crate::engine::{CheckMode, CommitBarrier, Engine, NodeRole, OnEvicted, clock};
use crate::policy::{Durability, Limit, Policy, PolicySet};
use crate::protocol::client::CheckRequest;
use crate::protocol::snapshot::SnapshotRequest;
use crate::server::{FakeBackend, Server, ServerLimits};
use crate::table::staging::Row;
use crate::transport::Role;
use crate::transport::certs::CertificateAuthority;
use crate::transport::endpoint::{ServerEndpointConfig, bind};
use crate::transport::tls::ClientAuth;
use crate::types::{BootCounter, Epoch, NodeId, Replicas, SLOT_COUNT, Slot, SlotConfig, SlotSet};

type Command = Box<dyn FnOnce(&mut PeerNetwork) + Send>;
type Bulk = (NodeId, SnapshotRequest, ChunkWriter);

/// A node of the cluster.
pub(crate) struct TestNode {
    pub(crate) engine: Arc<Engine>,
    pub(crate) links: Arc<ReplicationStreams>,
    pub(crate) bulk: mpsc::Receiver<Bulk>,
    pub(crate) identity: MemberId,
    commands: mpsc::Sender<Command>,
    server: Arc<Server>,
    running: Vec<JoinHandle<()>>,
}

fn policies() -> PolicySet {
    let mut set = PolicySet::default();
    for durability in [Durability::Process, Durability::Fsync] {
        let mut policy = Policy::new("1000/hour".parse::<Limit>().unwrap());
        policy.durability = durability;
        set.policies.insert(format!("{durability:?}"), policy);
    }
    set
}

fn open(dir: Option<&Path>, node: u128) -> Arc<Engine> {
    let birth = NodeRole::Join {
        node: NodeId(node),
        cluster: CLUSTER.cluster,
        key_secret: CLUSTER.key_secret,
        slot_count: CLUSTER.slot_count,
    };
    let mut options = options(dir, birth);
    options.max_keys = 100_000;
    crate::engine::test_util::open_engine(&options, &policies()).unwrap()
}

impl TestNode {
    pub(crate) fn start(authority: &CertificateAuthority, node: u128) -> Self {
        Self::with(authority, open(None, node), None)
    }

    /// A node with a directory.
    pub(crate) fn start_in(authority: &CertificateAuthority, node: u128, dir: &Path) -> Self {
        Self::with(authority, open(Some(dir), node), None)
    }

    /// A node with this engine, whose links from others go to `door` if there is one.
    fn with(
        authority: &CertificateAuthority,
        engine: Arc<Engine>,
        links_to: Option<Arc<dyn LinkHandler>>,
    ) -> Self {
        let node = engine.info().node;
        let credentials = credentials(authority, Role::Node, &name(node.0));
        let socket = bind("127.0.0.1:0".parse().unwrap(), 1).unwrap().remove(0);
        let address = Address::new(&socket.local_addr().unwrap().to_string()).unwrap();
        let identity = MemberId::new(node, address, BootCounter(1));
        let own = LocalPeer {
            cluster: CLUSTER,
            identity: identity.clone(),
            source_ip: None,
            max_in_flight: 100,
        };
        let net = PeerNetwork::new(own, Roster::default(), &credentials).unwrap();
        let runtime = StreamRuntime {
            handle: Handle::current(),
            dialer: net.link_dialer(&credentials).unwrap(),
        };
        let links = ReplicationStreams::start(
            &engine,
            &crate::engine::test_util::replicator(&engine),
            vec![runtime],
        )
        .unwrap();
        let server = Server::new(
            Arc::new(FakeBackend::default()),
            ServerLimits::default(),
            clock::mono_now,
        );
        let door = net.listener();
        door.set_replication_handler(links_to.unwrap_or_else(|| links.acceptor()));
        server.set_peer_acceptor(door);
        let setup = ServerEndpointConfig::new(&credentials, ClientAuth::Optional).unwrap();
        let endpoint = setup.endpoint(socket).unwrap();
        let serving = Arc::clone(&server).serve_quic(endpoint);
        let mut running = vec![tokio::spawn(async move { drop(serving.await) })];
        let (commands, told) = mpsc::channel(1);
        let (asked, bulk) = mpsc::channel(4);
        running.push(tokio::spawn(control(net, Arc::clone(&links), told, asked)));
        Self {
            engine,
            links,
            bulk,
            identity,
            commands,
            server,
            running,
        }
    }

    pub(crate) fn id(&self) -> NodeId {
        self.identity.node
    }

    /// Has the control task do something.
    pub(crate) async fn tell<T: Send + 'static>(
        &self,
        command: impl FnOnce(&mut PeerNetwork) -> T + Send + 'static,
    ) -> T {
        let (answer, mut answered) = mpsc::channel(1);
        let command: Command = Box::new(move |net| {
            assert!(answer.try_send(command(net)).is_ok());
        });
        self.commands.send(command).await.ok().unwrap();
        answered.recv().await.unwrap()
    }

    pub(crate) async fn knows(&self, others: &[&Self]) {
        let others = others.iter().map(|it| &it.identity);
        let targets = others.map(|it| (it.node, it.address.clone())).collect();
        self.tell(|net| net.set_targets(targets)).await;
    }

    /// Makes links of its own.
    async fn dialer(&self, authority: &CertificateAuthority) -> LinkDialer {
        let credentials = credentials(authority, Role::Node, &name(self.id().0));
        let dialer = self.tell(move |net| net.link_dialer(&credentials)).await;
        dialer.unwrap()
    }

    /// What was refused of what others said.
    async fn refused(&self) -> u64 {
        self.tell(|net| net.rejected_count()).await
    }

    /// Installs rows of all slots, in a reign and as many of its commits.
    fn install(&self, epoch: Epoch, slots: Vec<(Slot, u64, Option<Vec<Row>>)>) {
        let slots = slots.into_iter().map(|(slot, n, rows)| Installation {
            slot,
            n,
            acceptor_state: vec![1],
            clock: self.engine.table().slot_now(slot, self.engine.now()),
            state: rows.map_or(SlotSource::Local, SlotSource::Rows),
        });
        self.engine.slots().install(epoch, slots.collect()).unwrap();
    }

    /// Owns all slots from here on, with these nodes as replicas.
    pub(crate) fn serve(&self, epoch: Epoch, replicas: &[NodeId]) {
        self.install(epoch, Slot::all().map(|slot| (slot, 0, None)).collect());
        let chosen = SlotConfig {
            version: 1,
            epoch,
            owner: self.id(),
            replicas: Replicas::from_nodes(replicas),
        };
        for slot in Slot::all() {
            crate::engine::test_util::replicator(&self.engine).start_serving(slot, &chosen, &[]);
            self.engine.slots().serve(&[(slot, epoch)]).unwrap();
        }
    }

    /// Holds an empty state of all slots, in a reign of another node.
    pub(crate) fn hold(&self, epoch: Epoch) {
        let empty = |slot| (slot, 0, Some(Vec::new()));
        self.install(epoch, Slot::all().map(empty).collect());
    }

    /// Copies all slots from their owner, as bulk does, and follows.
    async fn catch_up(&self, owner: &Self, epoch: Epoch) {
        let slots = Slot::all().collect();
        self.links.begin_catch_up(owner.id(), &slots);
        while !owner.links.add_learner(self.id(), &slots) {
            // The link is known at this end first.
            tokio::task::yield_now().await;
        }
        let table = owner.engine.table();
        let noted = Slot::all().map(|slot| (slot, table.position(slot)));
        let noted: Vec<_> = noted.collect();
        let mut rows = rows_of(&owner.engine);
        let copied = noted.into_iter().map(|(slot, at)| {
            assert_eq!(at.epoch, epoch);
            (slot, at.index, Some(rows.remove(&slot).unwrap_or_default()))
        });
        self.install(epoch, copied.collect());
        let all: Vec<_> = Slot::all().map(|slot| (slot, epoch)).collect();
        self.links.follow(&all);
    }

    /// Follows `owner`, catching up whenever it is behind, until the owner has all in sync.
    pub(crate) async fn follow(&self, owner: &Self, epoch: Epoch) {
        let in_sync = self.all_in_sync(owner);
        let mut in_sync = std::pin::pin!(in_sync);
        loop {
            tokio::select! {
                event = self.links.next_event() => match event {
                    ConsensusEvent::FellBehind { .. } => self.catch_up(owner, epoch).await,
                    other => panic!("{other:?}"),
                },
                () = in_sync.as_mut() => return,
            }
        }
    }

    /// Resolves when `owner` has been told that this node is in sync for all slots.
    pub(crate) async fn all_in_sync(&self, owner: &Self) {
        let mut in_sync = SlotSet::EMPTY;
        while in_sync.len() < usize::from(SLOT_COUNT) {
            match owner.links.next_event().await {
                ConsensusEvent::InSync { peer, slots } => {
                    assert_eq!(peer, self.id());
                    in_sync.extend(slots.iter());
                }
                ConsensusEvent::OutOfSync { slots, .. } => in_sync.remove_all(&slots),
                other => panic!("{other:?}"),
            }
        }
    }

    /// Asks for a check of each key; what is to be waited for of those that are granted.
    pub(crate) fn grant(&self, keys: &[String], durability: Durability) -> Vec<CommitBarrier> {
        let policy = format!("{durability:?}");
        let asks = keys.iter().map(|key| CheckRequest::named(&policy, key, 1));
        let asks: Vec<_> = asks.collect();
        let mut answers = Vec::new();
        self.engine
            .check_batch(&asks, CheckMode::Consume, OnEvicted::Load, &mut answers);
        let waits = answers.into_iter().zip(keys).filter_map(|(answer, key)| {
            // Without a majority for long, nothing is granted.
            let granted = answer.decision.unwrap().allowed;
            let ticket = answer.barrier.filter(|_| granted)?.commit;
            let slot = self.engine.slot_of(key);
            Some(CommitBarrier {
                commit: ticket,
                durability,
                slot,
            })
        });
        waits.collect()
    }

    /// Grants a check of each key and waits until all are kept here and by a majority; those that are
    /// not lost may be answered.
    pub(crate) async fn granted(&self, keys: &[String], durability: Durability) -> Vec<String> {
        let waits = self.grant(keys, durability);
        // Nothing is granted meanwhile, so the last wait is all.
        if let Some(wait) = waits.last() {
            let kept = self
                .engine
                .committer()
                .wait_durable(wait.commit, wait.durability);
            kept.await.unwrap();
            crate::engine::test_util::replicator(&self.engine)
                .wait_replicated(*wait)
                .await;
        }
        if waits.len() < keys.len() {
            return Vec::new();
        }
        let kept = keys.iter().zip(waits);
        let kept = kept.filter(|(_, wait)| {
            !crate::engine::test_util::replicator(&self.engine).is_in_doubt(*wait)
        });
        kept.map(|(key, _)| key.clone()).collect()
    }

    /// Ends the node, as a crash does.
    pub(crate) async fn stop(mut self) {
        self.server.shutdown(Duration::ZERO);
        drop(self.commands);
        for task in self.running.drain(..) {
            task.await.unwrap();
        }
        self.links.stop();
        // Its tasks are of this runtime, and hold the engine.
        while !self.links.senders_finished() {
            tokio::task::yield_now().await;
        }
    }
}

pub(crate) fn keys(names: std::ops::Range<usize>) -> Vec<String> {
    names.map(|n| format!("key-{n}")).collect()
}

pub(crate) const fn reign(owner: NodeId) -> Epoch {
    Epoch {
        counter: 7,
        node: owner,
    }
}

async fn control(
    mut net: PeerNetwork,
    links: Arc<ReplicationStreams>,
    mut told: mpsc::Receiver<Command>,
    bulk: mpsc::Sender<Bulk>,
) {
    loop {
        tokio::select! {
            biased;
            command = told.recv() => match command {
                Some(command) => command(&mut net),
                None => return net.shut_down(),
            },
            event = net.next() => match event {
                PeerEvent::Connected { peer } => links.connect(&peer),
                PeerEvent::Disconnected { peer } => links.disconnect(peer),
                PeerEvent::SnapshotRequested { from, request, chunks } => {
                    bulk.send((from, request, chunks)).await.ok().unwrap();
                }
                PeerEvent::Frame { .. } | PeerEvent::Datagram { .. } => {}
                PeerEvent::Rejected { reason: refusal, .. } | PeerEvent::RejectedBySeed { reason: refusal, .. } => {
                    panic!("{refusal}")
                }
            },
        }
    }
}

/// An owner of all slots and a replica that is in sync.
pub(crate) async fn couple(authority: &CertificateAuthority) -> (TestNode, TestNode) {
    couple_with(authority, TestNode::start(authority, 2)).await
}

/// An owner of all slots, and this replica in sync with it.
async fn couple_with(authority: &CertificateAuthority, replica: TestNode) -> (TestNode, TestNode) {
    let owner = TestNode::start(authority, 1);
    let epoch = reign(owner.id());
    owner.serve(epoch, &[owner.id(), replica.id()]);
    replica.hold(epoch);
    owner.knows(&[&replica]).await;
    replica.knows(&[&owner]).await;
    replica.follow(&owner, epoch).await;
    (owner, replica)
}
