//! What a node reports about its certificates, its tokens and its revocation lists.

use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;

use crate::encoding::extensible::extensible;
use crate::manual::manual_page;

/// Not 30 days, which is when a certificate for 90 days is usually renewed automatically.
const WARNING_PERIOD_MS: u64 = 21 * 86_400_000;

/// The credentials that a node presents and accepts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct CredentialStatus {
    /// The certificates that the node has loaded.
    pub certificates: Vec<CertStatus>,
    /// Covers all tokens, what they permit, and whether checks need one. `None` if the node has no
    /// listener that uses tokens.
    pub tokens: Option<SettingDigest>,
    /// Covers the entries of all revocation lists.
    pub revocations: Option<SettingDigest>,
}
extensible!(CredentialStatus);

/// Stands for a setting that should be the same on all nodes, without revealing it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct SettingDigest {
    /// A hash of the setting, in hex digits.
    pub digest: String,
    /// The time since the setting last changed, or else since the node started.
    pub age_ms: u64,
}
extensible!(SettingDigest);

/// How long a certificate remains valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct CertStatus {
    /// Which certificate this is.
    pub kind: CertKind,
    /// The time until it expires, by the node's clock. It is 0 once it has expired.
    pub remaining_ms: u64,
    /// The length of its whole validity period.
    pub lifetime_ms: u64,
}
extensible!(CertStatus);

impl CertStatus {
    /// Whether the certificate has expired, or is in both its last 21 days and the last quarter of
    /// its lifetime. Tools such as cert-manager renew a short-lived one when a third is left.
    pub fn needs_renewal(self) -> bool {
        self.remaining_ms <= WARNING_PERIOD_MS.min(self.lifetime_ms / 4)
    }
}

/// What a node uses a certificate for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum CertKind {
    /// The node's own certificate.
    Node,
    /// The cluster CA's certificate. Of several, it is the one that expires first.
    Authority,
    /// The HTTPS listener's certificate.
    Https,
    /// A value that a newer release has added.
    #[serde(other)]
    Unknown,
}

impl CertKind {
    /// The steps that renew this kind of certificate, each in whole sentences. Backticks mark
    /// commands.
    pub fn renewal_steps(self) -> Vec<String> {
        let guide = manual_page("operations/certificates.md");
        match self {
            Self::Node => vec![
                "On the machine that has ca.key, run `ratelimitctl certs node NAME --host HOST \
                 --ca CA --dir DIR --force` with the same name and hosts as before."
                    .into(),
                "Copy node.pem and node.key to the node, and send it SIGHUP.".into(),
                format!(
                    "Admin and client certificates of the same age need renewing too. For those, \
                     and for Kubernetes, see {guide}."
                ),
            ],
            Self::Authority => vec![format!(
                "Replace the CA step by step, as {guide} describes. The nodes keep working, but \
                 other TLS clients may refuse an expired CA."
            )],
            Self::Https => vec![
                "Get a new certificate from its issuer.".into(),
                "Replace the files that `tls_cert` and `tls_key` name, and send the node SIGHUP."
                    .into(),
            ],
            Self::Unknown => vec!["Use a newer `ratelimitctl`.".into()],
        }
    }
}
