//! What clients and nodes have in common. Applications use it through `ratelimit-client` or
//! `distributed-rate-limiter`.
//!
//! | module | responsibility |
//! |---|---|
//! | [`api`] | the traits and errors of the public API; atomic checks and reservations |
//! | [`protocol`] | wire messages |
//! | [`decision`] | the result of a check |
//! | [`encoding`] | bounded lists, and values that can gain fields |
//! | [`manual`] | where the pages are that advice refers to |
//! | [`policy`] | limits, rules and address ranges |
//! | [`routing`] | key hash, placement and slot map |
//! | [`telemetry`] | histograms and log throttling |
//! | [`runtime`] | threads, the containment of panics, and the simulator's hooks |
//! | [`text`] | reading the text files that users save |
//! | [`types`] | shared value types |

pub mod api;
pub mod decision;
pub mod encoding;
pub mod manual;
pub mod policy;
#[expect(missing_docs, clippy::missing_errors_doc, reason = "internal")]
pub mod protocol;
#[expect(missing_docs, reason = "internal")]
pub mod routing;
#[expect(missing_docs, clippy::missing_errors_doc, reason = "internal")]
pub mod runtime;
#[expect(missing_docs, reason = "internal")]
pub mod telemetry;
pub mod text;
#[expect(missing_docs, clippy::missing_errors_doc, reason = "internal")]
pub mod types;
