//! Finds the policy of a request.
//!
//! The [`resolver`] hashes the key, and looks the policy up in the [`registry`] of configured
//! policies or among the [`inline`] ones. [`orphans`] finds the overrides that new policies would
//! leave without effect.
//!
//! [`terms`] and [`long_limits`] derive from a policy what the escrow and that search need to know.

pub(crate) mod credentials;
pub(crate) mod inline;
pub(crate) mod long_limits;
pub(crate) mod orphans;
pub(crate) mod registry;
pub(crate) mod resolver;
pub(crate) mod terms;
