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

mod certificates;
pub(crate) mod workers;

mod error;
mod fallback_worker;
mod http;
mod listener;
mod resp;
mod run;

pub use error::StartError;
pub use http::check_http_files;
pub use run::{Node, NodeOptions};

pub use crate::engine::clock;
pub use crate::engine::data_dir::{DataReport, DirectoryError, is_initialized, read_data_dir};
pub use crate::engine::limiter::{CheckError, Limiter, LimiterOptions};
pub use crate::server::address_key;
