//! The choice of the cryptography library.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;

/// The crypto provider for all TLS configurations.
pub(super) fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}
