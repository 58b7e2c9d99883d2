//! RocksDB's options, with the reason for each, and the compaction filter that drops expired rows.

use std::sync::Arc;

use ratelimit_core::types::{SlotTime, StateId};
use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamilyDescriptor, CompactionDecision, DBCompressionType,
    DBRecoveryMode, LogLevel, Options, ReadOptions,
};

use crate::table::codec::{decode_row, expires_at};
use crate::table::slot_clocks::SlotClocks;

/// The column family of meta values: name → value.
pub(super) const META: &str = "meta";
/// The column family of commit records: sequence number (u64 BE) → record.
pub(super) const JOURNAL: &str = "journal";
/// The column family of rows: state id (16 bytes BE) → row.
pub(super) const STATE: &str = "state";

/// The target for the total WAL size, which a start replays in about a second. It covers the writes
/// between two checkpoints of a small table, twice, since the first one's rows may not be flushed
/// yet. The WAL grows beyond it while flushes lag.
pub(super) const MAX_WAL_BYTES: usize = 128 << 20;

/// The size of one memtable.
pub(super) const WRITE_BUFFER_BYTES: usize = 8 << 20;

/// Memtables per column family. Near this limit RocksDB slows all writes to 16 MB/s, and at it,
/// stops them. Twelve (96 MiB) absorb the writes that arrive while the only flush thread is busy
/// with a large file of another column family.
const MAX_WRITE_BUFFERS: i32 = 12;

/// The journal is flushed only when this many memtables (96 MiB) are full. With the default
/// settings a checkpoint drops the records before that, so they are written just once, to the WAL.
/// A table of millions of keys flushes its longer journal, but writes far fewer rows.
const JOURNAL_BUFFERS_PER_FLUSH: i32 = 12;

/// [`MAX_WRITE_BUFFERS`] for the journal (288 MiB). At millions of changed keys per second, a
/// second set of memtables fills up while the first is being flushed.
const MAX_JOURNAL_BUFFERS: i32 = 3 * JOURNAL_BUFFERS_PER_FLUSH;

/// The block cache can be small, because rows are read only for evicted keys.
const BLOCK_CACHE_BYTES: usize = 8 << 20;

/// The number and size of RocksDB's own text log files.
const INFO_LOG_FILES: usize = 2;
const INFO_LOG_BYTES: usize = 1 << 20;

/// Large enough that all SST files of rows stay open, with their Bloom filters.
const STATE_FILE_BYTES: u64 = 64 << 20;

/// Every file is compacted at least once a day, so that expired rows are eventually dropped.
const PERIODIC_COMPACTION_SECS: u64 = 24 * 3600;

/// Every start reads the whole MANIFEST, so it is rewritten at this size instead of the default 1
/// GiB.
const MAX_MANIFEST_BYTES: usize = 4 << 20;

/// How RocksDB reads the previous process's WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WalRecovery {
    /// Accept a torn tail but no other damage, and leave the recovered data in the WAL.
    Strict,
    /// Skip damaged records, and flush everything else to SST files.
    Salvage,
}

/// The database-wide options.
///
/// # Errors
/// Fails if RocksDB does not recognize one of the options that are set by name.
pub(super) fn database(recovery: WalRecovery, create: bool) -> Result<Options, rocksdb::Error> {
    let is_strict = recovery == WalRecovery::Strict;
    // The Rust bindings have no setters for these three.
    // - The second lets the memtable size alone decide when to flush during recovery.
    // - The third is needed after a repair, whose writes bypass the WAL. RocksDB would flush all
    //   memtables on closing because of them, and could hang doing so (RocksDB issue 12094).
    let by_name = format!(
        "avoid_flush_during_recovery={is_strict};\
         enforce_write_buffer_manager_during_recovery=false;\
         avoid_flush_during_shutdown=true"
    );
    let mut options = Options::default().get_options_from_string(by_name)?;
    options.create_if_missing(create);
    options.create_missing_column_families(true);
    // Each record must reach the kernel before the write returns, to survive `kill -9`.
    options.set_manual_wal_flush(false);
    // A recycled WAL file contains old records, which make a torn tail look like damage.
    options.set_recycle_log_file_num(0);
    options.set_wal_recovery_mode(match recovery {
        WalRecovery::Strict => DBRecoveryMode::TolerateCorruptedTailRecords,
        WalRecovery::Salvage => DBRecoveryMode::SkipAnyCorruptedRecord,
    });
    // Detect a closed WAL file that is missing or truncated. Otherwise rows that a later file
    // depends on could be lost silently.
    options.set_track_and_verify_wals_in_manifest(is_strict);
    options.set_max_total_wal_size(MAX_WAL_BYTES as u64);
    options.set_paranoid_checks(true);
    options.set_max_background_jobs(background_jobs());
    options.set_max_open_files(256);
    options.set_max_manifest_file_size(MAX_MANIFEST_BYTES);
    options.set_bytes_per_sync(1 << 20);
    options.set_skip_stats_update_on_db_open(true);
    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
    options.set_log_level(LogLevel::Warn);
    options.set_keep_log_file_num(INFO_LOG_FILES);
    options.set_max_log_file_size(INFO_LOG_BYTES);
    Ok(options)
}

/// One flush or compaction thread per core, but at most eight, since compactions compete with
/// checks.
///
/// RocksDB uses a quarter of them (at least one) for flushes, and runs compactions in parallel only
/// when files pile up.
fn background_jobs() -> i32 {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    i32::try_from(cores.clamp(2, 8)).unwrap_or(2)
}

/// Descriptors for our three column families, and with default options for any others in
/// `existing`.
pub(super) fn column_families(
    recovery: WalRecovery,
    clocks: Arc<SlotClocks>,
    existing: &[String],
) -> Vec<ColumnFamilyDescriptor> {
    let cache = Cache::new_lru_cache(BLOCK_CACHE_BYTES);
    let ours = [
        (META, base_family(&block_options(&cache))),
        (JOURNAL, journal_family(&cache)),
        (STATE, state_family(&cache, clocks)),
    ];
    let ours = ours.into_iter().map(|(name, mut options)| {
        if recovery == WalRecovery::Strict {
            // Make the whole WAL fit. One full memtable during recovery would flush everything.
            options.set_write_buffer_size(MAX_WAL_BYTES);
        }
        ColumnFamilyDescriptor::new(name, options)
    });
    let others = existing
        .iter()
        .filter(|name| ![META, JOURNAL, STATE, "default"].contains(&name.as_str()))
        .map(|name| ColumnFamilyDescriptor::new(name, uncompressed()));
    ours.chain(others).collect()
}

/// The options for recreating the `state` column family.
pub(super) fn states(clocks: Arc<SlotClocks>) -> Options {
    state_family(&Cache::new_lru_cache(BLOCK_CACHE_BYTES), clocks)
}

/// The options for recreating the `journal` column family.
pub(super) fn journal() -> Options {
    journal_family(&Cache::new_lru_cache(BLOCK_CACHE_BYTES))
}

/// The default options of a column family, without compression. RocksDB's default depends on how it
/// was built, and every build must be able to read our files.
pub(super) fn uncompressed() -> Options {
    let mut options = Options::default();
    options.set_compression_type(DBCompressionType::None);
    options
}

/// The options for reading a large range once.
pub(super) fn bulk_scan() -> ReadOptions {
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    options.set_verify_checksums(true);
    options.set_readahead_size(2 << 20);
    options
}

fn journal_family(cache: &Cache) -> Options {
    let mut options = base_family(&block_options(cache));
    options.set_min_write_buffer_number_to_merge(JOURNAL_BUFFERS_PER_FLUSH);
    options.set_max_write_buffer_number(MAX_JOURNAL_BUFFERS);
    options
}

fn state_family(cache: &Cache, clocks: Arc<SlotClocks>) -> Options {
    let mut blocks = block_options(cache);
    // Keep the Bloom filters (1.5 MB per million rows) out of the small block cache. If they were
    // evicted, most new keys would cost a useless disk read.
    blocks.set_cache_index_and_filter_blocks(false);
    let mut options = base_family(&blocks);
    options.set_target_file_size_base(STATE_FILE_BYTES);
    options.set_compaction_filter("expired-states", expiry_filter(clocks));
    options.set_periodic_compaction_seconds(PERIODIC_COMPACTION_SECS);
    options
}

fn block_options(cache: &Cache) -> BlockBasedOptions {
    let mut blocks = BlockBasedOptions::default();
    blocks.set_block_cache(cache);
    // The default rises with new releases of RocksDB. After a rollback, the previous binary could
    // not read such files.
    blocks.set_format_version(7);
    blocks.set_bloom_filter(10.0, false);
    blocks.set_cache_index_and_filter_blocks(true);
    blocks.set_pin_l0_filter_and_index_blocks_in_cache(true);
    blocks
}

fn base_family(blocks: &BlockBasedOptions) -> Options {
    let mut options = uncompressed();
    options.set_block_based_table_factory(blocks);
    options.set_write_buffer_size(WRITE_BUFFER_BYTES);
    options.set_max_write_buffer_number(MAX_WRITE_BUFFERS);
    options.set_target_file_size_base(16 << 20);
    options.set_max_bytes_for_level_base(64 << 20);
    // Files are small and rarely read, so many may accumulate before writes are throttled.
    options.set_level_zero_slowdown_writes_trigger(48);
    options.set_level_zero_stop_writes_trigger(96);
    options
}

/// A compaction filter that drops expired rows. RocksDB may call it from several threads at once.
///
/// Expiry goes by the slot clock. RocksDB's own TTL uses wall time, and would drop live counts when
/// the wall clock jumps. Rows of slots that this node neither serves nor follows are kept, and so
/// are rows that are corrupt or of another version, whose expiry time cannot be trusted.
fn expiry_filter(
    clocks: Arc<SlotClocks>,
) -> impl Fn(u32, &[u8], &[u8]) -> CompactionDecision + Send + Sync + 'static {
    move |_level, key, row| {
        let Ok(id) = key.try_into().map(StateId::from_bytes) else {
            return CompactionDecision::Keep;
        };
        let now = clocks.lower_bound(id.slot());
        if now.is_some_and(|now| has_expired(id, row, now)) {
            CompactionDecision::Remove
        } else {
            CompactionDecision::Keep
        }
    }
}

fn has_expired(id: StateId, row: &[u8], now: SlotTime) -> bool {
    let is_due = now > SlotTime::ZERO && expires_at(row).is_some_and(|expiry| expiry <= now);
    // Decoding comes last, so that live rows do not pay for it.
    is_due && decode_row(id, row).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::codec::row_expiring_at;

    #[test]
    fn a_row_expires_only_if_it_is_readable_and_its_time_has_come() {
        let id = StateId(7);
        let row = |expires_ms| row_expiring_at(id, expires_ms);
        // One flipped bit brings the expiry forward by 1,024 ms.
        let mut corrupt = row(3072);
        corrupt[6] ^= 4;
        let mut newer = row(1000);
        newer[4] = 99;
        let checksum = crc32fast::hash(&[id.to_bytes().as_slice(), &newer[4..]].concat());
        newer[..4].copy_from_slice(&checksum.to_le_bytes());
        let cases = [
            (row(1000), 999, false),
            (row(1000), 1000, true),
            (row(1000), 1001, true),
            (row(0), 0, false),
            (row(u64::MAX), u64::MAX - 1, false),
            (row(1000)[..12].to_vec(), 2000, false),
            (Vec::new(), 2000, false),
            (corrupt, 2500, false),
            (newer, 2000, false),
        ];
        for (row, now_ms, expected) in cases {
            let now = SlotTime::from_ms(now_ms);
            assert_eq!(has_expired(id, &row, now), expected, "{row:?} at {now}");
        }
    }
}
