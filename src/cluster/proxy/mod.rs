//! Checks of keys that another node owns, or that wait a moment for their owner to be known: passed
//! on to the owner, at most once more when it turns out to be another one, and answered by the
//! policy's `on_failure` when the owner cannot be reached.
//!
//! The way of such a check: [`clustered`] asks the node's own limiter ([`local`]) first; what that
//! does not serve is sorted by owner into one request each ([`batch`]), sent at the same time over
//! this worker's own connections ([`peers`]), and the answers are sorted out ([`checks`]). A request
//! that another node has passed on is never passed on again: it is decided here, waits while its slot
//! is sealed here, or is told who owns it. So no check makes more than two hops, and one retry.
//!
//! Where only this node cannot reach an owner, another replica is asked as a client would ask it
//! ([`relay`]), and passes the check or command on to the owner or to nobody: one hop more, and no loop.
//!
//! A check of a key that is only in the store goes the same way, as far as a thread that reads it, for
//! several at a time ([`reading`]).
//!
//! A check waits for its own owner only: each owner, and each sealed slot, has a task of its own, and
//! each peer a queue of its own, whose bound leaves room for what waits for others.

mod batch;
mod checks;
mod client_routes;
mod commands;
mod forwarder;
mod local;
mod peers;
mod reading;
mod relay;
mod router;
#[cfg(test)]
mod tests;

pub(crate) use forwarder::{Forwarder, ProxyOptions};
pub(crate) use local::LocalLimiter;
pub(crate) use peers::{peer_setup, relay_setup};
pub(crate) use router::Router;
