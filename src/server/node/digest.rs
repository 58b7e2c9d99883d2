//! Lets `status` compare a setting between nodes without seeing it.

use std::collections::BTreeSet;
use std::sync::Arc;

use ratelimit_core::protocol::admin::SettingDigest;
use ratelimit_core::runtime::containment::Mutex;
use ratelimit_core::types::MonoTime;
use ratelimit_engine::clock::mono_now;
use ring::digest::{Context, SHA256, digest};

/// The digest of a set of entries, and the time of its last change. Clones share both.
#[derive(Debug, Clone)]
pub(super) struct TrackedDigest(Arc<Mutex<Version>>);

#[derive(Debug)]
struct Version {
    digest: String,
    since: MonoTime,
}

impl Version {
    /// Nodes of different releases compare digests, so this and the entries must stay as they are.
    fn new(entries: &BTreeSet<Vec<u8>>) -> Self {
        let mut hash = Context::new(&SHA256);
        for entry in entries {
            hash.update(digest(&SHA256, entry).as_ref());
        }
        Self {
            digest: hex::encode(&hash.finish().as_ref()[..8]),
            since: mono_now(),
        }
    }
}

impl TrackedDigest {
    pub(super) fn new(entries: &BTreeSet<Vec<u8>>) -> Self {
        Self(Arc::new(Mutex::new(Version::new(entries))))
    }

    /// A reload that changes nothing keeps the age, so that it cannot hide a difference.
    pub(super) fn update(&self, entries: &BTreeSet<Vec<u8>>) {
        let new = Version::new(entries);
        let mut current = self.0.lock();
        if current.digest != new.digest {
            *current = new;
        }
    }

    pub(super) fn status(&self) -> SettingDigest {
        let current = self.0.lock();
        let age = mono_now().since(current.since);
        SettingDigest {
            digest: current.digest.clone(),
            age_ms: u64::try_from(age.as_millis()).unwrap_or(u64::MAX),
        }
    }
}
