//! Cluster state that spreads by gossip. It is sans-IO, and advisory: nothing here moves a slot.
//!
//! - [`swim`]: failure detection.
//! - [`roster`]: the durable list of cluster members.
//! - [`history`]: what the roster remembers for placement.
//! - [`generations`]: how far each member has written, which reveals a stale data directory.
//! - [`identity`]: member identities and addresses.
#![warn(clippy::wildcard_enum_match_arm)]

pub mod generations;
pub(crate) mod history;
pub mod identity;
mod packet;
pub(crate) mod roster;
pub(crate) mod swim;
#[cfg(test)]
mod tests;
mod timers;
