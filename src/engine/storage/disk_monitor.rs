//! Detects a disk that has stalled without failing, or is too slow for the node to take on slots.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use ratelimit_core::types::MonoTime;

/// A write that takes this long has stalled. Writes go to the page cache and normally take
/// microseconds, though an overloaded disk can delay them briefly.
const WRITE_STALL: Duration = Duration::from_secs(1);

/// A sync that takes this long has stalled. On a busy disk a sync can take several seconds.
const SYNC_STALL: Duration = Duration::from_secs(10);

/// A sync that takes this long rules out hand-offs to this node. A hand-off needs several syncs,
/// and the slot's owner waits only a second for them before it reclaims the slot.
const SLOW_SYNC: Duration = Duration::from_secs(2);

/// How long a disk stays unhealthy after its last slow operation. An overloaded disk stalls
/// repeatedly, with short gaps in between.
const RECOVERY_PERIOD: Duration = Duration::from_secs(10);

/// Several threads poll the monitor a few times a second. A gap this long means that the whole
/// process was paused, for example during a VM migration, so the disk is not to blame.
const MIN_PROCESS_PAUSE: Duration = Duration::from_secs(1);

/// A monitored operation. At most one of each kind runs at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DiskOp {
    /// Appending one commit record.
    Write,
    /// One iteration of the sync thread, including the watermark.
    Sync,
}

/// Tracks how long the running write and sync have taken.
///
/// Times are [`MonoTime`]s in nanoseconds, passed in by the caller. Zero means "none".
#[derive(Debug, Default)]
pub(super) struct DiskMonitor {
    write_started: AtomicU64,
    sync_started: AtomicU64,
    /// The next commit at the time a client was first seen waiting for the stalled sync.
    first_missed_commit: AtomicU64,
    /// Whether enough other nodes for a failover have synced `first_missed_commit`.
    is_overtaken: AtomicBool,
    /// When the last slow operation ended.
    last_slow_end: AtomicU64,
    last_poll: AtomicU64,
    /// When the process last resumed after a pause.
    resumed_at: AtomicU64,
}

impl DiskMonitor {
    pub(super) fn begin(&self, op: DiskOp, now: MonoTime) {
        if op == DiskOp::Sync {
            self.first_missed_commit.store(0, Ordering::Relaxed);
            self.is_overtaken.store(false, Ordering::Relaxed);
        }
        self.started(op).store(now.as_ns(), Ordering::Release);
    }

    pub(super) fn end(&self, op: DiskOp, now: MonoTime) {
        if self.is_slow(op, now) {
            self.last_slow_end.store(now.as_ns(), Ordering::Relaxed);
        }
        // Release: a reader that sees this store, or the next `begin`, also sees `last_slow_end`.
        self.started(op).store(0, Ordering::Release);
    }

    /// Reports that a client is waiting for a sync. A single thread calls this periodically.
    ///
    /// `committed` is the last local commit. Enough other nodes for a failover have synced all
    /// commits up to `synced_elsewhere`.
    pub(super) fn record_sync_wait(&self, committed: u64, now: MonoTime, synced_elsewhere: u64) {
        if !self.is_stalled(DiskOp::Sync, now) {
            return;
        }
        let first_missed = self.first_missed_commit.load(Ordering::Relaxed);
        if first_missed == 0 {
            // The client's change may not be committed yet.
            self.first_missed_commit
                .store(committed + 1, Ordering::Relaxed);
        } else if first_missed <= synced_elsewhere {
            // Stays set until the sync ends, because replicas stop reporting once they fail over.
            self.is_overtaken.store(true, Ordering::Relaxed);
        }
    }

    /// Whether a stall blocks grants that other nodes could make.
    ///
    /// Every grant waits for a write, but only `fsync` policies wait for a sync. So a stalled sync
    /// counts only if a client has waited for it while the other nodes completed theirs.
    pub(super) fn blocks_grants(&self, now: MonoTime) -> bool {
        self.record_poll(now);
        let is_overtaken = self.is_overtaken.load(Ordering::Relaxed);
        self.is_stalled(DiskOp::Write, now) || (is_overtaken && self.is_stalled(DiskOp::Sync, now))
    }

    /// Whether an operation is slow now, or was within the [`RECOVERY_PERIOD`].
    pub(super) fn is_unhealthy(&self, now: MonoTime) -> bool {
        self.record_poll(now);
        let is_slow = self.is_slow(DiskOp::Write, now) || self.is_slow(DiskOp::Sync, now);
        let slow_end = self.last_slow_end.load(Ordering::Relaxed);
        is_slow || (slow_end > 0 && now.since(MonoTime::from_ns(slow_end)) < RECOVERY_PERIOD)
    }

    fn record_poll(&self, now: MonoTime) {
        let resumed_at = self.resumed_at(now).as_ns();
        self.resumed_at.fetch_max(resumed_at, Ordering::Relaxed);
        // Release: a reader that sees this poll also sees `resumed_at`.
        self.last_poll.fetch_max(now.as_ns(), Ordering::Release);
    }

    fn resumed_at(&self, now: MonoTime) -> MonoTime {
        let last_poll = MonoTime::from_ns(self.last_poll.load(Ordering::Acquire));
        if now.since(last_poll) >= MIN_PROCESS_PAUSE {
            return now;
        }
        MonoTime::from_ns(self.resumed_at.load(Ordering::Relaxed))
    }

    fn is_stalled(&self, op: DiskOp, now: MonoTime) -> bool {
        let threshold = match op {
            DiskOp::Write => WRITE_STALL,
            DiskOp::Sync => SYNC_STALL,
        };
        self.has_run_for(op, now, threshold)
    }

    /// Whether the running operation is too slow for a hand-off. Process pauses do not count.
    fn is_slow(&self, op: DiskOp, now: MonoTime) -> bool {
        let threshold = match op {
            DiskOp::Write => WRITE_STALL,
            DiskOp::Sync => SLOW_SYNC,
        };
        self.has_run_for(op, now, threshold) && now.since(self.resumed_at(now)) >= threshold
    }

    fn has_run_for(&self, op: DiskOp, now: MonoTime, duration: Duration) -> bool {
        let started = self.started(op).load(Ordering::Acquire);
        started > 0 && now.since(MonoTime::from_ns(started)) >= duration
    }

    const fn started(&self, op: DiskOp) -> &AtomicU64 {
        match op {
            DiskOp::Write => &self.write_started,
            DiskOp::Sync => &self.sync_started,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(ms: u64) -> MonoTime {
        MonoTime::from_ns(ms * 1_000_000)
    }

    /// Polls regularly until `ms`, as a running process does.
    fn poll_until(disk: &DiskMonitor, ms: u64) {
        let last_poll_ms = disk.last_poll.load(Ordering::Relaxed) / 1_000_000;
        (last_poll_ms..ms)
            .step_by(250)
            .for_each(|ms| disk.record_poll(at(ms)));
    }

    #[test]
    fn a_write_stalls_after_one_second_and_a_sync_after_ten() {
        let disk = DiskMonitor::default();
        for (op, threshold_ms) in [(DiskOp::Write, 1_000), (DiskOp::Sync, 10_000)] {
            assert!(!disk.is_stalled(op, at(100_000)), "{op:?}");
            disk.begin(op, at(5));
            assert!(!disk.is_stalled(op, at(4 + threshold_ms)), "{op:?}");
            assert!(disk.is_stalled(op, at(5 + threshold_ms)), "{op:?}");
            disk.end(op, at(5 + threshold_ms));
            assert!(!disk.is_stalled(op, at(5 + threshold_ms)), "{op:?}");
        }
    }

    #[test]
    fn a_stalled_sync_blocks_grants_if_a_client_waits_and_other_nodes_keep_syncing() {
        let disk = DiskMonitor::default();
        disk.begin(DiskOp::Sync, at(5));
        for (committed, ms, synced_elsewhere, blocks) in [
            (7, 10_004, u64::MAX, false),
            // The first wait for the stalled sync. What other nodes synced earlier proves nothing.
            (8, 20_000, 8, false),
            (9, 20_050, 8, false),
            (10, 20_100, 9, true),
            // The replicas stop reporting when they fail over.
            (11, 20_150, 0, true),
        ] {
            disk.record_sync_wait(committed, at(ms), synced_elsewhere);
            assert_eq!(disk.blocks_grants(at(ms)), blocks, "after {ms} ms");
        }
        disk.end(DiskOp::Sync, at(20_200));
        assert!(!disk.blocks_grants(at(20_200)));
        disk.begin(DiskOp::Sync, at(20_201));
        assert!(!disk.blocks_grants(at(40_000)), "no client is waiting");
        disk.begin(DiskOp::Write, at(39_000));
        assert!(disk.blocks_grants(at(40_000)));
    }

    #[test]
    fn a_disk_is_healthy_again_after_ten_seconds_without_a_stall() {
        let disk = DiskMonitor::default();
        assert!(!disk.is_unhealthy(at(5)));
        disk.begin(DiskOp::Write, at(5));
        disk.end(DiskOp::Write, at(1_004));
        assert!(!disk.is_unhealthy(at(1_004)), "just below the threshold");
        for started_ms in [2_000, 4_000] {
            disk.begin(DiskOp::Write, at(started_ms));
            poll_until(&disk, started_ms + 1_500);
            disk.end(DiskOp::Write, at(started_ms + 1_500));
            assert!(disk.is_unhealthy(at(started_ms + 1_500)));
        }
        disk.begin(DiskOp::Write, at(6_000));
        disk.end(DiskOp::Write, at(6_001));
        assert!(disk.is_unhealthy(at(15_499)));
        assert!(!disk.is_unhealthy(at(15_500)));
    }

    #[test]
    fn slow_syncs_make_a_disk_unhealthy_without_a_stall() {
        let disk = DiskMonitor::default();
        disk.begin(DiskOp::Sync, at(5));
        poll_until(&disk, 2_004);
        disk.end(DiskOp::Sync, at(2_004));
        assert!(!disk.is_unhealthy(at(2_004)));
        disk.begin(DiskOp::Sync, at(3_000));
        poll_until(&disk, 5_000);
        assert!(disk.is_unhealthy(at(5_000)), "while the sync is running");
        assert!(!disk.is_stalled(DiskOp::Sync, at(5_000)));
        disk.end(DiskOp::Sync, at(5_000));
        assert!(disk.is_unhealthy(at(14_999)));
        assert!(!disk.is_unhealthy(at(15_000)));
    }

    #[test]
    fn a_process_pause_is_not_blamed_on_the_disk() {
        for op in [DiskOp::Write, DiskOp::Sync] {
            let disk = DiskMonitor::default();
            poll_until(&disk, 20_000);
            disk.begin(op, at(20_000));
            disk.end(op, at(32_000));
            assert!(!disk.is_unhealthy(at(32_001)), "{op:?} ended on resume");
            disk.begin(op, at(32_002));
            assert!(!disk.is_unhealthy(at(44_000)), "{op:?} polled on resume");
            poll_until(&disk, 46_000);
            assert!(disk.is_unhealthy(at(46_000)), "{op:?} is slow after resume");
        }
    }
}
