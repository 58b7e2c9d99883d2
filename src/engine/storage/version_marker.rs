//! Empty files such as `database/cluster-version-1`, whose names repeat the promised version.
//!
//! Opening RocksDB rewrites files, so a release must be able to tell before then that it is too
//! old. A name is created atomically, and has no contents that could be damaged.

use std::fs::File;
use std::io;
use std::path::Path;

use ratelimit_core::types::ClusterVersion;

use super::data_dir::list_dir;

const PREFIX: &str = "cluster-version-";

/// The highest version that has a marker in the database directory `db`. Returns `None` also if the
/// directory cannot be listed, which opening the database then reports.
pub(super) fn read(db: &Path) -> Option<ClusterVersion> {
    let names = list_dir(db).ok()?;
    let suffixes = names.iter().filter_map(|name| name.strip_prefix(PREFIX));
    let numbers = suffixes.filter_map(|suffix| suffix.parse().ok());
    numbers.max().map(ClusterVersion)
}

/// Creates and syncs the marker of `version`.
pub(super) fn write(db: &Path, version: ClusterVersion) -> io::Result<()> {
    File::create(db.join(format!("{PREFIX}{version}")))?.sync_all()?;
    File::open(db)?.sync_all()
}
