//! What nodes announce about their copies of the [catalog](crate::catalog).

use serde::{Deserialize, Serialize};

/// Counts the changes of the policies. Admins see it in `ratelimitctl policy history`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PolicySetVersion(pub u64);

impl PolicySetVersion {
    /// A joining node's own policy file. It is never committed, and is older than all that is.
    pub(crate) const UNFETCHED: Self = Self(0);
    /// The policies with which a cluster is created.
    pub(crate) const FIRST: Self = Self(1);

    pub(crate) const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

/// Counts the changes of a catalog that leave its policies as they are.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct SettingsVersion(u64);

impl SettingsVersion {
    pub(crate) const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

/// Identifies a catalog.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Revision {
    pub(crate) policies: PolicySetVersion,
    pub(crate) settings: SettingsVersion,
    /// The checksum of the catalog's head row. After a loss of data, two different catalogs can get
    /// the same version numbers, and only this tells them apart.
    pub(crate) checksum: u64,
}

impl Revision {
    pub(crate) fn is_newer_than(self, other: Self) -> bool {
        (self.policies, self.settings) > (other.policies, other.settings)
    }

    pub(crate) fn conflicts_with(self, other: Self) -> bool {
        self != other && !self.is_newer_than(other) && !other.is_newer_than(self)
    }
}
