//! `ratelimitd dev`: runs throwaway `ratelimitd serve` processes in a temporary directory.

use std::fs::{self, Permissions};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;
use std::{env, io, thread};

use anyhow::Context as _;
use ratelimit_client::{Admin, Client, RingStatus};
use ratelimit_config::PolicyFile;
use ratelimit_core::types::Role;
use ratelimit_transport::tls::Credentials;
use rustix::process::{Pid, Signal, getpid, kill_process};
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use toml_writer::ToTomlValue as _;

use crate::daemon::arguments::Dev;
use crate::daemon::certificates;
use crate::daemon::first_steps::{
    DEMO_PERMITS, connect_address, development_policies, new_token, print, quote,
};
use crate::daemon::signals::{self, SignalAction, SignalListener, Signals};
use crate::telemetry;

/// The default HTTP port is the QUIC port plus this.
const HTTP_PORT_OFFSET: u16 = 80;

/// Polling starts fast, for a single node, and slows down while a cluster moves its slots.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(200);

const STARTUP_TIMEOUT: Duration = Duration::from_secs(300);

/// Runs the nodes until a signal stops them, or with `--json` until stdin closes.
pub(crate) fn run(arguments: &Dev) -> anyhow::Result<()> {
    let format = arguments.log_format.unwrap_or_default();
    telemetry::init(format, &arguments.log_level)?;
    let SignalListener {
        runtime,
        mut signals,
    } = SignalListener::start(signals::on_closed_terminal())?;
    let mut cluster = DevCluster::new(arguments)?;
    runtime.block_on(cluster.supervise(&mut signals))
}

/// Makes a supervised node end with its supervisor, which holds the other end of stdin. The kernel
/// closes that even if the supervisor is killed.
pub(crate) fn exit_with_supervisor() -> anyhow::Result<()> {
    let watch = || {
        io::copy(&mut io::stdin(), &mut io::sink()).ok();
        kill_process(getpid(), Signal::KILL).ok();
    };
    let thread = thread::Builder::new().name("supervisor".to_owned());
    thread.spawn(watch).context("cannot start a thread")?;
    Ok(())
}

/// Sends each line of stdin to `lines`. It takes a thread of its own, because the runtime would
/// wait for a blocked read when it shuts down.
fn forward_stdin(lines: mpsc::Sender<String>) -> anyhow::Result<()> {
    let forward = move || {
        for line in io::stdin().lines().map_while(Result::ok) {
            if lines.blocking_send(line.trim().to_owned()).is_err() {
                return;
            }
        }
        // Unlike a command, a signal also interrupts a cluster that is still starting.
        kill_process(getpid(), Signal::TERM).ok();
    };
    let thread = thread::Builder::new().name("stdin".to_owned());
    thread.spawn(forward).context("cannot start a thread")?;
    Ok(())
}

/// The nodes and their files. Dropping it kills the nodes and deletes the files.
struct DevCluster<'a> {
    arguments: &'a Dev,
    program: PathBuf,
    dir: TempDir,
    policies: PathBuf,
    example: ExampleCheck,
    token: String,
    nodes: Vec<DevNode>,
}

/// The first check that the banner suggests.
struct ExampleCheck {
    policy: String,
    cost: u64,
}

struct DevNode {
    /// Counted from 1.
    number: u16,
    config: PathBuf,
    quic: SocketAddr,
    http: SocketAddr,
    resp: Option<SocketAddr>,
    process: Option<Child>,
}

impl<'a> DevCluster<'a> {
    /// Writes the files that the nodes share.
    fn new(arguments: &'a Dev) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new()
            .prefix("ratelimit-dev-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir()
            .context("cannot create a temporary directory")?;
        let host = arguments.listen.ip().to_string();
        certificates::generate(&dir.path().join("certs"), &[host])?;
        let token = new_token();
        write(&dir.path().join("token"), &token)?;
        let (policies, example) = if let Some(file) = &arguments.policies {
            let set = PolicyFile::new(file).load()?.value;
            let first = set.policies.keys().next().map_or("api", String::as_str);
            let example = ExampleCheck {
                policy: first.to_owned(),
                cost: 1,
            };
            (std::path::absolute(file)?, example)
        } else {
            let file = dir.path().join("limits.toml");
            write(&file, &development_policies())?;
            let example = ExampleCheck {
                policy: "demo".to_owned(),
                cost: DEMO_PERMITS,
            };
            (file, example)
        };
        Ok(Self {
            arguments,
            program: env::current_exe().context("cannot find the path of ratelimitd")?,
            dir,
            policies,
            example,
            token,
            nodes: Vec::new(),
        })
    }

    async fn supervise(&mut self, signals: &mut Signals) -> anyhow::Result<()> {
        let mut exits = signal(SignalKind::child())?;
        let mut restarts = signal(SignalKind::user_defined1())?;
        let (sender, mut commands) = mpsc::channel(1);
        if self.arguments.json {
            forward_stdin(sender)?;
        }

        // Each round runs a new, empty cluster until it is reset.
        loop {
            tokio::select! {
                announcement = timeout(STARTUP_TIMEOUT, self.start()) => {
                    let hint = "the cluster did not become ready; try again with --log-level info";
                    print(&announcement.context(hint)??);
                }
                signal = signals.next_stop() => {
                    tracing::info!(signal, "startup interrupted");
                    return Ok(());
                }
            }

            loop {
                tokio::select! {
                    action = signals.next() => match action {
                        SignalAction::Reload => self.nodes.iter().for_each(DevNode::reload),
                        SignalAction::Stop(_) => return Ok(()),
                    },
                    Some(line) = commands.recv() => match line.as_str() {
                        "reset" => break,
                        "" => {}
                        other => anyhow::bail!("unknown command {other:?}; send `reset`"),
                    },
                    _ = exits.recv() => self.report_exits(),
                    _ = restarts.recv() => self.restart(),
                }
            }

            self.kill_nodes();
            for node in &self.nodes {
                let data_dir = self.dir.path().join(format!("node-{}", node.number));
                fs::remove_dir_all(&data_dir)
                    .with_context(|| format!("cannot delete {}", data_dir.display()))?;
            }
        }
    }

    /// Starts the nodes one by one, waits until the cluster has settled, and returns what to print.
    async fn start(&mut self) -> anyhow::Result<String> {
        let credentials = Credentials::load(self.dir.path().join("certs"), Role::Admin)?;
        let mut admins = Vec::new();
        for index in 0..self.arguments.nodes {
            // After a reset, the node keeps its addresses.
            if self.nodes.len() == usize::from(index) {
                self.nodes.push(self.configure(index)?);
            }
            let node = &mut self.nodes[usize::from(index)];
            node.spawn(&self.program)?;
            let quic = connect_address(node.quic);
            let http = connect_address(node.http);
            let client = Client::builder()
                .endpoints([quic.to_string()])
                .tls(credentials.clone());
            // A node opens its HTTP port when it is a member of the cluster.
            let connect = async || {
                TcpStream::connect(http).await.ok()?;
                client.clone().connect_admin().await.ok()
            };
            admins.push(self.poll(connect).await?);
        }

        let (key, owner) = self.poll(async || example_key(&admins).await).await?;
        for admin in admins {
            admin.close().await;
        }
        if self.arguments.json {
            return Ok(self.to_json());
        }
        Ok(self.banner(&key, &owner))
    }

    /// Repeats `attempt` until it returns a value. Fails if a node exits.
    async fn poll<T>(&mut self, attempt: impl AsyncFn() -> Option<T>) -> anyhow::Result<T> {
        let mut interval = FIRST_POLL_INTERVAL;
        loop {
            let result = attempt().await;
            for node in &mut self.nodes {
                if let Some(status) = node.take_exit() {
                    let number = node.number;
                    anyhow::bail!("cannot start node {number} ({status}); see its log above");
                }
            }
            if let Some(value) = result {
                return Ok(value);
            }
            sleep(interval).await;
            interval = interval.mul_f64(1.25).min(MAX_POLL_INTERVAL);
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
        let settings = format!(
            "data_dir = \"node-{number}\"\n\
             listen = \"{quic}\"\n\
             certs = \"certs\"\n\
             policies = {policies}\n\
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
             http.token_name = \"dev\"\n\
             http.token_file = \"token\"\n\
             {resp}",
            policies = self.policies.display().to_string().to_toml_value(),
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
        Ok(DevNode {
            number,
            config,
            quic,
            http,
            resp,
            process: None,
        })
    }

    fn kill_nodes(&mut self) {
        // The data is discarded, so a graceful shutdown would only take longer.
        let mut processes: Vec<_> = self
            .nodes
            .iter_mut()
            .filter_map(|node| node.process.take())
            .collect();
        for process in &mut processes {
            process.kill().ok();
        }
        for process in &mut processes {
            process.wait().ok();
        }
    }

    fn report_exits(&mut self) {
        for node in &mut self.nodes {
            if let Some(status) = node.take_exit() {
                let number = node.number;
                let restart = restart_command();
                report(
                    self.arguments,
                    &format!("Node {number} has stopped ({status}). To restart it: {restart}"),
                );
            }
        }
    }

    /// Restarts the nodes that have stopped.
    fn restart(&mut self) {
        self.report_exits();
        for node in self.nodes.iter_mut().filter(|node| node.process.is_none()) {
            match node.spawn(&self.program) {
                Ok(()) => report(
                    self.arguments,
                    &format!("Node {} is restarting: {}", node.number, node.describe()),
                ),
                Err(error) => tracing::error!("{error:#}"),
            }
        }
    }

    /// What a test suite needs to reach the nodes, on one line.
    fn to_json(&self) -> String {
        let quic = |node: &DevNode| connect_address(node.quic);
        let description = serde_json::json!({
            "endpoints": self.nodes.iter().map(DevNode::url).collect::<Vec<_>>(),
            "quic": self.nodes.iter().map(quic).collect::<Vec<_>>(),
            "certs": self.dir.path().join("certs").to_string_lossy(),
            "admin_token": self.token,
        });
        description.to_string()
    }

    /// Commands are indented and have no comments, so that any shell accepts them as they are.
    fn banner(&self, key: &str, owner: &str) -> String {
        let first = &self.nodes[0];
        let http = connect_address(first.http);
        let ExampleCheck { policy, cost } = &self.example;
        let endpoint = |node: &DevNode| connect_address(node.quic).to_string();
        let urls = self.nodes.iter().map(DevNode::url);
        let endpoints: Vec<_> = self.nodes.iter().map(endpoint).chain(urls).collect();
        let mut lines = vec![
            format!("Console      http://{http}/"),
            format!("Admin token  {}", self.token),
            format!(
                "Policies     {} (reloaded when it changes)",
                self.policies.display()
            ),
        ];
        let describe = |node: &DevNode| format!("Node {}       {}", node.number, node.describe());
        lines.extend(self.nodes.iter().map(describe));
        lines.extend([
            "\nIn another terminal, spend a key's permits:".to_owned(),
            format!(
                "  export PATH={}:\"$PATH\"",
                quote(self.program.parent().unwrap_or(&self.program))
            ),
            format!("  export RATELIMIT_ENDPOINTS='{}'", endpoints.join(",")),
            format!(
                "  export RATELIMIT_CERTS={}",
                quote(&self.dir.path().join("certs"))
            ),
            format!("  ratelimitctl check {policy} {key} --cost {cost}"),
        ]);
        let is_replicated = self.arguments.replicas > 1 && self.nodes.len() >= 3;
        let owner = self.nodes.iter().find(|node| endpoint(node) == owner);
        let victim = owner.filter(|_| is_replicated);
        if let Some(node) = victim {
            lines.push(format!(
                "\nKill node {}, which owns that key, and see that the counts survive:\n  kill -9 {}",
                node.number,
                node.pid()
            ));
        }

        lines.push(format!(
            "  curl -i 'http://{http}/v1/check/{policy}?key={key}'"
        ));
        lines.push(format!("  ratelimitctl usage {policy} {key}"));
        if let Some(resp) = first.resp.map(connect_address) {
            let ip = resp.ip();
            let port = resp.port();
            lines.push(format!(
                "  redis-cli -h {ip} -p {port} RATELIMIT {policy} {key}"
            ));
        }
        if victim.is_some() {
            lines.push(format!("\nRestart it:\n  {}", restart_command()));
        }
        lines.push("\nCtrl-C stops all nodes and deletes their data.".to_owned());
        lines.join("\n")
    }
}

impl Drop for DevCluster<'_> {
    fn drop(&mut self) {
        self.kill_nodes();
    }
}

impl DevNode {
    fn url(&self) -> String {
        format!("http://{}", connect_address(self.http))
    }

    fn spawn(&mut self, program: &Path) -> anyhow::Result<()> {
        let mut command = Command::new(program);
        command.args(["serve", "--supervised", "--config"]);
        command.arg(&self.config).stdin(Stdio::piped());
        // In a process group of its own, the node does not receive the terminal's Ctrl-C.
        command.process_group(0);
        for (name, _) in env::vars_os() {
            if name.as_encoded_bytes().starts_with(b"RATELIMITD_") {
                command.env_remove(name);
            }
        }
        let context = || format!("cannot run {}", program.display());
        self.process = Some(command.spawn().with_context(context)?);
        Ok(())
    }

    /// Returns the exit status once, if the process has ended.
    fn take_exit(&mut self) -> Option<ExitStatus> {
        let status = self.process.as_mut()?.try_wait().ok()??;
        self.process = None;
        Some(status)
    }

    fn reload(&self) {
        if let Some(process) = &self.process {
            kill_process(Pid::from_child(process), Signal::HUP).ok();
        }
    }

    fn pid(&self) -> u32 {
        self.process.as_ref().expect("the node is running").id()
    }

    fn describe(&self) -> String {
        let resp = self
            .resp
            .map_or_else(String::new, |resp| format!(", Redis {resp}"));
        format!(
            "pid {}, QUIC {}, HTTP {}{resp}",
            self.pid(),
            self.quic,
            self.http
        )
    }
}

/// Returns a key and its owner's address, or `None` until the cluster has settled. If possible the
/// owner is not the first node, so that the console stays up when the owner is killed.
async fn example_key(admins: &[Admin]) -> Option<(String, String)> {
    for admin in admins {
        if !is_settled(&admin.ring().await.ok()?, admins.len()) {
            return None;
        }
    }
    let first = admins.first()?;
    for number in 42..1000 {
        let key = format!("user-{number}");
        let owner = first.owner(&key).await.ok()?;
        // `served` means that the node that was asked, here the first, serves the key.
        if !owner.served || admins.len() == 1 {
            return Some((key, owner.owner_address?));
        }
    }
    None
}

/// Whether the reporting node knows all `nodes`, sees every slot at its final owner, and serves its
/// own slots with all replicas in sync.
fn is_settled(ring: &RingStatus, nodes: usize) -> bool {
    let replicas = &ring.replicas;
    let is_placed =
        |&(_, owner, target): &(u16, u16, u16)| owner == target && usize::from(owner) < nodes;
    let mut in_sync = replicas.sets.iter().map(|set| set.in_sync.count_ones());
    usize::try_from(replicas.members) == Ok(nodes)
        && ring.runs.iter().all(is_placed)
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

fn restart_command() -> String {
    format!("kill -USR1 {}", std::process::id())
}

fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}

/// Tells the user what has happened to a node. With `--json`, stdout is for the JSON lines alone.
fn report(arguments: &Dev, event: &str) {
    if arguments.json {
        tracing::warn!("{event}");
    } else {
        print(event);
    }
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
