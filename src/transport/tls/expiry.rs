//! When the certificates end that a node lives on.

use std::path::PathBuf;

use x509_parser::prelude::{ASN1Time, FromDer as _, X509Certificate};

/// How long before its end a certificate is warned of.
const WARNED_S: u64 = 30 * 86_400;

/// Which certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CertKind {
    /// The node's own.
    Node,
    /// That of the cluster's authority.
    Authority,
    /// That of HTTPS.
    Https,
}

/// A certificate and its end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CertExpiry {
    pub(crate) kind: CertKind,
    pub(crate) file: PathBuf,
    pub(crate) not_after: ASN1Time,
}

impl CertKind {
    /// The word used in metrics.
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Authority => "authority",
            Self::Https => "https",
        }
    }

    /// How to get a new one.
    pub(crate) const fn renewal_hint(self) -> &'static str {
        match self {
            Self::Node => {
                "where ca.key is, run `ratelimitctl certs node NAME --host HOST --ca CA --dir DIR --force` with the same name and hosts as before, copy node.pem and node.key here, and send SIGHUP"
            }
            Self::Authority => {
                "make a new authority with `ratelimitctl certs init --dir DIR`, and have all nodes and clients trust both"
            }
            Self::Https => {
                "get a new one where this one is from (`ratelimitctl certs node`, if it is of an authority made so), put it here, and send SIGHUP"
            }
        }
    }
}

impl CertExpiry {
    /// Its end, in seconds since 1970.
    pub(crate) fn unix_seconds(&self) -> u64 {
        u64::try_from(self.not_after.timestamp()).unwrap_or(0)
    }

    /// Whether it has ended at `now_s`, in seconds since 1970, or will within 30 days.
    pub(crate) fn is_near(&self, now_s: u64) -> bool {
        self.unix_seconds().saturating_sub(now_s) <= WARNED_S
    }
}

/// When a certificate ends, if it can be read.
pub(super) fn not_after_of(der: &[u8]) -> Option<ASN1Time> {
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    Some(certificate.validity().not_after)
}
