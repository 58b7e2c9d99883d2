//! TLS without real randomness.
//!
//! aws-lc does not draw from the C library's `getrandom`, so the seed does not reach it. Yet the bytes of
//! a handshake matter: they decide whether a stray packet is dropped or answered.

use std::sync::LazyLock;

use parking_lot::Mutex;
use quinn::rustls::crypto::{
    ActiveKeyExchange, CompletedKeyExchange, GetRandomFailed, SecureRandom, SharedSecret,
    SupportedKxGroup, aws_lc_rs,
};
use quinn::rustls::{Error, NamedGroup};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

/// The shares have their real sizes, so that a handshake takes as many packets as a real one.
static CLIENT_SHARE: [u8; 1216] = [0; _];
static SERVER_SHARE: [u8; 1120] = [0; _];
static X25519_SHARE: [u8; 32] = [0; _];

const SECRET: &[u8] = &[0; 32];

/// Makes all TLS connections of this process repeatable, and so insecure. Call it once.
pub(crate) fn install() {
    let mut provider = aws_lc_rs::default_provider();
    provider.secure_random = &SeededRandom;
    // All nodes prefer the first group, so the others are only named.
    provider.kx_groups[0] = &FixedKeyExchange;
    let installed = provider.install_default();
    installed.expect("a process runs only one simulation");
}

#[derive(Debug)]
struct SeededRandom;

impl SecureRandom for SeededRandom {
    fn fill(&self, bytes: &mut [u8]) -> Result<(), GetRandomFailed> {
        static RNG: LazyLock<Mutex<StdRng>> = LazyLock::new(|| StdRng::seed_from_u64(0).into());
        RNG.lock().fill_bytes(bytes);
        Ok(())
    }
}

/// Always agrees on the same secret. Each connection still has its own keys, because its hellos differ.
#[derive(Debug)]
struct FixedKeyExchange;

impl SupportedKxGroup for FixedKeyExchange {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        Ok(Box::new(Self))
    }

    fn start_and_complete(&self, _client_share: &[u8]) -> Result<CompletedKeyExchange, Error> {
        Ok(CompletedKeyExchange {
            group: self.name(),
            pub_key: SERVER_SHARE.to_vec(),
            secret: SECRET.into(),
        })
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::X25519MLKEM768
    }
}

impl ActiveKeyExchange for FixedKeyExchange {
    fn complete(self: Box<Self>, _server_share: &[u8]) -> Result<SharedSecret, Error> {
        Ok(SECRET.into())
    }

    fn hybrid_component(&self) -> Option<(NamedGroup, &[u8])> {
        Some((NamedGroup::X25519, &X25519_SHARE))
    }

    fn pub_key(&self) -> &[u8] {
        &CLIENT_SHARE
    }

    fn group(&self) -> NamedGroup {
        self.name()
    }
}
