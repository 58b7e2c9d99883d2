//! Cluster state that spreads by gossip. It is sans-IO, and advisory: nothing here moves a slot.
//!
//! - [`swim`]: failure detection.
//! - [`roster`]: the durable list of cluster members.
//! - [`generations`]: how far each member has written, which reveals a stale data directory.
//! - [`identity`]: member identities and addresses.
//! - [`cluster_settings`]: the replica count.
//! - [`policies`]: which policy set is active.
#![warn(clippy::wildcard_enum_match_arm)]

pub(crate) mod cluster_settings;
pub mod generations;
pub mod identity;
mod packet;
pub mod policies;
pub(crate) mod roster;
pub(crate) mod swim;
#[cfg(test)]
mod tests;
mod timers;
