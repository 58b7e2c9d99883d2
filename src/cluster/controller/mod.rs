//! The controller: one thread that connects the cluster's sans-IO state machines to the network,
//! the disk and the engine, and executes operator commands.
//!
//! It handles one input at a time and finishes each effect before it starts the next, so effects
//! never overtake each other. Checks do not pass through it: they only read the slot map and the
//! table.
//!
//! - [`thread`] starts and stops it, with the state that [`startup`] loads.
//! - [`event_loop`] dispatches peer events, commands and timers.
//! - [`driver`] steps consensus and executes its effects, helped by [`adoption`], [`unsynced`] and
//!   [`downtime`].
//! - [`members`] tracks the cluster's nodes, and [`placement`] decides where slots should be.
//! - [`generation`] lets peers recognize a stale copy of this node, and [`replacement`] retires the
//!   member that had this node's address.
//! - [`disk_health`] says when a node with a bad disk must make way for other replicas.
//! - [`handle`] is the interface for other threads, and [`status`] builds the admin views.

mod adoption;
mod disk_health;
mod downtime;
mod driver;
mod event_loop;
mod generation;
mod handle;
mod members;
mod placement;
mod replacement;
mod startup;
mod status;
#[cfg(test)]
mod tests;
mod thread;
mod unsynced;

pub use handle::ClusterHandle;
#[cfg(feature = "test-util")]
pub use startup::GENERATIONS_KEY;
pub use startup::{
    ClusterOptions, ClusterStartError, LoadedPolicyFile, is_cluster_replicated, join_cluster,
    to_versioned_set,
};
pub(crate) use status::{key_owner, ring_status};
pub use thread::ControllerThread;
