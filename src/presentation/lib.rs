//! What `ratelimitd` and `ratelimitctl` both show to their users.
//!
//! | module | responsibility |
//! |---|---|
//! | [`overview`] | polls all nodes, judges the cluster's health, and says what to do next |
//! | [`json`] | decisions, usage and overrides in JSON, for the HTTP API and for `-o json` |
//! | [`cli`] | progress, output files, completions and man pages, for the commands of both programs |
//!
//! This crate sees a cluster as a client does, through the responses of its nodes. It takes no part
//! in deciding a check or in moving a slot.
//!
//! This crate is internal to the workspace, and its interface is not stable.

pub mod cli;
pub mod json;
pub mod overview;
