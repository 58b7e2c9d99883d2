//! IS IT WRITTEN: the store, group commit, checkpoints, recovery, and the fence that closes the
//! node when a write fails.
//!
//! A directory is opened ([`rocks`]) and read ([`recovery`]); then decisions wait in [`committer`]
//! until their commit is kept, and every few seconds a [`checkpoint`] writes what changed as state
//! rows and drops the journal behind it. The first failed write or sync closes the [`fence`].
//!
//! - [`store`]: what the rest of the node may ask for; [`memory`]: the model of it.
//! - [`tickets`]: who waits for a commit, and whose turn it is; [`followed`]: what other nodes have
//!   committed; [`record`]: the head of each record.
//! - [`syncer`]: the thread that syncs; [`disk_watch`]: whether the disk hangs; [`timings`]: how long
//!   commits and syncs take; [`watermark`]: the last one that was synced.
//! - [`replace`]: how whole slots are replaced while checkpoints write rows.
//! - [`rocks`] and `rocks_*`: the store on RocksDB; [`database`], [`settings`]: how that is opened;
//!   [`meta`], [`flusher`]: its named values; [`scan`], [`compaction`]: reading rows, and dropping expired ones.
//! - [`open`], [`layout`]: whether a directory can be used; [`lock`]: by one process only, and while it is in
//!   its place; [`inspect`]: what is in it.
//! - [`mend`], [`log_frames`], [`log_records`]: what is saved of damaged files.

pub(crate) mod store;

pub(crate) mod committer;
mod record;
mod syncer;
pub(crate) mod timings;

pub(crate) mod checkpoint;
pub(crate) mod recovery;
pub(crate) mod waiter;
pub(crate) mod watermark;

pub(crate) mod memory;

mod compaction;
pub(crate) mod data_dir;
mod database;
mod disk_monitor;
pub(crate) mod fail_stop;
mod flusher;
mod group_commit;
pub(crate) mod inspect;
mod lock;
mod log_frames;
mod log_records;
mod meta;
pub(crate) mod open;
mod repair;
pub(crate) mod replicated;
pub(crate) mod rocks;
mod rocks_birth;
mod rocks_error;
mod rocks_journal;
mod rocks_slots;
pub(crate) mod row_writer;
mod scan;
mod settings;

pub(crate) use meta::NodeIdentity;

#[cfg(test)]
mod tests;
