//! Threads, and the hooks through which the simulator runs a node without any.
//!
//! A node starts all of its threads and blocking tasks here. In the simulator they become tasks of
//! one single-threaded runtime, so the order in which they run depends on the seed alone.

#[cfg(feature = "server")]
mod mutation;
pub(crate) mod simulation;
#[cfg(feature = "server")]
mod thread;

#[cfg(feature = "server")]
pub(crate) use self::{
    mutation::Mutation,
    thread::{Thread, block_on, join_thread, parallelism, spawn_blocking},
};
