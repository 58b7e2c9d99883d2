//! This node's durable copy of the catalog, whose policies it enforces.

use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use ratelimit_config::check_file_overrides;
use ratelimit_core::policy::PolicySet;
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::runtime::spawn_blocking;
use ratelimit_engine::{Engine, EngineError, backup};
use tokio::sync::Notify;

use super::contents::{
    Author, Catalog, MAX_POLICY_TEXT_BYTES, ParsedPolicies, REPLICA_COUNTS, RawCatalog, encode,
};
use crate::proxy::Forwarder;
use crate::revision::PolicySetVersion;
use crate::start_error::StartError;

/// Metadata key of the copy.
const COPY_KEY: &str = "catalog";

/// Maximum removed policies to list by name. The rest are counted.
const MAX_LOGGED_NAMES: usize = 5;

#[derive(Debug)]
pub(super) struct LocalCopy {
    engine: Arc<Engine>,
    forwarder: Arc<Forwarder>,
    /// Stored and activated. Its readers never wait for the disk.
    current: RwLock<Arc<Catalog>>,
    /// Held while a catalog is stored and activated, so that an older one cannot overtake it.
    install_lock: Mutex<()>,
    changed: Notify,
}

impl LocalCopy {
    /// Activates the stored copy, or else the [`first_catalog`].
    pub(super) fn load(
        engine: &Arc<Engine>,
        forwarder: &Arc<Forwarder>,
        file: Option<&ParsedPolicies>,
        initial_replicas: u8,
    ) -> Result<Self, StartError> {
        let catalog = match engine.store().meta(COPY_KEY)? {
            Some(bytes) => {
                let what = "the policies and settings".to_owned();
                let stored = postcard::from_bytes::<RawCatalog>(&bytes);
                stored.map_err(|_| StartError::Damaged { what })?.parse()?
            }
            None => first_catalog(engine, file, initial_replicas)?,
        };
        let activated = engine.versions().activate(catalog.cluster_version());
        activated.map_err(|error| StartError::Storage(Box::new(error)))?;

        let copy = Self {
            engine: Arc::clone(engine),
            forwarder: Arc::clone(forwarder),
            current: RwLock::new(Arc::new(catalog)),
            install_lock: Mutex::new(()),
            changed: Notify::new(),
        };
        copy.activate(&copy.current(), None)
            .map_err(|error| StartError::Policies(Box::new(error)))?;
        Ok(copy)
    }

    pub(super) fn current(&self) -> Arc<Catalog> {
        Arc::clone(&self.current.read())
    }

    /// Resolves once the copy has been replaced. For one waiter. Cancel safe.
    pub(super) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Stores and activates a committed catalog, unless the copy is at least as new. Cancel safe.
    pub(super) async fn install(self: &Arc<Self>, catalog: &Catalog) -> Result<(), WireError> {
        let this = Arc::clone(self);
        let catalog = catalog.clone();
        match spawn_blocking(move || this.install_blocking(catalog)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => {
                // The policies have been validated, so only the storage can fail.
                tracing::error!(%error, "failed to activate policies");
                Err(WireError::StorageFailed)
            }
            Err(_) => Err(WireError::ResponseLost),
        }
    }

    fn install_blocking(&self, catalog: Catalog) -> Result<(), EngineError> {
        let _guard = self.install_lock.lock();
        let previous = self.current();
        if !catalog.revision().is_newer_than(previous.revision()) {
            return Ok(());
        }

        self.engine.versions().activate(catalog.cluster_version())?;
        // Stored first, so that a restart cannot forget what was enforced or announced.
        self.engine.put_meta(COPY_KEY, &encode(&catalog.to_raw()))?;
        let has_other_policies = catalog.version() != previous.version()
            || catalog.policies().text != previous.policies().text;
        if has_other_policies {
            let replaced = previous.is_fetched().then_some(&*previous);
            self.activate(&catalog, replaced)?;
        }
        *self.current.write() = Arc::new(catalog);
        self.changed.notify_one();
        Ok(())
    }

    fn activate(&self, catalog: &Catalog, replaced: Option<&Catalog>) -> Result<(), EngineError> {
        let ParsedPolicies { set, text, .. } = catalog.policies();
        self.engine.activate_policies(set)?;
        self.forwarder
            .set_policies(catalog.policy_hash(), set.ipv6_prefix);

        tracing::info!(
            policy_version = catalog.version().0,
            hash = format!("{:016x}", catalog.policy_hash()),
            applied_by = catalog.head().active.author.name(),
            policies = set.policies.len(),
            replaced = replaced.map(|old| old.version().0),
            removed = replaced.and_then(|old| removed_policies(&old.policies().set, set)),
            "policies activated"
        );
        if text.len() > MAX_POLICY_TEXT_BYTES {
            tracing::warn!(
                bytes = text.len(),
                max = MAX_POLICY_TEXT_BYTES,
                "policies are too large to send to other nodes; shorten them before adding a node"
            );
        }
        Ok(())
    }

    /// Holds up every installation, as a slow disk would, until the guard is dropped.
    #[cfg(any(test, feature = "test-util"))]
    pub(super) fn stall(&self) -> parking_lot::MutexGuard<'_, ()> {
        self.install_lock.lock()
    }
}

/// The node that creates a cluster stores the policies of its backup, or else its `file` as
/// version 1. A joining node uses its file for the time being, and does not store it.
fn first_catalog(
    engine: &Engine,
    file: Option<&ParsedPolicies>,
    replicas: u8,
) -> Result<Catalog, StartError> {
    let author = Author::File(engine.info().node);
    let file = file.cloned().ok_or(StartError::NoStoredPolicies);
    if !engine.info().is_bootstrap_node {
        return Ok(Catalog::unfetched(file?, author));
    }
    if !REPLICA_COUNTS.contains(&replicas) {
        return Err(StartError::BadReplicas { replicas });
    }

    // A restored data directory has promised the backup's version, and any other the newest version
    // of the release that created it.
    let cluster_version = engine.versions().promised();
    let catalog = if let Some(restored) = backup::restored_policies(&**engine.store())? {
        let policies = ParsedPolicies::parse("the backup's policies", &restored.text)?;
        Catalog::new(
            PolicySetVersion(restored.version).max(PolicySetVersion::FIRST),
            policies,
            Author::Restore,
            replicas,
            cluster_version,
        )
    } else {
        let file = file?;
        check_file_overrides(&PolicySet::default(), &file.set, false)
            .map_err(|error| StartError::Policies(error.into()))?;
        Catalog::new(
            PolicySetVersion::FIRST,
            file,
            author,
            replicas,
            cluster_version,
        )
    };
    engine
        .store()
        .put_meta(COPY_KEY, &encode(&catalog.to_raw()))?;
    Ok(catalog)
}

/// Lists the policies that only `old` has, if any.
pub(super) fn removed_policies(old: &PolicySet, new: &PolicySet) -> Option<String> {
    let names = old.policies.keys().map(String::as_str);
    let removed: Vec<&str> = names
        .filter(|&name| !new.policies.contains_key(name))
        .collect();
    let (listed, more) = removed.split_at(removed.len().min(MAX_LOGGED_NAMES));
    match (listed.len(), more.len()) {
        (0, _) => None,
        (_, 0) => Some(listed.join(", ")),
        (_, more) => Some(format!("{} and {more} more", listed.join(", "))),
    }
}

/// Parses a catalog on the blocking pool, because it may have tens of thousands of policies.
pub(super) async fn parse(raw: RawCatalog) -> Result<Catalog, WireError> {
    let version = raw.head.active.version.0;
    let parsed = spawn_blocking(move || raw.parse()).await;
    parsed.map_err(|_| WireError::ResponseLost)?.map_err(|error| WireError::CommandRefused {
        reason: format!(
            "the cluster has version {version} of the policies, but a node cannot activate it and \
             may need an upgrade: {error}"
        ),
    })
}
