//! Constant-time verification of the RESP password and of bearer tokens.

use std::fmt;
use std::sync::Arc;

use parking_lot::RwLock;
use ring::digest::{Digest, SHA256, digest};
use subtle::ConstantTimeEq as _;

/// The hash of a secret. Comparing hashes in constant time reveals neither the secret's length nor
/// a matching prefix.
#[derive(Clone, Copy)]
pub(crate) struct SecretHash(Digest);

impl SecretHash {
    pub(crate) fn of(secret: &[u8]) -> Self {
        Self(digest(&SHA256, secret))
    }
}

impl PartialEq for SecretHash {
    fn eq(&self, other: &Self) -> bool {
        self.0.as_ref().ct_eq(other.0.as_ref()).into()
    }
}

impl fmt::Debug for SecretHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretHash(..)")
    }
}

/// A replaceable secret. Clones share the same value.
#[derive(Debug, Clone)]
pub(crate) struct Secret(Arc<RwLock<SecretHash>>);

impl Secret {
    pub(crate) fn new(secret: &[u8]) -> Self {
        Self(Arc::new(RwLock::new(SecretHash::of(secret))))
    }

    pub(crate) fn replace(&self, secret: &[u8]) {
        *self.0.write() = SecretHash::of(secret);
    }

    pub(crate) fn matches(&self, candidate: &[u8]) -> bool {
        SecretHash::of(candidate) == *self.0.read()
    }
}
