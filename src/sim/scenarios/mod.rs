//! Runs that each examine one feature, with checks of their own beside the invariants.
//!
//! | module | subject |
//! |---|---|
//! | [`atomic_waiters`] | calls that wait for several keys, judged by when they are released |
//! | [`availability`] | scripted faults, with bounds on what callers notice |
//! | [`backup`] | a backup amid faults, restored into a new cluster |
//! | [`burst`] | more checks than a node's queues hold |
//! | [`catch_up`] | the bytes transferred to a replica that was briefly away |
//! | [`check_cost`] | the packets and log writes of a replicated check |
//! | [`control_plane`] | how nodes that are not neighbours learn of failures and changes |
//! | [`flood`] | more checks than the nodes can decide, and half as many |
//! | [`forming`] | how many rounds a new cluster needs |
//! | [`large_cluster`] | one client of 256 stub nodes |
//! | [`margins`] | plans whose grants are acknowledged before they are synced |
//! | [`new_policy`] | clients that use a change of the policies at once |
//! | [`policy_files`] | files that reach the nodes late, amid rollbacks, restarts and removals |
//! | [`rolling_restart`] | the next node stops once all report that they are in sync |
//! | [`scaling`] | dozens of real nodes: their costs, and the loss of a zone |
//! | [`sickness`] | nodes that are sick but alive, in each way and to each degree |
//! | [`upgrade`] | an upgrade, with rollbacks before, during and after its finalization |
//! | [`waiters`] | long wait queues: their order, their use of the limit, and failovers |
//! | [`zones`] | how many round trips between zones a grant takes |

pub(crate) mod atomic_waiters;
pub(crate) mod availability;
pub(crate) mod backup;
pub(crate) mod burst;
pub(crate) mod catch_up;
pub(crate) mod check_cost;
pub(crate) mod control_plane;
pub(crate) mod flood;
pub(crate) mod forming;
pub(crate) mod large_cluster;
pub(crate) mod margins;
pub(crate) mod new_policy;
pub(crate) mod policy_files;
pub(crate) mod rolling_restart;
pub(crate) mod scaling;
pub(crate) mod sickness;
pub(crate) mod upgrade;
pub(crate) mod waiters;
pub(crate) mod zones;
