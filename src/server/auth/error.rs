//! Refusals, and how they are reported.

use std::time::Duration;

use ratelimit_core::protocol::error::WireError;
use ratelimit_core::runtime::containment::Mutex;
use ratelimit_core::telemetry::LogThrottle;
use ratelimit_core::types::Role;
use ratelimit_engine::clock::mono_now;
use tonic::Status;

/// Why a request is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AccessError {
    #[error("missing token; send Authorization: Bearer TOKEN")]
    MissingToken,
    #[error("invalid token; send Authorization: Bearer TOKEN with one of this node's tokens")]
    InvalidToken,
    #[error("this node has no admin token; set token_file in [http] of node.toml")]
    NoAdminToken,
    #[error("this is a client token; the request needs an admin token")]
    NotAdmin,
    #[error("only the cluster's nodes may send this request")]
    NotNode,
    #[error("this token may not use policy `{0}`; see its `policies` in node.toml")]
    Policy(String),
    #[error(
        "this token is limited to some policies; the request needs an admin token without `policies`"
    )]
    Limited,
    #[error(
        "missing or invalid token; send Authorization: Bearer TOKEN, or use the address in probe_listen"
    )]
    MonitoringNeedsToken,
}

impl AccessError {
    /// Whether the caller is unknown (401), as opposed to known and not permitted (403).
    pub(crate) const fn is_unauthenticated(&self) -> bool {
        matches!(
            self,
            Self::MissingToken | Self::InvalidToken | Self::MonitoringNeedsToken
        )
    }
}

impl From<AccessError> for Status {
    fn from(error: AccessError) -> Self {
        if error.is_unauthenticated() {
            Self::unauthenticated(error.to_string())
        } else {
            Self::permission_denied(error.to_string())
        }
    }
}

/// QUIC's callers have certificates, which differ only in their role.
impl From<AccessError> for WireError {
    fn from(error: AccessError) -> Self {
        let role = match error {
            AccessError::NotNode => Role::Node,
            _ => Role::Admin,
        };
        let needed = role.to_string();
        Self::RoleRefused { needed }
    }
}

/// Warns of refused requests. A proxy that fails open hides them from everybody else.
#[derive(Debug, Default)]
pub(super) struct RefusalLog(Mutex<LogThrottle>);

impl RefusalLog {
    pub(super) fn record(&self, token: Option<&str>, error: &AccessError) {
        let now = Duration::from_nanos(mono_now().as_ns());
        let Some(suppressed) = self.0.lock().check(now) else {
            return;
        };
        tracing::warn!(
            token,
            cause = error.to_string(),
            suppressed,
            "request refused; a proxy that fails open, as Envoy does by default, now limits nothing"
        );
    }
}
