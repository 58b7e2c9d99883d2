//! What the engine reports: its [`metrics`], its [`load`], its [`hot_keys`] and its recent
//! [`denials`].

pub(crate) mod denials;
pub(crate) mod hot_keys;
pub(crate) mod load;
pub(crate) mod metrics;
pub(crate) mod top_keys;
