//! RocksDB's settings, each with its reason.

use std::sync::Arc;

use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamilyDescriptor, DBCompressionType, DBRecoveryMode, LogLevel,
    Options, ReadOptions,
};

use super::compaction::drop_expired;
use crate::table::slot_clocks::SlotClocks;

/// Column family of named values.
pub(super) const META: &str = "meta";
/// Column family of commit records: number (u64 BE) → record.
pub(super) const JOURNAL: &str = "journal";
/// Column family of state rows: state id (16 bytes BE) → row.
pub(super) const STATE: &str = "state";

/// Log that a start has to replay at most, in about a second: what is written between two checkpoints,
/// and as much again while rows of the first are in no file yet. It is longer while files are behind.
const LOG_BYTES_MAX: u64 = 128 << 20;
/// Writes gathered in memory before they go to a file.
pub(super) const WRITE_BUFFER_BYTES: usize = 8 << 20;
/// Full buffers of a column family that may wait for files. When one more is too many, RocksDB slows all
/// writes down to 16 MB/s, and then it stops them, commits too. So there is room for what comes while the one
/// thread that there may be writes a large file of another family: up to 96 MiB, and only then.
const BUFFERS_MAX: i32 = 12;
/// Commit records go to a file only when so many buffers of them are full, 96 MiB. That must be more than come
/// until a checkpoint drops them again, by default, so that they are written once, to the log.
const JOURNAL_BUFFERS: i32 = 12;
/// The same as [`BUFFERS_MAX`], for commit records. What a few million changed keys a second bring while some go
/// to a file must have room beside those: as many more fill, and go to the next. Up to 288 MiB, and only then.
const JOURNAL_BUFFERS_MAX: i32 = 3 * JOURNAL_BUFFERS;
/// Blocks kept in memory. Rows are read for evicted keys only, so a small cache does. The filters of state rows
/// must not be in it: they take 1.5 MB for a million rows, and without them most new keys are read for in vain.
const CACHE_BYTES: usize = 8 << 20;
/// Files of RocksDB's own text log, and the size of each.
const TEXT_LOGS: usize = 2;
const TEXT_LOG_BYTES: usize = 1 << 20;
/// Files of state rows: few enough, however many rows there are, that all stay open with their filters.
const STATE_FILE_BYTES: u64 = 64 << 20;
/// A file is compacted after a day even if nothing else asks for it, so that expired rows go.
const COMPACTED_AFTER_S: u64 = 24 * 3600;

/// RocksDB's list of files is written anew at this size, not at a gigabyte: each start reads all of it.
const MANIFEST_BYTES: usize = 4 << 20;

/// How to read the write-ahead log of the last process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LogRecovery {
    /// Accept a torn tail, refuse other damage. What the log holds stays in it.
    TornTail,
    /// Keep all that can be read, in files.
    AroundDamage,
}

/// Settings of the database as a whole.
///
/// # Errors
/// RocksDB's, if it does not know a setting: three are told to it as text, which it checks only now.
pub(super) fn database(recovery: LogRecovery, create: bool) -> Result<Options, rocksdb::Error> {
    let in_place = recovery == LogRecovery::TornTail;
    // There are no methods for these. The second leaves it to the buffers' own size when they go to files;
    // the third is for mended states, which are in files already: for their sake RocksDB would put all that it
    // holds into files when it closes, and could wait for ever (its issue 12094). The log has the rest.
    let text = format!(
        "avoid_flush_during_recovery={in_place};enforce_write_buffer_manager_during_recovery=false;\
         avoid_flush_during_shutdown=true"
    );
    let mut options = Options::default().get_options_from_string(text)?;
    options.create_if_missing(create);
    options.create_missing_column_families(true);
    // Each record goes to the kernel before the write returns: a buffer in user space would be
    // lost on kill -9.
    options.set_manual_wal_flush(false);
    // A recycled log file holds old records, so that a torn tail looks like damage.
    options.set_recycle_log_file_num(0);
    options.set_wal_recovery_mode(match recovery {
        LogRecovery::TornTail => DBRecoveryMode::TolerateCorruptedTailRecords,
        LogRecovery::AroundDamage => DBRecoveryMode::SkipAnyCorruptedRecord,
    });
    // A log that was synced and closed must be there in full; else rows that a later log relies
    // on would be missing in silence.
    options.set_track_and_verify_wals_in_manifest(in_place);
    options.set_max_total_wal_size(LOG_BYTES_MAX);
    options.set_paranoid_checks(true);
    options.set_max_background_jobs(file_threads());
    options.set_max_open_files(256);
    options.set_max_manifest_file_size(MANIFEST_BYTES);
    options.set_bytes_per_sync(1 << 20);
    options.set_skip_stats_update_on_db_open(true);
    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
    options.set_log_level(LogLevel::Warn);
    options.set_keep_log_file_num(TEXT_LOGS);
    options.set_max_log_file_size(TEXT_LOG_BYTES);
    Ok(options)
}

/// Threads that write files and merge them, one a core. RocksDB lets a quarter of them write, at least one, and
/// has more than one merge only when files pile up. At most eight: what merges takes cores from checks.
fn file_threads() -> i32 {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    i32::try_from(cores.clamp(2, 8)).unwrap_or(2)
}

/// The three column families, and those of `others` with default settings.
pub(super) fn column_families(
    recovery: LogRecovery,
    clocks: Arc<SlotClocks>,
    others: &[String],
) -> Vec<ColumnFamilyDescriptor> {
    let cache = Cache::new_lru_cache(CACHE_BYTES);
    let mut ours = [
        (META, column_family(&blocks(&cache))),
        (JOURNAL, journal_family(&cache)),
        (STATE, state_family(&cache, clocks)),
    ];
    if recovery == LogRecovery::TornTail {
        // All that a log should hold: once one buffer is full, everything would go to files.
        let log = usize::try_from(LOG_BYTES_MAX).unwrap_or(usize::MAX);
        for (_, family) in &mut ours {
            family.set_write_buffer_size(log);
        }
    }
    let ours = ours.into_iter();
    let ours = ours.map(|(name, family)| ColumnFamilyDescriptor::new(name, family));
    let mut families: Vec<_> = ours.collect();
    let unknown = others
        .iter()
        .filter(|name| ![META, JOURNAL, STATE, "default"].contains(&name.as_str()));
    families.extend(unknown.map(|name| ColumnFamilyDescriptor::new(name, Options::default())));
    families
}

/// The settings of state rows alone.
pub(super) fn states(clocks: Arc<SlotClocks>) -> Options {
    state_family(&Cache::new_lru_cache(CACHE_BYTES), clocks)
}

/// The settings of commit records alone.
pub(super) fn journal() -> Options {
    journal_family(&Cache::new_lru_cache(CACHE_BYTES))
}

fn journal_family(cache: &Cache) -> Options {
    let mut journal = column_family(&blocks(cache));
    journal.set_min_write_buffer_number_to_merge(JOURNAL_BUFFERS);
    journal.set_max_write_buffer_number(JOURNAL_BUFFERS_MAX);
    journal
}

fn state_family(cache: &Cache, clocks: Arc<SlotClocks>) -> Options {
    let mut blocks = blocks(cache);
    blocks.set_cache_index_and_filter_blocks(false);
    let mut state = column_family(&blocks);
    state.set_target_file_size_base(STATE_FILE_BYTES);
    state.set_compaction_filter("expired-states", drop_expired(clocks));
    state.set_periodic_compaction_seconds(COMPACTED_AFTER_S);
    state
}

fn blocks(cache: &Cache) -> BlockBasedOptions {
    let mut blocks = BlockBasedOptions::default();
    blocks.set_block_cache(cache);
    blocks.set_bloom_filter(10.0, false);
    blocks.set_cache_index_and_filter_blocks(true);
    blocks.set_pin_l0_filter_and_index_blocks_in_cache(true);
    blocks
}

fn column_family(blocks: &BlockBasedOptions) -> Options {
    let mut options = Options::default();
    options.set_block_based_table_factory(blocks);
    options.set_compression_type(DBCompressionType::None);
    options.set_write_buffer_size(WRITE_BUFFER_BYTES);
    options.set_max_write_buffer_number(BUFFERS_MAX);
    options.set_target_file_size_base(16 << 20);
    options.set_max_bytes_for_level_base(64 << 20);
    // Files are small and rarely read, so writes are slowed down late.
    options.set_level_zero_slowdown_writes_trigger(48);
    options.set_level_zero_stop_writes_trigger(96);
    options
}

/// For reading a whole column family once.
pub(super) fn whole_scan() -> ReadOptions {
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    options.set_verify_checksums(true);
    options.set_readahead_size(2 << 20);
    options
}
