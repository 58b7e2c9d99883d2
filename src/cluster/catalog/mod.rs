//! The catalog: the cluster's policies, their history, the replica count and the cluster version.
//!
//! It is stored in the system rows of slot 0, which is replicated and fails over like any other.
//! Every node also has a durable *copy*, which is what it enforces, so checks never depend on that
//! slot.
//!
//! A change takes these steps:
//!
//! 1. The node that receives it makes sure that it leaves no [`orphans`] among the overrides, and
//!    passes it to the slot's owner ([`service`]).
//! 2. The owner makes sure that it still owns the slot, and compares the versions ([`owner`]).
//! 3. It commits the text, and then the head row that refers to it ([`rows`]).
//! 4. Once a quorum has synced the head, the owner replaces its [`copy`], and responds.
//! 5. Nodes announce the revisions of their copies, and fetch a newer one from any peer.
//! 6. The node of step 1 responds once its [`peers`] have announced the change, so that the
//!    caller's next request may use it at any node. It waits only briefly for a slow one.
//!
//! **Invariant**: a copy is made only of a committed catalog, and is replaced only by a newer one.
//! The exception is the first copy of a new cluster, whose only node fills the slot from it.
//!
//! [`contents`] and [`message`] have the data. [`file`](mod@file) decides when the node's own
//! policy file is applied. [`finalize`] prepares a new cluster version, by a [`survey`].
//!
//! The [marks](ratelimit_engine::CredentialMarks) of policies with credentials take none of these
//! steps. They only accumulate, so each node sends its own to its peers, even while slot 0 is down.

mod contents;
mod copy;
mod file;
mod finalize;
mod message;
mod orphans;
mod owner;
mod peers;
mod rows;
mod service;
mod survey;
#[cfg(test)]
mod tests;

pub use self::contents::Catalog;
#[cfg(test)]
pub(crate) use self::contents::MAX_POLICY_TEXT_BYTES;
pub use self::service::CatalogService;
pub use crate::revision::PolicySetVersion;
