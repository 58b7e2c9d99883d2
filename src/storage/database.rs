//! Opens RocksDB itself. The commits that it finds in its log stay there: RocksDB's own way is to put all
//! of that into files first, which took a start half a second more, and up to 128 MiB of free disk.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use rocksdb::properties::CUR_SIZE_ALL_MEM_TABLES;
use rocksdb::{DB, ErrorKind, WriteBufferManager};

use super::data_dir::DataDir;
use super::log_frames;
use super::log_records::take_out_damaged;
use super::open::{OpenError, of_io, of_rocks};
use super::settings::{self, JOURNAL, LogRecovery, META, STATE, WRITE_BUFFER_BYTES};
use super::watermark::WatermarkFile;
use crate::table::slot_clocks::SlotClocks;

/// More than all buffers take.
const BUFFERS_BYTES_MAX: usize = 1 << 30;
/// In more logs than these the commits do not stay: no log goes before the first that has some, and each start adds
/// one or two. A node that is started again and again, and fails each time, would fill its disk with them.
const LOGS_MAX: usize = 16;

/// Opens the database, or makes it; also whether its log was damaged, so that anything may be lost. The
/// watermark is gone then, so that a start that ends before it has dealt with that leaves it to the next.
///
/// # Errors
/// [`OpenError`] of the files and of RocksDB.
pub(super) fn open_database(
    layout: &DataDir,
    clocks: &Arc<SlotClocks>,
    create: bool,
    watermark: &mut WatermarkFile,
) -> Result<(DB, bool), OpenError> {
    let of_io = |error| of_io(&layout.root, error);
    let of_rocks = |error| of_rocks(&layout.root, error);
    let logs = logs(layout).map_err(of_io)?;
    if !create {
        // First, as mending syncs too, and a system tells only the first sync that writes are lost.
        sync_logs(&logs, watermark).map_err(of_io)?;
        mend_logs(layout).map_err(of_io)?;
    }
    let open = |recovery| {
        let mut database = settings::database(recovery, create)?;
        // Buffers hold a whole log while it is read. RocksDB sets aside as much disk for the next log, but
        // no more than all buffers may take together.
        let buffers = WriteBufferManager::new_write_buffer_manager(WRITE_BUFFER_BYTES, false);
        database.set_write_buffer_manager(&buffers);
        let known = DB::list_cf(&database, &layout.db).unwrap_or_default();
        let families = settings::column_families(recovery, Arc::clone(clocks), &known);
        let db = DB::open_cf_descriptors(&database, &layout.db, families);
        buffers.set_buffer_size(BUFFERS_BYTES_MAX);
        db
    };
    let flushed = |db| match flush_all_but_commits(&db, logs.len()) {
        Ok(()) => Ok(db),
        Err(error) => Err(of_rocks(error)),
    };
    let damage = match open(LogRecovery::TornTail) {
        Ok(db) => return Ok((flushed(db)?, false)),
        Err(error) if error.kind() == ErrorKind::Corruption => error,
        Err(error) => return Err(of_rocks(error)),
    };
    watermark.clear().map_err(of_io)?;
    take_out_damaged(&layout.db).map_err(of_io)?;
    match open(LogRecovery::AroundDamage).map_err(of_rocks) {
        Ok(db) => {
            tracing::error!(%damage, "the write-ahead log is damaged; opened around it");
            Ok((flushed(db)?, true))
        }
        Err(full @ OpenError::Full { .. }) => Err(full),
        Err(_) => Err(of_rocks(damage)),
    }
}

/// Puts right the damage to logs that RocksDB does not tell.
fn mend_logs(layout: &DataDir) -> io::Result<()> {
    for (path, patches) in log_frames::damaged_files(&layout.db)? {
        tracing::error!(file = %path.display(), frames = patches.len(), "a log file is damaged");
        log_frames::patch(&path, &patches)?;
    }
    Ok(())
}

/// Syncs the logs of the last process: what follows goes to another, and a power loss must not take
/// what was written before and leave that. A failure is told once: the same sync may succeed at the next
/// start, which must take what was not synced for lost all the same.
fn sync_logs(logs: &[PathBuf], watermark: &mut WatermarkFile) -> io::Result<()> {
    for log in logs {
        // One after the other: there may be more than a process may have open.
        let Err(failed) = File::open(log)?.sync_all() else {
            continue;
        };
        if let Err(error) = watermark.mark_unsynced_lost() {
            tracing::error!(
                %error,
                "grants of the last second may be missing, and the next start will not know: restart \
                 the machine first"
            );
        }
        return Err(failed);
    }
    Ok(())
}

fn logs(layout: &DataDir) -> io::Result<Vec<PathBuf>> {
    let mut logs = Vec::new();
    for entry in std::fs::read_dir(&layout.db)? {
        let path = entry?.path();
        if log_frames::is_log(&path) {
            logs.push(path);
        }
    }
    Ok(logs)
}

/// Flushes what so many logs hold, but for commits, if they are many and the logs few: a log that is cut off
/// later would lack the rest in silence, while a commit names the one before it. From then on buffers are of the
/// size that they have.
fn flush_all_but_commits(db: &DB, logs: usize) -> Result<(), rocksdb::Error> {
    let bytes = WRITE_BUFFER_BYTES.to_string();
    for name in [META, JOURNAL, STATE] {
        let Some(family) = db.cf_handle(name) else {
            continue;
        };
        db.set_options_cf(family, &[("write_buffer_size", &bytes)])?;
        let held = db.property_int_value_cf(family, CUR_SIZE_ALL_MEM_TABLES)?;
        let is_much = held.unwrap_or(0) >= WRITE_BUFFER_BYTES as u64;
        let stays = name == JOURNAL && is_much && logs <= LOGS_MAX;
        if !stays {
            db.flush_cf(family)?;
        }
    }
    Ok(())
}
