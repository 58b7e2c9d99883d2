//! The node's key states, and the conditions under which they may be used.
//!
//! - [`state_store`] joins the table to the store, and loads keys that were evicted. [`wal_source`]
//!   supplies its commits, and [`quorum`] says which other nodes must have them.
//!   [`synced_commits`] asks both which commits are synced.
//! - [`damage`] finds unreadable rows, and [`quarantine`] denies keys whose counts were lost.
//! - [`clock_stamp`] relates the stored times to the machine's clocks.
//! - [`disk_space`] says how many more keys fit, and [`version_gate`] which encodings may be stored.

pub(crate) mod clock_stamp;
pub(crate) mod damage;
pub(crate) mod disk_space;
pub(crate) mod quarantine;
pub(crate) mod quorum;
pub(crate) mod state_store;
pub(crate) mod synced_commits;
pub(crate) mod version_gate;
pub(crate) mod wal_source;
