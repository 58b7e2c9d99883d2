//! Serde helpers for the values that cross the network: the [messages](crate::protocol), and the
//! [overrides](crate::policy::KeyOverride) in them.

pub mod bounded;
pub mod extensible;
