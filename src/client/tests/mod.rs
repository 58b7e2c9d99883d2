//! End-to-end tests of the client, mostly against scripted nodes.

mod admin;
mod atomic;
mod backoff;
mod cached_denials;
mod calls;
mod charges;
mod cluster_restart;
mod clusters;
mod connecting;
mod connection_loss;
mod failover;
pub(crate) mod fake_node;
mod renewal;
mod reservations;
mod routing;
mod waiting;
