//! Sets up the HTTP frontend and binds its ports.

use std::net::SocketAddr;
use std::sync::Arc;

use ratelimit_cluster::StartError;
use ratelimit_config::NodeConfig;
use ratelimit_transport::tls::Revocations;

use super::certificates::{Certificates, load_https};
use super::listener::Listeners;
use super::options::NodeOptions;
use super::tokens::Tokens;
use crate::{HttpFrontend, HttpSettings, ProbeFrontend};

/// The node's HTTP and gRPC frontend.
#[derive(Debug)]
pub(super) struct HttpHandle {
    address: Option<SocketAddr>,
    probe_address: Option<SocketAddr>,
    frontend: Arc<HttpFrontend>,
}

impl HttpHandle {
    /// Returns `None` if the frontend is disabled.
    pub(super) fn bind(
        options: &NodeOptions,
        certificates: &Certificates,
        tokens: &Tokens,
        listeners: &mut Listeners,
    ) -> Result<Option<Self>, StartError> {
        let config = &options.http;
        if config.listen.is_none() && config.probe_listen.is_none() {
            return Ok(None);
        }
        let settings = HttpSettings {
            headers: config.headers,
            auth: tokens.authenticator(),
            timeout: config.timeout,
            max_connection_age: config.max_connection_age,
            tls: certificates.https().cloned(),
            has_probe_listener: config.probe_listen.is_some(),
            admin_builder: options.admin_builder(),
            supervisor: options.supervisor,
        };

        let frontend = Arc::new(HttpFrontend::new(&settings));
        let probes = Arc::new(ProbeFrontend(Arc::clone(&frontend)));
        let address = config.listen.map(|at| listeners.bind(at, &frontend));
        let probe_address = config.probe_listen.map(|at| listeners.bind(at, &probes));
        Ok(Some(Self {
            address: address.transpose()?,
            probe_address: probe_address.transpose()?,
            frontend,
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
}

/// Returns the errors that a starting node would find in the TLS and token files of `config`.
pub fn check_frontend_files(config: &NodeConfig) -> Vec<anyhow::Error> {
    let errors = [
        load_https(&config.http, &config.resp, &Revocations::default()).err(),
        Tokens::load(
            &config.http,
            &config.resp,
            config.insecure,
            Some(&config.data_dir),
        )
        .err(),
    ];
    errors.into_iter().flatten().map(Into::into).collect()
}
