//! The files in a data directory.

use std::path::{Path, PathBuf};

/// How an SST file's properties name the column family of the rows: the end of the key
/// `rocksdb.column.family.name`, followed by its value.
const STATE_FAMILY: &[u8] = b"namestate";

/// The largest SST file that holds rows. It does not open the database, so the node may be running.
pub(crate) fn rows_file(data: &Path) -> PathBuf {
    std::fs::read_dir(data.join("database"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "sst"))
        .filter_map(|path| Some((size_if_it_holds_rows(&path)?, path)))
        .max()
        .map(|(_size, path)| path)
        .unwrap()
}

fn size_if_it_holds_rows(sst_file: &Path) -> Option<usize> {
    // A compaction may have deleted the file since it was listed.
    let bytes = std::fs::read(sst_file).ok()?;
    let holds_rows = bytes
        .windows(STATE_FAMILY.len())
        .any(|window| window == STATE_FAMILY);
    holds_rows.then_some(bytes.len())
}

/// Overwrites the promised version of a stopped node's data directory, with a valid checksum.
pub(crate) fn set_format(data: &Path, format: u16) {
    let path = data.join("database");
    let options = rocksdb::Options::default();
    let families = rocksdb::DB::list_cf(&options, &path).unwrap();
    let db = rocksdb::DB::open_cf(&options, &path, &families).unwrap();
    let value = format.to_le_bytes();
    let checksum = crc32fast::hash(&[b"promised_version\0".as_slice(), &value].concat());
    let stored = [checksum.to_le_bytes().as_slice(), &value].concat();
    db.put_cf(db.cf_handle("meta").unwrap(), "promised_version", stored)
        .unwrap();
}
