//! Durable storage: group commit, checkpoints, recovery and repair, on RocksDB.
//!
//! A store holds a *journal* of commit records, one *row* per key state, and a few named meta
//! values. RocksDB's own write-ahead log (the WAL) makes writes to all three durable. Outside this
//! module the difference does not matter, and "the WAL" means the journal.
//!
//! 1. At start-up the data directory is opened ([`rocks`]), and [`recovery`] loads the rows and
//!    replays the journal on top of them.
//! 2. A grant waits in the [`committer`] until the commit that contains it is durable.
//! 3. Every few seconds a [`checkpoint`] writes the changed states as rows and truncates the
//!    journal.
//! 4. The first failed write or sync trips the [`fail_stop`] latch, and the node stops granting.
//!
//! The rest of the node sees only the [`store::Store`] trait, whose documentation says what each
//! call guarantees after a crash. [`memory`] implements the same contract without a disk.

pub(crate) mod checkpoint;
pub(crate) mod committer;
pub mod data_dir;
mod disk_monitor;
pub mod fail_stop;
mod group_commit;
pub(crate) mod inspect;
pub mod memory;
mod meta;
pub(crate) mod mount;
mod mutex;
pub mod open;
mod record;
pub(crate) mod recovery;
pub(crate) mod replicated;
pub(crate) mod rocks;
pub(crate) mod row_writer;
pub mod sequence_watch;
pub(crate) mod staged;
pub mod store;
pub(crate) mod timings;
mod version_marker;
pub(crate) mod watermark;

pub use meta::NodeIdentity;
pub use timings::time_in_writes;

#[cfg(test)]
mod tests;
