//! What can be wrong with certificates and sockets, and what to do about it.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use quinn::ConnectionError;

use super::Role;
use super::certs::MAX_NAME_BYTES;

/// Why certificates cannot be made, stored or used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CertError {
    /// A file is not there.
    #[error("{path} does not exist; make it with `ratelimitctl certs {command}`, or name another directory", path = path.display())]
    Missing {
        /// The file.
        path: PathBuf,
        /// The command that makes it.
        command: &'static str,
    },
    /// A file is not there, but in the directory `certs` beside its place, as in a node's data directory.
    #[error("{path} does not exist; name the directory {dir} instead, which has one", path = path.display(), dir = dir.display())]
    InSubdirectory {
        /// The file.
        path: PathBuf,
        /// The directory that has one.
        dir: PathBuf,
    },
    /// A file is there already.
    #[error("{path} exists already; remove it first, or ask for it to be replaced", path = path.display())]
    Exists {
        /// The file.
        path: PathBuf,
    },
    /// A file or directory cannot be read.
    #[error("cannot read {path}; check that it belongs to this program's user", path = path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// A file or directory cannot be written.
    #[error("cannot write {path}; check the directory's owner and free space", path = path.display())]
    Write {
        /// The file.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// A file does not hold what its name says.
    #[error("{file} holds no usable {what} ({reason}); make it again with `ratelimitctl certs`")]
    Unusable {
        /// The file, or the certificate's place if it never was in one.
        file: String,
        /// What should be in it.
        what: &'static str,
        /// What is wrong, in a few words.
        reason: String,
    },
    /// A certificate's time is over.
    #[error("{file} has expired; make a new one with `ratelimitctl certs`")]
    Expired {
        /// The file.
        file: String,
    },
    /// A certificate's time has not come.
    #[error("{file} is not valid yet; check this machine's clock")]
    NotYetValid {
        /// The file.
        file: String,
    },
    /// No certificate can be made, since this machine's clock shows a time long past.
    #[error("a certificate made now would end too early; check this machine's clock")]
    ClockNotSet,
    /// A certificate was signed by another authority than `ca.pem`.
    #[error(
        "{file} was not signed by ca.pem beside it; issue it again with this ca.pem and ca.key"
    )]
    UnknownIssuer {
        /// The file.
        file: String,
    },
    /// A certificate and its key do not belong together.
    #[error("{file} does not belong to the private key beside it; restore or reissue both")]
    KeyMismatch {
        /// The certificate's file.
        file: String,
    },
    /// A certificate names another role than is needed.
    #[error(
        "{file} does not have the role `{needed}`; make one with `ratelimitctl certs {needed}`"
    )]
    WrongRole {
        /// The file.
        file: String,
        /// The role that is needed.
        needed: Role,
    },
    /// A certificate that was read again has another name than the one before it.
    #[error("{file} has the name `{found}`; make one with the name `{name}`, as before")]
    NameChanged {
        /// The file.
        file: String,
        /// The name as it was.
        name: String,
        /// The name in the file.
        found: String,
    },
    /// The authority's certificate was changed after it was read.
    #[error(
        "{file} is another one than at the start; put the old one back, or restart to trust it"
    )]
    AuthorityChanged {
        /// The file.
        file: String,
    },
    /// A certificate cannot have such a name.
    #[error(
        "`{name}` cannot be the name in a certificate; use at most {MAX_NAME_BYTES} bytes, without \
         control characters"
    )]
    InvalidName {
        /// The name as given.
        name: String,
    },
    /// A host name cannot stand in a certificate.
    #[error("`{name}` cannot be a host name in a certificate; use a DNS name or an IP address")]
    InvalidHostName {
        /// The name as given.
        name: String,
    },
    /// A certificate could not be made.
    #[error("cannot make a certificate")]
    Generate(#[from] rcgen::Error),
    /// The TLS library refused a configuration.
    #[error("cannot set up TLS")]
    Tls(#[from] rustls::Error),
}

/// Why an endpoint cannot be opened.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TransportError {
    /// Another process has the address.
    #[error(
        "cannot listen on {address}: another process uses it; stop it or choose another address"
    )]
    AddressInUse {
        /// The address.
        address: SocketAddr,
    },
    /// The system refused the socket.
    #[error("cannot open a UDP socket on {address}")]
    Socket {
        /// The address.
        address: SocketAddr,
        /// Why.
        source: io::Error,
    },
    /// A certificate or key cannot be used.
    #[error(transparent)]
    Cert(#[from] CertError),
}

/// The TLS alert `certificate_expired`, which also says that a certificate is not valid yet.
pub(crate) const ALERT_CERT_EXPIRED: u64 = 45;

/// What to do about that: it may as well be the clock of who refuses the certificate, or of who made it.
pub(crate) const CERT_EXPIRED_HINT: &str =
    "check the clocks of both machines, or renew the certificate";

/// The TLS alert with which this side or the other has ended a handshake.
pub(crate) fn tls_alert(error: &ConnectionError) -> Option<u64> {
    /// QUIC's range for them.
    const ALERTS: std::ops::Range<u64> = 0x100..0x200;
    let code = match error {
        ConnectionError::TransportError(error) => error.code,
        ConnectionError::ConnectionClosed(close) => close.error_code,
        ConnectionError::VersionMismatch
        | ConnectionError::ApplicationClosed(_)
        | ConnectionError::Reset
        | ConnectionError::TimedOut
        | ConnectionError::LocallyClosed
        | ConnectionError::CidsExhausted => return None,
    };
    let code = u64::from(code);
    ALERTS.contains(&code).then(|| code - ALERTS.start)
}

/// What an error says, and what each of its causes does.
pub(crate) fn error_chain(error: &dyn Error) -> String {
    let mut told = error.to_string();
    let mut cause = error.source();
    while let Some(next) = cause {
        told.push_str(": ");
        told.push_str(&next.to_string());
        cause = next.source();
    }
    told
}
