//! What clients and nodes have in common. Applications use it through `ratelimit-client` or
//! `distributed-rate-limiter`.
//!
//! | module | responsibility |
//! |---|---|
//! | [`api`] | the traits and errors of the public API; atomic checks and reservations |
//! | [`protocol`] | wire messages |
//! | [`policy`] | limits, rules and address ranges |
//! | [`routing`] | key hash, ring and slot map |
//! | [`telemetry`] | histograms and log throttling |
//! | [`runtime`] | threads, and the simulator's hooks |
//! | [`types`] | shared value types |

pub mod api;
pub mod policy;
pub mod protocol;
pub mod routing;
pub mod runtime;
pub mod telemetry;
pub mod types;
