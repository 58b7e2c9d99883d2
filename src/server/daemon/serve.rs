//! `ratelimitd serve`: runs a node until it receives a signal to stop.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use anyhow::Context as _;
use ratelimit_config::{
    ConfigError, Diagnostic, HttpConfig, NodeConfig, NodeFlags, NodeSources, PolicyFile,
    PolicyFileWatcher, Validated,
};
use ratelimit_core::policy::PolicySet;
use ratelimit_core::protocol::admin::NodeState;
use ratelimit_engine::recovery::verify::is_initialized;
use ratelimit_engine::storage::data_dir::check_magic_number;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::daemon::permissions::{Need, describe_policy_error, explain};
use crate::daemon::signals::{SIGTERM, SignalAction, SignalListener, Step};
use crate::daemon::systemd::ServiceState;
use crate::daemon::{advertise, certificates, files, memory};
use crate::node::{Node, NodeOptions, StartError, StartPhase, Tokens};
use crate::telemetry;

/// How often a recovery is reported to systemd, and a running node's state is looked at.
const STATE_INTERVAL: Duration = Duration::from_secs(1);

const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_hours(24);

type LoadedPolicies = Result<Validated<PolicySet>, ConfigError>;

/// The options of a node that no setting reaches.
#[derive(Clone, Copy)]
pub(crate) struct InternalOptions {
    pub(crate) is_supervised: bool,
    pub(crate) supervisor: Option<SocketAddr>,
}

/// What `serve` and `start` do differently about tokens.
pub(crate) struct TokenSource<'a> {
    /// Whether the settings come from a `node.toml`. If not, a reload finds no new entries.
    pub(crate) has_config_file: bool,
    /// Reads the settings again, on SIGHUP.
    pub(crate) reread: &'a dyn Fn() -> anyhow::Result<NodeConfig>,
    /// Called with the entries once they are in effect, after a start and after a reload.
    pub(crate) on_applied: &'a dyn Fn(&HttpConfig),
}

/// Runs the node until it is stopped.
pub(crate) fn run(
    arguments: &NodeFlags,
    internal: InternalOptions,
    mut listener: SignalListener,
) -> anyhow::Result<()> {
    let sources = NodeSources::with_environment(arguments.clone());
    let load = {
        let sources = sources.clone();
        move || Ok(sources.load()?)
    };
    let Step::Done(settings) = listener.run_step(load)? else {
        return Ok(());
    };

    let tokens = TokenSource {
        has_config_file: sources.has_file(),
        reread: &|| reread(&sources),
        on_applied: &|_| {},
    };
    run_node(settings, internal, &tokens, listener, |_, _| {})
}

/// Reads the settings of a running node again.
fn reread(sources: &NodeSources) -> anyhow::Result<NodeConfig> {
    sources
        .reread()
        .map_err(|error| explain(error, &Need::of_flags(&sources.flags)))
}

/// Runs a node with these settings until it is stopped. Calls `on_serving` once it takes requests.
pub(crate) fn run_node(
    settings: Validated<NodeConfig>,
    internal: InternalOptions,
    token_source: &TokenSource<'_>,
    mut listener: SignalListener,
    on_serving: impl Fn(&Node, &NodeConfig),
) -> anyhow::Result<()> {
    let log = &settings.value.log;

    // Flushes pending traces when dropped.
    let _traces = telemetry::init_with_traces(log.format, &log.level, log.otlp.as_deref())?;
    // `dev` writes the settings of its nodes, so the user could not follow advice about them.
    if !internal.is_supervised {
        warn(&settings.warnings);
    }
    let started_with = settings.value.clone();
    let Step::Done(prepared) = listener.run_step(move || prepare(settings.value))? else {
        return Ok(());
    };
    let Prepared {
        config,
        mut watcher,
        mut policies,
        needs,
    } = prepared;
    let explain = |error| explain(error, &needs);

    let mut tokens = TokenReloader {
        source: token_source,
        current: config.http.clone(),
        started_with,
    };
    let mut inherited_tokens = None;
    loop {
        let started = start_node(&config, policies, inherited_tokens, internal, &mut listener);
        let node = match started.map_err(explain)? {
            Step::Done(node) => node,
            Step::Interrupted(Some(node)) => return stop(node, Duration::ZERO, listener),
            // The node has granted nothing, and can simply end with the process.
            Step::Interrupted(None) => return Ok(()),
        };
        inherited_tokens = Some(node.tokens().clone());
        (token_source.on_applied)(&tokens.current);
        log_serving(&node, &config);
        on_serving(&node, &config);
        match run_until_stopped(&node, &config, &mut tokens, &mut watcher, &mut listener) {
            Next::Exit => {
                return stop(node, config.server.drain_timeout, listener).map_err(explain);
            }
            Next::Restart => node
                .stop(Duration::ZERO)
                .context("the node did not stop cleanly")?,
        }
        policies = watcher.load();
    }
}

/// What a node is started from.
struct Prepared {
    config: NodeConfig,
    watcher: PolicyFileWatcher,
    policies: LoadedPolicies,
    needs: Vec<Need>,
}

/// Completes the settings, which may resolve names, and reads the policy file.
fn prepare(mut config: NodeConfig) -> anyhow::Result<Prepared> {
    anyhow::ensure!(
        config.workers <= 1 || ratelimit_engine::platform::BALANCES_SHARED_PORTS,
        "this operating system cannot distribute connections among {} workers; set `workers` to 1",
        config.workers
    );
    let needs = Need::of_node(&config);
    // Certificates may be generated in the directory before its store is opened.
    check_magic_number(&config.data_dir)?;
    advertise::infer(&mut config, certificates::covers)?;
    advertise::check_ip_version(&config)?;
    let mut watcher = PolicyFileWatcher::start(PolicyFile::of_node(&config));
    let policies = match watcher.load() {
        // With no stored policies to fall back on, fail before creating any files.
        Err(error) if !is_initialized(&config.data_dir) => return Err(explain(error, &needs)),
        loaded => loaded,
    };
    Ok(Prepared {
        config,
        watcher,
        policies,
        needs,
    })
}

fn log_serving(node: &Node, config: &NodeConfig) {
    tracing::info!(
        address = %node.address(),
        policies = node.policy_count(),
        version = env!("CARGO_PKG_VERSION"),
        "serving"
    );
    if let Some(address) = node.http_address() {
        tracing::info!(%address, tls = config.http.tls_cert.is_some(), "serving HTTP");
    }
    if let Some(address) = node.probe_address() {
        tracing::info!(%address, "serving probes and metrics");
    }
    if let Some(address) = node.resp_address() {
        tracing::info!(%address, tls = config.resp.tls, "serving the Redis protocol");
    }
    if config.advertised_address().is_none() {
        tracing::info!(
            listen = %config.listen,
            "other nodes cannot join this one because it has no routable address; set \
             --advertise HOST:PORT"
        );
    }
}

/// What follows once a node has stopped.
enum Next {
    Exit,
    /// The next start replaces a stale data directory.
    Restart,
}

/// Starts a node, unless a stop signal arrives first. Joining or recovery can take a long time, so
/// systemd is kept informed.
fn start_node(
    config: &NodeConfig,
    policies: LoadedPolicies,
    inherited_tokens: Option<Tokens>,
    internal: InternalOptions,
    listener: &mut SignalListener,
) -> anyhow::Result<Step<Node>> {
    let config = config.clone();
    let (phase, phases) = watch::channel(StartPhase::Starting);
    let reporter = listener.runtime.spawn(report_phases(phases));
    let started = listener.run_step(move || {
        let mut options = options(&config)?;
        options.is_throwaway = internal.is_supervised;
        options.supervisor = internal.supervisor;
        options.inherited_tokens = inherited_tokens;
        options.start_phase = phase;
        start(&options, policies)
    });
    // The runtime has only this thread, so no report can follow.
    reporter.abort();
    started
}

/// Reports each phase of a start to systemd, and repeats that for as long as it lasts.
async fn report_phases(mut phases: watch::Receiver<StartPhase>) {
    loop {
        let state = match *phases.borrow_and_update() {
            StartPhase::Starting => ServiceState::Starting,
            StartPhase::WaitingToJoin => ServiceState::WaitingToJoin,
            StartPhase::WaitingToRebuild => ServiceState::WaitingToRebuild,
            StartPhase::Recovering => ServiceState::Recovering,
        };
        state.report();
        if let Ok(Err(_start_has_ended)) = timeout(STATE_INTERVAL, phases.changed()).await {
            return;
        }
    }
}

/// Starts the node, falling back to its stored policies if the policy file is unusable.
fn start(options: &NodeOptions, policies: LoadedPolicies) -> anyhow::Result<Node> {
    let error = match policies {
        Ok(policies) => {
            warn(&policies.warnings);
            return Ok(Node::start(options, &policies.value)?);
        }
        Err(error) => error,
    };
    match Node::start_with_stored_policies(options, &describe_policy_error(&error)) {
        Err(StartError::NoStoredPolicies) => Err(error.into()),
        started => Ok(started?),
    }
}

fn options(config: &NodeConfig) -> anyhow::Result<NodeOptions> {
    let credentials = certificates::load_or_generate(config)?;
    let mut options = NodeOptions::new(credentials);
    options.listen = config.listen;
    options.udp.disable_gso = config.udp.disable_gso;
    options.udp.max_mtu = config.udp.max_mtu;
    options.insecure = config.insecure;
    options.workers = config.workers;
    options.data_dir = Some(config.data_dir.clone());
    options.create = config.create;
    options.cluster = config.cluster.clone();
    options.follow_policies = config.follow_policies;
    options.drain_timeout = config.server.drain_timeout;
    options.max_keys = config.table.max_keys;
    options.max_memory_bytes = memory::table_budget(config, options.max_memory_bytes);
    options.storage = config.storage.clone();
    options.max_clock_error = config.clock.max_error;
    options.after_power_loss = config.after_power_loss;
    options.max_connections = config.server.max_connections;
    options.max_tcp_connections = tcp_connections(config);
    options.max_in_flight = config.server.max_in_flight;
    options.waiters = config.waiters;
    options.http = config.http.clone();
    options.resp = config.resp.clone();
    Ok(options)
}

/// `max_connections`, capped by the open-file limit.
fn tcp_connections(config: &NodeConfig) -> usize {
    let configured = config.server.max_connections;
    let fd_limit = files::max_tcp_connections();
    let has_tcp = config.http.listen.is_some() || config.resp.listen.is_some();
    if fd_limit < configured && has_tcp {
        tracing::warn!(
            configured,
            connections = fd_limit,
            "the open-file limit allows fewer TCP connections than max_connections; raise the \
             hard limit (ulimit -Hn, LimitNOFILE)"
        );
    }
    configured.min(fd_limit)
}

fn warn(warnings: &[Diagnostic]) {
    for warning in warnings {
        tracing::warn!("{warning}");
    }
}

/// Blocks until a stop signal arrives or the node steps down. Meanwhile reloads policies and
/// secrets, warns about expiring certificates, and reports the node's state to systemd.
fn run_until_stopped(
    node: &Node,
    config: &NodeConfig,
    tokens: &mut TokenReloader<'_>,
    watcher: &mut PolicyFileWatcher,
    listener: &mut SignalListener,
) -> Next {
    let SignalListener { runtime, signals } = listener;
    runtime.block_on(async {
        let mut reporter = pin!(report_running(node));
        // The first tick fires immediately.
        let mut certificate_checks = tokio::time::interval(CERTIFICATE_CHECK_INTERVAL);
        loop {
            let loaded = tokio::select! {
                action = signals.next() => match action {
                    SignalAction::Reload => {
                        reload_secrets(node, config, tokens);
                        watcher.load()
                    }
                    SignalAction::Stop(signal) => {
                        tracing::info!(signal, "stopping: finishing requests in flight, then syncing");
                        if signal == SIGTERM && config.cluster.leave_on_terminate {
                            node.try_leave();
                        }
                        return Next::Exit;
                    }
                },
                loaded = watcher.changed() => loaded,
                // The node logs the reason.
                () = node.stepped_down() => return Next::Exit,
                () = node.must_rejoin() => return Next::Restart,
                never = &mut reporter => match never {},
                _now = certificate_checks.tick() => {
                    node.log_certificate_warnings();
                    continue;
                }
            };
            apply_policies(node, loaded);
        }
    })
}

/// Reports the state of a node that has started to systemd, whenever it changes.
async fn report_running(node: &Node) -> Infallible {
    let mut reported = None;
    loop {
        let state = match node.state() {
            state @ (NodeState::Draining | NodeState::Left | NodeState::Removed) => {
                ServiceState::Withdrawn(state)
            }
            _ if node.is_waiting_for_peers() => ServiceState::WaitingForPeers,
            _ => ServiceState::Serving(node.address()),
        };
        if reported.as_ref() != Some(&state) {
            state.report();
            reported = Some(state);
        }
        sleep(STATE_INTERVAL).await;
    }
}

/// Reloads certificates and tokens. Whatever fails to load stays as it was.
fn reload_secrets(node: &Node, config: &NodeConfig, tokens: &mut TokenReloader<'_>) {
    let node_certificate = node
        .reload_certificate()
        .map_err(|error| explain(error, &[Need::Certificates(config.certs_dir())]));
    log_reload("the node certificate", node_certificate);

    // This comes second, because the list may name the certificate that was just replaced.
    let revocation_list = node.reload_revocation_list().map_err(Into::into);
    log_reload("the revocation list", revocation_list);

    let https_certificate = node
        .reload_http_certificate()
        .map_err(|error| explain(error, &Need::of_http(&config.http)));
    log_reload("the HTTPS certificate", https_certificate);

    log_reload("the bearer tokens", tokens.reload(node));
    node.log_certificate_warnings();
}

struct TokenReloader<'a> {
    source: &'a TokenSource<'a>,
    /// Has the entries that are in effect.
    current: HttpConfig,
    /// The settings as they were read, before the node completed them.
    started_with: NodeConfig,
}

impl TokenReloader<'_> {
    /// Returns whether there was anything to read.
    fn reload(&mut self, node: &Node) -> anyhow::Result<bool> {
        let has_config_file = self.source.has_config_file;
        if !has_config_file {
            tracing::warn!(
                "there is no configuration file to read, so only the files of known tokens are \
                 reloaded; to change the entries, restart the node with --config node.toml"
            );
        }
        // This comes first, because `start` puts a new file in the place of a deleted one.
        node.tokens().revoke_deleted();

        let reload = |config: &HttpConfig| {
            node.reload_tokens(config)
                .map_err(|error| explain(error, &Need::of_http(config)))
        };
        match (self.source.reread)() {
            Ok(settings) => {
                warn_of_ignored_changes(&self.started_with, &settings);
                let config = settings.http;
                let are_tokens_used = reload(&config)?;
                (self.source.on_applied)(&config);
                self.current = config;
                let has_read_files = has_config_file || !node.tokens().is_empty();
                Ok(are_tokens_used && has_read_files)
            }
            // A typo elsewhere in node.toml must not keep a leaked token valid.
            Err(error) => {
                reload(&self.current)?;
                Err(error.context("only the files of the old entries were read again"))
            }
        }
    }
}

fn warn_of_ignored_changes(started_with: &NodeConfig, settings: &NodeConfig) {
    let keys = started_with.changes_that_need_a_restart(settings);
    if !keys.is_empty() {
        let keys = keys.join(", ");
        tracing::warn!("restart the node to apply these changed settings: {keys}");
    }
}

fn log_reload(secret: &str, result: anyhow::Result<bool>) {
    match result {
        Ok(true) => tracing::info!("reloaded {secret}"),
        // Not configured, or unchanged.
        Ok(false) => {}
        Err(error) => tracing::error!("cannot reload {secret}, keeping the old one: {error:#}"),
    }
}

/// Passes a reloaded policy file to the node. If it is invalid, the old policies stay active.
fn apply_policies(node: &Node, loaded: LoadedPolicies) {
    let policies = match loaded {
        Ok(policies) => policies,
        // The watcher reads the file again at its next poll.
        Err(ConfigError::Read { source, .. }) if files::is_exhausted(&source) => {
            tracing::warn!(
                "cannot read the policy file for now, because this node is out of file \
                 descriptors; raise the limit (ulimit -Hn, LimitNOFILE)"
            );
            return;
        }
        Err(error) => {
            // The node logs the error.
            node.report_policy_file_error(&describe_policy_error(&error));
            return;
        }
    };
    warn(&policies.warnings);
    match node.set_policies(&policies.value) {
        Ok(true) => tracing::info!(
            policies = policies.value.policies.len(),
            "policies reloaded"
        ),
        // The node has logged why.
        Ok(false) => {}
        Err(error) => {
            tracing::error!(%error, "cannot reload the policies; the old ones stay active");
        }
    }
}

/// Stops the node. A second signal exits the process immediately.
fn stop(node: Node, drain: Duration, listener: SignalListener) -> anyhow::Result<()> {
    ServiceState::Stopping.report();
    let SignalListener {
        runtime,
        mut signals,
    } = listener;
    let _second_signal = std::thread::Builder::new()
        .name("second-signal".to_owned())
        .spawn(move || {
            let signal = runtime.block_on(signals.next_stop());
            tracing::warn!(
                signal,
                "exiting immediately; counts will be recovered at the next start"
            );
            telemetry::flush();
            #[expect(clippy::exit, reason = "a second signal must not wait for shutdown")]
            std::process::exit(1);
        });
    node.stop(drain).context("the node did not stop cleanly")?;
    tracing::info!("stopped; all counts are synced");
    Ok(())
}
