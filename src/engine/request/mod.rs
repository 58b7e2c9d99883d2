//! Answers requests about keys.
//!
//! - [`check`] decides a check, and has the fallbacks for when its counts cannot be used.
//! - [`command`] handles every other request about a key, such as a refund or an override. It
//!   resolves the policy and builds the response.
//! - [`key_access`] locks the key of such a command, after loading it if it was evicted.
//! - [`explanation`] says what decides a key's limits, and how its next check would be decided.
//! - [`waiter`] decides a check that waits for its turn in the [`wait_queues`].
//! - [`recorder`] counts each decision in the statistics.
//! - [`listing`] builds one page of overrides or usage.
//! - [`long_usage`] finds out whether a policy has usage that would take a day or more to expire.
//! - [`status`] describes a key or a policy to an admin.

pub(crate) mod check;
pub(crate) mod command;
pub(crate) mod explanation;
pub(crate) mod key_access;
pub(crate) mod listing;
pub(crate) mod long_usage;
pub(crate) mod recorder;
pub(crate) mod shadow;
pub(crate) mod status;
mod tentative_grants;
pub(crate) mod wait_queues;
pub(crate) mod waiter;
