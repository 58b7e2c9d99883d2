//! What happens when a node leaves, whether by plan or because it was lost.
//!
//! | module | responsibility |
//! |---|---|
//! | [`drain`] | waits for this node's slots to move away, before it leaves or shuts down |
//! | [`replacement`] | retires the member that had this node's address |
//! | [`recovery`] | restarts the slots whose quorum an operator has removed |

pub(super) mod drain;
pub(super) mod recovery;
pub(super) mod replacement;
