//! THE COMPOSITION ROOT: builds a node from its configuration; the only room that knows every
//! other, the only one that reads time ([`clock`]).
//!
//! - [`run`]: a whole node; [`limiter`]: the same engine in process. [`start`] builds the engine,
//!   [`workers`], [`stand_in`] and [`upkeep`] are its threads, [`edges`], [`http`] and [`resp`] what it speaks
//!   beside QUIC, [`certificates`] what it shows.
//! - [`engine`]: what decides. [`decide`] is one check, [`batch`] many, [`service`] all else that is
//!   asked, [`cold`] what the store is needed for; [`policies`] are those in force, [`tally`], [`hot`] and
//!   [`status`] what is told of it.
//! - [`forward`]: checks of keys that other nodes own.
//! - [`cluster`]: the control loop; [`peers`]: its connections; [`policy_sets`]: which set is in force.
//! - [`replication`], [`links`], [`follow`], [`slots`]: commits to other nodes and from them.
//! - [`journal`], [`recovered`], [`stamp`], [`mend`], [`incomplete`], [`quarantine`]: the store, and what it
//!   cannot vouch for.

pub mod clock;

mod batch;
mod certificates;
mod cluster;
mod cold;
mod data_dir;
mod decide;
mod engine;
mod follow;
mod forward;
mod hot;
mod incomplete;
mod journal;
pub(crate) mod peer_wire;
pub(crate) mod peers;
mod policies;
mod policy_sets;
mod reserve;
mod service;
mod slots;
mod stamp;
mod start;
mod status;
mod tally;
mod upkeep;
mod workers;

mod edges;
mod error;
mod http;
mod limiter;
mod links;
mod mend;
mod quarantine;
mod recovered;
mod replication;
mod resp;
mod run;
mod stand_in;

pub use data_dir::{DataReport, DirectoryError, is_initialized, read_data_dir};
pub use error::StartError;
pub use http::check_http_files;
pub use limiter::{CheckError, Limiter, LimiterOptions};
pub use run::{Node, NodeOptions};

pub use crate::server::address_key;

#[cfg(test)]
mod cold_tests;
#[cfg(test)]
mod slots_tests;
#[cfg(test)]
mod tests;
