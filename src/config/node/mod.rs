//! `node.toml`: the settings of one node.
//!
//! Loading has three steps: serde deserializes the file and stops at the first invalid value, the
//! [`environment`] and then the command-line flags are applied on top, and [`checks`] validates the
//! result as a whole.

mod checks;
mod environment;
mod flags;
mod restart;
mod sections;
#[cfg(test)]
mod tests;
mod values;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use checks::{Origins, SettingProblem};
use environment::Environment;
pub use flags::NodeFlags;
use ratelimit_core::types::{DEFAULT_HTTP_PORT, DEFAULT_QUIC_PORT};
pub use sections::{
    ClockConfig, ClusterConfig, HttpConfig, LogConfig, RespConfig, ServerConfig, StorageConfig,
    TableConfig, TokenConfig, UdpConfig, WaitersConfig,
};
use serde::{Deserialize, Deserializer};
use strum::{IntoStaticStr, VariantArray};
use toml::de::{DeTable, DeValue};

use super::diagnostic::{ConfigError, Diagnostic, Validated};
use super::source::{Reporter, SourceFile, Span, TableKeys};
use crate::file_names::{ADMIN_TOKEN_FILE, CLIENT_TOKEN_FILE, POLICY_FILE, TOKEN_REQUIRED_FILE};
use crate::{TokenRole, parse_level};

#[rustfmt::skip]
pub(super) const TOP_LEVEL_KEYS: &[&str] = &[
    "data_dir", "listen", "policies", "follow_policies", "certs", "insecure", "create", "workers",
    "after_power_loss", "cluster", "table", "storage", "clock", "server", "waiters", "log", "http",
    "resp", "udp",
];

/// The keys of each table, for suggestions and environment variables. A test compares them with
/// `config/node.toml`.
#[rustfmt::skip]
const TABLES: &[TableKeys<'_>] = &[
    ("", TOP_LEVEL_KEYS),
    ("cluster", &[
        "id", "join", "advertise", "weight", "replicas", "zone", "repair_after",
        "leave_on_terminate", "hand_off_bytes_per_second",
    ]),
    ("table", &["max_keys", "max_memory"]),
    ("storage", &["sync_interval", "checkpoint_interval", "checkpoint_bytes", "min_free_space"]),
    ("clock", &["max_error"]),
    ("server", &["max_connections", "max_in_flight", "drain_timeout"]),
    ("waiters", &["max_per_key", "max_per_caller", "max_per_node"]),
    ("log", &["format", "level", "otlp"]),
    ("http", &[
        "listen", "probe_listen", "headers", "token_file", "token_name", "timeout",
        "max_connection_age", "tls_cert", "tls_key", "tls_client_ca", "allow_anonymous", "tokens",
    ]),
    ("resp", &["listen", "tls"]),
    ("udp", &["disable_gso", "max_mtu"]),
];

/// The dotted keys that the previous release accepts and this one does not, each with a hint that
/// names its replacement. Ignoring them could switch a limit off.
const REMOVED_KEYS: &[(&str, &str)] = &[
    (
        "http.deny_status",
        "if it is 429, just delete it; otherwise, first have your proxy call \
         /v1/forward-auth/policy=NAME&key_from=SOURCE&deny_status=STATUS instead of /v1/check",
    ),
    (
        "http.key_from",
        "if it is \"request\", just delete it; otherwise, first have your proxy call \
         /v1/forward-auth/policy=NAME&key_from=SOURCE instead of /v1/check, and have all other \
         callers pass `key`",
    ),
    (
        "http.trusted_proxies",
        "if no key comes from the client's address, just delete it; otherwise, first have your \
         proxy call /v1/forward-auth/policy=NAME&key_from=SOURCE&trusted_proxies=COUNT instead of \
         /v1/check",
    ),
];

/// The settings of one node. Each field is the key of the same name in `node.toml`.
///
/// Relative paths in a file are resolved against the file's directory. Other relative paths are
/// resolved against the working directory.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct NodeConfig {
    /// The directory for the write-ahead log and the database. Default: `./data`.
    #[serde(deserialize_with = "values::path")]
    pub data_dir: PathBuf,
    /// The UDP address for QUIC. Port 0 picks a free port. Default: `127.0.0.1:7400`.
    #[serde(deserialize_with = "values::socket_address")]
    pub listen: SocketAddr,
    /// The policy file. Default: `limits.toml`.
    #[serde(deserialize_with = "values::path")]
    pub policies: PathBuf,
    /// Apply changes of the policy file. Default: `false`, with which the file only initializes
    /// a new cluster.
    pub follow_policies: bool,
    /// The certificate directory. See [`Self::certs_dir`] for the default.
    #[serde(deserialize_with = "values::path")]
    pub certs: Option<PathBuf>,
    /// Accept clients that have no certificate. Default: `false`.
    pub insecure: bool,
    /// Create a new cluster if `data_dir` is empty. Default: `false`, so that a wrong path or an
    /// unmounted disk is an error instead of a node that has forgotten all counts.
    pub create: bool,
    /// The number of worker threads, 0 to 1024. Default: 0, the number of cores minus one, up to 4.
    #[serde(deserialize_with = "values::integer::<_, _, 0, 1024>")]
    pub workers: usize,
    /// What to do when a power loss may have lost grants. Default: `"accept"`.
    pub after_power_loss: AfterPowerLoss,
    /// Membership and replication.
    pub cluster: ClusterConfig,
    /// Limits of the in-memory key table.
    pub table: TableConfig,
    /// Syncs and checkpoints.
    pub storage: StorageConfig,
    /// Trust in the wall clock.
    pub clock: ClockConfig,
    /// Limits on connections and requests.
    pub server: ServerConfig,
    /// Limits on requests that wait for their turn.
    pub waiters: WaitersConfig,
    /// Logging and tracing.
    pub log: LogConfig,
    /// The HTTP API, gRPC and metrics. Disabled by default.
    pub http: HttpConfig,
    /// The Redis protocol. Disabled by default.
    pub resp: RespConfig,
    /// How QUIC packets are sent.
    pub udp: UdpConfig,
}

impl Default for NodeConfig {
    fn default() -> Self {
        Self {
            data_dir: PathBuf::from("./data"),
            listen: SocketAddr::from((Ipv4Addr::LOCALHOST, DEFAULT_QUIC_PORT)),
            policies: PathBuf::from("limits.toml"),
            follow_policies: false,
            certs: None,
            insecure: false,
            create: false,
            workers: 0,
            after_power_loss: AfterPowerLoss::default(),
            cluster: ClusterConfig::default(),
            table: TableConfig::default(),
            storage: StorageConfig::default(),
            clock: ClockConfig::default(),
            server: ServerConfig::default(),
            waiters: WaitersConfig::default(),
            log: LogConfig::default(),
            http: HttpConfig::default(),
            resp: RespConfig::default(),
            udp: UdpConfig::default(),
        }
    }
}

/// Where the settings of a node come from.
#[derive(Debug, Clone)]
pub struct NodeSources {
    /// The command line, which may name a `node.toml`.
    pub flags: NodeFlags,
    /// The environment variables.
    pub variables: Vec<(OsString, OsString)>,
}

impl NodeSources {
    /// The sources of a node with these flags, and without environment variables.
    pub const fn new(flags: NodeFlags) -> Self {
        let variables = Vec::new();
        Self { flags, variables }
    }

    /// The sources of a node with these flags, and the environment of this process.
    pub fn with_environment(flags: NodeFlags) -> Self {
        let variables = std::env::vars_os().collect();
        Self { flags, variables }
    }

    /// Reads the file named by `flags.config` or `RATELIMITD_CONFIG`, if any. Applies the
    /// `RATELIMITD_*` entries of `variables` and then the other flags, and validates the result.
    ///
    /// # Errors
    /// Returns [`ConfigError`] if the file is unreadable, a variable is unknown, or the settings
    /// are invalid.
    pub fn load(&self) -> Result<Validated<NodeConfig>, ConfigError> {
        let (config, origins) = self.merge()?;
        check_loaded(config, &origins)
    }

    /// Like [`Self::load`], with the defaults of `ratelimitd start`: HTTP is on, the
    /// policy file is followed, and it and the tokens are in the data directory.
    ///
    /// # Errors
    /// As for [`Self::load`], and if the settings are those of a cluster.
    pub fn load_for_start(
        &self,
        require_token: bool,
    ) -> Result<Validated<NodeConfig>, ConfigError> {
        let (mut config, origins) = self.merge()?;
        if !config.cluster.join.is_empty() {
            let problem = SettingProblem::error("cluster.join", "`start` runs a single node")
                .hint("run the nodes of a cluster with `ratelimitd serve`");
            return Validated::new(config, origins.diagnose(vec![problem]));
        }

        config.create = true;
        config.add_start_defaults(&origins);
        add_start_tokens(&mut config, require_token);

        check_loaded(config, &origins)
    }

    /// Returns whether `flags` or `variables` name a `node.toml`.
    pub fn has_file(&self) -> bool {
        let is_in_environment = Environment::parse(&self.variables)
            .is_ok_and(|environment| environment.config_file().is_some());
        self.flags.config.is_some() || is_in_environment
    }

    /// Reads the settings of a running node again, for a reload.
    ///
    /// They are not validated as a whole. Otherwise the last client token of a public Redis port
    /// could not be revoked.
    ///
    /// # Errors
    /// Returns [`ConfigError`] if the file is unreadable, or a key or a value is invalid.
    pub fn reread(&self) -> Result<NodeConfig, ConfigError> {
        self.merge().map(|(config, _)| config)
    }

    /// Like [`Self::reread`], with the defaults of [`Self::load_for_start`] other than its tokens.
    ///
    /// # Errors
    /// As for [`Self::reread`].
    pub fn reread_for_start(&self) -> Result<NodeConfig, ConfigError> {
        let (mut config, origins) = self.merge()?;
        config.add_start_defaults(&origins);
        Ok(config)
    }

    /// Combines the file, the variables and the flags, without validating the result as a whole.
    fn merge(&self) -> Result<(NodeConfig, Origins), ConfigError> {
        let environment = Environment::parse(&self.variables)?;
        let (source, base) = match (&self.flags.config, environment.config_file()) {
            (Some(path), _) => (SourceFile::read(path)?, path.parent()),
            (None, Some(path)) => (environment::read_config_file(path)?, path.parent()),
            (None, None) => (SourceFile::new("", ""), None),
        };

        // The file must be valid on its own.
        let (_, mut origins) = parse(&source)?;
        let mut config = environment.overlay(&source)?;
        for key in environment.keys() {
            origins.record_set_by(key, &environment::variable_name(key));
        }
        if let Some(base) = base {
            config.resolve_paths(base, &environment);
        }

        config.apply(self.flags.clone(), &mut origins);
        Ok((config, origins))
    }
}

/// Validates settings as a whole, given where each has come from.
fn check_loaded(
    config: NodeConfig,
    origins: &Origins,
) -> Result<Validated<NodeConfig>, ConfigError> {
    let problems = config.problems();
    Validated::new(config, origins.diagnose(problems))
}

impl NodeConfig {
    /// Returns whether checks need a token, given what the data directory records.
    pub fn requires_token(&self) -> bool {
        self.http.requires_token(has_required_token(&self.data_dir))
    }

    /// Validates the settings as a whole and returns the errors and warnings. This also looks at
    /// the data and certificate directories.
    pub fn check(&self) -> Vec<Diagnostic> {
        Origins::default().diagnose(self.problems())
    }

    /// Returns `certs`, or else the directory `certs` inside `data_dir`.
    pub fn certs_dir(&self) -> PathBuf {
        self.certs
            .clone()
            .unwrap_or_else(|| self.data_dir.join("certs"))
    }

    /// Returns whether `listen` may be reachable from other machines.
    pub fn is_public(&self) -> bool {
        !sections::is_loopback(self.listen)
    }

    /// Returns `cluster.advertise`, or else `listen` unless that is a wildcard address. With
    /// `None`, no other node can join this one. Port 0 stands for the port that the node binds.
    pub fn advertised_address(&self) -> Option<String> {
        let listen = (!self.listen.ip().is_unspecified()).then(|| self.listen.to_string());
        self.cluster.advertise.clone().or(listen)
    }

    fn add_start_defaults(&mut self, origins: &Origins) {
        if !origins.is_set("follow_policies") {
            self.follow_policies = true;
        }
        if !origins.is_set("policies") {
            self.policies = self.data_dir.join(POLICY_FILE);
        }
        let default_address = SocketAddr::from((Ipv4Addr::LOCALHOST, DEFAULT_HTTP_PORT));
        self.http.listen.get_or_insert(default_address);
    }

    /// Resolves the paths that `environment` has not set against `base`.
    fn resolve_paths(&mut self, base: &Path, environment: &Environment<'_>) {
        let paths = [
            ("data_dir", Some(&mut self.data_dir)),
            ("policies", Some(&mut self.policies)),
            ("certs", self.certs.as_mut()),
            ("http.token_file", self.http.token_file.as_mut()),
            ("http.tls_cert", self.http.tls_cert.as_mut()),
            ("http.tls_key", self.http.tls_key.as_mut()),
            ("http.tls_client_ca", self.http.tls_client_ca.as_mut()),
        ];
        let tokens = self.http.tokens.iter_mut();
        let token_files = tokens.map(|token| ("http.tokens", Some(&mut token.file)));
        for (key, path) in paths.into_iter().chain(token_files) {
            if let Some(path) = path
                && environment.keys().all(|set| set != key)
            {
                *path = base.join(&path);
            }
        }
    }

    fn apply(&mut self, flags: NodeFlags, origins: &mut Origins) {
        /// Overrides the setting at a dotted path if the flag was given.
        macro_rules! set {
            ($first:ident $(. $rest:ident)?, $flag:literal, $value:expr) => {
                if let Some(value) = $value {
                    self.$first $(. $rest)? = value.into();
                    let key = concat!(stringify!($first) $(, ".", stringify!($rest))?);
                    origins.record_set_by(key, $flag);
                }
            };
        }
        set!(data_dir, "--data-dir", flags.data_dir);
        set!(listen, "--listen", flags.listen);
        set!(policies, "--policies", flags.policies);
        set!(
            follow_policies,
            "--follow-policies",
            flags.follow_policies.then_some(true)
        );
        set!(certs, "--certs", flags.certs);
        set!(create, "--create", flags.create.then_some(true));
        set!(insecure, "--insecure", flags.insecure.then_some(true));
        set!(workers, "--workers", flags.workers);
        set!(cluster.join, "--join", flags.join);
        set!(cluster.advertise, "--advertise", flags.advertise);
        set!(cluster.weight, "--weight", flags.weight);
        set!(cluster.replicas, "--replicas", flags.replicas);
        set!(cluster.zone, "--zone", flags.zone);
        set!(log.format, "--log-format", flags.log_format);
        set!(log.level, "--log-level", flags.log_level);
        set!(http.listen, "--http", flags.http);
        set!(http.probe_listen, "--probes", flags.probes);
        set!(http.tls_cert, "--http-cert", flags.http_cert);
        set!(http.tls_key, "--http-key", flags.http_key);
        set!(http.tls_client_ca, "--http-client-ca", flags.http_client_ca);
        set!(resp.listen, "--resp", flags.resp);
    }

    fn problems(&self) -> Vec<SettingProblem> {
        let mut problems = checks::check_cluster_values(&self.cluster);
        if let Err(error) = parse_level(&self.log.level) {
            problems.push(SettingProblem::error("log.level", error.to_string()));
        }
        problems.extend(self.check_first_start());
        problems.extend(self.check_authentication());
        problems.extend(self.check_drain_timeout());
        problems.extend(self.check_frontends(self.requires_token()));
        problems
    }

    fn check_first_start(&self) -> Vec<SettingProblem> {
        // A node that has data already knows its cluster.
        if self.cluster.join.is_empty() || checks::has_data(&self.data_dir) {
            return Vec::new();
        }
        let mut problems = Vec::new();
        if self.create {
            let message = "`create` and `join` cannot be used together";
            let hint = "--create is for a single node; for a cluster, pass only --join, and run \
                        `ratelimitctl cluster init` once";
            let problem = SettingProblem::error("cluster.join", message).hint(hint);
            problems.push(problem.conflicts_with("create"));
        }
        let advertised = self.advertised_address();
        problems.extend(checks::check_join(
            &self.cluster,
            self.listen,
            advertised.as_deref(),
        ));
        problems
    }

    /// The default suits a hand-off, which copies no data.
    fn check_drain_timeout(&self) -> Option<SettingProblem> {
        let is_default = self.server.drain_timeout == ServerConfig::default().drain_timeout;
        if !self.cluster.leave_on_terminate || !is_default {
            return None;
        }
        let message = "with `leave_on_terminate`, the default `drain_timeout` may stop the node \
                       before its data has moved";
        let hint = "measure how long `ratelimitctl node leave` takes, and set a longer \
                    `drain_timeout` in [server]";
        Some(SettingProblem::warning("cluster.leave_on_terminate", message).hint(hint))
    }

    fn check_authentication(&self) -> Option<SettingProblem> {
        if !self.is_public() {
            return None;
        }
        let listen = self.listen;
        let certs = self.certs_dir();
        if self.insecure {
            let message =
                format!("`insecure` lets anyone who can reach {listen} consume and refund permits");
            let hint = "issue client certificates with `ratelimitctl certs client`";
            return Some(SettingProblem::warning("insecure", message).hint(hint));
        }
        if certs.read_dir().is_ok_and(|mut dir| dir.next().is_some()) {
            return None;
        }
        // The node will generate a certificate for the address that it advertises.
        if self.create && self.cluster.advertise.is_some() {
            return None;
        }

        let certs = certs.display();
        let message = format!(
            "`listen` ({listen}) is not a loopback address, but there are no certificates in {certs}"
        );
        let hint = if self.cluster.join.is_empty() {
            format!(
                "check that their disk is mounted, or create them with \
                 `ratelimitctl certs init --dir {certs}` and \
                 `ratelimitctl certs node NAME --host HOST --dir {certs}`; \
                 alternatively, listen on 127.0.0.1 or set `insecure`"
            )
        } else {
            "run `ratelimitctl certs node NAME --host HOST` on the machine that has the cluster's \
             ca.key, and copy the files here"
                .to_owned()
        };
        Some(SettingProblem::error("listen", message).hint(hint))
    }

    fn check_frontends(&self, requires_token: bool) -> Vec<SettingProblem> {
        let mut problems = Vec::from_iter(checks::check_tls(&self.http, &self.resp));
        problems.extend(checks::check_http(&self.http));
        problems.extend(checks::check_public_ports(self, requires_token));
        problems
    }
}

/// Adds the tokens that `ratelimitd start` keeps in the data directory, for roles that have none.
///
/// The client token is used if `require_token` is set, or was on an earlier start, so that
/// forgetting the flag does not open the node to everybody.
pub fn add_start_tokens(config: &mut NodeConfig, require_token: bool) {
    let client_token = config.data_dir.join(CLIENT_TOKEN_FILE);
    let has_required_token = may_exist(&client_token) || has_required_token(&config.data_dir);
    let http = &mut config.http;
    if !http.has_token(TokenRole::Admin) {
        http.token_file = Some(config.data_dir.join(ADMIN_TOKEN_FILE));
    }
    let requires_token = require_token || http.requires_token(has_required_token);
    if requires_token && !http.has_token(TokenRole::Client) {
        let token = TokenConfig::new(client_token, TokenRole::Client);
        http.tokens.push(token);
    }
}

/// Returns whether the node with this data directory required tokens when it last ran.
pub fn has_required_token(data_dir: &Path) -> bool {
    may_exist(&data_dir.join(TOKEN_REQUIRED_FILE))
}

/// An error such as a failing disk does not show that the file is missing.
fn may_exist(path: &Path) -> bool {
    let error = path.symlink_metadata().err().map(|error| error.kind());
    !matches!(error, Some(ErrorKind::NotFound | ErrorKind::NotADirectory))
}

/// What a node does after a power loss, which may have lost its most recent grants. Applies only to
/// keys that cannot be restored from another replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, IntoStaticStr, VariantArray)]
#[non_exhaustive]
#[strum(serialize_all = "snake_case")]
pub enum AfterPowerLoss {
    /// Quarantine only the unsynced windows and buckets of policies that name no `durability`.
    /// Serve all other keys with the recovered counts.
    #[default]
    Accept,
    /// Deny every key, or apply its policy's `on_failure`, until the lost grants would have expired.
    Quarantine,
}

impl<'de> Deserialize<'de> for AfterPowerLoss {
    fn deserialize<D: Deserializer<'de>>(de: D) -> Result<Self, D::Error> {
        values::one_of(de)
    }
}

/// Runs the checks that do not depend on the machine, and returns the warnings.
pub(super) fn validate(source: &SourceFile) -> Result<Vec<Diagnostic>, ConfigError> {
    let (config, origins) = parse(source)?;
    let requires_token = config.http.has_token(TokenRole::Client);
    let problems = config.check_frontends(requires_token);
    Ok(Validated::new((), origins.diagnose(problems))?.warnings)
}

/// Deserializes a `node.toml` and checks each value on its own. Paths are left unresolved.
fn parse(source: &SourceFile) -> Result<(NodeConfig, Origins), ConfigError> {
    let (root, reporter) = source.parse();
    let spans = value_spans(root.get_ref());
    // Serde would accept an array in place of a struct.
    for (name, _) in TABLES {
        if let Some(value) = root.get_ref().get(*name)
            && !value.get_ref().is_table()
        {
            reporter.error(&value.span(), format!("`{name}` must be a table"), None);
        }
    }

    let result = serde_ignored::deserialize(toml::de::Deserializer::from(root.clone()), |path| {
        report_unknown_key(&reporter, root.get_ref(), &path);
    });
    let config = result.unwrap_or_else(|error| {
        let span = error.span().unwrap_or(0..0);
        // Keys sort before their array elements. There is no key if a table was rejected above.
        match spans.iter().find(|(_, value)| value.contains(&span.start)) {
            Some((key, _)) if !TABLES.iter().any(|(name, _)| name == key) => {
                let message = format!("invalid value for `{key}`: {}", error.message());
                reporter.error(&span, message, None);
            }
            _ if reporter.has_errors() => {}
            _ => reporter.error(&span, error.message(), None),
        }
        NodeConfig::default()
    });

    let config = reporter.finish(config)?.value;
    let origins = Origins::from_file(source.clone(), spans);
    let diagnostics = origins.diagnose(checks::check_cluster_values(&config.cluster));
    let config = Validated::new(config, diagnostics)?.value;
    Ok((config, origins))
}

/// Returns the spans of all values other than tables, by dotted key.
fn value_spans(table: &DeTable<'_>) -> BTreeMap<String, Span> {
    let mut spans = BTreeMap::new();
    for (key, value) in table {
        let key = key.get_ref();
        if let DeValue::Table(table) = value.get_ref() {
            let nested = value_spans(table).into_iter();
            spans.extend(nested.map(|(inner, span)| (format!("{key}.{inner}"), span)));
            continue;
        }
        spans.insert(key.to_string(), value.span());
        if let DeValue::Array(items) = value.get_ref() {
            let items = items.iter().enumerate();
            spans.extend(items.map(|(index, item)| (format!("{key}.{index}"), item.span())));
        }
    }
    spans
}

fn report_unknown_key(reporter: &Reporter<'_>, root: &DeTable<'_>, path: &serde_ignored::Path<'_>) {
    let serde_ignored::Path::Map { parent, key } = path else {
        return;
    };
    let (name, table) = match parent {
        serde_ignored::Path::Map { key: name, .. } => {
            let section = root.get(name.as_str());
            (name.as_str(), section.and_then(|s| s.get_ref().as_table()))
        }
        _ => ("", Some(root)),
    };
    let Some((key, _)) = table.and_then(|table| table.get_key_value(key.as_str())) else {
        return;
    };

    let dotted = format!("{name}.{}", key.get_ref());
    if let Some(&(_, hint)) = REMOVED_KEYS.iter().find(|&&(removed, _)| dotted == removed) {
        let message = format!("`{dotted}` has been removed");
        reporter.error(&key.span(), message, Some(hint));
    } else if let Some(known) = TABLES.iter().find(|(table, _)| *table == name) {
        reporter.unknown_key(key, *known, TABLES, None);
    }
}
