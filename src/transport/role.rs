//! The subject of a certificate: its role (the organizational unit) and its name (the common name).

use std::fmt;

use x509_parser::prelude::{FromDer, X509Certificate};

/// The maximum length of the name in a certificate. This is X.509's limit (RFC 5280,
/// `ub-common-name`), and also what nodes store of each other's names.
pub(super) const MAX_NAME_BYTES: usize = 64;

/// What the holder of a certificate may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Role {
    /// Be a member of the cluster, and do everything that an admin may.
    Node,
    /// Check, refund, reserve, settle and reset.
    Client,
    /// Use the admin API, as `ratelimitctl` does, and do everything that a client may.
    Admin,
}

impl Role {
    /// All roles.
    pub const ALL: [Self; 3] = [Self::Node, Self::Client, Self::Admin];

    /// The role's name in certificates, file names and commands.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Client => "client",
            Self::Admin => "admin",
        }
    }

    /// The role in a certificate, or `None` unless it has exactly one.
    pub(crate) fn of_certificate(der: &[u8]) -> Option<Self> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let mut units = certificate.subject().iter_organizational_unit();
        let unit = units.next()?.as_str().ok()?;
        if units.next().is_some() {
            return None;
        }
        Self::ALL.into_iter().find(|role| role.as_str() == unit)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The common name in a certificate, or `None` unless it has exactly one.
pub(super) fn common_name(der: &[u8]) -> Option<String> {
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    let mut names = certificate.subject().iter_common_name();
    let name = names.next()?.as_str().ok()?.to_owned();
    names.next().is_none().then_some(name)
}

pub(super) fn is_valid_name(name: &str) -> bool {
    name.len() <= MAX_NAME_BYTES && !name.chars().any(char::is_control)
}
