//! The files in a data directory.

use std::path::{Path, PathBuf};

/// How an SST file's properties name the column family of the rows: the end of the key
/// `rocksdb.column.family.name`, followed by its value.
const STATE_FAMILY: &[u8] = b"namestate";

/// The largest SST file that holds rows. It does not open the database, so the node may be running.
pub(crate) fn rows_file(data: &Path) -> PathBuf {
    let entries = std::fs::read_dir(data.join("db")).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    let tables = paths.filter(|path| path.extension().is_some_and(|it| it == "sst"));
    let with_size = tables.filter_map(|path| {
        let bytes = std::fs::read(&path).ok()?;
        let mut windows = bytes.windows(STATE_FAMILY.len());
        windows
            .any(|it| it == STATE_FAMILY)
            .then_some((bytes.len(), path))
    });
    with_size.max().unwrap().1
}

/// Overwrites the format version of a stopped node's data directory, with a valid checksum.
pub(crate) fn set_format(data: &Path, format: u32) {
    let path = data.join("db");
    let options = rocksdb::Options::default();
    let families = rocksdb::DB::list_cf(&options, &path).unwrap();
    let db = rocksdb::DB::open_cf(&options, &path, &families).unwrap();
    let value = format.to_le_bytes();
    let checksum = crc32fast::hash(&[b"format\0".as_slice(), &value].concat());
    let stored = [checksum.to_le_bytes(), value].concat();
    db.put_cf(db.cf_handle("meta").unwrap(), "format", stored)
        .unwrap();
}
