//! Sets up the Redis protocol frontend.

use std::net::SocketAddr;
use std::sync::Arc;

use ratelimit_config::{Password, RespConfig};

use super::error::StartError;
use super::listener::Listeners;
use crate::RespFrontend;

/// The node's Redis protocol frontend.
#[derive(Debug)]
pub(super) struct RespHandle {
    address: SocketAddr,
    frontend: Arc<RespFrontend>,
    config: RespConfig,
}

impl RespHandle {
    /// Returns `None` if the frontend is disabled.
    pub(super) fn bind(
        config: &RespConfig,
        password: Option<&Password>,
        listeners: &mut Listeners,
    ) -> Result<Option<Self>, StartError> {
        let Some(listen) = config.listen else {
            return Ok(None);
        };
        let frontend = Arc::new(RespFrontend::new(password.map(Password::expose_secret)));
        Ok(Some(Self {
            address: listeners.bind(listen, &frontend)?,
            frontend,
            config: config.clone(),
        }))
    }

    pub(super) const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns false if the password does not come from a file.
    pub(super) fn reload_password(&self) -> Result<bool, StartError> {
        if self.config.password_file.is_none() {
            return Ok(false);
        }
        if let Some(password) = self.config.load_password()? {
            self.frontend.set_password(password.expose_secret());
        }
        Ok(true)
    }
}
