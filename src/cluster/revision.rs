//! What nodes announce about their copies of the [catalog](crate::catalog).

use serde::{Deserialize, Serialize};

/// Identifies a catalog.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Revision {
    pub(crate) policies: u64,
    pub(crate) settings: u64,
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
