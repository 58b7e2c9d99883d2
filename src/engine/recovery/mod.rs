//! What happens at start-up, also after a crash or a power loss.
//!
//! [`startup::recover_node`] takes these steps, before anything is granted:
//!
//! 1. It loads the stored rows into the table, and replays the WAL on top of them ([`loader`]).
//! 2. It resumes the slot clock from its last stored reading, plus a lower bound on the downtime.
//!    So no count expires early.
//! 3. It marks the replicated slots whose copy may lack commits ([`incomplete`]).
//! 4. It quarantines keys that have lost counts, and repairs the files ([`repair`]). A quarantined
//!    key is answered by its policy's `on_failure` until the lost counts would have expired.
//!
//! A cluster node then serves a slot only once consensus has chosen it as the owner again.
//!
//! # After a power loss
//!
//! The [watermark](crate::storage::watermark) file records the last synced commit, the machine's
//! boot id, and whether the store was closed cleanly. An unclean close under the same boot id was a
//! crash of the process. That loses no commit, because the kernel still had the writes.
//!
//! An unclean close under another boot id counts as a power loss. The commits since the last sync,
//! about a second's worth, may be missing. Overrides and grants with durability `fsync` are safe,
//! because they are synced before they are acknowledged. What happens to a slot depends on its
//! replicas, and on the setting `after_power_loss`:
//!
//! | the slot | `accept`, the default | `quarantine` |
//! |---|---|---|
//! | has no other replica | is served with the counts that survived, after a warning | is quarantined |
//! | has a quorum of intact replicas | is restored from them | is restored from them |
//! | has other replicas that lost power too | resumes from the longest copy, once all are back | the same, but quarantined |
//!
//! # After damage
//!
//! A corrupt row, or a WAL that ends before the watermark, means that *synced* data is gone. The
//! affected slots are restored from other replicas or else quarantined, whatever the setting.
//! [`verify`] looks for damage without changing the directory.

pub(crate) mod incomplete;
pub(crate) mod loader;
pub(crate) mod repair;
pub(crate) mod startup;
pub mod verify;
