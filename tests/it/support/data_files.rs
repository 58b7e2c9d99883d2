//! The files in a data directory.

use std::path::{Path, PathBuf};

/// The SST file that holds the rows.
pub(crate) fn rows_file(data: &Path) -> PathBuf {
    let path = data.join("db");
    let mut options = rocksdb::Options::default();
    // Match the node's setting. Without it, RocksDB crashes on WALs that the manifest tracks.
    options.set_track_and_verify_wals_in_manifest(true);
    let families = rocksdb::DB::list_cf(&options, &path).unwrap();
    let db = rocksdb::DB::open_cf_for_read_only(&options, &path, &families, false).unwrap();
    let files = db.live_files().unwrap();
    let rows = files
        .iter()
        .filter(|file| file.column_family_name == "state");
    let file = rows.max_by_key(|file| file.size).unwrap();
    path.join(file.name.trim_start_matches('/'))
}
