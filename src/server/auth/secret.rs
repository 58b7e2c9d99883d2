//! Constant-time verification of bearer tokens.

use std::fmt;

use ring::digest::{Digest, SHA256, digest};
use ring::hmac;
use subtle::ConstantTimeEq as _;

/// The hash of a secret. Comparing hashes in constant time reveals neither the secret's length nor
/// a matching prefix.
#[derive(Clone, Copy)]
pub(crate) struct SecretHash(Digest);

impl SecretHash {
    pub(crate) fn of(secret: &[u8]) -> Self {
        Self(digest(&SHA256, secret))
    }

    /// Returns a value for `text` that is the same on every node, and that nobody can compute
    /// without the secret.
    pub(crate) fn sign(&self, text: &str) -> String {
        let key = hmac::Key::new(hmac::HMAC_SHA256, self.0.as_ref());
        let tag = hmac::sign(&key, text.as_bytes());
        tag.as_ref().escape_ascii().to_string()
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
