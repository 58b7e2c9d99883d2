//! Reading a whole column family or a range of it, also one with damaged files. A thread of its own reads
//! ahead: a start with many keys takes as long to read their rows as to take them in.

use std::panic::resume_unwind;
use std::sync::mpsc::sync_channel;
use std::thread;

use rocksdb::{ColumnFamily, DB, IterateBounds};

use super::rocks_error::{is_no_damage, of_io, of_rocks};
use super::settings;
use super::store::{ScanOutcome, StoreError, StoreOp};

/// About how many bytes of rows are handed over at a time.
const CHUNK_BYTES: usize = 64 << 10;

/// How many times as much is read ahead.
const CHUNKS_AHEAD: usize = 8;

/// Rows back to back, each with its key and where it ends.
struct Chunk<K> {
    bytes: Vec<u8>,
    rows: Vec<(K, usize)>,
}

impl<K> Default for Chunk<K> {
    fn default() -> Self {
        Self {
            bytes: Vec::with_capacity(CHUNK_BYTES),
            rows: Vec::new(),
        }
    }
}

/// Visits all rows of a family with these keys, in order; if some cannot be read, also those behind the
/// damage.
pub(super) fn scan<K: Copy + Ord + Send>(
    db: &DB,
    family: &ColumnFamily,
    keys: impl IterateBounds + Clone + Send,
    key_of: fn(&[u8]) -> Option<K>,
    visit: &mut dyn FnMut(K, &[u8]),
) -> Result<ScanOutcome<K>, StoreError> {
    thread::scope(|scope| {
        let (hand_over, chunks) = sync_channel(CHUNKS_AHEAD);
        let read_ahead = move || {
            let mut chunk = Chunk::default();
            let found = read(db, family, &keys, key_of, &mut |key, row| {
                chunk.bytes.extend_from_slice(row);
                chunk.rows.push((key, chunk.bytes.len()));
                if chunk.bytes.len() >= CHUNK_BYTES {
                    // Nobody takes it only if the visitor panicked.
                    hand_over.send(std::mem::take(&mut chunk)).ok();
                }
            });
            hand_over.send(chunk).ok();
            found
        };
        let reader = thread::Builder::new().name("read-ahead".to_owned());
        let reader = reader.spawn_scoped(scope, read_ahead);
        let reader = reader.map_err(|error| of_io(StoreOp::Read, error))?;
        for Chunk { bytes, rows } in chunks {
            let mut from = 0;
            for (key, end) in rows {
                visit(key, bytes.get(from..end).unwrap_or_default());
                from = end;
            }
        }
        reader.join().unwrap_or_else(|panic| resume_unwind(panic))
    })
}

/// As [`scan`], on the thread that calls.
fn read<K: Copy + Ord>(
    db: &DB,
    family: &ColumnFamily,
    keys: &(impl IterateBounds + Clone),
    key_of: fn(&[u8]) -> Option<K>,
    visit: &mut dyn FnMut(K, &[u8]),
) -> Result<ScanOutcome<K>, StoreError> {
    let iterator = || {
        let mut options = settings::whole_scan();
        options.set_iterate_range(keys.clone());
        db.raw_iterator_cf_opt(family, options)
    };
    let mut rows = iterator();
    let odd = || StoreError::Unreadable {
        source: "a key of the wrong length".into(),
    };
    let mut after: Option<K> = None;
    rows.seek_to_first();
    while let Some((key, row)) = rows.item() {
        let key = key_of(key).ok_or_else(odd)?;
        visit(key, row);
        after = Some(key);
        rows.next();
    }
    let Err(damage) = rows.status() else {
        return Ok(ScanOutcome::Complete);
    };
    if is_no_damage(&damage) {
        // What counts as damaged is mended, and the rows would be gone for good.
        return Err(of_rocks(StoreOp::Read, damage));
    }
    tracing::error!(%damage, "stored rows cannot be read; they are read once more from their end");
    // Backwards to the damage, then once more forwards to keep the order. If it comes back to what was read, a
    // read has failed for a moment only, and nothing is damaged.
    let mut behind = None;
    let mut rows = iterator();
    rows.seek_to_last();
    while let Some(key) = rows.key() {
        if Some(key_of(key).ok_or_else(odd)?) <= after {
            break;
        }
        behind = Some(<Box<[u8]>>::from(key));
        rows.prev();
    }
    let is_damaged = rows.status().is_err();
    let broken = |before| ScanOutcome::Damaged { after, before };
    let Some(behind) = behind else {
        let damaged = is_damaged.then(|| broken(None));
        return Ok(damaged.unwrap_or(ScanOutcome::Complete));
    };
    let before = Some(key_of(&behind).ok_or_else(odd)?);
    let mut rows = iterator();
    rows.seek(&behind);
    while let Some((key, row)) = rows.item() {
        visit(key_of(key).ok_or_else(odd)?, row);
        rows.next();
    }
    Ok(match rows.status() {
        Ok(()) if !is_damaged => ScanOutcome::Complete,
        Ok(()) => broken(before),
        Err(_) => broken(None),
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rocksdb::Options;

    use super::*;

    const ROWS: u64 = 600;

    fn number(key: &[u8]) -> Option<u64> {
        key.try_into().ok().map(u64::from_be_bytes)
    }

    #[test]
    fn a_read_that_fails_for_a_moment_hides_no_row() {
        let dir = tempfile::tempdir().unwrap();
        let mut options = Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        let db = DB::open_cf(&options, dir.path(), ["rows"]).unwrap();
        let family = db.cf_handle("rows").unwrap();
        for n in 0..ROWS {
            let row = format!("row {n} {}", "x".repeat(90));
            db.put_cf(family, n.to_be_bytes(), row).unwrap();
        }
        db.flush_cf(family).unwrap();
        let mut files = fs::read_dir(dir.path())
            .unwrap()
            .map(|it| it.unwrap().path());
        let table = files.find(|it| it.extension().is_some_and(|it| it == "sst"));
        let table = table.unwrap();
        let whole = fs::read(&table).unwrap();
        let mut damaged = whole.clone();
        let at = whole.windows(8).position(|it| it == b"row 300 ").unwrap();
        damaged[at] ^= 1;

        // The whole file is read with the first row, so the damage is met although it is gone by then.
        fs::write(&table, &damaged).unwrap();
        let mut rows = db.raw_iterator_cf_opt(family, settings::whole_scan());
        rows.seek_to_first();
        fs::write(&table, &whole).unwrap();
        while rows.valid() {
            rows.next();
        }
        rows.status().unwrap_err();

        for lasts in [true, false] {
            fs::write(&table, &damaged).unwrap();
            let mut seen = Vec::new();
            let mut visit = |n, _: &[u8]| {
                if seen.is_empty() && !lasts {
                    fs::write(&table, &whole).unwrap();
                }
                seen.push(n);
            };
            let found = read(&db, family, &.., number, &mut visit).unwrap();
            assert_eq!(found == ScanOutcome::Complete, !lasts, "{found:?}");
            assert_eq!(seen.iter().copied().eq(0..ROWS), !lasts);
        }
    }
}
