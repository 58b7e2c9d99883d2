//! Range scans that continue past damaged files.

use std::panic::resume_unwind;
use std::sync::mpsc::sync_channel;
use std::thread;

use rocksdb::{ColumnFamily, DB, IterateBounds};

use super::error::{bad_key_length, from_io, from_rocksdb, is_access_error};
use super::options;
use crate::storage::store::{ScanOutcome, StoreError, StoreOp};

/// The read-ahead thread passes rows to the caller in chunks of about this size.
const CHUNK_BYTES: usize = 64 << 10;

/// How many chunks it may be ahead.
const MAX_CHUNKS_AHEAD: usize = 8;

struct RowChunk<K> {
    /// The rows, concatenated.
    bytes: Vec<u8>,
    /// Each row's key, and its end offset in `bytes`.
    rows: Vec<(K, usize)>,
}

impl<K> Default for RowChunk<K> {
    fn default() -> Self {
        Self {
            bytes: Vec::with_capacity(CHUNK_BYTES),
            rows: Vec::new(),
        }
    }
}

/// Visits the readable rows of `family` within `range`, in key order.
///
/// A second thread reads ahead, because at start-up reading the rows takes as long as loading them
/// into the table.
pub(super) fn scan<K: Copy + Ord + Send>(
    db: &DB,
    family: &ColumnFamily,
    range: impl IterateBounds + Clone + Send,
    parse_key: fn(&[u8]) -> Option<K>,
    visit: &mut dyn FnMut(K, &[u8]),
) -> Result<ScanOutcome<K>, StoreError> {
    thread::scope(|scope| {
        let (sender, chunks) = sync_channel(MAX_CHUNKS_AHEAD);
        let read_ahead = move || {
            let mut chunk = RowChunk::default();
            let outcome = read_range(db, family, &range, parse_key, &mut |key, row| {
                chunk.bytes.extend_from_slice(row);
                chunk.rows.push((key, chunk.bytes.len()));
                if chunk.bytes.len() >= CHUNK_BYTES {
                    // Sending fails only if `visit` has panicked.
                    sender.send(std::mem::take(&mut chunk)).ok();
                }
            });
            sender.send(chunk).ok();
            outcome
        };
        let reader = thread::Builder::new()
            .name("read-ahead".to_owned())
            .spawn_scoped(scope, read_ahead)
            .map_err(from_io(StoreOp::Read))?;

        for RowChunk { bytes, rows } in chunks {
            let mut start = 0;
            for (key, end) in rows {
                visit(key, &bytes[start..end]);
                start = end;
            }
        }
        reader.join().unwrap_or_else(|panic| resume_unwind(panic))
    })
}

/// Does the work of [`scan`] on the calling thread.
fn read_range<K: Copy + Ord>(
    db: &DB,
    family: &ColumnFamily,
    range: &(impl IterateBounds + Clone),
    parse_key: fn(&[u8]) -> Option<K>,
    visit: &mut dyn FnMut(K, &[u8]),
) -> Result<ScanOutcome<K>, StoreError> {
    let new_iterator = || {
        let mut options = options::bulk_scan();
        options.set_iterate_range(range.clone());
        db.raw_iterator_cf_opt(family, options)
    };
    let parse_key = |key: &[u8]| parse_key(key).ok_or_else(bad_key_length);

    let mut after = None;
    let mut forward = new_iterator();
    forward.seek_to_first();
    while let Some((key, row)) = forward.item() {
        let key = parse_key(key)?;
        visit(key, row);
        after = Some(key);
        forward.next();
    }
    let Err(damage) = forward.status() else {
        return Ok(ScanOutcome::Complete);
    };
    if is_access_error(&damage) {
        // Reporting this as damage would trigger a repair, which would discard intact rows.
        return Err(from_rocksdb(StoreOp::Read)(damage));
    }
    tracing::error!(%damage, "stored rows cannot be read; scanning backwards from the end");

    // Find the first readable key after the damage. If the backward scan meets the rows that were
    // already visited, the error was transient.
    let mut resume_key = None;
    let mut backward = new_iterator();
    backward.seek_to_last();
    while let Some(key) = backward.key() {
        if Some(parse_key(key)?) <= after {
            break;
        }
        resume_key = Some(key.to_vec());
        backward.prev();
    }
    let is_damaged = backward.status().is_err();

    // Visit the remaining rows in a second forward scan, to preserve the order.
    let mut before = None;
    if let Some(resume_key) = resume_key {
        before = Some(parse_key(&resume_key)?);
        let mut forward = new_iterator();
        forward.seek(&resume_key);
        while let Some((key, row)) = forward.item() {
            visit(parse_key(key)?, row);
            forward.next();
        }
        if forward.status().is_err() {
            return Ok(ScanOutcome::Damaged {
                after,
                before: None,
            });
        }
    }
    Ok(if is_damaged {
        ScanOutcome::Damaged { after, before }
    } else {
        ScanOutcome::Complete
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rocksdb::Options;

    use super::*;

    const ROWS: u64 = 600;

    fn parse_key(key: &[u8]) -> Option<u64> {
        key.try_into().ok().map(u64::from_be_bytes)
    }

    #[test]
    fn a_transient_read_error_hides_no_rows() {
        let dir = tempfile::tempdir().unwrap();
        let mut db_options = Options::default();
        db_options.create_if_missing(true);
        db_options.create_missing_column_families(true);
        let db =
            DB::open_cf_with_opts(&db_options, dir.path(), [("rows", options::uncompressed())])
                .unwrap();
        let family = db.cf_handle("rows").unwrap();
        for n in 0..ROWS {
            let row = format!("row {n} {}", "x".repeat(90));
            db.put_cf(family, n.to_be_bytes(), row).unwrap();
        }
        db.flush_cf(family).unwrap();
        let sst = fs::read_dir(dir.path())
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .find(|path| path.extension().is_some_and(|ext| ext == "sst"))
            .unwrap();
        let intact = fs::read(&sst).unwrap();
        let mut damaged = intact.clone();
        let offset = intact.windows(8).position(|bytes| bytes == b"row 300 ");
        damaged[offset.unwrap()] ^= 1;

        // Read-ahead loads the whole file with the first row, so an iterator still hits the damage
        // after the file is restored. The loop below relies on that.
        fs::write(&sst, &damaged).unwrap();
        let mut iter = db.raw_iterator_cf_opt(family, options::bulk_scan());
        iter.seek_to_first();
        fs::write(&sst, &intact).unwrap();
        while iter.valid() {
            iter.next();
        }
        iter.status().unwrap_err();

        for is_transient in [false, true] {
            fs::write(&sst, &damaged).unwrap();
            let mut visited = Vec::new();
            let mut visit = |n, _: &[u8]| {
                if visited.is_empty() && is_transient {
                    fs::write(&sst, &intact).unwrap();
                }
                visited.push(n);
            };
            let outcome = read_range(&db, family, &.., parse_key, &mut visit).unwrap();
            assert_eq!(
                outcome == ScanOutcome::Complete,
                is_transient,
                "{outcome:?}"
            );
            assert_eq!(visited.iter().copied().eq(0..ROWS), is_transient);
        }
    }
}
