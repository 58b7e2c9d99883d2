//! Opens RocksDB, for writing or read-only, and works around a damaged WAL.
//!
//! Commit records found in the WAL stay there. By default RocksDB would flush them to SST files
//! first, which adds half a second to a start and needs up to 128 MiB of free disk space.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rocksdb::properties::CUR_SIZE_ALL_MEM_TABLES;
use rocksdb::{DB, ErrorKind, InfoLogger, LogLevel, WriteBufferManager};

use super::error::is_access_error;
use super::options::{self, JOURNAL, META, STATE, WRITE_BUFFER_BYTES, WalRecovery};
use super::wal_repair::{self, is_wal, wal_files};
use crate::storage::data_dir::{DataDir, list_dir};
use crate::storage::open::OpenError;
use crate::storage::store::{BoxError, DiskUsage};
use crate::storage::watermark::WatermarkFile;
use crate::table::slot_clocks::SlotClocks;

/// A memtable budget above what the column families' own limits add up to.
const UNLIMITED_BUFFER_BYTES: usize = 1 << 30;

/// With more WAL files than this, the journal is flushed at start-up after all. Each start adds one
/// or two files, and RocksDB deletes none after the oldest with unflushed data, so a node in a
/// crash loop would otherwise fill its disk.
const MAX_RETAINED_WAL_FILES: usize = 16;

/// Attempts at a read-only open while a running node creates and deletes files.
const MAX_OPEN_ATTEMPTS: usize = 5;

/// Opens or creates the database, and returns whether damaged WAL records had to be skipped.
///
/// In that case the watermark is cleared first. If this process dies before it has dealt with the
/// loss, the next one then detects it too.
pub(crate) fn open_database(
    dir: &DataDir,
    clocks: &Arc<SlotClocks>,
    create: bool,
    watermark: &mut WatermarkFile,
) -> Result<(DB, bool), OpenError> {
    let io_error = |error| OpenError::from_io(&dir.root, error);
    let db_error = |error| OpenError::from_rocksdb(&dir.root, error);
    let wal_files = wal_files(&dir.db).map_err(io_error)?;
    if !create {
        // This must come first: repairs sync too, and only the first sync reports lost writes.
        sync_wal_files(&wal_files, watermark).map_err(io_error)?;
        wal_repair::repair_headers(&dir.db).map_err(io_error)?;
    }

    let (db, salvaged) = match open_writable(dir, clocks, create, WalRecovery::Strict) {
        Ok(db) => (db, false),
        Err(damage) if damage.kind() == ErrorKind::Corruption && !is_access_error(&damage) => {
            watermark.clear().map_err(io_error)?;
            wal_repair::skip_damaged_records(&dir.db).map_err(io_error)?;
            match open_writable(dir, clocks, create, WalRecovery::Salvage).map_err(db_error) {
                Ok(db) => {
                    tracing::error!(%damage, "the write-ahead log is damaged; skipped the bad records");
                    (db, true)
                }
                Err(error @ OpenError::Full { .. }) => return Err(error),
                // The first error says more about the damage.
                Err(_) => return Err(db_error(damage)),
            }
        }
        Err(error) => return Err(db_error(error)),
    };

    flush_after_recovery(&db, wal_files.len()).map_err(db_error)?;
    Ok((db, salvaged))
}

fn open_writable(
    dir: &DataDir,
    clocks: &Arc<SlotClocks>,
    create: bool,
    recovery: WalRecovery,
) -> Result<DB, rocksdb::Error> {
    let mut db_options = options::database(recovery, create)?;
    if let Some(disk) = DiskUsage::of(&dir.root) {
        db_options.set_max_total_wal_size(disk.max_log_bytes().min(options::MAX_WAL_BYTES as u64));
    }
    // During recovery the memtables are sized to hold a whole WAL, and RocksDB would preallocate
    // that much disk for the next one. A small memtable budget caps the preallocation.
    let budget = WriteBufferManager::new_write_buffer_manager(WRITE_BUFFER_BYTES, false);
    db_options.set_write_buffer_manager(&budget);
    let existing = DB::list_cf(&db_options, &dir.db).unwrap_or_default();
    let families = options::column_families(recovery, Arc::clone(clocks), &existing);
    let db = DB::open_cf_descriptors(&db_options, &dir.db, families);
    budget.set_buffer_size(UNLIMITED_BUFFER_BYTES);
    db
}

/// Syncs the previous process's WAL files. New writes go to a new file, and a power loss must not
/// keep those while losing earlier ones.
///
/// The kernel reports a failed sync only once, so a failure is recorded in the watermark for the
/// next start, whose own sync may succeed.
fn sync_wal_files(paths: &[PathBuf], watermark: &mut WatermarkFile) -> io::Result<()> {
    // One at a time, since there may be more files than the process can have open.
    for path in paths {
        let Err(sync_error) = File::open(path)?.sync_all() else {
            continue;
        };
        if let Err(error) = watermark.mark_unsynced_lost() {
            tracing::error!(
                %error,
                "cannot record that the last second of grants may be lost; reboot the machine \
                 before restarting the node"
            );
        }
        return Err(sync_error);
    }
    Ok(())
}

/// Restores the normal memtable size, and flushes what was recovered from the WAL.
///
/// Only a large journal is left unflushed. If an old WAL file is truncated later, recovery notices
/// missing commit records, because each names its predecessor. It would not notice missing rows.
fn flush_after_recovery(db: &DB, wal_file_count: usize) -> Result<(), rocksdb::Error> {
    let buffer_size = WRITE_BUFFER_BYTES.to_string();
    for name in [META, JOURNAL, STATE] {
        let Some(family) = db.cf_handle(name) else {
            continue;
        };
        db.set_options_cf(family, &[("write_buffer_size", &buffer_size)])?;
        let memtable_bytes = db.property_int_value_cf(family, CUR_SIZE_ALL_MEM_TABLES)?;
        let is_large = memtable_bytes.unwrap_or(0) >= WRITE_BUFFER_BYTES as u64;
        let stays_in_wal = name == JOURNAL && is_large && wal_file_count <= MAX_RETAINED_WAL_FILES;
        if !stays_in_wal {
            db.flush_cf(family)?;
        }
    }
    Ok(())
}

/// Opens the database without changing any file. If damaged WAL records had to be skipped, also
/// returns the error from the strict attempt.
///
/// A file that a running node deletes meanwhile looks like damage, so this retries if the directory
/// listing changed during an unsuccessful attempt.
pub(super) fn open_read_only(dir: &DataDir) -> Result<(DB, Option<rocksdb::Error>), BoxError> {
    let mut files_before = list_dir(&dir.db)?;
    for _ in 1..MAX_OPEN_ATTEMPTS {
        let result = try_open_read_only(dir);
        let files_after = list_dir(&dir.db)?;
        if matches!(result, Ok((_, None))) || files_after == files_before {
            return result;
        }
        files_before = files_after;
    }
    try_open_read_only(dir)
}

fn try_open_read_only(dir: &DataDir) -> Result<(DB, Option<rocksdb::Error>), BoxError> {
    let damaged = wal_repair::find_damaged_headers(&dir.db)?;
    if let Some(manifest) = damaged.keys().find(|path| !is_wal(path)) {
        return Err(format!("{} is damaged", manifest.display()).into());
    }
    if damaged.is_empty()
        && let Ok(db) = open_with_wal_dir(dir, &dir.db, WalRecovery::Strict)
    {
        return Ok((db, None));
    }

    // Apply the same repairs as a real start, but to temporary copies of the WAL files.
    let copies = tempfile::tempdir()?;
    for path in wal_files(&dir.db)? {
        let copy = copies.path().join(path.file_name().unwrap_or_default());
        match fs::copy(&path, &copy) {
            // A running node has deleted the file in the meantime.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            result => result?,
        };
        if let Some(patches) = damaged.get(&path) {
            wal_repair::apply_patches(&copy, patches)?;
        }
    }

    let damage = match open_with_wal_dir(dir, copies.path(), WalRecovery::Strict) {
        Ok(db) => return Ok((db, None)),
        Err(damage) => damage,
    };
    wal_repair::skip_damaged_records(copies.path())?;
    match open_with_wal_dir(dir, copies.path(), WalRecovery::Salvage) {
        Ok(db) => Ok((db, Some(damage))),
        Err(_) => Err(damage.into()),
    }
}

/// Opens the database read-only, with the WAL files in `wal_dir`.
///
/// It first tries to open all SST files up front, since a running node may delete them later. If
/// one cannot be opened it falls back to opening them on demand, so that the others remain
/// readable.
fn open_with_wal_dir(
    dir: &DataDir,
    wal_dir: &Path,
    recovery: WalRecovery,
) -> Result<DB, rocksdb::Error> {
    let open = |open_all_files: bool| {
        let mut db_options = options::database(recovery, false)?;
        db_options.create_missing_column_families(false);
        if open_all_files {
            db_options.set_max_open_files(-1);
        }
        // Without this, a read-only open crashes on a database that has tracked its WAL files.
        db_options.set_track_and_verify_wals_in_manifest(true);
        db_options.set_wal_dir(wal_dir);
        // The default info log would create a file in the directory.
        db_options.set_info_logger(InfoLogger::new_callback_logger(LogLevel::Fatal, |_, _| ()));
        let existing = DB::list_cf(&db_options, &dir.db)?;
        let families = options::column_families(recovery, Arc::default(), &existing);
        DB::open_cf_descriptors_read_only(&db_options, &dir.db, families, false)
    };
    open(true).or_else(|_| open(false))
}
