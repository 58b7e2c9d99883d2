//! The HTTP edge of a node: its settings, its token, its TLS, and what the engine tells its metrics.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::certificates::Certificates;
use super::error::StartError;
use super::listener::BoundListener;
use super::run::Node;
use crate::cluster::proxy::Router;
use crate::config::{BearerToken, HttpConfig, InvalidToken};
use crate::engine::Engine;
use crate::server::{CommitLatencies, Figures, HttpFrontend, HttpSettings, NodeFigures};
use crate::transport::tls::web::{WebTls, WebTlsFiles};

/// Most bytes of a token's file that are read.
const MAX_TOKEN_FILE_BYTES: u64 = 4096;

/// What is spoken over TLS, best first.
const PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// The edge of a node that runs: where it is, and what its token is read from again.
#[derive(Debug)]
pub(super) struct HttpHandle {
    pub(super) address: SocketAddr,
    pub(super) protocol: Arc<HttpFrontend>,
    token_file: Option<PathBuf>,
}

/// One file of TLS was named without the others that it needs.
#[derive(Debug, thiserror::Error)]
#[error("`{given}` was set without `{missing}`; set both, or neither for HTTP in the clear")]
struct IncompleteTlsConfig {
    given: &'static str,
    missing: &'static str,
}

/// What `config` says that HTTP is encrypted with, if it is answered at all.
pub(super) fn tls(config: &HttpConfig) -> Result<Option<Arc<WebTls>>, StartError> {
    if config.listen.is_none() {
        return Ok(None);
    }
    let half = |given, missing| {
        Err(StartError::Http(
            IncompleteTlsConfig { given, missing }.into(),
        ))
    };
    match (&config.tls_cert, &config.tls_key, &config.tls_client_ca) {
        (Some(cert), Some(key), client_ca) => {
            let files = WebTlsFiles {
                cert: cert.clone(),
                key: key.clone(),
                client_ca: client_ca.clone(),
            };
            let loaded = WebTls::load(files, &PROTOCOLS);
            loaded
                .map(|tls| Some(Arc::new(tls)))
                .map_err(|error| StartError::Http(error.into()))
        }
        (Some(_), None, _) => half("tls_cert", "tls_key"),
        (None, Some(_), _) => half("tls_key", "tls_cert"),
        (None, None, Some(_)) => half("tls_client_ca", "tls_cert"),
        (None, None, None) => Ok(None),
    }
}

/// What is wrong with the files that `config` names, of TLS and of the token, as a node would find that
/// starts now; nothing if it answers no HTTP.
pub fn check_http_files(config: &HttpConfig) -> Vec<StartError> {
    if config.listen.is_none() {
        return Vec::new();
    }
    let found = [tls(config).err(), token(config).err()];
    found.into_iter().flatten().collect()
}

/// Has `edges` answer HTTP if `config` says so, encrypted as `certificates` say.
pub(super) fn listen(
    (config, certificates): (&HttpConfig, &Certificates),
    engine: &Arc<Engine>,
    workers: usize,
    edges: &mut Vec<BoundListener<Router<Engine>>>,
) -> Result<Option<HttpHandle>, StartError> {
    let Some(listen) = config.listen else {
        return Ok(None);
    };
    let settings = HttpSettings {
        headers: config.headers,
        deny_status: config.deny_status,
        key_from: config.key_from.clone(),
        trusted_proxies: config.trusted_proxies,
        token: token(config)?,
        timeout: config.timeout,
        tls: certificates.web.clone(),
        wall_ms: crate::engine::clock::wall_now_ms,
    };
    let figures = Arc::new(NodeMetricsSource {
        engine: Arc::clone(engine),
        certificates: certificates.clone(),
    });
    let protocol =
        HttpFrontend::new(&settings, figures).map_err(|error| StartError::Http(error.into()))?;
    let protocol = Arc::new(protocol);
    let edge = BoundListener::bind(listen, workers, &protocol)?;
    let address = edge.address();
    edges.push(edge);
    Ok(Some(HttpHandle {
        address,
        protocol,
        token_file: config.token_file.clone(),
    }))
}

impl Node {
    /// Reads the file of the bearer token again: requests over HTTP that come later must show what it says
    /// now. False if the node answers no HTTP or has no such file.
    ///
    /// # Errors
    /// [`StartError::HttpFrontend`]; what was read before stays.
    pub fn reload_token(&self) -> Result<bool, StartError> {
        let Some(http) = &self.http else {
            return Ok(false);
        };
        let Some(file) = &http.token_file else {
            return Ok(false);
        };
        http.protocol.set_token(&read_token_file(file)?);
        Ok(true)
    }
}

/// Why a token's file cannot be used.
#[derive(Debug, thiserror::Error)]
enum TokenFileError {
    /// It cannot be read.
    #[error("cannot read the token in {path}; check that it is there and may be read")]
    Read {
        path: String,
        #[source]
        source: std::io::Error,
    },
    /// It holds no token.
    #[error("there is no token in {path}; make one with: openssl rand -hex 32")]
    Parse {
        path: String,
        #[source]
        source: InvalidToken,
    },
}

fn token(config: &HttpConfig) -> Result<Option<BearerToken>, StartError> {
    match &config.token_file {
        Some(file) => read_token_file(file).map(Some),
        None => Ok(config.token.clone()),
    }
}

fn read_token_file(file: &Path) -> Result<BearerToken, StartError> {
    use std::io::Read as _;
    let path = file.display().to_string();
    let mut text = String::new();
    let read = std::fs::File::open(file)
        .and_then(|file| file.take(MAX_TOKEN_FILE_BYTES).read_to_string(&mut text));
    if let Err(source) = read {
        return Err(StartError::Http(
            TokenFileError::Read { path, source }.into(),
        ));
    }
    let token = BearerToken::parse(&text).map_err(|source| TokenFileError::Parse { path, source });
    token.map_err(|error| StartError::Http(error.into()))
}

/// What metrics are told of.
#[derive(Debug)]
struct NodeMetricsSource {
    engine: Arc<Engine>,
    certificates: Certificates,
}

impl Figures for NodeMetricsSource {
    fn figures(&self) -> NodeFigures {
        let engine = &self.engine;
        let timings = engine.committer.timings();
        let cluster = engine.cluster.get();
        NodeFigures {
            wall_ms: crate::engine::clock::wall_now_ms(),
            policies: engine.policies.metrics(),
            policies_version: cluster.map_or(0, |it| it.active_policies().version),
            commit_bytes: engine.committer.bytes(),
            commits: CommitLatencies {
                total: timings.commits(),
                writes: timings.writes(),
                syncs: timings.syncs(),
            },
            unsaved_keys: if engine.info.persistent {
                engine.table.unsaved_count()
            } else {
                0
            },
            certificates: self.certificates.terms(),
        }
    }

    fn has_policies(&self) -> bool {
        let cluster = self.engine.cluster.get();
        cluster.is_none_or(|cluster| cluster.active_policies().version > 0)
    }
}
