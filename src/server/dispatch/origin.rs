//! [`Origin`]: where requests come from.

use std::sync::Arc;

use ratelimit_cluster::audit::{Actor, Protocol};
use ratelimit_cluster::proxy::Hop;
use ratelimit_core::protocol::error::WireError;

use super::activity::Frontend;
use crate::auth::{AccessError, Caller, Permission};

/// The frontend that requests have arrived at and, if it is known, who has sent them.
#[derive(Debug, Clone)]
pub(super) struct Origin {
    frontend: Frontend,
    caller: Option<Arc<Caller>>,
    hop: Hop,
}

impl Origin {
    pub(super) const UNKNOWN_CLIENT: Self = Self {
        frontend: Frontend::Quic,
        caller: None,
        hop: Hop::Client,
    };

    pub(super) fn with_frontend(&self, frontend: Frontend) -> Self {
        Self {
            frontend,
            ..self.clone()
        }
    }

    pub(super) fn with_caller(&self, caller: Caller, hop: Hop) -> Self {
        Self {
            frontend: self.frontend,
            caller: Some(Arc::new(caller)),
            hop,
        }
    }

    pub(super) const fn frontend(&self) -> Frontend {
        self.frontend
    }

    pub(super) fn caller(&self) -> Option<&Caller> {
        self.caller.as_deref()
    }

    pub(super) const fn hop(&self) -> Hop {
        self.hop
    }

    /// Returns whom to name in the audit log, if the caller is known and has `permission`.
    pub(super) fn authorized_actor<'a>(
        &self,
        permission: impl FnOnce(Protocol) -> Permission<'a>,
    ) -> Result<Actor, WireError> {
        let caller = self.caller().ok_or(AccessError::NotAdmin)?;
        caller.authorize(permission(caller.protocol()))?;
        Ok(caller.actor())
    }
}
