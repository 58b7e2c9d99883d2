//! Refusals, and how they are reported.

use std::collections::HashMap;
use std::mem::{Discriminant, discriminant};
use std::net::IpAddr;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ratelimit_cluster::audit::Protocol;
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::runtime::containment::Mutex;
use ratelimit_core::telemetry::LogThrottle;
use ratelimit_core::types::Role;
use ratelimit_engine::clock::mono_now;
use tonic::Status;

/// Why a request is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AccessError {
    #[error("TLS handshake failed: {0}")]
    Handshake(String),
    #[error("{0}; issue a new one if the caller should have access")]
    InvalidCertificate(&'static str),
    #[error("the certificate has no role; issue one with `ratelimitctl certs`")]
    NoRole,
    #[error("missing token; send Authorization: Bearer TOKEN")]
    MissingToken,
    #[error("invalid token; send Authorization: Bearer TOKEN with one of this node's tokens")]
    InvalidToken,
    #[error(
        "missing or wrong password; send AUTH with one of this node's tokens, as the user `default`"
    )]
    InvalidPassword,
    #[error("this node has no admin token; set token_file in [http] of node.toml")]
    NoAdminToken,
    #[error("only an admin may do this; use an admin token, or over QUIC an admin certificate")]
    NotAdmin,
    #[error("this is a client token; the request needs a viewer token or an admin token")]
    NotViewer,
    #[error(
        "this is a viewer token, which cannot check keys or change anything; use a client token or an admin token"
    )]
    ReadOnly,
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

static REFUSALS: AtomicU64 = AtomicU64::new(0);

/// How often this process has refused a caller.
pub(crate) fn refusals() -> u64 {
    REFUSALS.load(Ordering::Relaxed)
}

/// Counts and warns that a caller was refused, on any port. A proxy that fails open hides that from
/// everybody else. `name` is that of a valid token or certificate.
///
/// Each protocol and kind of error has its own throttle, so that a port scan cannot hide a revoked
/// token.
#[cold]
pub(crate) fn log_refusal(
    protocol: Protocol,
    address: IpAddr,
    name: Option<&str>,
    error: &AccessError,
) {
    type Topic = (Protocol, Discriminant<AccessError>);
    static THROTTLES: LazyLock<Mutex<HashMap<Topic, LogThrottle>>> = LazyLock::new(Mutex::default);

    REFUSALS.fetch_add(1, Ordering::Relaxed);
    let topic = (protocol, discriminant(error));
    let now = Duration::from_nanos(mono_now().as_ns());
    let Some(suppressed) = THROTTLES.lock().entry(topic).or_default().check(now) else {
        return;
    };
    tracing::warn!(
        %address,
        protocol = protocol.as_str(),
        caller = name,
        cause = error.to_string(),
        suppressed,
        "access refused"
    );
}
