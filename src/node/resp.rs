//! The Redis edge of a node: where it listens, and its password.

use std::net::SocketAddr;
use std::sync::Arc;

use super::error::StartError;
use super::listener::BoundListener;
use super::run::Node;
use crate::cluster::proxy::Router;
use crate::config::{Password, RespConfig};
use crate::engine::Engine;
use crate::server::RespFrontend;

/// The edge of a node that runs: where it is, and what its password is read from again.
#[derive(Debug)]
pub(super) struct RespHandle {
    pub(super) address: SocketAddr,
    protocol: Arc<RespFrontend>,
    config: RespConfig,
}

/// Has `edges` serve the Redis protocol if `config` says so, to who knows the password.
pub(super) fn listen(
    (config, password): (&RespConfig, Option<Password>),
    workers: usize,
    edges: &mut Vec<BoundListener<Router<Engine>>>,
) -> Result<Option<RespHandle>, StartError> {
    let Some(listen) = config.listen else {
        return Ok(None);
    };
    let password = password.as_ref().map(Password::expose_secret);
    let protocol = Arc::new(RespFrontend::new(password));
    let edge = BoundListener::bind(listen, workers, &protocol)?;
    let address = edge.address();
    edges.push(edge);
    Ok(Some(RespHandle {
        address,
        protocol,
        config: config.clone(),
    }))
}

impl Node {
    /// Reads the file of the Redis protocol's password again: clients that log in later must give what it
    /// says now; those that have stay logged in. False if the node does not serve that protocol or has no
    /// such file.
    ///
    /// # Errors
    /// [`StartError::Password`]; what was read before stays.
    pub fn reload_password(&self) -> Result<bool, StartError> {
        let resp = self.resp.as_ref();
        let Some(resp) = resp.filter(|resp| resp.config.password_file.is_some()) else {
            return Ok(false);
        };
        if let Some(password) = resp.config.load_password()? {
            resp.protocol.set_password(password.expose_secret());
        }
        Ok(true)
    }
}
