//! Checks that run after deserialization: of combinations of settings, and of values that can also
//! come from a command-line flag.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use ratelimit_core::types::{MAX_WEIGHT, TokenRole, parse_host_port};

use super::NodeConfig;
use super::sections::{ClusterConfig, HttpConfig, RespConfig, is_loopback};
use crate::diagnostic::{Diagnostic, Severity};
use crate::source::{SourceFile, Span};

const MAX_SEEDS: usize = 32;
const MAX_ZONE_BYTES: usize = 64;

/// An error or warning about the setting with a dotted `key`, such as `cluster.join`.
#[derive(Debug)]
pub(super) struct SettingProblem {
    severity: Severity,
    key: String,
    message: String,
    hint: Option<String>,
    /// The key that `key` conflicts with.
    other_key: Option<&'static str>,
}

impl SettingProblem {
    pub(super) fn error(key: &str, message: impl Into<String>) -> Self {
        Self {
            severity: Severity::Error,
            key: key.to_owned(),
            message: message.into(),
            hint: None,
            other_key: None,
        }
    }

    pub(super) fn warning(key: &str, message: impl Into<String>) -> Self {
        Self {
            severity: Severity::Warning,
            ..Self::error(key, message)
        }
    }

    pub(super) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Records the other key of a conflict, so that the diagnostic names its flag or variable too.
    pub(super) const fn conflicts_with(mut self, other_key: &'static str) -> Self {
        self.other_key = Some(other_key);
        self
    }
}

/// Records where each setting came from, so that a [`SettingProblem`] can point to its line, flag
/// or environment variable.
#[derive(Debug, Default)]
pub(super) struct Origins {
    source: Option<SourceFile>,
    /// By dotted key. Array elements are keyed by index, as in `cluster.join.0`.
    spans: BTreeMap<String, Span>,
    /// The name of the flag or variable, by dotted key.
    set_by: BTreeMap<String, String>,
}

impl Origins {
    pub(super) fn from_file(source: SourceFile, spans: BTreeMap<String, Span>) -> Self {
        Self {
            source: Some(source),
            spans,
            set_by: BTreeMap::new(),
        }
    }

    /// Records that the flag or variable `name` has overridden `key`.
    pub(super) fn record_set_by(&mut self, key: &str, name: &str) {
        self.set_by.insert(key.to_owned(), name.to_owned());
    }

    /// Whether the file, a variable or a flag has set `key`.
    pub(super) fn is_set(&self, key: &str) -> bool {
        self.spans.contains_key(key) || self.set_by.contains_key(key)
    }

    pub(super) fn diagnose(&self, problems: Vec<SettingProblem>) -> Vec<Diagnostic> {
        let diagnose = |problem: SettingProblem| {
            let mut message = problem.message;
            let hint = problem.hint.as_deref();
            if let Some(key) = problem.other_key
                && let Some(name) = self.set_by.get(key)
            {
                message = format!("{message} (`{key}` is set by {name})");
            }

            // A flag or variable sets a whole array, so `cluster.join.0` is found as
            // `cluster.join`.
            let without_index = problem.key.trim_end_matches(|c: char| c.is_ascii_digit());
            let name = self.set_by.get(without_index.trim_end_matches('.'));
            if name.is_none()
                && let Some(source) = &self.source
                && let Some(span) = self.spans.get(&problem.key)
            {
                return source.diagnostic(problem.severity, span, &message, hint);
            }
            let origin = name.map_or("settings", String::as_str);
            Diagnostic::new(problem.severity, origin, None, &message, hint)
        };
        problems.into_iter().map(diagnose).collect()
    }
}

/// Checks each value of `[cluster]` on its own.
pub(super) fn check_cluster_values(cluster: &ClusterConfig) -> Vec<SettingProblem> {
    let mut problems = Vec::new();
    if cluster.join.len() > MAX_SEEDS {
        let count = cluster.join.len();
        let message = format!("`join` has {count} addresses; the maximum is {MAX_SEEDS}");
        problems.push(SettingProblem::error("cluster.join", message));
    }
    for (index, seed) in cluster.join.iter().enumerate().take(MAX_SEEDS) {
        problems.extend(check_address(&format!("cluster.join.{index}"), seed));
    }

    if let Some(address) = &cluster.advertise {
        problems.extend(check_address("cluster.advertise", address));
        if ip_and_port(address).is_some_and(|address| address.ip().is_unspecified()) {
            let message = format!("cannot advertise the wildcard address \"{address}\"");
            let hint = "use a host name or address that other machines can reach";
            problems.push(SettingProblem::error("cluster.advertise", message).hint(hint));
        }
    }

    if !(1..=MAX_WEIGHT).contains(&cluster.weight) {
        let message = format!("`weight` must be from 1 to {MAX_WEIGHT}");
        problems.push(SettingProblem::error("cluster.weight", message));
    }
    if !matches!(cluster.replicas, 1 | 3) {
        let message = "`replicas` must be 1 or 3; with 2, losing either node loses the quorum";
        problems.push(SettingProblem::error("cluster.replicas", message));
    }
    if cluster.zone.len() > MAX_ZONE_BYTES || cluster.zone.contains(char::is_control) {
        let message =
            format!("`zone` must be at most {MAX_ZONE_BYTES} bytes without control characters");
        problems.push(SettingProblem::error("cluster.zone", message));
    }
    problems
}

fn check_address(key: &str, address: &str) -> Option<SettingProblem> {
    if parse_host_port(address).is_some_and(|(host, _)| !host.contains(['/', ' ', ','])) {
        return None;
    }
    let is_bare_host =
        !address.is_empty() && !address.contains(|c: char| c == ':' || c.is_whitespace());
    Some(if is_bare_host {
        SettingProblem::error(key, format!("address \"{address}\" has no port"))
            .hint(format!("for the default port, write \"{address}:7400\""))
    } else {
        SettingProblem::error(key, format!("invalid address \"{address}\""))
            .hint("expected host:port, such as \"limits-2.example:7400\" or \"10.0.0.2:7400\"")
    })
}

/// Checks that a new node which listens on `listen` and advertises `advertised` can join its seeds.
pub(super) fn check_join(
    cluster: &ClusterConfig,
    listen: SocketAddr,
    advertised: Option<&str>,
) -> Vec<SettingProblem> {
    let mut problems = Vec::new();
    // `None` for a host name, which is not resolved here.
    let loopback = |address: &str| ip_and_port(address).map(is_loopback);
    let has_own_port =
        |seed: &String| parse_host_port(seed).is_some_and(|(_, port)| port == listen.port());
    match advertised {
        // The node looks for its own address in the list when it starts.
        None if cluster.join.iter().any(has_own_port) => {}
        None => {
            let message =
                format!("other nodes cannot reach this node: `listen` is the wildcard {listen}");
            let hint = "set `advertise`, or pass --advertise HOST:PORT";
            let problem = SettingProblem::error("listen", message).hint(hint);
            problems.push(problem.conflicts_with("cluster.join"));
        }
        Some(advertised) if loopback(advertised) == Some(true) => {
            let is_remote = |seed: &&String| loopback(seed) == Some(false);
            if let Some(seed) = cluster.join.iter().find(is_remote) {
                let message = format!("{seed} cannot reach this node at {advertised}");
                let hint = "listen on a non-loopback address, or set `advertise` to one";
                let problem = SettingProblem::error("listen", message).hint(hint);
                problems.push(problem.conflicts_with("cluster.join"));
            }
        }
        Some(_) => {}
    }
    problems
}

/// Parses `address` if its host is an IP address or `localhost`. Other names are not resolved.
fn ip_and_port(address: &str) -> Option<SocketAddr> {
    let (host, port) = parse_host_port(address)?;
    let ip = match host {
        "localhost" => IpAddr::from([127, 0, 0, 1]),
        host => host.parse().ok()?,
    };
    Some(SocketAddr::new(ip, port))
}

/// Returns whether a node has stored data in `data_dir`. Certificates do not count, and neither
/// does the database without SST files that an interrupted first start leaves behind.
pub(super) fn has_data(data_dir: &Path) -> bool {
    let Ok(entries) = data_dir.join("database").read_dir() else {
        return false;
    };
    entries
        .flatten()
        .any(|file| file.path().extension().is_some_and(|ext| ext == "sst"))
}

pub(super) fn check_http(http: &HttpConfig) -> Vec<SettingProblem> {
    let mut problems = Vec::new();
    if http.has_token(TokenRole::Client) && http.allow_anonymous {
        let message = "`allow_anonymous` has no effect while there is a client token";
        let hint = "remove it, or else removing the last client token will open the node";
        problems.push(SettingProblem::warning("http.allow_anonymous", message).hint(hint));
    }

    if http.probe_listen.is_some_and(|at| at.port() != 0) && http.probe_listen == http.listen {
        let message = "`probe_listen` is the same address as `listen`";
        let hint = "choose another port, or remove it to serve everything on one";
        let problem = SettingProblem::error("http.probe_listen", message).hint(hint);
        problems.push(problem.conflicts_with("http.listen"));
    }

    for (index, token) in http.tokens.iter().enumerate() {
        if token.policies.as_ref().is_some_and(Vec::is_empty) {
            let key = format!("http.tokens.{index}");
            let problem = SettingProblem::error(&key, "`policies` is empty");
            problems.push(problem.hint("remove it to permit all policies"));
        }
    }
    problems.extend(check_token_names(http));
    problems
}

/// Warns of tokens that share a name by accident, as `alice/token` and `bob/token` do.
fn check_token_names(http: &HttpConfig) -> Vec<SettingProblem> {
    let mut names: Vec<_> = http
        .tokens
        .iter()
        .map(super::TokenConfig::name_or_default)
        .collect();
    if http.token_file.is_some() {
        names.push(http.token_name.clone());
    }

    let mut problems = Vec::new();
    for (index, (token, name)) in http.tokens.iter().zip(&names).enumerate() {
        let is_shared = names.iter().filter(|&other| other == name).count() > 1;
        if is_shared && token.name.is_none() {
            let message = format!("another token is also named `{name}`");
            let problem = SettingProblem::warning(&format!("http.tokens.{index}"), message);
            problems.push(problem.hint("set `name`, so that the audit log can tell them apart"));
        }
    }
    problems
}

pub(super) fn check_tls(http: &HttpConfig, resp: &RespConfig) -> Option<SettingProblem> {
    let both_or_neither = "set both for HTTPS, or neither for plain HTTP";
    Some(match (&http.tls_cert, &http.tls_key, &http.tls_client_ca) {
        (Some(_), None, _) => {
            SettingProblem::error("http.tls_cert", "`tls_cert` requires `tls_key`")
                .hint(both_or_neither)
        }
        (None, Some(_), _) => {
            SettingProblem::error("http.tls_key", "`tls_key` requires `tls_cert`")
                .hint(both_or_neither)
        }
        (None, None, Some(_)) => {
            let message = "`tls_client_ca` requires `tls_cert` and `tls_key`";
            SettingProblem::error("http.tls_client_ca", message)
                .hint("client certificates can be checked only over HTTPS")
        }
        (None, None, None) if resp.tls => SettingProblem::error(
            "resp.tls",
            "`tls` uses the certificate of [http], but there is none",
        )
        .hint("set `tls_cert` and `tls_key` in [http]"),
        (Some(_), Some(_), _) if http.listen.is_none() && !resp.tls => {
            let message = "`tls_cert` has no effect unless `http.listen` is set";
            SettingProblem::warning("http.tls_cert", message)
                .hint("set it to an address such as \"0.0.0.0:7480\", or pass --http")
        }
        (Some(_), Some(_), _) | (None, None, None) => return None,
    })
}

/// Checks that no port lets strangers consume permits, unless the settings say so.
///
/// gRPC is served on the HTTP port. The port of the probes serves no checks.
pub(super) fn check_public_ports(config: &NodeConfig, requires_token: bool) -> Vec<SettingProblem> {
    if requires_token || config.http.allow_anonymous {
        return Vec::new();
    }
    let http = config.http.listen.filter(|_| config.http.is_public());
    let resp = config.resp.listen.filter(|_| config.resp.is_public());
    let ports = [("http.listen", http), ("resp.listen", resp)];
    ports
        .into_iter()
        .filter_map(|(key, listen)| Some(open_port(key, listen?, config.insecure)))
        .collect()
}

fn open_port(key: &str, listen: SocketAddr, insecure: bool) -> SettingProblem {
    let problem = if insecure {
        let message = format!("`insecure` lets anyone who can reach {listen} consume permits");
        SettingProblem::warning(key, message)
    } else {
        let message =
            format!("`{key}` ({listen}) is not a loopback address, so a client token is required");
        SettingProblem::error(key, message)
    };
    problem.hint(
        "add a client token in [[http.tokens]], pass --require-token to `start`, or listen on \
         127.0.0.1; if only your own callers can reach the port, set `allow_anonymous = true` in \
         [http], or RATELIMITD_HTTP_ALLOW_ANONYMOUS=true",
    )
}
