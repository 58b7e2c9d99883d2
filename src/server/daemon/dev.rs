//! `ratelimitd dev`: supervises a throwaway cluster, and prints what to try with it.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::{env, io, thread};

use anyhow::Context as _;
use ratelimit_config::PolicyFile;
use rustix::process::{Signal, getpid, kill_process};
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};

use crate::daemon::arguments::Dev;
use crate::daemon::dev_cluster::{DevCluster, DevNode};
use crate::daemon::dev_resets::{RequestKind, ResetHistory, ResetRequest, respond};
use crate::daemon::first_steps::{
    DEMO_PERMITS, connect_address, development_policies, print, quote,
};
use crate::daemon::signals::{self, SignalAction, SignalListener, Signals, Step};
use crate::http::ResetResponse;
use crate::telemetry;

/// Runs the nodes until a signal stops them, or with `--json` until stdin closes.
pub(crate) fn run(arguments: &Dev) -> anyhow::Result<()> {
    let mut listener = SignalListener::start(signals::on_closed_terminal())?;
    let format = arguments.log_format.unwrap_or_default();
    telemetry::init(format, &arguments.log_level)?;

    let policy_file = arguments.policies.clone();
    let read_example = move || ExampleCheck::new(policy_file.as_deref());
    let Step::Done(example) = listener.run_step(read_example)? else {
        return Ok(());
    };
    let mut supervisor = Supervisor {
        arguments,
        example,
        cluster: DevCluster::new(arguments, &development_policies())?,
        resets: ResetHistory::default(),
    };
    let supervise = supervisor.run(&mut listener.signals);
    listener.runtime.block_on(supervise)
}

/// This takes a thread of its own, because the runtime would wait for a blocked read when it shuts
/// down.
fn stop_when_stdin_closes() -> anyhow::Result<()> {
    let watch = || {
        io::copy(&mut io::stdin(), &mut io::sink()).ok();
        kill_process(getpid(), Signal::TERM).ok();
    };
    let thread = thread::Builder::new().name("stdin".to_owned());
    thread.spawn(watch).context("cannot start a thread")?;
    Ok(())
}

/// The first check that the banner suggests.
struct ExampleCheck {
    policy: String,
    cost: u64,
}

impl ExampleCheck {
    fn new(policy_file: Option<&Path>) -> anyhow::Result<Self> {
        let Some(file) = policy_file else {
            return Ok(Self {
                policy: "demo".to_owned(),
                cost: DEMO_PERMITS,
            });
        };
        let set = PolicyFile::of_new_cluster(file).load()?.value;
        let first = set.policies.keys().next().map_or("api", String::as_str);
        Ok(Self {
            policy: first.to_owned(),
            cost: 1,
        })
    }
}

/// Runs a cluster on behalf of a terminal or a test suite.
struct Supervisor<'a> {
    arguments: &'a Dev,
    example: ExampleCheck,
    cluster: DevCluster<'a>,
    resets: ResetHistory,
}

impl Supervisor<'_> {
    async fn run(&mut self, signals: &mut Signals) -> anyhow::Result<()> {
        let mut exits = signal(SignalKind::child())?;
        let mut restarts = signal(SignalKind::user_defined1())?;
        let relayed_resets = self.listen_for_resets().await?;
        if self.arguments.json {
            stop_when_stdin_closes()?;
        }

        tokio::select! {
            announcement = self.start() => print(&announcement?),
            signal = signals.next_stop() => {
                tracing::info!(signal, "startup interrupted");
                return Ok(());
            }
        }

        loop {
            tokio::select! {
                action = signals.next() => match action {
                    SignalAction::Reload => self.reload(),
                    SignalAction::Stop(_) => return Ok(()),
                },
                Some(accepted) = accept(relayed_resets.as_ref()) => {
                    let (stream, _) = accepted.context("cannot accept a request for a reset")?;
                    tokio::select! {
                        served = self.serve_reset(stream) => served?,
                        _ = signals.next_stop() => return Ok(()),
                    }
                }
                _ = exits.recv() => self.report_exits(),
                _ = restarts.recv() => self.restart(),
            }
        }
    }

    /// Only a test node can be reset, so that no test takes over a cluster that somebody is using.
    async fn listen_for_resets(&mut self) -> anyhow::Result<Option<TcpListener>> {
        if !self.arguments.for_tests {
            return Ok(None);
        }
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
            .await
            .context("cannot listen on a free port of 127.0.0.1")?;
        self.cluster.set_supervisor(listener.local_addr()?);
        Ok(Some(listener))
    }

    async fn serve_reset(&mut self, mut stream: TcpStream) -> anyhow::Result<()> {
        let response = match ResetRequest::read(&mut stream).await {
            Ok(request) => self.reset(&request).await?,
            Err(error) => ResetResponse::Invalid(format!("{error:#}")),
        };
        respond(stream, &response).await;
        Ok(())
    }

    async fn reset(&mut self, request: &ResetRequest) -> anyhow::Result<ResetResponse> {
        let policies = request.policies.as_deref();
        // The file may have been edited. A node that cannot start would end this command.
        if policies.is_none()
            && let Err(error) = PolicyFile::of_new_cluster(self.cluster.policies()).load()
        {
            return Ok(ResetResponse::Invalid(error.to_string()));
        }

        match self.resets.record(request) {
            RequestKind::New => self.cluster.reset(policies).await?,
            RequestKind::Repeated => {}
            RequestKind::Conflict => return Ok(ResetResponse::Conflict),
        }
        let admin_token = self.cluster.admin_token().to_owned();
        Ok(ResetResponse::Done { admin_token })
    }

    /// Starts the cluster, and returns what to print.
    async fn start(&mut self) -> anyhow::Result<String> {
        self.cluster.start().await?;
        let http = self.cluster.nodes()[0].http;
        if !http.ip().to_canonical().is_loopback() {
            let risk = if self.arguments.for_tests {
                "reset this node and get its admin token"
            } else {
                "use up any limit"
            };
            tracing::warn!(
                "anyone who can reach {http} can {risk}; \
                 keep the port private, for example by publishing it only on 127.0.0.1"
            );
        }

        if self.arguments.json {
            return Ok(self.to_json());
        }
        if self.arguments.for_tests {
            return Ok(self.test_banner());
        }
        let (key, owner) = self.example_key().await?;
        self.banner(&key, owner)
    }

    /// Returns a key and the index of its owner. If possible the owner is not the first node, so
    /// that the console stays up when the owner is killed.
    async fn example_key(&mut self) -> anyhow::Result<(String, usize)> {
        let mut number = 42;
        loop {
            let key = format!("user-{number}");
            let owner = self.cluster.owner(&key).await?;
            if owner != 0 || self.arguments.nodes == 1 {
                return Ok((key, owner));
            }
            number += 1;
        }
    }

    fn reload(&self) {
        for node in self.cluster.nodes() {
            node.signal(Signal::HUP);
        }
    }

    fn report_exits(&mut self) {
        for node in self.cluster.nodes_mut() {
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
        let nodes = self.cluster.nodes_mut().iter_mut();
        for node in nodes.filter(|node| node.pid().is_none()) {
            match node.spawn() {
                Ok(()) => report(
                    self.arguments,
                    &format!("Node {} is restarting: {}", node.number, describe(node)),
                ),
                Err(error) => tracing::error!("{error:#}"),
            }
        }
    }

    /// What a test suite needs to reach the nodes, on one line.
    fn to_json(&self) -> String {
        let nodes = self.cluster.nodes();
        let description = serde_json::json!({
            "endpoints": nodes.iter().map(DevNode::url).collect::<Vec<_>>(),
            "quic": nodes.iter().map(DevNode::endpoint).collect::<Vec<_>>(),
            "certs": self.cluster.certs().to_string_lossy(),
            "admin_token": self.cluster.admin_token(),
        });
        description.to_string()
    }

    fn test_banner(&self) -> String {
        let url = self.cluster.nodes()[0].url();
        format!(
            "The test node runs until Ctrl-C. To use it in your tests:\n  \
             export RATELIMIT_TEST_URL='{url}'"
        )
    }

    /// Commands are indented and have no comments, so that any shell accepts them as they are.
    fn banner(&self, key: &str, owner: usize) -> anyhow::Result<String> {
        let program = env::current_exe().context("cannot find the path of ratelimitd")?;
        let nodes = self.cluster.nodes();
        let first = &nodes[0];
        let http = connect_address(first.http);
        let ExampleCheck { policy, cost } = &self.example;
        let urls = nodes.iter().map(DevNode::url);
        let endpoints: Vec<_> = nodes.iter().map(DevNode::endpoint).chain(urls).collect();
        let mut lines = vec![
            format!("Console      http://{http}/"),
            format!("Admin token  {}", self.cluster.admin_token()),
            format!(
                "Policies     {} (reloaded when it changes)",
                self.cluster.policies().display()
            ),
        ];
        let node_line = |node: &DevNode| format!("Node {}       {}", node.number, describe(node));
        lines.extend(nodes.iter().map(node_line));
        lines.extend([
            "\nIn another terminal, spend a key's permits:".to_owned(),
            format!(
                "  export PATH={}:\"$PATH\"",
                quote(program.parent().unwrap_or(&program))
            ),
            format!("  export RATELIMIT_ENDPOINTS='{}'", endpoints.join(",")),
            format!("  export RATELIMIT_CERTS={}", quote(&self.cluster.certs())),
            format!("  ratelimitctl check {policy} {key} --cost {cost}"),
        ]);
        let is_replicated = self.arguments.replicas > 1 && nodes.len() >= 3;
        let owner = &nodes[owner];
        let victim = owner.pid().filter(|_| is_replicated);
        if let Some(pid) = victim {
            lines.push(format!(
                "\nKill node {}, which owns that key, and see that the counts survive:\n  kill -9 {pid}",
                owner.number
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
        Ok(lines.join("\n"))
    }
}

async fn accept(listener: Option<&TcpListener>) -> Option<io::Result<(TcpStream, SocketAddr)>> {
    Some(listener?.accept().await)
}

fn describe(node: &DevNode) -> String {
    let parts = [
        node.pid().map(|pid| format!("pid {pid}")),
        Some(format!("QUIC {}", node.quic)),
        Some(format!("HTTP {}", node.http)),
        node.resp.map(|resp| format!("Redis {resp}")),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

fn restart_command() -> String {
    format!("kill -USR1 {}", std::process::id())
}

/// Tells the user what has happened to a node. With `--json`, stdout is for the JSON alone.
fn report(arguments: &Dev, event: &str) {
    if arguments.json {
        tracing::warn!("{event}");
    } else {
        print(event);
    }
}
