//! The choice of the cryptography library, which the crate's features make.
//!
//! If both are enabled, ring is used, as in quinn.

#![allow(
    deprecated,
    reason = "rustls deprecates ring since 0.23.48, because it has no post-quantum algorithms"
)]

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
#[cfg(all(feature = "rustls-aws-lc-rs", not(feature = "rustls-ring")))]
use rustls::crypto::aws_lc_rs::default_provider;
#[cfg(feature = "rustls-ring")]
use rustls::crypto::ring::default_provider;

#[cfg(not(any(feature = "rustls-aws-lc-rs", feature = "rustls-ring")))]
compile_error!(
    "ratelimit-client needs a provider of cryptography; enable its feature `rustls-aws-lc-rs`, or \
     `rustls-ring` if your application already uses rustls with ring"
);

/// The crypto provider for all TLS configurations.
pub(super) fn provider() -> Arc<CryptoProvider> {
    Arc::new(default_provider())
}
