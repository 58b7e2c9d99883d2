//! What the client library reports, as a word for statistics and as the end of a command.

use distributed_rate_limiter::WireError;
use distributed_rate_limiter::client::{ConnectError, Error};

use crate::outcome::{Exit, Failure};

/// One word for why a call got no decision.
pub(crate) const fn word(error: &Error) -> &'static str {
    match error {
        Error::InvalidKey(_) => "key",
        Error::Overloaded => "client_overloaded",
        Error::Timeout { .. } => "timeout",
        Error::ConnectionLost => "connection_lost",
        Error::Unreachable(_) => "unreachable",
        Error::Refused(refused) => wire_word(refused),
        Error::UnexpectedResponse => "unexpected_answer",
        Error::Closed => "closed",
        _ => "other",
    }
}

/// Whether a [`word`] says that no node could be reached.
pub(crate) fn is_unreachable(word: &str) -> bool {
    ["timeout", "connection_lost", "unreachable"].contains(&word)
}

/// Whether a [`word`] says that the call waited for its answer until its time was up.
pub(crate) fn is_late(word: &str) -> bool {
    ["timeout", "deadline_exceeded"].contains(&word)
}

const fn wire_word(error: &WireError) -> &'static str {
    match error {
        WireError::UnknownPolicy { .. } => "unknown_policy",
        WireError::KeyEmpty | WireError::KeyTooLong { .. } => "key",
        WireError::CostAboveLimit { .. } => "cost_above_limit",
        WireError::Overloaded { .. } => "overloaded",
        WireError::DeadlineExceeded => "deadline_exceeded",
        WireError::Unavailable => "unavailable",
        WireError::StorageFailed => "storage_failed",
        WireError::VersionMismatch { .. } => "version_mismatch",
        WireError::Malformed { .. } => "malformed",
        WireError::InlineLimitsDisabled => "request_limits_off",
        WireError::InvalidInlineLimit { .. } => "bad_request_limit",
        WireError::TooManyPolicies { .. } => "too_many_policies",
        WireError::TooManyReservations { .. } => "too_many_reservations",
        WireError::UnknownReservation => "unknown_reservation",
        WireError::BatchTooLarge { .. } => "batch_too_large",
        WireError::RoleRefused { .. } => "role_refused",
        WireError::NotOwner { .. } => "not_owner",
        WireError::ResponseLost => "answer_lost",
        WireError::CommandRefused { .. } => "command_refused",
        _ => "refused",
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let exit = match &error {
            Error::InvalidKey(_) => Exit::Usage,
            Error::Refused(_) => Exit::Refused,
            Error::Timeout { .. } | Error::ConnectionLost | Error::Unreachable(_) => {
                Exit::Unreachable
            }
            _ => Exit::Internal,
        };
        Self::new(exit, error)
    }
}

impl From<ConnectError> for Failure {
    fn from(error: ConnectError) -> Self {
        let exit = match &error {
            ConnectError::NoSeeds
            | ConnectError::NoTls
            | ConnectError::InvalidSeed { .. }
            | ConnectError::Tls { .. } => Exit::Usage,
            ConnectError::CertificateRefused { .. }
            | ConnectError::CertificateExpired { .. }
            | ConnectError::VersionMismatch { .. }
            | ConnectError::Refused { .. } => Exit::Refused,
            ConnectError::Socket(_) => Exit::Internal,
            _ => Exit::Unreachable,
        };
        Self::new(exit, error)
    }
}
