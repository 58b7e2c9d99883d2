//! The errors of certificates and their files.

use std::error::Error;
use std::io;
use std::path::PathBuf;

use crate::types::{MAX_NAME_BYTES, Role};

/// Advice for an expired certificate. The cause can also be the verifier's or the issuer's clock.
pub const CERT_EXPIRED_HINT: &str = "check the clocks of both machines, or renew the certificate; \
    a node loads a new one on SIGHUP, and must not be restarted until all nodes have valid ones";

/// Why a certificate cannot be generated, saved or used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CertError {
    /// A file does not exist.
    #[error(
        "{path} does not exist; create it with `ratelimitctl certs {command}`, or use another directory"
    )]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    Missing {
        /// The missing file.
        path: PathBuf,
        /// The `ratelimitctl certs` subcommand that creates it.
        command: &'static str,
    },
    /// A directory has certificates, but lacks a file of their CA. A new CA would not help, because
    /// nobody trusts it.
    #[error("{path} does not exist; {advice}")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    AuthorityElsewhere {
        /// The missing `ca.pem` or `ca.key`.
        path: PathBuf,
        /// What to do instead.
        advice: &'static str,
    },
    /// A file does not exist in the given directory, but does in its `certs` subdirectory. The
    /// caller has probably passed a node's data directory.
    #[error("{path} does not exist; use the directory {dir} instead, which has one")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    InSubdirectory {
        /// The missing file.
        path: PathBuf,
        /// The subdirectory that contains it.
        dir: PathBuf,
    },
    /// A file already exists, and replacing it was not requested.
    #[error("{path} already exists; remove it or overwrite it")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    Exists {
        /// The existing file.
        path: PathBuf,
    },
    /// A file cannot be read.
    #[error("cannot read {path}; check that it belongs to this program's user")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    Read {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A file or directory cannot be written.
    #[error("cannot write {path}; check the directory's owner and free space")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    Write {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A file's contents are invalid.
    #[error("{file} contains no valid {what} ({reason}); recreate it with `ratelimitctl certs`")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    Unusable {
        /// The file's path, or its conventional name for a certificate that exists only in memory.
        file: String,
        /// What the file should contain.
        what: &'static str,
        /// A short description of the problem.
        reason: String,
    },
    /// A certificate has expired.
    #[error("{file} has expired; issue a new one with `ratelimitctl certs`")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    Expired {
        /// The certificate's file.
        file: String,
    },
    /// A certificate's validity period has not begun.
    #[error("{file} is not valid yet; check this machine's clock")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    NotYetValid {
        /// The certificate's file.
        file: String,
    },
    /// The system clock shows a date long past, so no certificate is issued.
    #[error("a certificate issued now would expire too early; check this machine's clock")]
    ClockNotSet,
    /// A certificate was not signed by the CA in `ca.pem`.
    #[error("{file} was not signed by the ca.pem in its directory; issue it again with that CA")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    UnknownIssuer {
        /// The certificate's file.
        file: String,
    },
    /// A certificate does not match its private key.
    #[error("{file} does not match its private key; restore or reissue both")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    KeyMismatch {
        /// The certificate's file.
        file: String,
    },
    /// A certificate does not have the required role.
    #[error(
        "{file} does not have the role `{needed}`; issue one with `ratelimitctl certs {needed}`"
    )]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    WrongRole {
        /// The certificate's file.
        file: String,
        /// The required role.
        needed: Role,
    },
    /// A reloaded certificate has a different name than the one in use.
    #[error("{file} has the name `{found}`; issue one with the name `{name}`, as before")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    NameChanged {
        /// The certificate's file.
        file: String,
        /// The name in use.
        name: String,
        /// The name in the file.
        found: String,
    },
    /// On reload, `ca.pem` differs from the one in use.
    #[error("{file} has changed since start-up; restore the old one, or restart to trust it")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    AuthorityChanged {
        /// The path of `ca.pem`.
        file: String,
    },
    /// The revocation list cannot be parsed.
    #[error("{path} is not a valid revocation list ({reason}); replace it with an intact copy")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    InvalidRevocationList {
        /// The list's file.
        path: PathBuf,
        /// A short description of the problem.
        reason: String,
    },
    /// The revocation list names the certificate of the node or client that loads it.
    #[error(
        "{path} revokes the certificate that is in use here; renew that certificate everywhere it \
         is used, with the list moved aside, and then load the list again"
    )]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    OwnCertificateRevoked {
        /// The list's file.
        path: PathBuf,
    },
    /// A certificate cannot be revoked, because it is not one that the CA has issued.
    #[error(
        "{path} is not a node, client or admin certificate of this CA; use the CA that issued it"
    )]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    NotIssuedByAuthority {
        /// The certificate's file.
        path: PathBuf,
    },
    /// The name for a new certificate is invalid.
    #[error(
        "`{name}` cannot be the name in a certificate; use at most {MAX_NAME_BYTES} bytes, without \
         control characters"
    )]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    InvalidName {
        /// The rejected name.
        name: String,
    },
    /// A host name for a new certificate is invalid.
    #[error("`{name}` cannot be a host name in a certificate; use a DNS name or an IP address")]
    #[cfg_attr(not(feature = "internals"), non_exhaustive)]
    InvalidHostName {
        /// The rejected host name.
        name: String,
    },
    /// Generating a key or certificate failed.
    #[error("cannot generate a certificate")]
    Generate(#[source] Box<dyn Error + Send + Sync>),
    /// The TLS library rejected the configuration.
    #[error("cannot set up TLS")]
    Tls(#[source] Box<dyn Error + Send + Sync>),
}
