//! What the engine reports: its [`metrics`] and its [`hot_keys`].

pub(crate) mod hot_keys;
pub(crate) mod metrics;
