//! Maps keys to slots, and slots to nodes.
//!
//! - [`KeyHasher`]: from a key to its hash, and so to its slot.
//! - [`placement`], [`ring`]: which nodes *should* have each slot, given the cluster's members.
//! - [`slot_map`]: which node *does* own each slot, as far as this node knows.

mod key_hash;
pub mod placement;
mod ring;
pub mod slot_map;

pub use key_hash::KeyHasher;
