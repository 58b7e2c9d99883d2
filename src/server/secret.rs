//! Constant-time verification of the RESP password and the HTTP bearer token.

use std::fmt;
use std::sync::Arc;

use parking_lot::RwLock;
use ring::digest::{Digest, SHA256, digest};
use subtle::ConstantTimeEq as _;

/// A replaceable secret. Clones share the same value.
///
/// Only its hash is stored and compared, so timing reveals neither the secret's length nor a
/// matching prefix.
#[derive(Clone)]
pub(super) struct Secret(Arc<RwLock<Digest>>);

impl Secret {
    pub(super) fn new(secret: &[u8]) -> Self {
        Self(Arc::new(RwLock::new(digest(&SHA256, secret))))
    }

    pub(super) fn replace(&self, secret: &[u8]) {
        *self.0.write() = digest(&SHA256, secret);
    }

    pub(super) fn matches(&self, candidate: &[u8]) -> bool {
        let candidate = digest(&SHA256, candidate);
        let secret = *self.0.read();
        secret.as_ref().ct_eq(candidate.as_ref()).into()
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}
