//! The cluster versions of one node.
//!
//! | version | meaning | comes from |
//! |---|---|---|
//! | supported | the newest that the node can read | its release |
//! | promised | what a release must support to open the data directory | the data directory |
//! | active | the cluster version, in which the node sends and stores data | the catalog |
//!
//! **Invariant**: active ≤ promised ≤ supported. The cluster activates a version only after every
//! node has promised it, so a node may store whatever it receives.

use std::sync::Arc;

use parking_lot::Mutex;
use ratelimit_core::types::{ClusterVersion, VersionRange};

use crate::error::EngineError;
use crate::options::{EngineOptions, NodeRole};
use crate::storage::fail_stop::{FailStop, StorageFailed};
use crate::storage::open::ensure_supported;
use crate::storage::store::Store;
use crate::table::NodeVersions;

/// Metadata key of the active version (a little-endian `u16`), which recovery needs before the
/// catalog is loaded. It is absent at the oldest version.
const ACTIVE_VERSION_KEY: &str = "active_version";

/// Why a node cannot promise a version.
#[derive(Debug, thiserror::Error)]
pub enum PromiseError {
    #[error("this release does not support cluster version {0}; upgrade it")]
    Unsupported(ClusterVersion),
    #[error(transparent)]
    Storage(#[from] StorageFailed),
}

impl From<PromiseError> for EngineError {
    fn from(error: PromiseError) -> Self {
        Self::DataDirectory(Box::new(error))
    }
}

/// Says which encodings a node may use. No version ever goes down.
#[derive(Debug)]
pub struct VersionGate {
    versions: Arc<NodeVersions>,
    /// Locked while a version is being stored.
    write_lock: Mutex<()>,
    store: Arc<dyn Store>,
    fail_stop: Arc<FailStop>,
}

impl VersionGate {
    /// Reads the store's promise, and the version that was last active.
    pub(crate) fn load(
        store: &Arc<dyn Store>,
        fail_stop: &Arc<FailStop>,
        options: &EngineOptions,
    ) -> Result<Arc<Self>, EngineError> {
        let stored = store.promised_version()?;
        let promised = stored.unwrap_or_else(|| options.initial_version());
        let path = options.data_dir.clone().unwrap_or_default();
        ensure_supported(&path, promised, options.supported_version)?;
        if stored.is_none() {
            store.put_promised_version(promised)?;
        }

        let active = match options.role {
            NodeRole::Standalone => promised,
            NodeRole::Bootstrap | NodeRole::Join { .. } => {
                let stored = store.meta(ACTIVE_VERSION_KEY)?;
                let bytes = stored.and_then(|value| value.first_chunk().copied());
                bytes.map_or(ClusterVersion::OLDEST, |bytes| {
                    ClusterVersion(u16::from_le_bytes(bytes))
                })
            }
        };
        Ok(Arc::new(Self {
            versions: Arc::new(NodeVersions::new(
                options.supported_version,
                promised,
                active,
            )),
            write_lock: Mutex::default(),
            store: Arc::clone(store),
            fail_stop: Arc::clone(fail_stop),
        }))
    }

    /// A gate without a disk, at which `version` is active.
    #[cfg(any(test, feature = "test-util"))]
    pub fn in_memory(version: ClusterVersion) -> Arc<Self> {
        let supported = version.max(ClusterVersion::NEWEST);
        Arc::new(Self {
            versions: Arc::new(NodeVersions::new(supported, version, version)),
            write_lock: Mutex::default(),
            store: Arc::new(crate::storage::memory::MemoryStore::volatile()),
            fail_stop: Arc::new(FailStop::new()),
        })
    }

    /// The part that the table reads.
    pub(crate) const fn node_versions(&self) -> &Arc<NodeVersions> {
        &self.versions
    }

    pub fn supported(&self) -> ClusterVersion {
        self.versions.supported()
    }

    pub fn promised(&self) -> ClusterVersion {
        self.versions.promised()
    }

    /// Whether a slot may store a power loss. It must once another node may be using margins.
    pub(crate) fn records_power_losses(&self) -> bool {
        self.active() >= ClusterVersion::V2 || self.promised() >= ClusterVersion::V3
    }

    #[inline]
    pub fn active(&self) -> ClusterVersion {
        self.versions.active()
    }

    pub fn range(&self) -> VersionRange {
        VersionRange {
            promised: self.promised(),
            supported: self.supported(),
        }
    }

    /// Durably rules out every release that does not support `version`. Blocks on the disk if the
    /// promise is new, which happens once per upgrade.
    pub fn promise(&self, version: ClusterVersion) -> Result<(), PromiseError> {
        if version > self.supported() {
            return Err(PromiseError::Unsupported(version));
        }
        let _guard = self.write_lock.lock();
        if version <= self.promised() {
            return Ok(());
        }

        self.fail_stop.check()?;
        let stored = self.store.put_promised_version(version);
        stored.map_err(|error| self.fail_stop.trip(error))?;
        self.versions.set_promised(version);
        tracing::info!(
            cluster_version = version.0,
            "the data directory now requires a release that supports this cluster version"
        );
        Ok(())
    }

    /// Promises `version`, and starts to use it. All other nodes must have promised it.
    pub fn activate(&self, version: ClusterVersion) -> Result<(), PromiseError> {
        self.promise(version)?;
        let _guard = self.write_lock.lock();
        if version > self.active() {
            let stored = self
                .store
                .put_meta(ACTIVE_VERSION_KEY, &version.0.to_le_bytes());
            stored.map_err(|error| self.fail_stop.trip(error))?;
            self.versions.set_active(version);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use ratelimit_core::policy::Durability;

    use super::*;
    use crate::test_util::policies;
    use crate::{Limiter, LimiterOptions};

    #[tokio::test]
    async fn an_embedded_limiter_can_be_rolled_back_until_it_is_finalized() {
        const OLD: ClusterVersion = ClusterVersion::NEWEST;
        const NEW: ClusterVersion = ClusterVersion::INVENTED;
        let dir = tempfile::tempdir().unwrap();
        let options = LimiterOptions::at(dir.path(), policies(Durability::Process));
        let open = |release| Limiter::open_supporting(options.clone(), release);
        let check = async |limiter: &Limiter| limiter.check("api", "key").await.unwrap();

        // The limit is 3, and each release sees the grants of the one before it.
        for (release, remaining) in [(OLD, 2), (NEW, 1)] {
            let limiter = open(release).unwrap();
            assert_eq!(check(&limiter).await.remaining, remaining);
            limiter.close().await.unwrap();
        }
        open(OLD).unwrap().close().await.unwrap();

        let limiter = open(NEW).unwrap();
        assert_eq!(limiter.finalize_upgrade().unwrap(), NEW);
        assert!(check(&limiter).await.allowed);
        limiter.close().await.unwrap();

        let error = open(OLD).unwrap_err().to_string();
        assert!(error.contains("cannot be rolled back"), "{error}");
        let limiter = open(NEW).unwrap();
        assert!(!check(&limiter).await.allowed);
        limiter.close().await.unwrap();
    }
}
