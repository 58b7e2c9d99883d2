//! What a seed tells a node whose data directory is damaged or stale.

/// Whether the cluster can do without the data of the node that asks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum DataDirAdvice {
    /// The node may set its directory aside, and join as a new member.
    SetAside,
    /// Some slot has a single replica, so the directory may hold its only copy.
    Keep,
    /// The seed does not know every slot's replicas yet, or cannot reach a quorum of them.
    #[default]
    AskAgain,
}

impl DataDirAdvice {
    /// Decodes the field `is_replicated` of a peer's welcome.
    pub(super) const fn from_wire(is_replicated: Option<bool>) -> Self {
        match is_replicated {
            Some(true) => Self::SetAside,
            Some(false) => Self::Keep,
            None => Self::AskAgain,
        }
    }

    pub(super) const fn to_wire(self) -> Option<bool> {
        match self {
            Self::SetAside => Some(true),
            Self::Keep => Some(false),
            Self::AskAgain => None,
        }
    }
}
