//! WHOSE IS IT: the hash and slot of a key, who owns each slot, and who should.
//!
//! - [`placement`], [`ring`]: who should hold each slot, by the members alone.
//! - [`slot_map`]: who does own it, by the newest records known, and so where a check goes.
#![warn(clippy::wildcard_enum_match_arm)]

mod key_hash;
#[cfg(feature = "server")]
pub(crate) mod placement;
#[cfg(feature = "server")]
mod ring;
mod sip13;
#[cfg(feature = "server")]
pub(crate) mod slot_map;

pub(crate) use key_hash::KeyHasher;
