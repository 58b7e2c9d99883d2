//! A cluster of real `ratelimitd` processes, each on its own loopback address behind a [`Relay`].

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use distributed_rate_limiter::admin::Admin;
use distributed_rate_limiter::{Client, ClientBuilder, Credentials, Role};
use ratelimit_transport::atomic_file::IfExists;
use ratelimit_transport::certs::CertificateAuthority;
use tempfile::TempDir;

use super::binaries::{Binaries, workers};
use super::disk::Disk;
use super::log::field;
use super::machine::Machine;
use super::node::Node;
use super::relay::{Cut, Relay};
use super::timeouts::with_long_timeouts;
use super::{HANG_TIMEOUT, connect, connected, free_address};

/// Settings that let new keys fill a disk.
pub(crate) const NO_WATERMARK: &str =
    "[storage]\ncheckpoint_interval = \"1s\"\nmin_free_space = \"0B\"\n";

/// The checkpoint interval is short so that short tests exercise it.
const STORAGE: &str = "[storage]\ncheckpoint_interval = \"1s\"\n";

/// Settings for all nodes.
const SETTINGS: &str = "\
[log]
format = \"json\"
";

/// Added to the settings unless they configure the HTTP listener themselves.
const HTTP: &str = "\n[http]\nlisten = \"127.0.0.1:0\"\n";

/// A running cluster. Nodes are addressed by index, and are killed on drop.
#[derive(Debug)]
pub(crate) struct Cluster {
    dir: TempDir,
    authority: CertificateAuthority,
    members: Vec<Member>,
    replicas: u8,
    storage: Storage,
    /// The join list of all nodes. If empty, the first node creates the cluster and the others join.
    join_list: Vec<usize>,
    binaries: Binaries,
    /// A host name of all nodes. If there is one, they serve on the default ports.
    shared_name: Option<String>,
    /// By index. The nodes beyond these have no zone.
    zones: Vec<&'static str>,
}

/// Where the nodes keep their data.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Storage {
    /// The temporary directory.
    Shared,
    /// The temporary directory, with a [`Machine`] for each node, which simulates power cuts.
    Simulated,
    /// A tmpfs for each node, which needs root.
    Tmpfs { mib: u32 },
    /// An ext4 file system and a [`Machine`] for each node, which needs root.
    Ext4 { mib: u32 },
}

/// How a node is stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stop {
    /// With SIGTERM, after which it must exit cleanly.
    Graceful,
    Kill,
}

/// A node's addresses and storage, which outlive its process.
#[derive(Debug)]
struct Member {
    /// The last byte of its first loopback address.
    number: u8,
    listen: SocketAddr,
    relay: Relay,
    node: Option<Node>,
    /// Declared after `node`, so that it is unmounted after the process has exited.
    disk: Option<Disk>,
    /// Only a node that has a machine of its own can lose power.
    machine: Option<Machine>,
}

impl Cluster {
    /// Starts a cluster and waits until it is balanced. `policies` is the text of `limits.toml`.
    pub(crate) async fn start(nodes: usize, policies: &str) -> Self {
        Self::start_replicated(nodes, 1, policies).await
    }

    /// Like [`Cluster::start`], with the given number of replicas per slot.
    pub(crate) async fn start_replicated(nodes: usize, replicas: u8, policies: &str) -> Self {
        Self::launch(nodes, replicas, Storage::Shared, policies, "").await
    }

    /// Like [`Cluster::start_replicated`], with a separate disk for each node, which needs root.
    /// The free-space watermark is off, so that new keys can fill a disk.
    pub(crate) async fn start_on_disks(
        nodes: usize,
        replicas: u8,
        disk_mib: u32,
        policies: &str,
    ) -> Self {
        let storage = Storage::Tmpfs { mib: disk_mib };
        Self::launch(nodes, replicas, storage, policies, NO_WATERMARK).await
    }

    /// Like [`Cluster::start_replicated`], with extra `node.toml` settings for all nodes.
    pub(crate) async fn start_with(
        nodes: usize,
        replicas: u8,
        policies: &str,
        settings: &str,
    ) -> Self {
        Self::launch(nodes, replicas, Storage::Shared, policies, settings).await
    }

    /// Like [`Cluster::start_with`], with three replicas and a node for each of `zones`.
    pub(crate) async fn start_in_zones(
        zones: &[&'static str],
        policies: &str,
        settings: &str,
    ) -> Self {
        let mut cluster = Self::empty(3, Storage::Shared, policies, settings);
        cluster.zones = zones.to_vec();
        for _ in zones {
            cluster.add();
        }
        cluster.wait_balanced().await;
        cluster
    }

    /// Starts three replicated nodes, which serve HTTP and the Redis protocol on the default ports of
    /// their own addresses, and have `name` in their certificates. The test must have a network
    /// namespace to itself.
    pub(crate) async fn start_on_default_ports(name: &str, policies: &str, settings: &str) -> Self {
        let mut cluster = Self::empty(3, Storage::Shared, policies, settings);
        cluster.shared_name = Some(name.to_owned());
        for _ in 0..3 {
            cluster.add();
        }
        cluster.wait_balanced().await;
        cluster.wait_in_sync().await;
        cluster
    }

    /// Starts a cluster whose nodes have the given `storage` and `settings`.
    pub(crate) async fn launch(
        nodes: usize,
        replicas: u8,
        storage: Storage,
        policies: &str,
        settings: &str,
    ) -> Self {
        let mut cluster = Self::empty(replicas, storage, policies, settings);
        for _ in 0..nodes {
            cluster.add();
        }
        cluster.wait_balanced().await;
        cluster
    }

    /// Sets up nodes that all have the same join list, without starting them.
    pub(crate) fn prepare(nodes: usize, policies: &str) -> Self {
        let mut cluster = Self::empty(3, Storage::Shared, policies, "");
        cluster.join_list = (0..nodes).map(|_| cluster.add_member()).collect();
        cluster
    }

    /// Changes the join list of the nodes that start from now on.
    pub(crate) fn set_join_list(&mut self, nodes: &[usize]) {
        self.join_list = nodes.to_vec();
    }

    /// Uses `binaries` for the nodes and commands that start from now on.
    pub(crate) fn use_binaries(&mut self, binaries: &Binaries) {
        self.binaries = binaries.clone();
    }

    fn empty(replicas: u8, storage: Storage, policies: &str, settings: &str) -> Self {
        let dir = TempDir::new().unwrap();
        std::fs::write(dir.path().join("limits.toml"), policies).unwrap();
        std::fs::write(dir.path().join("node.toml"), node_toml(settings)).unwrap();

        let authority = CertificateAuthority::create("test").unwrap();
        let clients = dir.path().join("certs");
        authority.save(&clients, IfExists::Refuse).unwrap();
        for role in [Role::Client, Role::Admin] {
            let issued = authority.issue(role, role.as_str(), &[]).unwrap();
            issued.save(&clients, IfExists::Refuse).unwrap();
        }
        Self {
            dir,
            authority,
            members: Vec::new(),
            replicas,
            storage,
            join_list: Vec::new(),
            binaries: Binaries::current(),
            shared_name: None,
            zones: Vec::new(),
        }
    }

    /// Joins a new node and returns its index. It is serving on return, but may have no slots yet.
    pub(crate) fn add(&mut self) -> usize {
        let index = self.add_member();
        self.restart(index);
        index
    }

    fn add_member(&mut self) -> usize {
        let number = u8::try_from(self.members.len() + 11).unwrap();
        let ip = IpAddr::V4(Ipv4Addr::new(127, 0, 0, number));
        let listen = free_address(ip);

        let certs = self.certs(number);
        self.authority.save(&certs, IfExists::Refuse).unwrap();
        self.issue_certificate(number, ip);

        let (disk, machine) = match self.storage {
            Storage::Shared => (None, None),
            Storage::Simulated => (None, Some(Machine::new())),
            Storage::Tmpfs { mib } => (Some(Disk::mount(mib)), None),
            Storage::Ext4 { mib } => (Some(Disk::mount_ext4(mib)), Some(Machine::new())),
        };
        self.members.push(Member {
            number,
            listen,
            relay: Relay::bind(ip, listen),
            node: None,
            disk,
            machine,
        });
        self.members.len() - 1
    }

    fn issue_certificate(&self, number: u8, ip: IpAddr) {
        let name = format!("node-{number}");
        let mut hosts = vec![ip.to_string()];
        hosts.extend(self.shared_name.clone());
        let issued = self.authority.issue(Role::Node, &name, &hosts).unwrap();
        issued.save(self.certs(number), IfExists::Replace).unwrap();
    }

    /// Gives each of two stopped nodes the other's address, and a certificate for it.
    pub(crate) fn swap_addresses(&mut self, indices: [usize; 2]) {
        let [one, other] = self.members.get_disjoint_mut(indices).unwrap();
        std::mem::swap(&mut one.listen, &mut other.listen);
        std::mem::swap(&mut one.relay, &mut other.relay);
        for index in indices {
            self.issue_certificate(self.members[index].number, self.ip(index));
        }
    }

    /// The command that starts a node.
    pub(crate) fn command(&self, index: usize) -> Command {
        let member = &self.members[index];
        let mut command = Command::new(&self.binaries.ratelimitd);
        command.arg("serve");
        command
            .arg("--config")
            .arg(self.dir.path().join("node.toml"));

        let followed = self.followed_policies(index);
        if followed.exists() {
            command.arg("--follow-policies");
            command.arg("--policies").arg(followed);
        } else {
            command.arg("--policies").arg(self.policies());
        }

        command.arg("--data-dir").arg(self.data(index));
        command.arg("--certs").arg(self.certs(member.number));
        command.arg("--listen").arg(member.listen.to_string());
        command.arg("--workers").arg(workers());
        command
            .arg("--advertise")
            .arg(self.address(index).to_string());

        if let Some(zone) = self.zones.get(index) {
            command.arg("--zone").arg(zone);
        }
        if self.shared_name.is_some() {
            let ip = self.ip(index);
            command.env("RATELIMITD_HTTP_LISTEN", format!("{ip}:7480"));
            command.env("RATELIMITD_RESP_LISTEN", format!("{ip}:7479"));
        }

        let mut seeds = self.join_list.clone();
        if seeds.is_empty() {
            seeds.extend((0..self.members.len()).filter(|&other| other != index));
        }
        let seeds: Vec<_> = seeds
            .iter()
            .map(|&seed| self.address(seed).to_string())
            .collect();
        if seeds.is_empty() {
            command.arg("--create");
            command.arg("--replicas").arg(self.replicas.to_string());
        } else {
            command.arg("--join").arg(seeds.join(","));
        }

        if let Some(machine) = &member.machine {
            machine.attach(&mut command);
        }
        command.env_remove("RUST_LOG").stdin(Stdio::null());
        command
    }

    /// Starts a node without waiting for it.
    pub(crate) fn spawn(&mut self, index: usize) {
        let node = Node::spawn(self.command(index), self.members[index].listen);
        self.members[index].node = Some(node);
    }

    /// Starts a stopped node and waits until it serves.
    pub(crate) fn restart(&mut self, index: usize) {
        self.spawn(index);
        self.node_mut(index).wait_serving();
    }

    /// Moves a stopped node's data to `machine`, starts it there and waits until it serves.
    pub(crate) fn restart_on(&mut self, index: usize, machine: &Machine) {
        let mut command = self.command(index);
        machine.mark_durable(&self.data(index));
        machine.attach(&mut command);
        let node = Node::spawn(command, self.members[index].listen);
        self.members[index].node = Some(node);
        self.node_mut(index).wait_serving();
    }

    /// Cuts the power of some nodes at the same moment, and reboots their machines. The nodes stay
    /// down. The storage must be [`Storage::Simulated`] or [`Storage::Ext4`].
    pub(crate) fn cut_power(&mut self, indices: &[usize]) {
        // A node that ran on could react to the errors of its disk or to the loss of a peer, and
        // sync what the cut should have taken.
        let nodes: Vec<&Node> = indices.iter().map(|&index| self.node(index)).collect();
        Node::signal_all(&nodes, "STOP");
        // This comes before the kill, because ext4 writes some files when they are closed.
        for disk in indices.iter().filter_map(|&index| self.disk(index)) {
            disk.shut_down();
        }

        for &index in indices {
            let data = self.data(index);
            let member = &mut self.members[index];
            let mut node = member.node.take().unwrap();
            let machine = member.machine.as_mut().unwrap();
            if let Some(disk) = &member.disk {
                node.kill();
                disk.recover();
                machine.boot();
            } else {
                machine.fail(&mut node, &data);
            }
        }
    }

    /// Takes a node's ext4 volume away without a flush, kills the node, and mounts the volume again.
    /// The machine does not reboot.
    pub(crate) fn detach_volume(&mut self, index: usize) {
        self.disk(index).unwrap().shut_down();
        self.kill(index);
        self.disk(index).unwrap().recover();
    }

    /// Kills a node with SIGKILL. It is left out of [`Cluster::running`] until it is restarted.
    pub(crate) fn kill(&mut self, index: usize) {
        self.members[index].node = None;
    }

    /// Stops a node in either way, and leaves it out of [`Cluster::running`] likewise.
    pub(crate) fn stop(&mut self, index: usize, how: Stop) {
        if how == Stop::Graceful {
            self.node_mut(index).stop();
        }
        self.kill(index);
    }

    /// Returns a running node.
    pub(crate) fn node(&self, index: usize) -> &Node {
        self.members[index].node.as_ref().unwrap()
    }

    /// Returns a running node.
    pub(crate) fn node_mut(&mut self, index: usize) -> &mut Node {
        self.members[index].node.as_mut().unwrap()
    }

    /// The address of a node's HTTP and gRPC listener.
    pub(crate) fn http(&self, index: usize) -> SocketAddr {
        self.logged_address(index, "\"serving HTTP\"")
    }

    /// The address at which a node without a usable data directory answers probes.
    pub(crate) fn damaged_probes(&self, index: usize) -> SocketAddr {
        self.logged_address(index, "\"serving probes only\"")
    }

    /// The address of a node's Redis listener, which the settings must enable.
    pub(crate) fn resp(&self, index: usize) -> SocketAddr {
        self.logged_address(index, "\"serving the Redis protocol\"")
    }

    fn logged_address(&self, index: usize, words: &str) -> SocketAddr {
        let line = self.node(index).log().wait_for(words).unwrap();
        field(&line, "address").parse().unwrap()
    }

    /// The address that a node advertises, which is that of its relay.
    pub(crate) fn address(&self, index: usize) -> SocketAddr {
        self.members[index].relay.address()
    }

    /// A node's data directory.
    pub(crate) fn data(&self, index: usize) -> PathBuf {
        match self.disk(index) {
            Some(disk) => disk.path().join("data"),
            None => self.dir.path().join(format!("data-{index}")),
        }
    }

    /// A node's own disk, if it has one.
    pub(crate) fn disk(&self, index: usize) -> Option<&Disk> {
        self.members[index].disk.as_ref()
    }

    /// Kills a node and deletes its data directory.
    pub(crate) fn wipe(&mut self, index: usize) {
        self.kill(index);
        std::fs::remove_dir_all(self.data(index)).unwrap();
    }

    /// Runs `ratelimitctl` as an admin against a node, and returns its exit code and output.
    pub(crate) fn ctl(&self, index: usize, args: &[&str]) -> (Option<i32>, String) {
        let mut command = Command::new(&self.binaries.ratelimitctl);
        command
            .args(args)
            .arg("--certs")
            .arg(self.dir.path().join("certs"));
        command
            .arg("--endpoints")
            .arg(self.address(index).to_string());
        let output = command.stdin(Stdio::null()).output().unwrap();
        let printed = [output.stdout, output.stderr].concat();
        (
            output.status.code(),
            String::from_utf8_lossy(&printed).into_owned(),
        )
    }

    /// The indices of the nodes that have been started and not killed.
    pub(crate) fn running(&self) -> Vec<usize> {
        (0..self.members.len())
            .filter(|&index| self.members[index].node.is_some())
            .collect()
    }

    /// The policy file of all nodes.
    pub(crate) fn policies(&self) -> PathBuf {
        self.dir.path().join("limits.toml")
    }

    /// A node's own policy file. If it exists, the node is started with `--follow-policies`.
    pub(crate) fn followed_policies(&self, index: usize) -> PathBuf {
        self.dir.path().join(format!("limits-{index}.toml"))
    }

    /// A node's certificate directory.
    pub(crate) fn certs_of(&self, index: usize) -> PathBuf {
        self.certs(self.members[index].number)
    }

    fn certs(&self, number: u8) -> PathBuf {
        self.dir.path().join(format!("certs-{number}"))
    }

    fn ip(&self, index: usize) -> IpAddr {
        self.members[index].listen.ip()
    }

    /// Partitions a node from all other nodes, but not from clients.
    pub(crate) fn isolate(&self, index: usize) {
        let others = (0..self.members.len()).filter(|&other| other != index);
        let mut cuts = Vec::new();
        for other in others {
            self.members[other]
                .relay
                .cut(&Cut::both_ways(self.ip(index)));
            cuts.extend(Cut::both_ways(self.ip(other)));
        }
        self.members[index].relay.cut(&cuts);
    }

    /// Partitions a node from all other nodes and from clients.
    pub(crate) fn isolate_completely(&self, index: usize) {
        self.isolate(index);
        self.members[index].relay.cut(&[Cut::All]);
    }

    /// Ends all partitions.
    pub(crate) fn heal(&self) {
        self.members.iter().for_each(|member| member.relay.cut(&[]));
    }

    /// Returns a client builder with the given nodes as endpoints.
    pub(crate) fn client_with_endpoints(&self, endpoints: &[usize]) -> ClientBuilder {
        let endpoints = endpoints.iter().map(|&index| self.address(index));
        Client::builder()
            .endpoints(endpoints)
            .tls(self.credentials(Role::Client))
            .timeout(HANG_TIMEOUT)
    }

    /// Returns a client builder with all nodes as endpoints.
    pub(crate) fn client(&self) -> ClientBuilder {
        let all: Vec<usize> = (0..self.members.len()).collect();
        self.client_with_endpoints(&all)
    }

    /// Connects a [`Client`] that has the admin role, and so may manage overrides.
    pub(crate) async fn client_as_admin(&self) -> Client {
        connect(self.client().tls(self.credentials(Role::Admin))).await
    }

    /// Connects an admin client to a node.
    pub(crate) async fn admin(&self, index: usize) -> Admin {
        self.admin_at(self.address(index)).await
    }

    /// Connects an admin client that bypasses the relay, and so is unaffected by partitions.
    pub(crate) async fn direct_admin(&self, index: usize) -> Admin {
        self.admin_at(self.members[index].listen).await
    }

    async fn admin_at(&self, address: SocketAddr) -> Admin {
        let builder = Client::builder()
            .endpoints([address])
            .tls(self.credentials(Role::Admin))
            .timeout(HANG_TIMEOUT);
        connected(async || builder.clone().connect_admin().await).await
    }

    pub(crate) fn credentials(&self, role: Role) -> Credentials {
        Credentials::load(self.dir.path().join("certs"), role).unwrap()
    }
}

/// Completes a test's `settings` with the defaults of all tests.
fn node_toml(settings: &str) -> String {
    // `SETTINGS` ends in the `[log]` table, to which the level belongs.
    let level = match std::env::var("RATELIMIT_TEST_LOG_LEVEL") {
        Ok(level) => format!("level = \"{level}\"\n"),
        Err(_) => String::new(),
    };
    let mut text = format!("{SETTINGS}{level}{settings}");
    if !settings.contains("[http]") {
        text.push_str(HTTP);
    }
    if !settings.contains("[storage]") {
        text.push_str(STORAGE);
    }
    with_long_timeouts(&text)
}
