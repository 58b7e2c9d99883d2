//! Decides which policy set is active: the cluster's, or the one in the node's own file.
//!
//! The module is sans-IO. The controller stores, activates and broadcasts sets as the effects
//! request.
//!
//! - [`selector`]: the rules.
//! - [`versioned`]: a policy set with its version, and its encoding.
//! - [`history`]: decides whether a followed file is new.
//! - [`change`]: describes an activation for the log.
//! - [`fetch_backoff`]: limits how often a peer's set is fetched.

pub(crate) mod change;
pub(crate) mod fetch_backoff;
pub(crate) mod history;
pub mod selector;
pub(crate) mod versioned;

#[cfg(test)]
mod tests;
