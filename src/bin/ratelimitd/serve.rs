//! `ratelimitd serve`: a node on its data directory, until it is told to stop.

use std::time::Duration;

use anyhow::Context as _;
use distributed_rate_limiter::config::{
    ConfigError, Diagnostic, NodeConfig, NodeOverrides, PolicyFile, PolicyFileWatcher, Validated,
};
use distributed_rate_limiter::node::{Node, NodeOptions, StartError, is_initialized};
use distributed_rate_limiter::policy::PolicySet;
use distributed_rate_limiter::telemetry;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::signals::{SignalAction, SignalListener};
use crate::{certificates, files, memory};

/// A node that has counts in hand closes its storage if it serves within so long of a signal to stop: else the
/// next start could take a reboot for a loss of power.
const STARTUP_GRACE: Duration = Duration::from_secs(3);

/// How often it is said that certificates end soon.
const DAY: Duration = Duration::from_secs(86_400);

/// Runs the node until it is stopped.
pub(crate) fn run(arguments: &NodeOverrides) -> anyhow::Result<()> {
    let Validated {
        value: config,
        warnings,
        ..
    } = NodeConfig::load(arguments.clone())?;
    let log = &config.log;
    // Sends what waits at the end.
    let _traces = telemetry::init_with_traces(log.format, &log.level, log.otlp.as_deref())?;
    warn(&warnings);
    let mut watch = PolicyFileWatcher::start(PolicyFile::new(&config.policies));
    let policies = match watch.load() {
        // Nothing is made, no certificates either, where there is nothing to start with.
        Err(error) if !is_initialized(&config.data_dir) => return Err(error.into()),
        loaded => loaded,
    };
    let mut hearing = SignalListener::start(SignalAction::Reload)?;
    let (node, is_to_stop) = start_or_stop(options(&config)?, policies, &mut hearing)?;
    let Some(node) = node else { return Ok(()) };
    if is_to_stop {
        return stop(vec![node], Duration::ZERO, hearing);
    }
    tracing::info!(
        address = %node.address(),
        policies = node.policy_count(),
        version = env!("CARGO_PKG_VERSION"),
        "serving"
    );
    if let Some(address) = node.http_address() {
        tracing::info!(%address, tls = config.http.tls_cert.is_some(), "serving HTTP");
    }
    if let Some(address) = node.resp_address() {
        tracing::info!(%address, "serving the Redis protocol");
    }
    if config.advertised_address().is_none() {
        tracing::info!(
            listen = %config.listen,
            "other nodes cannot join this one: nothing is known that leads them here; set --advertise HOST:PORT"
        );
    }
    let nodes = vec![node];
    run_until_stopped(&nodes, &mut watch, &mut hearing);
    stop(nodes, config.server.drain_timeout, hearing)
}

/// Starts the node, which takes long where it waits for others or has much to recover; and whether a signal
/// has said to stop before it served. One that was about to is returned all the same; what else has begun
/// ends with the process: nothing was granted.
pub(crate) fn start_or_stop(
    options: NodeOptions,
    policies: Result<Validated<PolicySet>, ConfigError>,
    hearing: &mut SignalListener,
) -> anyhow::Result<(Option<Node>, bool)> {
    let (started, mut starts) = oneshot::channel();
    std::thread::Builder::new()
        .name("start".to_owned())
        .spawn(move || drop(started.send(start(&options, policies))))?;
    let SignalListener { runtime, signals } = hearing;
    runtime.block_on(async {
        tokio::select! {
            biased;
            started = &mut starts => {
                let node = started.context("the start has panicked")??;
                Ok((Some(node), false))
            }
            signal = signals.stop() => {
                tracing::info!(signal, "stopped before it served");
                let started = timeout(STARTUP_GRACE, starts).await;
                Ok((started.ok().and_then(|it| it.ok()?.ok()), true))
            }
        }
    })
}

/// Starts the node; if its policy file cannot be used, with the policies that it has stored.
fn start(
    options: &NodeOptions,
    policies: Result<Validated<PolicySet>, ConfigError>,
) -> anyhow::Result<Node> {
    let error = match policies {
        Ok(policies) => {
            warn(&policies.warnings);
            return Ok(Node::start(options, &policies.value)?);
        }
        Err(error) => error,
    };
    match Node::start_with_stored_policies(options, &error.to_string()) {
        Err(StartError::NoStoredPolicies) => Err(error.into()),
        started => Ok(started?),
    }
}

fn options(config: &NodeConfig) -> anyhow::Result<NodeOptions> {
    let credentials = certificates::load_or_generate(config)?;
    let mut options = NodeOptions::new(credentials);
    options.listen = config.listen;
    options.insecure = config.insecure;
    options.workers = config.workers;
    options.data_dir = Some(config.data_dir.clone());
    options.create = config.create;
    options.cluster = config.cluster.clone();
    options.drain_timeout = config.server.drain_timeout;
    options.max_keys = config.table.max_keys;
    options.max_memory_bytes = memory::table_budget(config, options.max_memory_bytes);
    options.storage = config.storage.clone();
    options.max_clock_error = config.clock.max_error;
    options.after_power_loss = config.after_power_loss;
    options.max_connections = config.server.max_connections;
    options.max_tcp_connections = tcp_connections(config);
    options.max_in_flight = config.server.max_in_flight;
    options.http = config.http.clone();
    options.resp = config.resp.clone();
    Ok(options)
}

/// Most connections over TCP: `max_connections`, if so many files may be open.
fn tcp_connections(config: &NodeConfig) -> usize {
    let wanted = config.server.max_connections;
    let room = files::max_tcp_connections(1);
    let has_tcp = config.http.listen.is_some() || config.resp.listen.is_some();
    if room < wanted && has_tcp {
        tracing::warn!(
            wanted,
            connections = room,
            "fewer connections over TCP are let in than max_connections says, since this process may not open so many files; raise its hard limit (ulimit -Hn, LimitNOFILE)"
        );
    }
    wanted.min(room)
}

fn warn(warnings: &[Diagnostic]) {
    for warning in warnings {
        tracing::warn!("{warning}");
    }
}

/// Serves until a signal says to stop, or until the storage failed and other nodes take over; takes
/// changed policies in meanwhile, and warns of certificates that end.
pub(crate) fn run_until_stopped(
    nodes: &[Node],
    watch: &mut PolicyFileWatcher,
    hearing: &mut SignalListener,
) {
    let SignalListener { runtime, signals } = hearing;
    runtime.block_on(async {
        // Its first tick is now.
        let mut days = tokio::time::interval(DAY);
        loop {
            let loaded = tokio::select! {
                asked = signals.next() => match asked {
                    SignalAction::Reload => {
                        reload_secrets(nodes);
                        watch.load()
                    }
                    SignalAction::Stop(signal) => {
                        tracing::info!(signal, "stopping: answering what was asked, then syncing");
                        return;
                    }
                },
                loaded = watch.changed() => loaded,
                () = any_stepped_down(nodes) => return,
                _now = days.tick() => {
                    nodes.iter().for_each(Node::log_certificate_warnings);
                    continue;
                }
            };
            apply_policies(nodes, loaded);
        }
    });
}

/// Resolves when one of the nodes has given up; it has said why.
async fn any_stepped_down(nodes: &[Node]) {
    let all = nodes.iter().map(|node| Box::pin(node.stepped_down()));
    futures_util::future::select_all(all).await;
}

/// Reads certificates, token and password again, and warns of what is there now; mistakes change nothing.
fn reload_secrets(nodes: &[Node]) {
    let read = nodes.iter().flat_map(|node| {
        [
            ("the node's certificate", node.reload_certificate()),
            ("the certificate of HTTPS", node.reload_http_certificate()),
            ("the bearer token", node.reload_token()),
            ("the password of [resp]", node.reload_password()),
        ]
    });
    for (what, read) in read {
        match read {
            Ok(true) => tracing::info!("{what} was read again"),
            // There is none, or the node has said that it is the same.
            Ok(false) => {}
            Err(error) => {
                let error = anyhow::Error::new(error);
                tracing::error!("{what} stays the old one: {error:#}");
            }
        }
    }
    nodes.iter().for_each(Node::log_certificate_warnings);
}

/// Has the nodes take newly read policies in; mistakes change nothing.
fn apply_policies(nodes: &[Node], loaded: Result<Validated<PolicySet>, ConfigError>) {
    let policies = match loaded {
        Ok(policies) => policies,
        Err(error) => {
            // The nodes log it.
            let why = error.to_string();
            for node in nodes {
                node.report_policy_file_error(&why);
            }
            return;
        }
    };
    warn(&policies.warnings);
    let put = |all, node: &Node| Ok(node.set_policies(&policies.value)? && all);
    let in_force: Result<bool, StartError> = nodes.iter().try_fold(true, put);
    match in_force {
        Ok(true) => tracing::info!(
            policies = policies.value.policies.len(),
            "policies reloaded"
        ),
        // The node has said why.
        Ok(false) => {}
        Err(error) => {
            tracing::error!(%error, "policies not reloaded; the old ones stay in force");
        }
    }
}

/// Stops the nodes, the last one first; a second signal ends the process at once.
pub(crate) fn stop(
    nodes: Vec<Node>,
    drain: Duration,
    hearing: SignalListener,
) -> anyhow::Result<()> {
    let SignalListener {
        runtime,
        mut signals,
    } = hearing;
    let _impatient = std::thread::Builder::new()
        .name("second-signal".to_owned())
        .spawn(move || {
            let signal = runtime.block_on(signals.stop());
            tracing::warn!(
                signal,
                "stopping at once; counts are recovered at the next start"
            );
            telemetry::flush();
            #[expect(clippy::exit, reason = "a second signal means: now")]
            std::process::exit(1);
        });
    for node in nodes.into_iter().rev() {
        node.stop(drain).context("the node did not stop cleanly")?;
    }
    tracing::info!("stopped; all counts are synced");
    Ok(())
}
