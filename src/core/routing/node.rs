//! What placement needs to know about a member of the cluster.

use crate::types::NodeId;

/// A node that slots can be placed on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlacementNode {
    pub node: NodeId,
    /// Its relative share of the slots.
    pub weight: u32,
    /// Its failure domain. A node with an empty zone counts as a zone of its own.
    pub zone: String,
    /// It is stopping or down, but may return. It is given no unreplicated slots.
    pub unavailable: bool,
}
