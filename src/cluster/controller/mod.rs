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
//! | [`event_loop`], [`timers`] | wait for the next input, and hand it to one of the parts below |
//! | [`coordinator`] | keeps the next three consistent with each other and with the network |
//! | [`members`] | who belongs to the cluster, responds, and is connected |
//! | [`placement`] | where slots should be |
//! | [`driver`] | executes the effects of consensus, with [`adoption`], [`unsynced`], [`downtime`] |
//! | [`drops`] | deletes the data of slots that have moved away |
//! | [`neighbours`] | which peers get replication streams, pings and frequent digests |
//! | [`emptiness`] | whether the cluster holds no keys, so that slots may move at full speed |
//! | [`operator`] | an operator's commands |
//! | [`recovery`] | restarts the slots whose quorum an operator has removed |
//! | [`drain`] | leaving the cluster, and shutting down |
//! | [`catalog_exchange`], [`fetch_backoff`] | the catalogs of peers |
//! | [`generation`] | lets peers recognize a stale copy of this node |
//! | [`replacement`] | retires the member that had this node's address |
//! | [`disk_health`], [`loss_alert`] | reactions to a bad disk and to lost data |
//! | [`fitness`] | hands off the slots of a node that is sick but alive |
//! | [`relay_offers`] | lets checks go through the replica in this node's zone |
//! | [`handle`] | the interface for other threads |
//! | [`status`], [`quorums`] | admin views, and questions about all slots |

mod adoption;
mod catalog_exchange;
mod coordinator;
mod disk_health;
mod downtime;
mod drain;
mod driver;
mod drops;
mod emptiness;
mod event_loop;
mod fetch_backoff;
mod fitness;
mod generation;
mod handle;
#[cfg(any(test, feature = "test-util"))]
mod invented;
mod loss_alert;
mod members;
mod neighbours;
mod operator;
mod placement;
mod quorums;
mod recovery;
mod relay_offers;
mod replacement;
mod stall;
mod startup;
mod status;
#[cfg(test)]
mod tests;
mod thread;
mod timers;
mod unsynced;

pub use handle::ClusterHandle;
pub(crate) use handle::ClusterView;
pub use replacement::NO_QUORUM_HINT;
pub use startup::{GENERATIONS_KEY, cluster_can_spare_data, join_cluster};
pub(crate) use status::{key_owner, ring_status};
pub use thread::ControllerThread;

pub use crate::options::{ClusterOptions, LoadedPolicyFile};
