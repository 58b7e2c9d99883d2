//! What nodes ask each other about the catalog. Variants are encoded by position.

use ratelimit_core::protocol::admin::PolicyTag;
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::types::{ClusterVersion, NodeId, VersionRange};
use ratelimit_engine::CredentialMarks;
use ratelimit_engine::escrow::{Claim, TermsByPolicy};
use serde::{Deserialize, Serialize};

use super::contents::{Author, RawCatalog};
use super::survey::Peers;
use crate::revision::PolicySetVersion;

/// `Copy`, `Promise`, `HoldReserves` and `AddMarks` are for any node, and the others for the owner of
/// the catalog's slot.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Reads the receiver's copy.
    Copy,
    /// Reads the text of a version.
    Text(PolicySetVersion),
    SetPolicies(PolicyChange),
    SetReplicas(u8),
    Finalize,
    /// Has the receiver promise this version, if it supports it.
    Promise(ClusterVersion),
    /// Has the receiver keep the reserves of these terms. It needs cluster version 2.
    HoldReserves(TermsByPolicy),
    /// Has the receiver store these marks with its own. It needs cluster version 3.
    AddMarks(CredentialMarks),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PolicyChange {
    pub(super) text: String,
    pub(super) author: Author,
    /// The active policies must have one of these tags.
    pub(super) expected: Option<Vec<PolicyTag>>,
    /// For a followed file: a version above this one may be the same change, applied through
    /// another node's file. See [`super::file::find_applied`].
    pub(super) applied_after: Option<PolicySetVersion>,
}

impl PolicyChange {
    /// Whether the change may replace the policies that have this tag.
    pub(super) fn may_replace(&self, tag: PolicyTag) -> bool {
        self.expected
            .as_ref()
            .is_none_or(|tags| tags.contains(&tag))
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Response {
    /// A committed catalog, and what the request did to it.
    Catalog {
        catalog: RawCatalog,
        outcome: Outcome,
    },
    Text(Option<String>),
    Promised(Promise),
    Holding(Box<Holding>),
    Marked,
}

/// A node's state after a [`Request::HoldReserves`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Holding {
    /// All reserves that it keeps.
    pub(super) held: TermsByPolicy,
    pub(super) claim: Claim,
    pub(super) peers: Peers,
}

/// A node's state after a [`Request::Promise`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Promise {
    pub(super) versions: VersionRange,
    pub(super) peers: Peers,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Outcome {
    Changed,
    /// There was nothing to change.
    Unchanged,
    /// A condition of the change does not hold.
    Conflict,
}

#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
pub(super) enum RequestError {
    /// The request has had no effect, and may succeed later.
    #[error(transparent)]
    Blocked(#[from] Obstacle),
    #[error(transparent)]
    Failed(#[from] WireError),
}

/// Why the catalog's slot is out of service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(super) enum Obstacle {
    #[error(
        "the policies and settings are stored in slot 0, whose owner, node {0}, is unreachable; \
         bring it back as `ratelimitctl status` advises, or run `ratelimitctl node remove` if it is \
         gone for good"
    )]
    OwnerUnreachable(NodeId),
    #[error(
        "the policies and settings are stored in slot 0, which is moving or has no quorum; try \
         again, and see `ratelimitctl status` if this persists"
    )]
    NoQuorum,
    #[error(
        "slot 0 has lost data, and node {0} may have the newest copy of the policies; bring it \
         back as `ratelimitctl status` advises, or run `ratelimitctl node remove` if it is gone for \
         good"
    )]
    CopyMissing(NodeId),
    #[error("earlier changes are still in progress; try again")]
    Busy,
}
