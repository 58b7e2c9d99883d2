//! Reservation tokens: a [`ReservationHandle`] in a form that an HTTP caller can neither read nor
//! alter. QUIC clients know the key secret, so `ratelimitctl` seals and opens tokens itself.
//!
//! A token is `base64url(nonce || ciphertext || tag)` under ChaCha20-Poly1305 (RFC 8439). The nonce
//! is an HMAC of the plaintext, as in SIV (RFC 5297), so the same reservation always has the same
//! token. Both keys are derived from the cluster's key secret and id, so every node accepts it.
//! A cluster that was restored from a backup has the same secret but a new id, and so does not.
//!
//! Tokens need no replay protection: each part of a reservation can be closed only once.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::{hkdf, hmac};

use super::handle::ReservationHandle;
use crate::protocol::frame;

/// Another format of tokens needs another salt, and tokens under this one must still open.
const SALT: &[u8] = b"drl reservation token 1";

/// Seals and opens the reservation tokens of one cluster.
#[derive(Debug)]
pub struct TokenKey {
    cipher: LessSafeKey,
    nonces: hmac::Key,
}

impl TokenKey {
    pub fn new(cluster: u128, key_secret: &[u8; 16]) -> Self {
        let material = [*key_secret, cluster.to_le_bytes()].concat();
        let master = hkdf::Salt::new(hkdf::HKDF_SHA256, SALT).extract(&material);
        let cipher = master.expand(&[b"cipher"], &CHACHA20_POLY1305);
        let nonces = master.expand(&[b"nonces"], hmac::HMAC_SHA256);
        Self {
            cipher: LessSafeKey::new(UnboundKey::from(cipher.expect("the key is short"))),
            nonces: nonces.expect("the key is short").into(),
        }
    }

    pub fn seal(&self, reservation: &ReservationHandle) -> String {
        let mut text = postcard::to_vec(reservation).expect("a vector grows as needed");
        let digest = hmac::sign(&self.nonces, &text);
        let nonce: [u8; NONCE_LEN] = *digest.as_ref().first_chunk().expect("a digest is longer");
        self.cipher
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut text)
            .expect("a handle is far shorter than the cipher's maximum");
        URL_SAFE_NO_PAD.encode([&nonce[..], &text].concat())
    }

    /// Returns `None` unless `token` is exactly one that this cluster has sealed.
    pub fn open(&self, token: &str) -> Option<ReservationHandle> {
        let mut bytes = URL_SAFE_NO_PAD.decode(token).ok()?;
        let (nonce, text) = bytes.split_first_chunk_mut()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let text = self.cipher.open_in_place(nonce, Aad::empty(), text).ok()?;
        frame::decode(text).ok()
    }
}

#[cfg(test)]
mod tests {
    use ratelimit_golden::assert_golden;

    use super::*;
    use crate::api::target::OwnedTarget;
    use crate::protocol::client::{Namespace, PolicyKey, PolicyRef};

    const KEY: &str = "somebody@example.com";

    fn handle(id: u64) -> ReservationHandle {
        let policy = PolicyRef::Inline {
            namespace: Namespace::Http,
            name: "signup",
            limits: vec![crate::policy::RawLimit::window(5, 60_000)],
        };
        let parts = vec![
            (OwnedTarget::new(&PolicyKey::named("api", KEY)), Some(id)),
            (OwnedTarget::new(&PolicyKey { policy, key: "b" }), None),
        ];
        ReservationHandle::new(parts, vec![0, 1, 0], None)
    }

    #[test]
    fn a_token_is_deterministic_opaque_and_valid_only_in_its_cluster() {
        let [node, peer, stranger] = [1, 1, 2].map(|byte| TokenKey::new(1, &[byte; 16]));
        let token = node.seal(&handle(7));
        assert_eq!(peer.seal(&handle(7)), token);
        assert_ne!(node.seal(&handle(8))[..16], token[..16], "a new nonce");
        assert_eq!(peer.open(&token), Some(handle(7)));
        assert_eq!(stranger.open(&token), None);
        let restored = TokenKey::new(2, &[1; 16]);
        assert_eq!(restored.open(&token), None);

        let is_url_safe = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        assert!(token.chars().all(is_url_safe), "{token}");
        let bytes = URL_SAFE_NO_PAD.decode(&token).unwrap();
        assert!(!String::from_utf8_lossy(&bytes).contains(KEY));
    }

    #[test]
    fn an_altered_truncated_or_extended_token_is_rejected() {
        let key = TokenKey::new(1, &[1; 16]);
        let token = key.seal(&handle(7));
        for position in 0..token.len() {
            assert_eq!(key.open(&token[..position]), None);
            for replacement in ["A", "B", "é"] {
                let mut altered = token.clone();
                altered.replace_range(position..=position, replacement);
                assert_eq!(key.open(&altered).is_some(), altered == token);
            }
        }
        for suffix in ["A", "AAAA", "=", " "] {
            assert_eq!(key.open(&format!("{token}{suffix}")), None);
        }
    }

    /// A reservation may be settled on a node of another release.
    #[test]
    fn tokens_are_stable() {
        let token = TokenKey::new(1, &[2; 16]).seal(&handle(7));
        assert_golden("derived", "reservation token", token.as_bytes());
    }
}
