//! The composition root: builds a [`Node`] from its options, starts its threads, and shuts it down.
//!
//! A node runs these threads:
//!
//! | Thread | Work |
//! |---|---|
//! | `worker-N` | client connections, checks, group commits and replication streams |
//! | `controller` | consensus, gossip and slot transfers |
//! | `storage-sync`, `storage-flush` | WAL syncs and RocksDB flushes |
//! | `maintenance` | checkpoints and eviction |
//! | `fallback-worker` | TCP frontends while a slow disk blocks the workers |

mod access_state;
mod activity;
mod backend;
mod certificates;
mod credentials;
mod digest;
mod fallback_worker;
mod first_start;
mod former_network;
mod http;
mod isolation;
mod listener;
mod options;
pub mod rejoin;
mod run;
#[cfg(feature = "test-util")]
pub mod test_util;
mod tokens;
mod workers;

pub use ratelimit_cluster::StartError;

pub use self::http::check_frontend_files;
pub use self::options::NodeOptions;
pub(crate) use self::options::StartPhase;
pub use self::run::Node;
pub(crate) use self::tokens::Tokens;
