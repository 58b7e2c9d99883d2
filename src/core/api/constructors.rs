//! Creates the errors that the client and the transport report.
//!
//! Their variants are `non_exhaustive`, so that they can gain fields, and only this crate can write
//! such a variant out. The feature `internals` is no help, because Cargo would pass it on from the
//! client to applications.

/// Defines a function for each variant, which takes the variant's fields in order.
macro_rules! constructors {
    ($($name:ident => $error:ident::$variant:ident { $($field:ident: $type:ty),+ })+) => {$(
        #[doc = concat!("Creates [`", stringify!($error), "::", stringify!($variant), "`].")]
        pub fn $name($($field: $type),+) -> $error {
            $error::$variant { $($field),+ }
        }
    )+};
}

/// The constructors of [`Error`](super::Error) and of the `WireError` within it.
pub mod new_error {
    use std::time::Duration;

    use crate::api::Error;
    use crate::protocol::error::WireError;

    constructors! {
        timeout => Error::Timeout { after: Duration, may_have_counted: bool }
        malformed => WireError::Malformed { reason: String }
        overloaded => WireError::Overloaded { retry_ms: u32 }
    }
}

/// The constructors of [`CertError`](super::CertError).
pub mod new_cert_error {
    use std::io;
    use std::path::PathBuf;

    use crate::api::CertError;
    use crate::types::Role;

    constructors! {
        missing => CertError::Missing { path: PathBuf, command: &'static str }
        authority_elsewhere => CertError::AuthorityElsewhere {
            path: PathBuf, advice: &'static str
        }
        in_subdirectory => CertError::InSubdirectory { path: PathBuf, dir: PathBuf }
        exists => CertError::Exists { path: PathBuf }
        read => CertError::Read { path: PathBuf, source: io::Error }
        write => CertError::Write { path: PathBuf, source: io::Error }
        unusable => CertError::Unusable { file: String, what: &'static str, reason: String }
        expired => CertError::Expired { file: String }
        not_yet_valid => CertError::NotYetValid { file: String }
        unknown_issuer => CertError::UnknownIssuer { file: String }
        key_mismatch => CertError::KeyMismatch { file: String }
        wrong_role => CertError::WrongRole { file: String, needed: Role }
        name_changed => CertError::NameChanged { file: String, name: String, found: String }
        authority_changed => CertError::AuthorityChanged { file: String }
        invalid_revocation_list => CertError::InvalidRevocationList {
            path: PathBuf, reason: String
        }
        own_certificate_revoked => CertError::OwnCertificateRevoked { path: PathBuf }
        not_issued_by_authority => CertError::NotIssuedByAuthority { path: PathBuf }
        invalid_name => CertError::InvalidName { name: String }
        invalid_host_name => CertError::InvalidHostName { name: String }
    }
}

/// The constructors of [`ConnectError`](super::ConnectError).
pub mod new_connect_error {
    use std::io;
    use std::net::SocketAddr;
    use std::time::Duration;

    use crate::api::ConnectError;
    use crate::protocol::error::WireError;

    constructors! {
        invalid_option => ConnectError::InvalidOption {
            option: &'static str, value: usize, min: usize, max: usize
        }
        invalid_endpoint => ConnectError::InvalidEndpoint { endpoint: String }
        resolve => ConnectError::Resolve { endpoint: String, source: io::Error }
        timeout => ConnectError::Timeout { address: SocketAddr, after: Duration }
        node_not_trusted => ConnectError::NodeNotTrusted { address: SocketAddr, reason: String }
        node_expired => ConnectError::NodeExpired { address: SocketAddr, reason: String }
        certificate_refused => ConnectError::CertificateRefused {
            address: SocketAddr, reason: String
        }
        certificate_expired => ConnectError::CertificateExpired {
            address: SocketAddr, reason: String
        }
        wrong_protocol => ConnectError::WrongProtocol { address: SocketAddr }
        version_mismatch => ConnectError::VersionMismatch {
            address: SocketAddr, node: (u16, u16), client: (u16, u16)
        }
        refused => ConnectError::Refused { address: SocketAddr, source: WireError }
        wrong_node => ConnectError::WrongNode { address: SocketAddr }
        invalid_response => ConnectError::InvalidResponse { address: SocketAddr }
        transport => ConnectError::Transport {
            address: SocketAddr, source: Box<dyn std::error::Error + Send + Sync>
        }
    }
}
