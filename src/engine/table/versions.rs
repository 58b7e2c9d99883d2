//! [`NodeVersions`]: which formats the table may write.

use std::sync::atomic::{AtomicU16, Ordering};

use ratelimit_core::types::ClusterVersion;

/// The cluster versions that a node knows without asking its data directory. The table reads them,
/// and the [`VersionGate`](crate::VersionGate) changes them.
#[derive(Debug)]
pub(crate) struct NodeVersions {
    supported: ClusterVersion,
    promised: AtomicU16,
    active: AtomicU16,
}

impl NodeVersions {
    pub(crate) const fn new(
        supported: ClusterVersion,
        promised: ClusterVersion,
        active: ClusterVersion,
    ) -> Self {
        Self {
            supported,
            promised: AtomicU16::new(promised.0),
            active: AtomicU16::new(active.0),
        }
    }

    /// The newest version that the node can read.
    pub(crate) const fn supported(&self) -> ClusterVersion {
        self.supported
    }

    /// The newest version that any node of the cluster may be using.
    pub(crate) fn promised(&self) -> ClusterVersion {
        ClusterVersion(self.promised.load(Ordering::Acquire))
    }

    /// The data directory must have stored that promise.
    pub(crate) fn set_promised(&self, version: ClusterVersion) {
        self.promised.store(version.0, Ordering::Release);
    }

    /// The version in which the node sends and stores data.
    #[inline]
    pub(crate) fn active(&self) -> ClusterVersion {
        ClusterVersion(self.active.load(Ordering::Acquire))
    }

    /// Starts to use `version`, which the data directory must have stored as active.
    pub(crate) fn set_active(&self, version: ClusterVersion) {
        self.active.store(version.0, Ordering::Release);
    }
}
