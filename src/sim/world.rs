//! A cluster and its clients.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ratelimit_client::admin::Admin;
use ratelimit_client::{Client, ClientBuilder};
use ratelimit_cluster::controller::ClusterHandle;
use ratelimit_config::PolicyFile;
use ratelimit_core::policy::PolicySet;
use ratelimit_core::protocol::admin::NodeCommand;
use ratelimit_core::telemetry::error_chain;
use ratelimit_core::types::{ClusterVersion, NodeId, Role, Slot, SlotConfig, StateId};
use ratelimit_engine::Engine;
use ratelimit_server::node::rejoin::launch_or_rejoin;
use ratelimit_server::node::{Node, NodeOptions, test_util};
use ratelimit_transport::certs::CertificateAuthority;
use ratelimit_transport::tls::Credentials;
use tokio::sync::oneshot;

use crate::hardware::disk::Disk;
use crate::hardware::network::{MachineId, Network, ip};
use crate::invariants::{ErasedWrites, History};
use crate::machine::{self, Crash, Environment, MAX_CLOCK_ERROR, Machine, Process};
use crate::recorder;
use crate::time::{self, Millis, SECOND, now};

const PORT: u16 = 7400;

/// Shorter than the default, so that a slow failover shows as failed calls.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) const CLIENT_MACHINE: MachineId = 0;

/// Clients that have a machine of their own run on this one and the following.
pub(crate) const FIRST_EXTRA_CLIENT: MachineId = 200;

/// How long a cluster without faults may take to move all slots to their targets.
const SETTLE_TIMEOUT: Millis = 120 * SECOND;

const TASK_TIMEOUT: Millis = 60 * SECOND;

pub(crate) struct World {
    environment: Rc<Environment>,
    authority: CertificateAuthority,
    policies: Rc<PolicySet>,
    configure: Box<dyn Fn(&mut NodeOptions)>,
    /// The supported version of the most recently installed release, which new machines get.
    last_installed: ClusterVersion,
    servers: BTreeMap<MachineId, Server>,
    client_machine: Rc<Machine>,
    client_process: Process,
    are_clients_paused: bool,
    extra_clients: Vec<Process>,
    admin_credentials: Credentials,
}

/// A machine that runs a node.
struct Server {
    machine: Rc<Machine>,
    credentials: Credentials,
    policy_file: Rc<PolicySet>,
    /// The supported version of the installed release, which the node runs from its next start.
    supported_version: ClusterVersion,
    process: Option<NodeProcess>,
}

struct NodeProcess {
    process: Process,
    state: Rc<RefCell<NodeState>>,
    /// Like `SIGTERM`.
    terminate: Option<oneshot::Sender<()>>,
    is_paused: bool,
}

/// The parts of a node that the simulator inspects.
#[derive(Clone)]
pub(crate) struct RunningNode {
    pub(crate) engine: Arc<Engine>,
    pub(crate) cluster: Arc<ClusterHandle>,
}

enum NodeState {
    Starting,
    Running(RunningNode),
    Exited,
    /// It has stopped in order to start again.
    Restarting,
}

impl World {
    /// Starts a cluster of `nodes` nodes on machines 1 and up, and waits until it has settled.
    pub(crate) fn start(
        nodes: u8,
        policies: &str,
        configure: impl Fn(&mut NodeOptions) + 'static,
    ) -> Self {
        Self::start_at(ClusterVersion::NEWEST, nodes, policies, configure)
    }

    /// Like [`Self::start`], with a release that supports nothing newer than `version`.
    pub(crate) fn start_at(
        version: ClusterVersion,
        nodes: u8,
        policies: &str,
        configure: impl Fn(&mut NodeOptions) + 'static,
    ) -> Self {
        let mut world = Self::without_nodes(version, policies, configure);
        world.grow_to(nodes);
        world
    }

    /// Only the clients' machine. `policies` is the policy file of each node that is added.
    pub(crate) fn without_nodes(
        version: ClusterVersion,
        policies: &str,
        configure: impl Fn(&mut NodeOptions) + 'static,
    ) -> Self {
        let environment = Rc::<Environment>::default();
        environment
            .history
            .borrow_mut()
            .record_first_version(version);
        let client_machine = Machine::new(CLIENT_MACHINE, &environment);
        let authority = machine::enter(&client_machine, || CertificateAuthority::create("sim"))
            .expect("the name is valid");
        Self {
            admin_credentials: issue(&client_machine, &authority, Role::Admin, CLIENT_MACHINE),
            environment,
            authority,
            policies: parse_policies(policies),
            configure: Box::new(configure),
            last_installed: version,
            servers: BTreeMap::new(),
            client_process: Process::start(&client_machine),
            client_machine,
            are_clients_paused: false,
            extra_clients: Vec::new(),
        }
    }

    /// Adds nodes until there are `nodes`, and waits until the cluster has settled.
    pub(crate) fn grow_to(&mut self, nodes: u8) {
        while self.servers.len() < usize::from(nodes) {
            self.add_node();
            self.run_for(10);
        }
        self.settle();
    }

    // Time.

    pub(crate) fn run_for(&mut self, span: Millis) {
        self.run_until(span, |_| false);
    }

    /// Runs until `is_done`, and returns false if `timeout` passes or an invariant breaks first.
    pub(crate) fn run_until(&mut self, timeout: Millis, is_done: impl Fn(&Self) -> bool) -> bool {
        let deadline = now() + timeout;
        while !is_done(self) {
            if now() >= deadline || recorder::has_violation() {
                return false;
            }
            self.step();
        }
        true
    }

    /// Runs until every slot is served by its target owner and has its target replicas.
    pub(crate) fn settle(&mut self) {
        self.settle_within(SETTLE_TIMEOUT);
    }

    /// Like [`Self::settle`], for a cluster that may take up to `timeout`.
    pub(crate) fn settle_within(&mut self, timeout: Millis) {
        let deadline = now() + timeout;
        let mut settled_since = now();
        // Targets change as news spreads, so one look is not enough.
        while now() < settled_since + SECOND && !recorder::has_violation() {
            self.run_for(100);
            match self.unsettled() {
                Some(reason) if now() > deadline => recorder::violation("liveness", reason),
                Some(_) => settled_since = now(),
                None => {}
            }
        }
        tracing::info!("the cluster has settled");
    }

    /// Returns the reason why the cluster has not settled, if it has not.
    fn unsettled(&self) -> Option<String> {
        let mut nodes = Vec::new();
        for id in self.machines() {
            let Some(node) = self.node(id) else {
                return Some(format!("node {id} is not running"));
            };
            let view = node.cluster.view();
            if view.targets.is_empty() || !view.hand_offs.is_empty() {
                return Some(format!("node {id} is busy: {:?}", view.hand_offs));
            }
            nodes.push(node);
        }

        let slot = Slot::all().find(|&slot| !self.is_settled(slot, &nodes))?;
        let chosen = self.chosen(slot);
        Some(format!("slot {slot} has not settled; it is at {chosen:?}"))
    }

    /// Whether `slot` is served and followed exactly where each of `nodes` wants it to be.
    fn is_settled(&self, slot: Slot, nodes: &[RunningNode]) -> bool {
        let Some(chosen) = self.chosen(slot) else {
            return false;
        };
        let replicas = chosen.replicas.as_slice();

        let agrees = |node: &RunningNode| {
            let target = node.cluster.view().targets[slot.index()];
            let is_on_target = target.as_slice().first() == Some(&chosen.owner)
                && target.as_slice().len() == replicas.len()
                && replicas.iter().all(|&replica| target.contains(replica));

            let id = node.engine.info().node;
            let is_follower = id != chosen.owner && target.contains(id);
            is_on_target && (!is_follower || node.engine.table().slots().is_followed(slot))
        };
        self.is_served(slot) && nodes.iter().all(agrees)
    }

    /// Gives each process one turn, and advances true time by a millisecond.
    fn step(&mut self) {
        if !self.are_clients_paused {
            self.client_process.take_turn();
        }

        self.extra_clients.iter_mut().for_each(Process::take_turn);
        for server in self.servers.values_mut() {
            let Some(node) = &mut server.process else {
                continue;
            };
            if !node.is_paused && server.machine.is_up() {
                node.process.take_turn();
            }
            if server.machine.is_up() && matches!(*node.state.borrow(), NodeState::Exited) {
                server.machine.crash(Crash::Kill);
            }
            if !server.machine.is_up() {
                server.process = None;
            }
        }

        for id in self.machines() {
            let process = self.servers[&id].process.as_ref();
            if process.is_some_and(|node| matches!(*node.state.borrow(), NodeState::Restarting)) {
                self.crash(id, Crash::Kill);
                self.start_node(id);
            }
        }
        time::tick();
    }

    // Nodes.

    /// Starts a node on a new machine.
    pub(crate) fn add_node(&mut self) -> MachineId {
        let id = self.servers.last_key_value().map_or(1, |(id, _)| id + 1);
        self.add_node_at(id);
        id
    }

    /// Starts a node on a new machine, which may have the address of one that was destroyed.
    pub(crate) fn add_node_at(&mut self, id: MachineId) {
        let server = Server {
            machine: Machine::new(id, &self.environment),
            credentials: issue(&self.client_machine, &self.authority, Role::Node, id),
            policy_file: Rc::clone(&self.policies),
            supported_version: self.last_installed,
            process: None,
        };
        self.servers.insert(id, server);
        self.start_node(id);
    }

    /// Starts the machine's node, unless it is running.
    pub(crate) fn start_node(&mut self, id: MachineId) {
        let others = self.machines().into_iter().filter(|&other| other != id);
        let join = others.map(|other| address(other).to_string()).collect();
        let server = self.servers.get_mut(&id).expect("the machine exists");
        if server.process.is_some() {
            return;
        }

        let mut options = NodeOptions::new(server.credentials.clone());
        options.listen = address(id);
        options.workers = 1;
        options.data_dir = Some("simulated".into());
        options.max_clock_error = Some(Duration::from_millis(MAX_CLOCK_ERROR));
        options.cluster.join = join;
        test_util::set_supported_version(&mut options, server.supported_version);
        (self.configure)(&mut options);
        self.environment
            .consensus
            .borrow_mut()
            .on_replica_count_requested(options.cluster.replicas);
        server
            .machine
            .set_supported_version(server.supported_version);

        let (terminate, terminated) = oneshot::channel();
        let state = Rc::new(RefCell::new(NodeState::Starting));
        let process = Process::start(&server.machine);
        let environment = Rc::clone(&self.environment);
        let policies = Rc::clone(&server.policy_file);
        let disk = Rc::clone(server.machine.disk());
        let task_state = Rc::clone(&state);
        process.spawn(async move {
            let mut last_state = NodeState::Exited;
            match Box::pin(launch(&options, &policies, &disk, &environment)).await {
                Ok(node) => {
                    let engine = Arc::clone(node.engine());
                    let cluster = Arc::clone(node.cluster());
                    task_state.replace(NodeState::Running(RunningNode { engine, cluster }));
                    tokio::select! {
                        _ = terminated => {}
                        () = node.stepped_down() => recorder::count("node: stepped down"),
                        () = node.must_rejoin() => last_state = NodeState::Restarting,
                    }
                    test_util::shut_down(node, Duration::from_secs(1))
                        .await
                        .ok();
                }
                Err(error) => tracing::warn!("the node failed to start: {error}"),
            }
            task_state.replace(last_state);
        });
        server.process = Some(NodeProcess {
            process,
            state,
            terminate: Some(terminate),
            is_paused: false,
        });
    }

    /// Replaces the machine's binary, which takes effect when its node next starts.
    pub(crate) fn install_release(&mut self, id: MachineId, supported: ClusterVersion) {
        let server = self.servers.get_mut(&id).expect("the machine exists");
        server.supported_version = supported;
        self.last_installed = supported;
    }

    /// Replaces the machine's policy file, which its node reads when it next starts or reloads.
    pub(crate) fn write_policy_file(&mut self, id: MachineId, text: &str) {
        let server = self.servers.get_mut(&id).expect("the machine exists");
        server.policy_file = parse_policies(text);
    }

    /// Like `SIGHUP`.
    pub(crate) fn reload_policy_file(&self, id: MachineId) {
        let server = &self.servers[&id];
        let (Some(node), Some(running)) = (self.node(id), &server.process) else {
            return;
        };
        let file = Rc::clone(&server.policy_file);
        running.process.spawn(async move {
            let loaded = node.cluster.catalog.on_file_loaded(&file).await;
            loaded.expect("the policies are valid");
        });
    }

    pub(crate) fn crash(&mut self, id: MachineId, crash: Crash) {
        let server = self.servers.get_mut(&id).expect("the machine exists");
        server.machine.crash(crash);
        server.process = None;
    }

    /// Destroys a machine together with its disk.
    pub(crate) fn destroy(&mut self, id: MachineId) {
        self.crash(id, Crash::PowerLoss);
        if let Some(node) = self.node_id(id) {
            self.environment.consensus.borrow_mut().on_disk_lost(node);
        }
        self.history().record_bad_disk(id, now());
        self.servers.remove(&id);
    }

    /// Kills a machine's node, and starts it again on a backup of its disk.
    pub(crate) fn restore(&mut self, id: MachineId, backup: Disk) {
        self.crash(id, Crash::Kill);
        let node = backup.node().expect("the node has started");
        let original = self.machine(id).disk().replace(backup);
        self.environment
            .consensus
            .borrow_mut()
            .on_disk_restored(node, original);
        self.history().record_bad_disk(id, now());
        self.start_node(id);
    }

    /// Like [`Self::restore`], while the nodes that know the backup to be old are down.
    pub(crate) fn restore_unnoticed(&mut self, id: MachineId, backup: Disk, taken_at: Millis) {
        self.crash(id, Crash::Kill);
        let node = backup.node().expect("the node has started");
        let hasher = self.environment.denials.borrow().hasher().clone();
        let original = self.machine(id).disk().replace(backup);
        let checker = &self.environment.consensus;
        let votes = checker.borrow_mut().on_unnoticed_restore(node, &original);
        self.history()
            .record_erased(ErasedWrites::new(hasher, taken_at, votes));
        self.history().record_bad_disk(id, now());
        self.start_node(id);
    }

    /// Corrupts a row on a machine's disk.
    pub(crate) fn corrupt_row(&self, id: MachineId, state: StateId) {
        self.machine(id).disk().borrow().store().corrupt_row(state);
        // The node gives up its copy whenever it finds the row, which may be much later.
        self.history().record_bad_disk(id, Millis::MAX);
    }

    /// Begins a graceful shutdown.
    pub(crate) fn terminate(&mut self, id: MachineId) {
        if let Some(terminate) = self.process(id).and_then(|node| node.terminate.take()) {
            terminate.send(()).ok();
        }
    }

    /// Like SIGTERM with `leave_on_terminate`.
    pub(crate) fn leave_and_terminate(&mut self, id: MachineId) {
        if let Some(node) = self.node(id) {
            node.cluster.try_leave();
        }
        self.terminate(id);
    }

    pub(crate) fn is_stopping(&self, id: MachineId) -> bool {
        let process = self.servers[&id].process.as_ref();
        process.is_some_and(|node| node.terminate.is_none())
    }

    /// Like `SIGSTOP`.
    pub(crate) fn pause(&mut self, id: MachineId) {
        if let Some(node) = self.process(id) {
            node.is_paused = true;
        }
    }

    /// Like `SIGCONT`.
    pub(crate) fn unpause(&mut self, id: MachineId) {
        if let Some(node) = self.process(id) {
            node.is_paused = false;
        }
    }

    /// See [`Process::make_timers_late`]. It applies to the nodes that are running.
    pub(crate) fn make_timers_late(&self) {
        let nodes = self.servers.values().flat_map(|server| &server.process);
        nodes.for_each(|node| node.process.make_timers_late());
    }

    fn process(&mut self, id: MachineId) -> Option<&mut NodeProcess> {
        self.servers.get_mut(&id)?.process.as_mut()
    }

    // Clients.

    /// Runs a task on the clients' machine.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.client_process.spawn(task);
    }

    /// Runs a task on the clients' machine, and waits until it has finished.
    pub(crate) fn run_task(&mut self, task: impl Future<Output = ()> + 'static) {
        let is_done = Rc::new(Cell::new(false));
        let set_done = Rc::clone(&is_done);
        self.spawn(async move {
            task.await;
            set_done.set(true);
        });
        if !self.run_until(TASK_TIMEOUT, |_| is_done.get()) && !recorder::has_violation() {
            recorder::violation("liveness", "a client's task has not finished");
        }
    }

    /// Runs a task on a new machine, whose clocks run at `clock_speed` percent of true time.
    pub(crate) fn spawn_on_new_machine(
        &mut self,
        clock_speed: u64,
        task: impl AsyncFnOnce(&Machine) + 'static,
    ) -> Rc<Machine> {
        let index = MachineId::try_from(self.extra_clients.len()).expect("they are few");
        let machine = Machine::new(FIRST_EXTRA_CLIENT + index, &self.environment);
        machine.set_clock_speed(clock_speed);
        let process = Process::start(&machine);
        let own_machine = Rc::clone(&machine);
        process.spawn(async move { task(&own_machine).await });
        self.extra_clients.push(process);
        machine
    }

    /// Runs only the nodes.
    pub(crate) fn pause_clients_for(&mut self, span: Millis) {
        self.are_clients_paused = true;
        self.run_for(span);
        self.are_clients_paused = false;
    }

    /// A client that has all current nodes as endpoints.
    pub(crate) fn client(&self) -> ClientBuilder {
        self.client_of(&self.machines())
    }

    /// It has a denial cache, so that the invariants cover cached denials too.
    pub(crate) fn client_of(&self, endpoints: &[MachineId]) -> ClientBuilder {
        let endpoints = endpoints.iter().map(|&id| address(id).to_string());
        let credentials = self.admin_credentials.clone();
        Client::builder()
            .endpoints(endpoints)
            .tls(credentials)
            .timeout(CALL_TIMEOUT)
            .connections(1)
            .denial_cache_size(10_000)
    }

    /// Connects to one node as `ratelimitctl` does, and runs `work` in the background. Failures are
    /// only logged.
    pub(crate) fn admin(
        &self,
        id: MachineId,
        work: impl AsyncFnOnce(&Admin) -> Result<(), ratelimit_core::api::Error> + 'static,
    ) {
        let builder = self.client_of(&[id]);
        self.spawn(async move {
            match Box::pin(builder.connect_admin()).await {
                Ok(admin) => {
                    let result = work(&admin).await;
                    tracing::info!("admin request to node {id}: {result:?}");
                    admin.close().await;
                }
                Err(error) => tracing::info!("admin request to node {id}: {error}"),
            }
        });
    }

    pub(crate) fn command(&self, id: MachineId, command: NodeCommand) {
        if let NodeCommand::Replicas(replicas) = command {
            let mut checker = self.environment.consensus.borrow_mut();
            checker.on_replica_count_requested(replicas);
        }
        self.admin(id, async move |admin| admin.node_command(command).await);
    }

    // Inspection.

    pub(crate) const fn environment(&self) -> &Rc<Environment> {
        &self.environment
    }

    pub(crate) fn history(&self) -> RefMut<'_, History> {
        self.environment.history.borrow_mut()
    }

    pub(crate) fn network(&self) -> &Network {
        &self.environment.network
    }

    /// The machines that run nodes.
    pub(crate) fn machines(&self) -> Vec<MachineId> {
        self.servers.keys().copied().collect()
    }

    /// The machines whose release does not support the invented version.
    pub(crate) fn old_machines(&self) -> Vec<MachineId> {
        let mut machines = self.machines();
        machines.retain(|id| self.servers[id].supported_version < ClusterVersion::INVENTED);
        machines
    }

    pub(crate) fn machine(&self, id: MachineId) -> &Machine {
        &self.servers[&id].machine
    }

    pub(crate) fn node_id(&self, id: MachineId) -> Option<NodeId> {
        self.machine(id).disk().borrow().node()
    }

    /// Whether the machine's node is drained, is leaving or has left.
    pub(crate) fn is_drained(&self, id: MachineId) -> bool {
        let drains = self.environment.drains.borrow();
        self.node_id(id).is_some_and(|node| drains.is_drained(node))
    }

    /// The machine's node, if it has finished starting.
    pub(crate) fn node(&self, id: MachineId) -> Option<RunningNode> {
        match &*self.servers.get(&id)?.process.as_ref()?.state.borrow() {
            NodeState::Running(node) => Some(node.clone()),
            NodeState::Starting | NodeState::Exited | NodeState::Restarting => None,
        }
    }

    /// The newest configuration of `slot` that any node knows to be chosen.
    pub(crate) fn chosen(&self, slot: Slot) -> Option<SlotConfig> {
        self.environment.consensus.borrow().chosen(slot)
    }

    /// The number of configurations chosen so far, over all slots.
    pub(crate) fn reconfigurations(&self) -> usize {
        self.environment.consensus.borrow().reconfigurations()
    }

    /// The machine of the slot's newest chosen owner, unless it was destroyed.
    pub(crate) fn owner(&self, slot: Slot) -> Option<MachineId> {
        let owner = self.chosen(slot)?.owner;
        self.machines()
            .into_iter()
            .find(|&id| self.node_id(id) == Some(owner))
    }

    /// The other machines whose nodes share a slot with that of `id`.
    pub(crate) fn neighbours(&self, id: MachineId) -> BTreeSet<MachineId> {
        let node = self.node_id(id).expect("the node has started");
        let mut sharing: BTreeSet<NodeId> = BTreeSet::new();
        for chosen in Slot::all().filter_map(|slot| self.chosen(slot)) {
            if chosen.replicas.contains(node) {
                sharing.extend(chosen.replicas.as_slice());
            }
        }
        sharing.remove(&node);

        let is_sharing = |&other: &MachineId| {
            self.node_id(other)
                .is_some_and(|node| sharing.contains(&node))
        };
        self.machines().into_iter().filter(is_sharing).collect()
    }

    /// Whether the slot's newest chosen owner serves it.
    pub(crate) fn is_served(&self, slot: Slot) -> bool {
        self.owner(slot)
            .and_then(|id| self.node(id))
            .is_some_and(|node| node.engine.serves(slot))
    }

    /// The slot of `key`. Some node must be running.
    pub(crate) fn slot_of(&self, key: &str) -> Slot {
        let node = self.machines().into_iter().find_map(|id| self.node(id));
        node.expect("a node is running")
            .engine
            .resolver()
            .slot_of(key)
    }
}

async fn launch(
    options: &NodeOptions,
    policies: &PolicySet,
    disk: &Rc<RefCell<Disk>>,
    environment: &Environment,
) -> Result<Node, String> {
    let open_store = |options: &_| {
        let store = disk.borrow_mut().open(options);
        environment.consensus.borrow_mut().on_start(disk);
        Ok(store)
    };
    let launch = async || {
        let is_new = disk.borrow().node().is_none();
        test_util::launch(options, policies, is_new, open_store).await
    };
    let set_aside = || {
        recorder::count("node: set its directory aside");
        disk.replace(Disk::new());
        Ok("simulated".into())
    };
    let node = launch_or_rejoin(options, launch, set_aside).await;
    node.map_err(|error| error_chain(&error))
}

fn parse_policies(text: &str) -> Rc<PolicySet> {
    let parsed = PolicyFile::parse("limits.toml", text);
    Rc::new(parsed.expect("the policies are valid").value)
}

pub(crate) const fn address(id: MachineId) -> SocketAddr {
    SocketAddr::new(ip(id), PORT)
}

/// Issues a certificate for machine `id`, dated by the clock of `issuer`.
pub(crate) fn issue(
    issuer: &Rc<Machine>,
    authority: &CertificateAuthority,
    role: Role,
    id: MachineId,
) -> Credentials {
    let hosts = [ip(id).to_string()];
    machine::enter(issuer, || {
        let issued = authority.issue(role, &format!("machine-{id}"), &hosts)?;
        authority.credentials(&issued)
    })
    .expect("the names are valid")
}

/// Cuts both directions of the links between `id` and `others`.
pub(crate) fn disconnect(world: &World, id: MachineId, others: &[MachineId]) {
    for &other in others {
        world.network().cut(id, other);
        world.network().cut(other, id);
    }
}

/// Undoes [`disconnect`].
pub(crate) fn reconnect(world: &World, id: MachineId, others: &[MachineId]) {
    for &other in others {
        world.network().reconnect(id, other);
        world.network().reconnect(other, id);
    }
}
