//! Throwaway `ratelimitd serve` processes in a temporary directory, for `dev` and `demo`.

use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;
use std::{env, io, thread};

use anyhow::Context as _;
use ratelimit_client::Client;
use ratelimit_client::admin::{Admin, RingStatus};
use ratelimit_core::protocol::replicas::RingReplicas;
use ratelimit_core::types::Role;
use ratelimit_engine::clock::mono_now;
use ratelimit_engine::platform;
use ratelimit_presentation::cli::progress::{FormingProgress, describe_remaining_slots};
use ratelimit_presentation::overview::SlotAssignment;
use ratelimit_transport::atomic_file::{self, IfExists, Readers};
use ratelimit_transport::tls::Credentials;
use rustix::process::{Pid, Signal, getpid, kill_process};
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::time::sleep;
use toml_writer::ToTomlValue as _;

use crate::daemon::arguments::Dev;
use crate::daemon::first_steps::{connect_address, new_token};
use crate::daemon::{certificates, systemd};

/// The default HTTP port is the QUIC port plus this.
const HTTP_PORT_OFFSET: u16 = 80;

/// Polling starts fast, for a single node. It slows down the longer a cluster takes, because each
/// poll costs CPU time, of which the nodes may be short.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Makes a supervised node end with its supervisor, which holds the other end of stdin. The kernel
/// closes that even if the supervisor is killed.
pub(crate) fn exit_with_supervisor() -> anyhow::Result<()> {
    // A frozen node could not read its stdin.
    platform::request_kill_on_parent_exit();
    let watch = || {
        io::copy(&mut io::stdin(), &mut io::sink()).ok();
        kill_process(getpid(), Signal::KILL).ok();
    };
    let thread = thread::Builder::new().name("supervisor".to_owned());
    thread.spawn(watch).context("cannot start a thread")?;
    Ok(())
}

/// The nodes and their files. Dropping it kills the nodes and deletes the files.
pub(crate) struct DevCluster<'a> {
    arguments: &'a Dev,
    dir: TempDir,
    /// The policy file that the cluster was created with.
    policies: PathBuf,
    /// Where the nodes relay requests for a reset.
    supervisor: Option<SocketAddr>,
    token: String,
    extra_settings: &'a str,
    nodes: Vec<DevNode>,
}

/// A node, whose process may have ended. It keeps its addresses across restarts.
pub(crate) struct DevNode {
    /// Counted from 1.
    pub(crate) number: u16,
    pub(crate) quic: SocketAddr,
    pub(crate) http: SocketAddr,
    pub(crate) resp: Option<SocketAddr>,
    /// The options of `serve`.
    options: Vec<OsString>,
    policies: PathBuf,
    program: PathBuf,
    process: Option<Child>,
}

impl<'a> DevCluster<'a> {
    /// Writes the files that the nodes share. `default_policies` is the text of the policy file,
    /// unless `arguments` name one.
    pub(crate) fn new(arguments: &'a Dev, default_policies: &str) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new()
            .prefix("ratelimit-dev-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir()
            .context("cannot create a temporary directory")?;
        let host = arguments.listen.ip().to_string();
        certificates::generate(&dir.path().join("certs"), &[host])?;
        let token = new_token();
        let token_file = dir.path().join("token");
        atomic_file::write(&token_file, &token, Readers::Owner, IfExists::Refuse)
            .with_context(|| format!("cannot write {}", token_file.display()))?;
        let policies = if let Some(file) = &arguments.policies {
            std::path::absolute(file)?
        } else {
            let file = dir.path().join("limits.toml");
            write(&file, default_policies)?;
            file
        };
        Ok(Self {
            arguments,
            dir,
            policies,
            supervisor: None,
            token,
            extra_settings: "",
            nodes: Vec::new(),
        })
    }

    /// Adds lines to the `node.toml` of every node. Call it before [`Self::start`].
    pub(crate) const fn set_extra_settings(&mut self, settings: &'a str) {
        self.extra_settings = settings;
    }

    /// Makes the nodes relay requests for a reset to `address`. Call it before [`Self::start`].
    pub(crate) const fn set_supervisor(&mut self, address: SocketAddr) {
        self.supervisor = Some(address);
    }

    pub(crate) fn certs(&self) -> PathBuf {
        self.dir.path().join("certs")
    }

    pub(crate) fn policies(&self) -> &Path {
        &self.policies
    }

    pub(crate) fn admin_token(&self) -> &str {
        &self.token
    }

    pub(crate) fn nodes(&self) -> &[DevNode] {
        &self.nodes
    }

    pub(crate) fn nodes_mut(&mut self) -> &mut [DevNode] {
        &mut self.nodes
    }

    /// Starts the nodes one by one, and waits until the cluster has settled.
    pub(crate) async fn start(&mut self) -> anyhow::Result<()> {
        for index in 0..self.arguments.nodes {
            self.nodes.push(self.configure(index)?);
            self.start_node(usize::from(index)).await?;
        }
        self.settle().await
    }

    /// Starts a node, and waits until it is a member of the cluster, when it opens its HTTP port.
    async fn start_node(&mut self, index: usize) -> anyhow::Result<()> {
        let node = &mut self.nodes[index];
        node.spawn()?;
        let http = connect_address(node.http);
        let starting = |_| format!("node {} is starting", index + 1);
        self.poll(async |_| TcpStream::connect(http).await.map_err(starting))
            .await?;
        Ok(())
    }

    /// Waits until every slot is at its final owner, with all replicas in sync.
    async fn settle(&mut self) -> anyhow::Result<()> {
        self.ask_all_until(check_settled).await
    }

    /// Returns the index of the node that owns `key`, as soon as the key's replicas are in sync.
    /// Other slots may still be catching up or moving.
    pub(crate) async fn owner(&mut self, key: &str) -> anyhow::Result<usize> {
        let find_owner = async |admins: &[Admin]| {
            let owner = owner_in_sync(admins, key).await;
            owner.ok_or_else(|| format!("the replicas of {key} are catching up"))
        };
        self.ask_all_until(find_owner).await
    }

    /// Connects to all nodes, and [polls](Self::poll) them.
    async fn ask_all_until<T>(
        &mut self,
        attempt: impl AsyncFn(&[Admin]) -> Result<T, String>,
    ) -> anyhow::Result<T> {
        let mut admins = Vec::new();
        for index in 0..self.nodes.len() {
            admins.push(self.admin(index).await?);
        }
        let value = self.poll(async |_| attempt(&admins).await).await?;
        for admin in admins {
            admin.close().await;
        }
        Ok(value)
    }

    /// Restarts the only node, without its data.
    ///
    /// `policies` is the text of its policy file. By default, it uses [`Self::policies`].
    pub(crate) async fn reset(&mut self, policies: Option<&str>) -> anyhow::Result<()> {
        let node = &mut self.nodes[0];
        node.kill();
        let data_dir = self.dir.path().join(format!("node-{}", node.number));
        fs::remove_dir_all(&data_dir)
            .with_context(|| format!("cannot delete {}", data_dir.display()))?;

        node.policies = if let Some(text) = policies {
            // The original file may be the user's own, and is never overwritten.
            let file = self.dir.path().join("test-limits.toml");
            write(&file, text)?;
            file
        } else {
            self.policies.clone()
        };
        self.start_node(0).await?;
        self.settle().await
    }

    /// Connects to a node as soon as it is up.
    async fn admin(&mut self, index: usize) -> anyhow::Result<Admin> {
        let client = Client::builder()
            .endpoints([self.nodes[index].endpoint()])
            .tls(Credentials::load(self.certs(), Role::Admin)?);
        let no_response = |_| format!("node {} does not respond", index + 1);
        self.poll(async |_| client.clone().connect_admin().await.map_err(no_response))
            .await
    }

    /// Repeats `attempt` until it succeeds, and meanwhile shows its error, which says what is still
    /// missing. Fails if a node exits, or after a minute without progress.
    async fn poll<T>(
        &mut self,
        attempt: impl AsyncFn(&Self) -> Result<T, String>,
    ) -> anyhow::Result<T> {
        let mut progress = FormingProgress::start(mono_now());
        let mut interval = FIRST_POLL_INTERVAL;
        loop {
            let result = attempt(self).await;
            for node in &mut self.nodes {
                if let Some(status) = node.take_exit() {
                    let number = node.number;
                    anyhow::bail!("node {number} has exited ({status}); see its log above");
                }
            }
            let status = match result {
                Ok(value) => return Ok(value),
                Err(status) => status,
            };
            if let Err(stalled) = progress.report(status, mono_now()) {
                anyhow::bail!("{stalled}; to see why, try again with RUST_LOG=info");
            }
            sleep(interval).await;
            interval = interval.mul_f64(1.2).min(MAX_POLL_INTERVAL);
        }
    }

    /// Chooses a node's addresses and writes its settings. The first node creates the cluster.
    fn configure(&self, index: u16) -> anyhow::Result<DevNode> {
        let arguments = self.arguments;
        let udp = |address: SocketAddr| UdpSocket::bind(address)?.local_addr();
        let tcp = |address: SocketAddr| TcpListener::bind(address)?.local_addr();
        let quic = nth_address(arguments.listen, index, udp)?;
        let http = nth_address(first_http_address(arguments), index, tcp)?;
        let resp = arguments
            .resp
            .map(|first| nth_address(first, index, tcp))
            .transpose()?;
        let seed = self.nodes.first().map(|first| connect_address(first.quic));
        let number = index + 1;

        // Several nodes, or parallel test suites, share the cores. 0 selects the usual number.
        let default_workers = usize::from(arguments.nodes > 1 || arguments.json);
        // The counts are thrown away, and in a container the port cannot be on loopback.
        let is_public = !http.ip().to_canonical().is_loopback();
        let settings = format!(
            "data_dir = \"node-{number}\"\n\
             listen = \"{quic}\"\n\
             certs = \"certs\"\n\
             follow_policies = true\n\
             create = {create}\n\
             workers = {workers}\n\
             cluster.join = [{join}]\n\
             cluster.advertise = \"{advertise}\"\n\
             cluster.replicas = {replicas}\n\
             server.max_connections = 2000\n\
             log.format = \"{format}\"\n\
             log.level = {level}\n\
             http.listen = \"{http}\"\n\
             http.allow_anonymous = {is_public}\n\
             http.token_name = \"dev\"\n\
             http.token_file = \"token\"\n\
             {resp}\
             {extra}",
            extra = self.extra_settings,
            create = seed.is_none(),
            workers = arguments.workers.unwrap_or(default_workers),
            join = seed.map_or_else(String::new, |seed| format!("\"{seed}\"")),
            advertise = connect_address(quic),
            replicas = arguments.replicas,
            format = arguments.log_format.unwrap_or_default(),
            level = arguments.log_level.to_toml_value(),
            resp = resp.map_or_else(String::new, |resp| format!("resp.listen = \"{resp}\"\n")),
        );

        let config = self.dir.path().join(format!("node-{number}.toml"));
        write(&config, &settings)?;
        let mut options = vec!["--supervised".into(), "--config".into(), config.into()];
        if let Some(address) = self.supervisor {
            options.push(format!("--relay-resets-to={address}").into());
        }
        Ok(DevNode {
            number,
            quic,
            http,
            resp,
            options,
            policies: self.policies.clone(),
            program: env::current_exe().context("cannot find the path of ratelimitd")?,
            process: None,
        })
    }
}

impl Drop for DevCluster<'_> {
    fn drop(&mut self) {
        // The data is discarded, so a graceful shutdown would only take longer. All nodes are
        // signalled before the first is awaited, so that none reports the others as failed.
        for node in &self.nodes {
            node.signal(Signal::KILL);
        }
        self.nodes.iter_mut().for_each(DevNode::kill);
    }
}

impl DevNode {
    /// The address at which clients reach the node over QUIC.
    pub(crate) fn endpoint(&self) -> String {
        connect_address(self.quic).to_string()
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}", connect_address(self.http))
    }

    /// The id of the process, unless it is known to have ended.
    pub(crate) fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Child::id)
    }

    pub(crate) fn spawn(&mut self) -> anyhow::Result<()> {
        let mut command = Command::new(&self.program);
        command.arg("serve").args(&self.options);
        command.arg("--policies").arg(&self.policies);
        command.stdin(Stdio::piped());
        // In a process group of its own, the node does not receive the terminal's Ctrl-C.
        command.process_group(0);
        // If the supervisor is part of a service, the node must not speak for that.
        command.env_remove(systemd::NOTIFY_SOCKET);
        for (name, _) in env::vars_os() {
            if name.as_encoded_bytes().starts_with(b"RATELIMITD_") {
                command.env_remove(name);
            }
        }
        let context = || format!("cannot run {}", self.program.display());
        self.process = Some(command.spawn().with_context(context)?);
        Ok(())
    }

    /// Returns the exit status once, if the process has ended.
    pub(crate) fn take_exit(&mut self) -> Option<ExitStatus> {
        let status = self.process.as_mut()?.try_wait().ok()??;
        self.process = None;
        Some(status)
    }

    pub(crate) fn signal(&self, signal: Signal) {
        if let Some(process) = &self.process {
            kill_process(Pid::from_child(process), signal).ok();
        }
    }

    /// Sends SIGKILL, and waits until the process has ended.
    pub(crate) fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill().ok();
            process.wait().ok();
        }
    }
}

/// Asks every node whether the cluster has settled. The error says what is left to do.
async fn check_settled(admins: &[Admin]) -> Result<(), String> {
    let mut rings = Vec::new();
    for (number, admin) in (1..).zip(admins) {
        let ring = admin.ring().await;
        rings.push(ring.map_err(|_| format!("node {number} does not respond"))?);
    }
    if rings.iter().all(|ring| is_settled(ring, admins.len())) {
        return Ok(());
    }

    let replicas = rings.iter().filter_map(|ring| ring.replicas.as_ref());
    let to_replicate = replicas.map(RingReplicas::under_replicated_slots).sum();
    let assignment = SlotAssignment::from_ring(&rings[0]);
    Err(describe_remaining_slots(to_replicate, &assignment))
}

/// Returns the index of the node that serves `key`, if all of the key's replicas are in sync.
///
/// A node that has been frozen may still say so of itself, so all nodes must name the same owner.
async fn owner_in_sync(admins: &[Admin], key: &str) -> Option<usize> {
    let mut views = Vec::new();
    for admin in admins {
        views.push(admin.owner(key).await.ok()?);
    }
    let index = views.iter().position(|view| view.in_sync.is_some())?;
    let serving = &views[index];
    let is_in_sync = serving.in_sync.as_ref()?.len() + 1 == serving.replicas.len();
    let is_agreed = views.iter().all(|view| view.owner == serving.owner);
    (is_in_sync && is_agreed).then_some(index)
}

/// Whether the reporting node knows all `nodes`, sees every slot at its final owner, and serves its
/// own slots with all replicas in sync.
fn is_settled(ring: &RingStatus, nodes: usize) -> bool {
    let Some(replicas) = &ring.replicas else {
        return false;
    };
    let mut in_sync = replicas
        .groups
        .iter()
        .map(|group| group.in_sync.count_ones());
    usize::try_from(replicas.members) == Ok(nodes)
        && ring
            .runs
            .iter()
            .all(|run| run.owner.is_some() && run.owner == run.target)
        && ring.hand_offs.is_empty()
        && ring.load.slots == ring.owned()
        && in_sync.all(|count| count >= u32::from(replicas.possible))
}

/// The first node's HTTP address. By default, its port is the QUIC port plus 80, such as 7480.
///
/// If the nodes' HTTP ports would then overlap their Redis ports, they follow those instead: with
/// Redis on 7479 to 7481, HTTP starts at 7482. If the QUIC port is 0, which picks a free port, so
/// is the HTTP port.
fn first_http_address(arguments: &Dev) -> SocketAddr {
    let quic = arguments.listen.port();
    let nodes = arguments.nodes;
    let port = quic.checked_add(HTTP_PORT_OFFSET).filter(|_| quic > 0);
    let port = match (port, arguments.resp.map(|resp| resp.port())) {
        (Some(port), Some(resp)) if port.abs_diff(resp) < nodes => resp.checked_add(nodes),
        _ => port,
    };
    let default = SocketAddr::from((Ipv4Addr::LOCALHOST, port.unwrap_or(0)));
    arguments.http.unwrap_or(default)
}

/// Nodes use consecutive ports starting at `first`. If that is 0, `bind` finds a free port now, so
/// that the node keeps it across restarts.
fn nth_address(
    first: SocketAddr,
    index: u16,
    bind: impl Fn(SocketAddr) -> io::Result<SocketAddr>,
) -> anyhow::Result<SocketAddr> {
    if first.port() == 0 {
        return bind(first).with_context(|| format!("cannot listen on {first}"));
    }
    let port = first
        .port()
        .checked_add(index)
        .with_context(|| format!("not enough ports above {first} for all nodes"))?;
    Ok(SocketAddr::new(first.ip(), port))
}

fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::daemon::arguments::{self, Arguments};

    #[test]
    fn nodes_use_consecutive_ports() {
        let address = |text: &str| text.parse::<SocketAddr>().unwrap();
        for (first, index, expected) in [
            ("127.0.0.1:7400", 0, Some("127.0.0.1:7400")),
            ("[::1]:7400", 2, Some("[::1]:7402")),
            ("127.0.0.1:0", 2, Some("127.0.0.1:40000")),
            ("127.0.0.1:65535", 1, None),
        ] {
            let actual = nth_address(address(first), index, |_| Ok(address("127.0.0.1:40000")));
            assert_eq!(actual.ok(), expected.map(address), "{first} {index}");
        }
    }

    #[test]
    fn a_test_node_leaves_the_usual_ports_free() {
        let parsed = Arguments::parse_from(["ratelimitd", "dev", "--for-tests"]);
        let arguments::Command::Dev(dev) = parsed.command else {
            panic!("{parsed:?}");
        };
        assert_eq!(dev.listen.port(), 7410);
        assert_eq!(first_http_address(&dev).port(), 7490);
    }

    #[test]
    fn the_http_ports_skip_the_redis_ports() {
        for (options, expected) in [
            ("", 7480),
            ("--resp 127.0.0.1:7477", 7480),
            ("--resp 127.0.0.1:7479", 7482),
            ("--resp 127.0.0.1:7482", 7485),
            ("--resp 127.0.0.1:7483", 7480),
            ("--listen 127.0.0.1:0", 0),
            ("--listen 127.0.0.1:65500", 0),
            ("--http 127.0.0.1:8000", 8000),
        ] {
            let line = format!("ratelimitd dev --nodes 3 {options}");
            let parsed = Arguments::parse_from(line.split_whitespace());
            let arguments::Command::Dev(dev) = parsed.command else {
                panic!("{line}");
            };
            assert_eq!(first_http_address(&dev).port(), expected, "{options}");
        }
    }
}
