//! What the engine reports: its [`metrics`], its [`hot_keys`], and its [`status`] for admins.

pub(crate) mod hot_keys;
pub(crate) mod metrics;
pub(crate) mod status;
