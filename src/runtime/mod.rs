//! Threads, and the hooks through which the simulator runs a node without any.
//!
//! A node starts all of its threads and blocking tasks here. In the simulator they become tasks of
//! one single-threaded runtime, so the order in which they run depends on the seed alone.

mod clock;
mod mutation;
pub(crate) mod simulation;
#[cfg(feature = "server")]
mod thread;

pub(crate) use self::clock::lease_clock;
pub(crate) use self::mutation::Mutation;
#[cfg(feature = "server")]
pub(crate) use self::thread::{Thread, block_on, join_thread, parallelism, spawn_blocking};
