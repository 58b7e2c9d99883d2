//! Clients and admins that act at random, and record a history for the invariants to judge.
//!
//! | module | subject |
//! |---|---|
//! | [`windows`] | clients that check, refund and reserve under sliding windows |
//! | [`limit_types`] | the same for the other types of limit, overrides, blocks and charges |
//! | [`leases`] | clients that spend leases, on machines that drift, pause and suspend |
//! | [`tolerance`] | clients that send bursts to every node, under a policy with a tolerance |
//! | [`policies`] | admins that change the policies concurrently |

pub(crate) mod leases;
pub(crate) mod limit_types;
pub(crate) mod policies;
pub(crate) mod tolerance;
pub(crate) mod windows;
