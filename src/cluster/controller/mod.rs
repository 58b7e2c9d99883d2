//! The controller: one thread that connects the cluster's sans-IO state machines to the network,
//! the disk and the engine, and executes operator commands.
//!
//! It handles one input at a time and finishes each effect before it starts the next, so effects
//! never overtake each other. Checks do not pass through it: they only read the slot map and the
//! table.
//!
//! | module | responsibility |
//! |---|---|
//! | [`thread`], [`startup`] | start and stop the controller, and load its state |
//! | [`handle`] | the interface for other threads |
//! | [`event_loop`] | waits for the next input, and hands it to one of the parts below |
//! | [`coordinator`] | keeps the next two consistent with each other and with the network |
//! | [`topology`] | who belongs to the cluster, and where slots should be |
//! | [`driver`] | executes the effects of consensus |
//! | [`exchange`] | what else nodes tell each other, such as the catalog |
//! | [`health`] | reactions to sickness, a bad disk and lost data |
//! | [`departure`] | draining this node, and doing without nodes that were lost |
//! | [`operator`], [`status`] | an operator's commands, and the admin views |

mod coordinator;
mod departure;
mod driver;
mod event_loop;
mod exchange;
mod handle;
mod health;
mod operator;
mod startup;
mod status;
#[cfg(test)]
mod tests;
mod thread;
mod topology;

pub use departure::replacement::NO_QUORUM_HINT;
pub use handle::ClusterHandle;
pub(crate) use handle::ClusterView;
pub use startup::{GENERATIONS_KEY, cluster_can_spare_data, join_cluster};
pub(crate) use status::{key_owner, ring_status};
pub use thread::ControllerThread;

pub use crate::options::{ClusterOptions, LoadedPolicyFile};
