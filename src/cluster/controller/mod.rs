//! The node's part in its cluster: the one thread that carries out what membership, ownership and
//! policies want, and what the rest of the node sees of it.
//!
//! - [`mod@birth`]: how a node becomes one of its cluster; [`stored`]: what its store says of that.
//! - [`control_thread`]: the thread; [`control`]: the loop on it.
//! - [`talk`] is what peers say to the loop, [`commands`] what operators do, [`members`] who the nodes
//!   are, [`targets`] who should hold what, [`effects`] what the ownership wants done, [`unsynced`] what of
//!   that waits for a sync.
//! - [`judge`]: what peers send and what cannot be; what this node must not do any more.
//! - [`replicas`]: what the ownership wants of the node as a replica.
//! - [`pull`] and [`push`]: the two ends of a slot's way from node to node.
//! - [`seals`]: how long slots that move are without an owner.
//! - [`stand_down`]: how a node goes whose storage has failed, so that others take its slots over.
//! - [`handle`], [`view`] and [`standings`]: what the rest of the node reads and asks.

mod bootstrap;
mod commands;
mod control;
#[cfg(test)]
mod copy_tests;
mod downtime;
mod effects;
mod handle;
mod judge;
mod members;
mod placement;
mod replicas;
mod stand_down;
mod standings;
mod status;
mod stored;
mod talk;
#[cfg(test)]
mod tests;
mod thread;
mod unsynced;

pub(crate) use bootstrap::{ClusterOptions, bootstrap};
pub(crate) use handle::ClusterHandle;
pub(crate) use status::{key_owner, ring_status};
pub(crate) use stored::{LoadedPolicyFile, to_versioned_set};
pub(crate) use thread::ControllerThread;
