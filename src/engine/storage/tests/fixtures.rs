//! Real data directories with checksummed rows and commits, and helpers for damaging them.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use ratelimit_core::types::StateId;
use tempfile::TempDir;

use super::conformance::options;
use crate::storage::record;
use crate::storage::recovery::{BadRecord, RecoverySink};
use crate::storage::rocks::{Database, RocksStore};
use crate::storage::store::{StateRow, Store};

pub(super) const ROWS: u64 = 600;
pub(super) const COMMITS: u64 = 200;

/// Prefixes `content` with a checksum, like the table's codec.
fn add_checksum(name: u128, content: &[u8]) -> Vec<u8> {
    let crc = crc32fast::hash(&[name.to_le_bytes().as_slice(), content].concat());
    [crc.to_le_bytes().as_slice(), content].concat()
}

fn verify_checksum(name: u128, bytes: &[u8]) -> Result<Vec<u8>, BadRecord> {
    let content = bytes.get(4..).unwrap_or_default();
    if add_checksum(name, content) == bytes {
        return Ok(content.to_vec());
    }
    let reason = "checksum".to_owned();
    Err(BadRecord { reason })
}

pub(super) fn id_of(row: u64) -> StateId {
    StateId((u128::from(row) << 116) | u128::from(row))
}

pub(super) fn row_of(row: u64) -> StateRow {
    let content = format!("row {row} {}", "x".repeat(90));
    (id_of(row), add_checksum(id_of(row).0, content.as_bytes()))
}

fn commit_of(seq: u64) -> Vec<u8> {
    padded_commit(seq, 90)
}

/// A commit record with `filler` bytes of padding.
pub(super) fn padded_commit(seq: u64, filler: usize) -> Vec<u8> {
    let mut stored = Vec::new();
    record::begin(&mut stored);
    let content = format!("commit {seq} {}", "y".repeat(filler));
    stored.extend(add_checksum(seq.into(), content.as_bytes()));
    record::finish(&mut stored, seq, seq - 1);
    stored
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Loaded {
    pub(super) rows: BTreeMap<StateId, Vec<u8>>,
    pub(super) commits: BTreeMap<u64, Vec<u8>>,
}

impl RecoverySink for Loaded {
    fn load_row(&mut self, id: StateId, row: &[u8]) -> Result<(), BadRecord> {
        self.rows.insert(id, verify_checksum(id.0, row)?);
        Ok(())
    }

    fn replay(&mut self, seq: u64, record: &[u8]) -> Result<(), BadRecord> {
        let last = self.commits.last_key_value();
        assert!(
            last.is_none_or(|(last, _)| *last < seq),
            "records must be replayed in order"
        );
        self.commits
            .insert(seq, verify_checksum(seq.into(), record)?);
        Ok(())
    }
}

/// Where a directory's data is stored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Location {
    /// Everything is in the WAL.
    Wal,
    /// Rows and meta values are in SST files, and commits in the WAL.
    Sst,
}

/// A cleanly closed directory with rows, commits and a meta value.
pub(super) fn filled(location: Location) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let store = RocksStore::open(&options(dir.path().to_owned(), true)).unwrap();
    let rows: Vec<_> = (0..ROWS).map(row_of).collect();
    store.put_meta("clock", b"12345").unwrap();
    store.put_states(&rows).unwrap();
    if location == Location::Sst {
        store.with(Database::compact_states).unwrap();
        store.close().unwrap();
        // Opening flushes the contents of the WAL.
        let store = RocksStore::open(&options(dir.path().to_owned(), false)).unwrap();
        fill_journal(&store);
    } else {
        fill_journal(&store);
    }
    dir
}

fn fill_journal(store: &RocksStore) {
    for seq in 1..=COMMITS {
        store.append_commit(seq, &commit_of(seq)).unwrap();
    }
    store.sync().unwrap();
    store.put_watermark(COMMITS, true).unwrap();
    store.close().unwrap();
}

pub(super) fn copy(dir: &Path) -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    fs::create_dir(copy.path().join("database")).unwrap();
    for file in files(dir) {
        fs::copy(dir.join(&file), copy.path().join(&file)).unwrap();
    }
    copy
}

/// Paths of all files, relative to `dir`.
pub(super) fn files(dir: &Path) -> Vec<PathBuf> {
    let mut names = Vec::new();
    for part in ["", "database"] {
        for entry in fs::read_dir(dir.join(part)).unwrap() {
            let entry = entry.unwrap();
            if entry.file_type().unwrap().is_file() {
                names.push(Path::new(part).join(entry.file_name()));
            }
        }
    }
    names.sort();
    names
}

pub(super) fn with_extension(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut names = files(dir);
    names.retain(|name| name.extension().is_some_and(|ext| ext == extension));
    names
}

pub(super) fn edit(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

pub(super) fn find(haystack: &[u8], needle: &[u8]) -> Option<usize> {
    haystack
        .windows(needle.len())
        .position(|window| window == needle)
}

/// What recovery loads from an undamaged [`filled`] directory.
pub(super) fn undamaged_contents() -> Loaded {
    let strip = |bytes: &[u8]| bytes[4..].to_vec();
    Loaded {
        rows: (0..ROWS)
            .map(|row| (id_of(row), strip(&row_of(row).1)))
            .collect(),
        commits: (1..=COMMITS)
            .map(|seq| (seq, strip(&commit_of(seq)[record::HEADER_BYTES..])))
            .collect(),
    }
}
