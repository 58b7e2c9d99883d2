//! How this node reacts to its own faults, and to lost data.
//!
//! | module | responsibility |
//! |---|---|
//! | [`fitness`] | hands off the slots of a node that is sick but alive |
//! | [`cpu_meter`] | tells whether the node's own work uses up its CPU time |
//! | [`disk_health`] | what a replica does when its disk misbehaves |
//! | [`loss_alert`] | tells the operator that slots have lost data |

pub(super) mod cpu_meter;
pub(super) mod disk_health;
pub(super) mod fitness;
pub(super) mod loss_alert;
