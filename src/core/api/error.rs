//! The errors of calls and of connection attempts.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::cert_error::{CERT_EXPIRED_HINT, CertError};
use crate::decision::Decision;
use crate::protocol::call::CallError;
use crate::protocol::error::{QueueScope, WireError};
use crate::types::{DEFAULT_HTTP_PORT, DEFAULT_QUIC_PORT, HumanDuration, KeyError};

/// The reason why a call failed. A denial is an error only for a reservation and for a call that
/// waits. Otherwise it is a [`Decision`].
///
/// | question | method |
/// |---|---|
/// | Was the limiter at fault, rather than the request? | [`Error::is_unavailable`] |
/// | If so, did it respond that it cannot count this key? | [`Error::is_counting_failure`] |
/// | Should a web service answer 503, or 400? | [`Error::is_temporary`], [`Error::is_invalid_input`] |
/// | May the call have taken effect anyway? | [`Error::may_have_counted`] |
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The key is empty or too long. Nothing was counted.
    #[error(transparent)]
    InvalidKey(#[from] KeyError),
    /// The call was rejected locally and nothing was counted. Shed load, or retry shortly.
    ///
    /// Usually the client's `max_pending` calls are already waiting. Rarely, the connections
    /// changed while the call was choosing one.
    #[error("too many pending calls; try again later")]
    Overloaded,
    /// No response arrived in time.
    #[error("no response within {}", HumanDuration(*after))]
    #[non_exhaustive]
    Timeout {
        /// The timeout of the call.
        after: Duration,
        /// Whether the request had been sent, and so may have been counted.
        may_have_counted: bool,
    },
    /// The connection was lost after the request was sent, so it may have been counted. This is
    /// expected when a node is stopped or killed.
    #[error("the connection was lost before the response arrived")]
    ConnectionLost,
    /// No node is reachable, so nothing was sent. The client keeps reconnecting in the background.
    ///
    /// It is no outage if the cause is a [misconfiguration](ConnectError::is_misconfiguration).
    #[error("no node is reachable; the client keeps reconnecting")]
    Unreachable(#[source] Arc<ConnectError>),
    /// A reservation was denied, or the turn of a call that waits does not come within its
    /// `max_wait`.
    #[error("the call was denied; {}", advise_waiter(*retry_after, decisions))]
    #[non_exhaustive]
    RateLimitExceeded {
        /// The longest retry time of the denied checks.
        retry_after: Duration,
        /// One decision per check, in order. Those that are `allowed` were not counted either.
        decisions: Vec<Decision>,
    },
    /// There is no room for another waiter, and nothing was counted. This is no outage, so it never
    /// fails open.
    #[error("{}", WireError::QueueFull { scope: *scope })]
    #[non_exhaustive]
    QueueFull {
        /// Whose bound has been reached.
        scope: QueueScope,
    },
    /// The limiter rejected the request.
    #[error(transparent)]
    Refused(WireError),
    /// The response does not match the request, which indicates a bug in the client or the node.
    /// The request may have been counted.
    #[error("unexpected response; check that the client and node versions are compatible")]
    UnexpectedResponse,
    /// One check of a `check_all` or `reserve_all` failed, and some permits could not be rolled
    /// back with certainty.
    #[error("an atomic check failed, and up to {permits} permits could not be rolled back")]
    #[non_exhaustive]
    RollbackIncomplete {
        /// The total number of permits that may remain counted.
        permits: u64,
        /// The error of the failed check.
        #[source]
        source: Arc<Self>,
    },
    /// One charge of a `charge_all` failed, and others have or may have been counted. Repeating the
    /// call would count those twice.
    #[error(
        "one of several charges failed, and the others may have been counted; do not repeat them"
    )]
    #[non_exhaustive]
    PartlyCharged {
        /// The error of the first charge that failed.
        #[source]
        source: Arc<Self>,
    },
    /// A reservation is no longer renewed, because it has been open for its
    /// [`max_hold`](crate::api::ReserveCall::max_hold).
    #[error(
        "the reservation is no longer renewed after {}; close it sooner, or raise max_hold",
        HumanDuration(*max_hold)
    )]
    #[non_exhaustive]
    MaxHoldReached {
        /// How long the reservation has been renewed.
        max_hold: Duration,
    },
    /// The call needs a real limiter, and this [`RateLimiter`](crate::api::RateLimiter) is a mock.
    #[error(
        "`{method}` needs a real limiter; use an embedded `Limiter` instead of a mock, or forward \
         `admit` and `backend` in a wrapper"
    )]
    #[non_exhaustive]
    Unsupported {
        /// The name of the method.
        method: &'static str,
    },
    /// The client was closed, its tokio runtime has shut down, or one of its tasks panicked. A
    /// request that was already sent may have been counted.
    #[error("the client is closed or its runtime has shut down; create a new client")]
    Closed,
}

fn advise_waiter(retry_after: Duration, decisions: &[Decision]) -> String {
    if decisions.iter().any(|decision| decision.permanent_block) {
        return "its key is blocked".to_owned();
    }
    format!(
        "retry in {}, or raise `max_wait`",
        HumanDuration(retry_after)
    )
}

impl Error {
    /// Returns whether the call may have taken effect even though it failed.
    pub const fn may_have_counted(&self) -> bool {
        match self {
            Self::Timeout {
                may_have_counted, ..
            } => *may_have_counted,
            Self::ConnectionLost
            | Self::UnexpectedResponse
            | Self::RollbackIncomplete { .. }
            | Self::PartlyCharged { .. }
            | Self::Closed => true,
            Self::Refused(error) => {
                matches!(
                    error,
                    WireError::StorageFailed
                        | WireError::ResponseLost
                        | WireError::Internal
                        | WireError::Unknown
                )
            }
            Self::InvalidKey(_)
            | Self::Overloaded
            | Self::Unreachable(_)
            | Self::RateLimitExceeded { .. }
            | Self::QueueFull { .. }
            | Self::MaxHoldReached { .. }
            | Self::Unsupported { .. } => false,
        }
    }

    /// Returns `true` if the limiter was unavailable, and `false` if the request or the
    /// configuration was at fault.
    ///
    /// After such an error a later call may succeed, except after [`Error::Closed`].
    pub fn is_unavailable(&self) -> bool {
        match self {
            Self::Overloaded
            | Self::Timeout { .. }
            | Self::ConnectionLost
            | Self::UnexpectedResponse
            | Self::Closed => true,
            Self::RollbackIncomplete { source, .. } | Self::PartlyCharged { source } => {
                source.is_unavailable()
            }
            Self::Unreachable(cause) => !cause.is_misconfiguration(),
            Self::InvalidKey(_)
            | Self::RateLimitExceeded { .. }
            | Self::QueueFull { .. }
            | Self::MaxHoldReached { .. }
            | Self::Unsupported { .. } => false,
            Self::Refused(error) => match error {
                WireError::Overloaded { .. }
                | WireError::DeadlineExceeded
                | WireError::Unavailable
                | WireError::StorageFailed
                | WireError::NotOwner { .. }
                | WireError::CountsUnavailable { .. }
                | WireError::ResponseLost
                | WireError::Internal
                | WireError::Unknown => true,
                WireError::UnknownPolicy { .. }
                | WireError::KeyEmpty
                | WireError::KeyTooLong { .. }
                | WireError::CostAboveLimit { .. }
                | WireError::VersionMismatch { .. }
                | WireError::Malformed { .. }
                | WireError::InlineLimitsDisabled
                | WireError::InvalidInlineLimit { .. }
                | WireError::TooManyReservations { .. }
                | WireError::NewKeyRefused { .. }
                | WireError::KeyOverloaded { .. }
                | WireError::QueueFull { .. }
                | WireError::PoliciesChanged { .. }
                | WireError::CatalogUnavailable { .. }
                | WireError::UnknownReservation
                | WireError::BatchTooLarge { .. }
                | WireError::RoleRefused { .. }
                | WireError::ReservationRequired
                | WireError::InvalidArgument { .. }
                | WireError::CommandRefused { .. } => false,
            },
        }
    }

    /// Returns whether the limiter responded that the key's counts could not be read or stored. For
    /// a check this means that its policy has `on_failure = "deny"`, that it has timed out at the node,
    /// or that the node has a bug. See [`WireError::is_counting_failure`].
    pub fn is_counting_failure(&self) -> bool {
        match self {
            Self::Refused(error) => error.is_counting_failure(),
            Self::RollbackIncomplete { source, .. } | Self::PartlyCharged { source } => {
                source.is_counting_failure()
            }
            _ => false,
        }
    }

    /// Returns whether the same call may succeed later: after an outage, or once the nodes have room
    /// for a new key, another waiter, another reservation, or more checks of a key that floods
    /// them. A web service should answer such an error with 503.
    pub fn is_temporary(&self) -> bool {
        match self {
            Self::QueueFull { .. }
            | Self::Refused(
                WireError::NewKeyRefused { .. }
                | WireError::TooManyReservations { .. }
                | WireError::KeyOverloaded { .. },
            ) => true,
            Self::RollbackIncomplete { source, .. } | Self::PartlyCharged { source } => {
                source.is_temporary()
            }
            _ => self.is_unavailable(),
        }
    }

    /// Returns whether the key is invalid or the cost exceeds a limit. Both usually come from an
    /// end user's request, which a web service should answer with 400.
    pub fn is_invalid_input(&self) -> bool {
        match self {
            Self::InvalidKey(_) | Self::Refused(WireError::CostAboveLimit { .. }) => true,
            Self::RollbackIncomplete { source, .. } | Self::PartlyCharged { source } => {
                source.is_invalid_input()
            }
            _ => false,
        }
    }

    /// Returns the limiter's reason if this is [`Error::Refused`].
    pub const fn refusal(&self) -> Option<&WireError> {
        match self {
            Self::Refused(error) => Some(error),
            _ => None,
        }
    }
}

impl From<CallError> for Error {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Failed(error) => error.into(),
            CallError::UnexpectedResponse => Self::UnexpectedResponse,
        }
    }
}

impl From<WireError> for Error {
    /// Reports an invalid key as [`Error::InvalidKey`], no matter which side detected it.
    fn from(error: WireError) -> Self {
        match error {
            WireError::KeyEmpty => Self::InvalidKey(KeyError::Empty),
            WireError::KeyTooLong { bytes } => Self::InvalidKey(KeyError::TooLong {
                bytes: bytes as usize,
            }),
            WireError::QueueFull { scope } => Self::QueueFull { scope },
            other => Self::Refused(other),
        }
    }
}

/// The reason why a client could not connect.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The builder has no endpoints.
    #[error(
        "no endpoints configured; pass at least one host:port to endpoints(), or for from_env(), \
         list it in RATELIMIT_ENDPOINTS"
    )]
    NoEndpoints,
    /// The builder has no TLS credentials.
    #[error(
        "no certificates configured; pass the cluster's CA and a client certificate to tls(), or \
         for from_env(), set RATELIMIT_CERTS to their directory"
    )]
    NoTls,
    /// A builder option is out of range.
    #[error("invalid client option: {option} must be between {min} and {max}, but is {value}")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    InvalidOption {
        /// The name of the builder method.
        option: &'static str,
        /// The rejected value.
        value: usize,
        /// The smallest valid value.
        min: usize,
        /// The largest valid value.
        max: usize,
    },
    /// An endpoint is not of the form `host:port`.
    #[error("invalid address `{endpoint}`; expected host:port, such as limits.example:7400")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    InvalidEndpoint {
        /// The endpoint as configured.
        endpoint: String,
    },
    /// An endpoint's host name could not be resolved.
    #[error("cannot resolve `{endpoint}`")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    Resolve {
        /// The endpoint as configured.
        endpoint: String,
        /// The resolver's error.
        #[source]
        source: io::Error,
    },
    /// No UDP socket could be opened.
    #[error("cannot open a UDP socket")]
    Socket(#[source] io::Error),
    /// The TLS credentials are unusable.
    #[error(transparent)]
    Tls(#[from] CertError),
    /// The handshake timed out.
    #[error(
        "no response from {address} within {}; {}",
        HumanDuration(*after),
        timeout_advice(*address)
    )]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    Timeout {
        /// The node's address.
        address: SocketAddr,
        /// How long the client waited.
        after: Duration,
    },
    /// The nodes have stopped responding, so calls no longer wait for them.
    #[error("the nodes have stopped responding; check that they are running and reachable")]
    Unresponsive,
    /// The node did not present a node certificate of this cluster.
    #[error(
        "the node at {address} is not trusted ({reason}); check that the CA certificate belongs \
         to its cluster and that the node's certificate covers the host name"
    )]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    NodeNotTrusted {
        /// The node's address.
        address: SocketAddr,
        /// The TLS error.
        reason: String,
    },
    /// The node's certificate is expired or not yet valid according to the local clock.
    #[error("the certificate of the node at {address} is invalid ({reason}); {CERT_EXPIRED_HINT}")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    NodeExpired {
        /// The node's address.
        address: SocketAddr,
        /// The TLS error.
        reason: String,
    },
    /// The node does not accept the client's certificate.
    #[error(
        "the node at {address} refused this client's certificate ({reason}); use one with the \
         required role, issued by the cluster's CA with `ratelimitctl certs`"
    )]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    CertificateRefused {
        /// The node's address.
        address: SocketAddr,
        /// The reason that the node gave.
        reason: String,
    },
    /// The client's certificate is expired or not yet valid according to the node's clock.
    #[error(
        "the node at {address} refused this client's certificate ({reason}); {CERT_EXPIRED_HINT}"
    )]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    CertificateExpired {
        /// The node's address.
        address: SocketAddr,
        /// The reason that the node gave.
        reason: String,
    },
    /// The server at this address speaks a different protocol.
    #[error(
        "the server at {address} does not speak this client's protocol; check that the port is \
         that of a node's `listen` address, and use a client of the node's release"
    )]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    WrongProtocol {
        /// The server's address.
        address: SocketAddr,
    },
    /// The client and the node have no protocol version in common.
    #[error(
        "the node at {address} speaks protocol versions {} to {}, this client {} to {}; upgrade \
         the older side", node.0, node.1, client.0, client.1
    )]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    VersionMismatch {
        /// The node's address.
        address: SocketAddr,
        /// The oldest and newest versions that the node supports.
        node: (u16, u16),
        /// The oldest and newest versions that the client supports.
        client: (u16, u16),
    },
    /// The node refused the connection, for example because it is full or shutting down.
    #[error("the node at {address} refused the connection")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    Refused {
        /// The node's address.
        address: SocketAddr,
        /// The reason that the node gave.
        #[source]
        source: WireError,
    },
    /// An address from the cluster's routes leads to another node than the one that advertises it.
    #[error(
        "a different node now responds at {address}; if this lasts, check DNS and the addresses \
         that the nodes advertise"
    )]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    WrongNode {
        /// The address at which the other node has responded.
        address: SocketAddr,
    },
    /// The handshake response could not be decoded.
    #[error(
        "invalid handshake response from {address}; check that it runs a compatible version of \
         ratelimitd"
    )]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    InvalidResponse {
        /// The node's address.
        address: SocketAddr,
    },
    /// The connection failed during the handshake for another reason.
    #[error("the connection to {address} failed during the handshake")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    Transport {
        /// The node's address.
        address: SocketAddr,
        /// The QUIC error.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

impl ConnectError {
    /// Returns whether the client and the server reject each other's certificate or protocol. That
    /// does not end by itself, so failing open would switch the limits off for good.
    pub const fn is_misconfiguration(&self) -> bool {
        matches!(
            self,
            Self::Tls(_)
                | Self::NodeNotTrusted { .. }
                | Self::NodeExpired { .. }
                | Self::CertificateRefused { .. }
                | Self::CertificateExpired { .. }
                | Self::WrongProtocol { .. }
                | Self::VersionMismatch { .. }
        )
    }
}

/// Nothing responds to QUIC at a node's HTTP port, so that mistake looks like a firewall.
fn timeout_advice(mut address: SocketAddr) -> String {
    if address.port() == DEFAULT_HTTP_PORT {
        address.set_port(DEFAULT_QUIC_PORT);
        format!("that is the default port for HTTP, but this connection uses QUIC; try {address}")
    } else {
        format!(
            "check that ratelimitd is running, that this is its QUIC port ({DEFAULT_QUIC_PORT} by \
             default) and not its HTTP port, and that the firewall allows UDP"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decision::Denied;
    use crate::protocol::error::Outage;

    #[test]
    fn long_durations_are_readable() {
        let ms = 321_344_090;
        let duration = Duration::from_millis(ms);
        let denied = Denied {
            retry_after: duration,
            degraded: false,
            cause: None,
            permanent_block: false,
        };
        let errors = [
            Error::Timeout {
                after: duration,
                may_have_counted: false,
            },
            Error::RateLimitExceeded {
                retry_after: duration,
                decisions: Vec::new(),
            },
            Error::MaxHoldReached { max_hold: duration },
            Error::Refused(WireError::CountsUnavailable {
                cause: Outage::Quarantine,
                retry_ms: ms,
            }),
        ];
        let messages = errors.iter().map(ToString::to_string);
        for message in messages.chain([denied.to_string()]) {
            assert!(message.contains(" 3 d 17 h"), "{message}");
        }
    }

    #[test]
    fn a_timeout_at_the_http_port_suggests_the_quic_port() {
        let message = |address: &str| {
            let address = address.parse().unwrap();
            let after = Duration::from_secs(3);
            ConnectError::Timeout { address, after }.to_string()
        };
        assert_eq!(
            message("[::1]:7480"),
            "no response from [::1]:7480 within 3 s; that is the default port for HTTP, but this \
             connection uses QUIC; try [::1]:7400"
        );

        let other = message("10.0.0.1:8080");
        assert!(other.contains("QUIC port (7400 by default)"), "{other}");
        assert!(other.contains("firewall"), "{other}");
    }
}
