//! Maps keys to slots, and slots to nodes.
//!
//! - [`KeyHasher`]: from a key to its hash, and so to its slot.
//! - [`placement`]: which nodes *should* have each slot, given the cluster's members. The [`ring`]
//!   chooses the owner, and [`copysets`] the other replicas.
//! - [`slot_map`]: which node *does* own each slot, as far as this node knows.

mod copysets;
mod key_hash;
mod node;
pub mod placement;
mod ring;
pub mod slot_map;

pub use key_hash::KeyHasher;
