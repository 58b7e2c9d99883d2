//! Exit codes, and the error type of all commands.

use std::fmt;

use ratelimit_client::{ConnectError, Error};
use ratelimit_core::protocol::error::WireError;
use ratelimit_presentation::cli::output_file::OutputError;
use ratelimit_presentation::overview::PollError;

use crate::output::{self, StdoutError};

pub(crate) const EXIT_CODES_HELP: &str = "\
Exit codes: 0 success or allowed; 1 denied, unhealthy, invalid or different;
2 usage error; 3 unreachable or unavailable; 4 rejected by the node; 5 internal error";

/// The exit code of the process. Scripts depend on the numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exit {
    Success = 0,
    /// The command worked and its result is "no": a denied check, an invalid file, a difference.
    Negative = 1,
    /// Also the code that clap uses.
    Usage = 2,
    Unreachable = 3,
    Rejected = 4,
    Internal = 5,
}

impl Exit {
    pub(crate) const fn success_if(condition: bool) -> Self {
        if condition {
            Self::Success
        } else {
            Self::Negative
        }
    }
}

/// A failed command. It displays as the error and its causes on one line.
#[derive(Debug)]
pub(crate) struct CliError {
    exit: Exit,
    error: anyhow::Error,
    hint: Option<String>,
}

impl CliError {
    pub(crate) fn new(exit: Exit, error: impl Into<anyhow::Error>) -> Self {
        Self {
            exit,
            error: error.into(),
            hint: None,
        }
    }

    pub(crate) fn message(exit: Exit, message: impl Into<String>) -> Self {
        Self::new(exit, anyhow::Error::msg(message.into()))
    }

    pub(crate) fn usage(error: impl Into<anyhow::Error>) -> Self {
        Self::new(Exit::Usage, error)
    }

    pub(crate) fn internal(error: impl Into<anyhow::Error>) -> Self {
        Self::new(Exit::Internal, error)
    }

    /// Adds a line that says what to do about the error.
    #[must_use]
    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Whether no node could be reached, so that trying again may help.
    pub(crate) fn is_unreachable(&self) -> bool {
        self.exit == Exit::Unreachable
    }

    /// Whether the node and this program did not accept each other's certificates.
    pub(crate) fn is_certificate_mismatch(&self) -> bool {
        matches!(
            self.error.downcast_ref(),
            Some(ConnectError::NodeNotTrusted { .. } | ConnectError::CertificateRefused { .. })
        )
    }

    /// Prints the error to stderr and returns the exit code.
    pub(crate) fn report(&self) -> Exit {
        // A closed pipe is the normal way to end `--watch | head`.
        let stdout_error = self.error.downcast_ref::<StdoutError>();
        if stdout_error.is_some_and(StdoutError::is_broken_pipe) {
            return Exit::Success;
        }
        output::eprint_line(&format!("error: {self}"));
        if let Some(hint) = &self.hint {
            output::eprint_line(&format!("hint: {hint}"));
        }
        self.exit
    }
}

impl fmt::Display for CliError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:#}", self.error)
    }
}

impl From<OutputError> for CliError {
    fn from(error: OutputError) -> Self {
        Self::usage(error)
    }
}

impl From<StdoutError> for CliError {
    fn from(error: StdoutError) -> Self {
        Self::internal(error)
    }
}

impl From<Error> for CliError {
    fn from(error: Error) -> Self {
        // The failure that caused the rollback decides the exit code.
        if let Error::RollbackIncomplete { source, .. } = &error {
            return Self::from(Error::clone(source)).hint(error.to_string());
        }
        let exit = match &error {
            Error::InvalidKey(_) => Exit::Usage,
            Error::Refused(WireError::Internal | WireError::Unknown) => Exit::Internal,
            _ if error.is_counting_failure() => Exit::Unreachable,
            Error::Refused(WireError::CatalogUnavailable { .. }) => Exit::Unreachable,
            Error::Refused(_) | Error::QueueFull { .. } => Exit::Rejected,
            Error::Timeout { .. } | Error::ConnectionLost | Error::Unreachable(_) => {
                Exit::Unreachable
            }
            _ => Exit::Internal,
        };
        Self::new(exit, error)
    }
}

impl From<PollError> for CliError {
    fn from(error: PollError) -> Self {
        match error {
            PollError::Connect(error) => error.into(),
            PollError::Request(error) => error.into(),
            PollError::Silent | PollError::DifferentNode(_) | PollError::Damaged { .. } => {
                Self::new(Exit::Unreachable, error)
            }
        }
    }
}

impl From<ConnectError> for CliError {
    fn from(error: ConnectError) -> Self {
        let exit = match &error {
            ConnectError::NoEndpoints
            | ConnectError::NoTls
            | ConnectError::InvalidEndpoint { .. }
            | ConnectError::InvalidOption { .. }
            | ConnectError::Tls { .. } => Exit::Usage,
            // The node is full or is closing its port, so a later attempt may succeed.
            ConnectError::Refused {
                source: WireError::Overloaded { .. },
                ..
            } => Exit::Unreachable,
            ConnectError::CertificateRefused { .. }
            | ConnectError::CertificateExpired { .. }
            | ConnectError::VersionMismatch { .. }
            | ConnectError::Refused { .. } => Exit::Rejected,
            ConnectError::Socket(_) => Exit::Internal,
            _ => Exit::Unreachable,
        };
        Self::new(exit, error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_accepts_no_connections_is_unreachable() {
        let refused = ConnectError::Refused {
            address: ([127, 0, 0, 1], 7400).into(),
            source: WireError::Overloaded { retry_ms: 1000 },
        };
        assert!(CliError::from(refused).is_unreachable());
    }
}
