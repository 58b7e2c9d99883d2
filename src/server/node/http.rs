//! Sets up the HTTP frontend: its settings, its bearer tokens and the source of its metrics.

use std::fs::File;
use std::io::Read as _;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use ratelimit_cluster::controller::ClusterHandle;
use ratelimit_config::{BearerToken, HttpConfig, InvalidToken, TokenConfig, TokenRole};
use ratelimit_engine::{Engine, clock};

use super::certificates::{Certificates, load_https};
use super::error::StartError;
use super::listener::Listeners;
use super::options::NodeOptions;
use crate::{AccessToken, HttpFrontend, HttpSettings, MetricsSource, NodeMetrics, ProbeFrontend};

/// The rest of a longer token file is ignored.
const MAX_TOKEN_FILE_BYTES: u64 = 4096;

/// The node's HTTP and gRPC frontend.
#[derive(Debug)]
pub(super) struct HttpHandle {
    address: Option<SocketAddr>,
    probe_address: Option<SocketAddr>,
    frontend: Arc<HttpFrontend>,
    config: HttpConfig,
}

impl HttpHandle {
    /// Returns `None` if the frontend is disabled.
    pub(super) fn bind(
        options: &NodeOptions,
        certificates: &Certificates,
        metrics: NodeMetricsSource,
        listeners: &mut Listeners,
    ) -> Result<Option<Self>, StartError> {
        let config = &options.http;
        if config.listen.is_none() && config.probe_listen.is_none() {
            return Ok(None);
        }
        let settings = HttpSettings {
            headers: config.headers,
            deny_status: config.deny_status,
            key_from: config.key_from.clone(),
            trusted_proxies: config.trusted_proxies,
            tokens: load_tokens(config)?,
            timeout: config.timeout,
            max_connection_age: config.max_connection_age,
            tls: certificates.https().cloned(),
            has_probe_listener: config.probe_listen.is_some(),
            admin_builder: options.admin_builder(),
            wall_ms: clock::wall_now_ms,
        };

        let frontend = HttpFrontend::new(&settings, Arc::new(metrics)).map_err(StartError::http)?;
        let frontend = Arc::new(frontend);
        let probes = Arc::new(ProbeFrontend(Arc::clone(&frontend)));
        let address = config.listen.map(|at| listeners.bind(at, &frontend));
        let probe_address = config.probe_listen.map(|at| listeners.bind(at, &probes));
        Ok(Some(Self {
            address: address.transpose()?,
            probe_address: probe_address.transpose()?,
            frontend,
            config: config.clone(),
        }))
    }

    pub(super) const fn address(&self) -> Option<SocketAddr> {
        self.address
    }

    pub(super) const fn probe_address(&self) -> Option<SocketAddr> {
        self.probe_address
    }

    pub(super) const fn frontend(&self) -> &Arc<HttpFrontend> {
        &self.frontend
    }

    /// Replaces all tokens or none. Returns false if no token comes from a file.
    pub(super) fn reload_tokens(&self) -> Result<bool, StartError> {
        self.frontend.set_tokens(&load_tokens(&self.config)?);
        Ok(self.config.token_file.is_some() || !self.config.tokens.is_empty())
    }
}

/// Returns the errors that a starting node would find in the TLS and token files of `config`.
pub fn check_http_files(config: &HttpConfig) -> Vec<StartError> {
    if config.listen.is_none() && config.probe_listen.is_none() {
        return Vec::new();
    }
    let errors = [load_https(config).err(), load_tokens(config).err()];
    errors.into_iter().flatten().collect()
}

#[derive(Debug, thiserror::Error)]
enum TokenFileError {
    #[error("cannot read the token in {path}; check that the file exists and is readable")]
    Read {
        path: String,
        source: std::io::Error,
    },
    #[error("there is no token in {path}; generate one with: openssl rand -hex 32")]
    Parse { path: String, source: InvalidToken },
    #[error("{path} has the same token as `{other}`; give each entry a token of its own")]
    Duplicate { path: String, other: String },
    #[error("the token in {path} is also its name; names are logged, so choose another")]
    NameIsSecret { path: String },
}

fn load_tokens(config: &HttpConfig) -> Result<Vec<AccessToken>, StartError> {
    let mut tokens = Vec::new();
    if let Some(secret) = &config.token {
        tokens.push(AccessToken::admin(&config.token_name, secret.clone()));
    }

    // `token_file` is short for an entry of `tokens` with the admin role.
    let shorthand = config.token_file.as_ref().map(|file| TokenConfig {
        name: Some(config.token_name.clone()),
        ..TokenConfig::new(file, TokenRole::Admin)
    });
    for entry in shorthand.iter().chain(&config.tokens) {
        let secret = read_token_file(&entry.file).map_err(StartError::http)?;
        if let Some(other) = tokens.iter().find(|token| token.secret == secret) {
            let other = other.name.clone();
            return Err(StartError::http(TokenFileError::Duplicate {
                path: entry.file.display().to_string(),
                other,
            }));
        }
        if entry.name.as_ref().map(String::as_bytes) == Some(secret.as_bytes()) {
            let path = entry.file.display().to_string();
            return Err(StartError::http(TokenFileError::NameIsSecret { path }));
        }
        tokens.push(AccessToken {
            name: entry.name_or_default(),
            secret,
            role: entry.role,
            policies: entry.policies.clone(),
        });
    }
    Ok(tokens)
}

fn read_token_file(file: &Path) -> Result<BearerToken, TokenFileError> {
    let path = file.display().to_string();
    let mut text = String::new();
    let read =
        File::open(file).and_then(|file| file.take(MAX_TOKEN_FILE_BYTES).read_to_string(&mut text));
    match read {
        Ok(_) => BearerToken::parse(&text).map_err(|source| TokenFileError::Parse { path, source }),
        Err(source) => Err(TokenFileError::Read { path, source }),
    }
}

/// Supplies the metrics that are not part of the node status.
#[derive(Debug)]
pub(super) struct NodeMetricsSource {
    engine: Arc<Engine>,
    /// Set once the controller has started, which is before any request is served.
    cluster: Arc<OnceLock<Arc<ClusterHandle>>>,
    certificates: Certificates,
}

impl NodeMetricsSource {
    pub(super) fn new(
        engine: &Arc<Engine>,
        cluster: &Arc<OnceLock<Arc<ClusterHandle>>>,
        certificates: &Certificates,
    ) -> Self {
        Self {
            engine: Arc::clone(engine),
            cluster: Arc::clone(cluster),
            certificates: certificates.clone(),
        }
    }

    /// 0 until a joining node has fetched the cluster's policies.
    fn policies_version(&self) -> u64 {
        let cluster = self.cluster.get();
        cluster.map_or(0, |cluster| cluster.catalog.current().version())
    }
}

impl MetricsSource for NodeMetricsSource {
    fn metrics(&self) -> NodeMetrics {
        let engine = &self.engine;
        let transfers = self.cluster.get().map(|cluster| cluster.view().transfers);
        NodeMetrics {
            wall_ms: clock::wall_now_ms(),
            policies: engine.policies().metrics(),
            policies_version: self.policies_version(),
            commit_bytes: engine.committer().bytes(),
            commits: engine.commit_latencies(),
            waiters: engine.waiters().metrics(),
            transfers: transfers.unwrap_or_default(),
            unsaved_keys: if engine.info().persistent {
                engine.table().unsaved_count()
            } else {
                0
            },
            certificates: self.certificates.expiries(),
        }
    }

    fn has_policies(&self) -> bool {
        self.policies_version() > 0
    }

    fn knows_owners(&self) -> bool {
        let cluster = self.cluster.get();
        cluster.is_some_and(|cluster| cluster.view().knows_owners)
    }
}
