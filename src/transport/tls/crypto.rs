//! The choice of the cryptography library, which the crate's features make.
//!
//! The nodes use aws-lc-rs, which has a post-quantum key exchange. An application may choose ring
//! for its client. If both are enabled, aws-lc-rs is used.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;

#[cfg(not(any(feature = "rustls-aws-lc-rs", feature = "rustls-ring")))]
compile_error!(
    "ratelimit-client needs a provider of cryptography; enable its feature `rustls-aws-lc-rs`, or \
     `rustls-ring` if your application already uses rustls with ring"
);

/// The crypto provider for all TLS configurations.
#[cfg(feature = "rustls-aws-lc-rs")]
pub(super) fn provider() -> Arc<CryptoProvider> {
    // The simulator installs one without real randomness.
    #[cfg(feature = "test-util")]
    if let Some(installed) = CryptoProvider::get_default() {
        return Arc::clone(installed);
    }
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

/// The crypto provider for all TLS configurations.
#[cfg(all(feature = "rustls-ring", not(feature = "rustls-aws-lc-rs")))]
#[allow(
    deprecated,
    clippy::allow_attributes,
    reason = "the application has chosen ring, which only newer releases of rustls deprecate"
)]
pub(super) fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}
