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
//! An unclean close under another boot id, or on another [mount](crate::storage::mount) of the
//! volume, counts as a power loss. The commits since the last sync, about a second's worth, may be
//! missing. Overrides and [synced
//! grants](ratelimit_core::policy::Policy::durability_for) are safe.
//!
//! A slot that has a quorum of intact replicas is restored from them. Any other resumes from its
//! longest copy, once all of its replicas are back, and records the power loss. That
//! [quarantines](ratelimit_algorithm::Quarantine::left_after_power_loss) the short limits that were
//! not synced, for a minute at most. With `after_power_loss = "quarantine"`, all of its keys are
//! quarantined instead.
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
