//! What an operator can tell a node to do, and the steps that create a cluster.

use serde::{Deserialize, Serialize};

use crate::encoding::extensible::extensible;
use crate::protocol::backup::RestoreStep;

/// A command that changes cluster membership or settings. "The node" is the one that receives it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum NodeCommand {
    // Membership.
    /// The node hands off all its slots, and accepts none until it restarts or receives
    /// [`NodeCommand::Resume`].
    Drain,
    /// The node accepts slots again.
    Resume,
    /// The node drains and then leaves the cluster permanently.
    Leave,
    /// Declares another node permanently lost. Slots that lose their quorum restart from their
    /// surviving copy, if any, and are quarantined.
    ///
    /// The node waits up to ten seconds for those slots, which needs all remaining nodes to be up.
    /// If some have not restarted by then, the removal stands, and the error says what is left.
    Remove {
        /// The id of the lost node.
        node: u128,
    },

    // Settings.
    /// Sets the node's weight, which determines its share of the slots.
    Weight(u32),
    /// Sets the cluster's replication factor, 1 or 3. It takes effect once there are enough nodes.
    Replicas(u8),
    /// Raises the cluster version to the newest that the members support. All of them must be up,
    /// and support the same version. Earlier releases can then no longer run in the cluster, which
    /// may also be so after an attempt that was interrupted.
    Finalize,

    // Recovery.
    /// The node ends all slot quarantines that have lasted a given time. This is safe only if no
    /// window, refill time, calendar period or time to live was longer when the counts were lost.
    EndQuarantines {
        /// The time in milliseconds.
        older_than_ms: u64,
    },
    /// The node clears [`lost_slots`](super::NodeStatus::lost_slots). This ends no quarantine.
    AcknowledgeLoss,
    /// Like [`NodeCommand::AcknowledgeLoss`], but also ends all slot quarantines at once. Grants
    /// that the surviving copies lack are forgotten, so a key may exceed its limit by that much.
    ResumeAfterLoss,
    /// The node takes its wall clock to be right, and shortens the calendar periods that were
    /// stored while the clock was ahead.
    ConfirmClock,
}
extensible!(NodeCommand);

/// The steps by which nodes with empty data directories create a cluster. The *founder* is the
/// node at the lowest address of the join list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum InitStep<'a> {
    /// From an operator to any node, which passes it on to its founder as `Create`.
    Request,
    /// From a node to the founder at this address, which sends `Confirm` to all other seeds.
    Create(&'a str),
    /// From the founder at this address to a seed, which confirms that it waits for that founder.
    Confirm(&'a str),
    /// From an operator to any node, which returns the address of its founder.
    FindFounder,
    /// From an operator to the founder, in place of `Create`.
    Restore {
        /// A random id that all steps of one attempt share.
        upload: u64,
        /// The step.
        #[serde(borrow)]
        step: RestoreStep<'a>,
    },
}
extensible!(InitStep<'a>);

/// The result of `Admin::init_cluster`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum InitOutcome {
    /// There was no cluster, and the nodes at these addresses are now forming one.
    Created(Vec<String>),
    /// The node or one of its seeds already belongs to a cluster. Nothing has changed.
    Exists,
    /// No cluster can be created yet, for this reason. Nothing has changed; try again.
    Pending(String),
    /// A seed's consent to the founder, or the founder's to the next step of a restore.
    /// `Admin::init_cluster` never returns it.
    Confirmed,
    /// The address of the founder, for a restore. `Admin::init_cluster` never returns it.
    Founder(String),
}
extensible!(InitOutcome);
