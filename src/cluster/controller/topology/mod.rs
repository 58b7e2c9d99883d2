//! Which nodes the cluster has, and how the slots are spread over them.
//!
//! | module | responsibility |
//! |---|---|
//! | [`members`] | who belongs to the cluster, responds, and is connected |
//! | [`placement`] | where slots should be |
//! | [`neighbours`] | which peers get replication streams, pings and frequent digests |
//! | [`quorums`] | questions about the replica sets of all slots |

pub(super) mod members;
pub(super) mod neighbours;
pub(super) mod placement;
pub(super) mod quorums;
