//! The cluster version, which decides what nodes may send and store.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A version of the wire, disk and backup formats, and of the policy syntax.
///
/// A release reads every version up to the newest that it supports, but uses a new one only after
/// the upgrade has been finalized. Until then, the previous release can be put back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterVersion(pub u16);

impl ClusterVersion {
    /// The formats of the first release.
    pub const V1: Self = Self(1);

    /// A slot's quarantine can record a power loss, and a policy can have a tolerance.
    pub const V2: Self = Self(2);

    /// Nodes share which policies have credentials, record which leave grants unsynced, and can
    /// search each other for usage. A file override can be literal, and a row has room for more
    /// retired counters. A node stores when a tolerance's reserve ends.
    pub const V3: Self = Self(3);

    /// The oldest version that this release supports.
    pub const OLDEST: Self = Self::V1;

    /// The newest version that this release supports.
    pub const NEWEST: Self = Self::V3;

    /// A next version that exists only in test builds, so that upgrades are tested before a release
    /// needs one.
    ///
    /// It adds one kind of row and one message between peers, and so shows what a real version has
    /// to do: search for `INVENTED`. A node supports it only if its option `supported_version` says
    /// so.
    #[cfg(any(test, feature = "test-util"))]
    pub const INVENTED: Self = Self(Self::NEWEST.0 + 1);
}

impl Default for ClusterVersion {
    fn default() -> Self {
        Self::OLDEST
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// What a node's data directory requires, and what its release offers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionRange {
    /// The node will never again run a release that does not support this version.
    pub promised: ClusterVersion,
    /// The newest version that its current release supports.
    pub supported: ClusterVersion,
}
