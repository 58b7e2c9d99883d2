//! Reports the node's certificates and tokens in its status.

use ratelimit_cluster::admin::CredentialSource;
use ratelimit_core::protocol::admin::CredentialStatus;
use ratelimit_core::runtime::simulation;
use ratelimit_engine::clock;

use super::certificates::Certificates;
use super::tokens::Tokens;

#[derive(Debug)]
pub(super) struct NodeCredentials {
    pub(super) certificates: Certificates,
    pub(super) tokens: Tokens,
}

impl CredentialSource for NodeCredentials {
    fn status(&self) -> CredentialStatus {
        // Certificates carry the real date, on which the simulator's runs must not depend.
        if simulation::is_active() {
            return CredentialStatus::default();
        }
        let now_ms = clock::wall_now_ms();
        let expiries = self.certificates.expiries();
        CredentialStatus {
            certificates: expiries
                .iter()
                .map(|expiry| expiry.status(now_ms))
                .collect(),
            tokens: self.tokens.digest(),
            revocations: Some(self.certificates.revocation_digest()),
        }
    }
}
