//! Whether the disk hangs: it neither does what it is asked for nor fails. And whether it is too slow for a
//! node that is to take slots.
//!
//! Time comes in as an argument.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::types::MonoTime;

/// A disk that has not taken a commit record for so long hangs. Most take one in microseconds, as it goes to
/// memory; one that is overloaded takes its time for a moment.
const WRITE_STALL: Duration = Duration::from_secs(1);

/// The same of a sync, which goes to the disk itself: where much else is written, it may take seconds.
const SYNC_STALL: Duration = Duration::from_secs(10);

/// A sync that takes so long does not hang, but no slot can be taken from another node meanwhile: that needs
/// several, and the slot's owner waits a second for all of them until it takes it back.
const SLOW_SYNC: Duration = Duration::from_secs(2);

/// A disk is well again when nothing has hung or been slow for so long: one that is overloaded hangs again and
/// again, with moments in between.
const RECOVERY_PERIOD: Duration = Duration::from_secs(10);

/// Several threads look at the disk a few times a second. If none has for so long, the process stood still, as
/// while its machine is moved, and with it whatever it had asked of the disk.
const MIN_PROCESS_PAUSE: Duration = Duration::from_secs(1);

/// What the disk is asked for, one of each at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DiskOp {
    /// To take a commit record.
    Write,
    /// All that the sync thread does before it looks again who waits.
    Sync,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct DiskMonitor {
    /// When the write began that is not done yet, in nanoseconds; 0: none runs.
    writing_since: AtomicU64,
    /// The same of a sync.
    syncing_since: AtomicU64,
    /// The next commit when a client was first seen to wait although the sync was late; 0: none was.
    first_missed_commit: AtomicU64,
    /// Whether enough other nodes to take over have synced that one.
    is_overtaken: AtomicBool,
    /// When the last work ended that made it unwell; 0: there was none.
    last_slow_end: AtomicU64,
    /// When somebody looked last.
    last_poll: AtomicU64,
    /// Since when the process has not stood still.
    awake_since: AtomicU64,
}

impl DiskMonitor {
    /// Work begins.
    pub(super) fn begin(&self, work: DiskOp, now: MonoTime) {
        if work == DiskOp::Sync {
            self.first_missed_commit.store(0, Ordering::Relaxed);
            self.is_overtaken.store(false, Ordering::Relaxed);
        }
        self.since(work).store(now.as_ns(), Ordering::Release);
    }

    /// It is done.
    pub(super) fn end(&self, work: DiskOp, now: MonoTime) {
        if self.is_slow(work, now) {
            self.last_slow_end.store(now.as_ns(), Ordering::Relaxed);
        }
        // Whoever sees this, or what begins next, sees the time above.
        self.since(work).store(0, Ordering::Release);
    }

    /// A client waits for a sync, `committed` is the last commit, and enough other nodes to take over have
    /// synced all up to `synced_elsewhere`. Called by one thread, again and again.
    pub(super) fn record_sync_wait(&self, committed: u64, now: MonoTime, synced_elsewhere: u64) {
        if !self.is_stalled(DiskOp::Sync, now) {
            return;
        }
        let missed = self.first_missed_commit.load(Ordering::Relaxed);
        if missed == 0 {
            // What the client waits for may not be committed yet.
            let next = committed.saturating_add(1);
            self.first_missed_commit.store(next, Ordering::Relaxed);
        } else if missed <= synced_elsewhere {
            // It stays so until the sync ends: others that take over follow this node no more.
            self.is_overtaken.store(true, Ordering::Relaxed);
        }
    }

    /// Whether the disk hangs and keeps clients from grants that other nodes could give them. Each grant waits
    /// for a write, but only those of some policies for a sync. So a late sync counts only once a client has
    /// waited for it, and only if enough others to take over end theirs.
    pub(super) fn blocks_grants(&self, now: MonoTime) -> bool {
        self.record_poll(now);
        let is_overtaken = self.is_overtaken.load(Ordering::Relaxed);
        self.is_stalled(DiskOp::Write, now) || (is_overtaken && self.is_stalled(DiskOp::Sync, now))
    }

    /// Whether it hangs or is slow, or was a moment ago and is not well again.
    pub(super) fn is_unhealthy(&self, now: MonoTime) -> bool {
        self.record_poll(now);
        let is_slow = self.is_slow(DiskOp::Write, now) || self.is_slow(DiskOp::Sync, now);
        let until = self.last_slow_end.load(Ordering::Relaxed);
        is_slow || (until > 0 && now.since(MonoTime::from_ns(until)) < RECOVERY_PERIOD)
    }

    fn record_poll(&self, now: MonoTime) {
        let awake_since = self.awake_since(now).as_ns();
        self.awake_since.fetch_max(awake_since, Ordering::Relaxed);
        // Whoever sees this sees the time above.
        self.last_poll.fetch_max(now.as_ns(), Ordering::Release);
    }

    fn awake_since(&self, now: MonoTime) -> MonoTime {
        let looked = MonoTime::from_ns(self.last_poll.load(Ordering::Acquire));
        if now.since(looked) >= MIN_PROCESS_PAUSE {
            return now;
        }
        MonoTime::from_ns(self.awake_since.load(Ordering::Relaxed))
    }

    /// Whether what runs hangs.
    fn is_stalled(&self, work: DiskOp, now: MonoTime) -> bool {
        let longest = match work {
            DiskOp::Write => WRITE_STALL,
            DiskOp::Sync => SYNC_STALL,
        };
        self.has_run_for(work, now, longest)
    }

    /// Whether what runs takes too long for a node that is to take slots.
    fn is_slow(&self, work: DiskOp, now: MonoTime) -> bool {
        let longest = match work {
            DiskOp::Write => WRITE_STALL,
            DiskOp::Sync => SLOW_SYNC,
        };
        self.has_run_for(work, now, longest) && now.since(self.awake_since(now)) >= longest
    }

    fn has_run_for(&self, work: DiskOp, now: MonoTime, longest: Duration) -> bool {
        let since = self.since(work).load(Ordering::Acquire);
        since > 0 && now.since(MonoTime::from_ns(since)) >= longest
    }

    const fn since(&self, work: DiskOp) -> &AtomicU64 {
        match work {
            DiskOp::Write => &self.writing_since,
            DiskOp::Sync => &self.syncing_since,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(ms: u64) -> MonoTime {
        MonoTime::from_ns(ms * 1_000_000)
    }

    /// Somebody looks now and then until `ms`.
    fn look_until(disk: &DiskMonitor, ms: u64) {
        let looked_ms = disk.last_poll.load(Ordering::Relaxed) / 1_000_000;
        (looked_ms..ms)
            .step_by(250)
            .for_each(|ms| disk.record_poll(at(ms)));
    }

    #[test]
    fn a_disk_hangs_while_a_write_takes_a_second_or_a_sync_ten() {
        let disk = DiskMonitor::default();
        for (work, longest_ms) in [(DiskOp::Write, 1_000), (DiskOp::Sync, 10_000)] {
            assert!(!disk.is_stalled(work, at(100_000)), "{work:?}");
            disk.begin(work, at(5));
            assert!(!disk.is_stalled(work, at(4 + longest_ms)), "{work:?}");
            assert!(disk.is_stalled(work, at(5 + longest_ms)), "{work:?}");
            disk.end(work, at(5 + longest_ms));
            assert!(!disk.is_stalled(work, at(5 + longest_ms)), "{work:?}");
        }
    }

    #[test]
    fn a_late_sync_stops_grants_if_a_client_waits_for_it_and_others_sync_in_time() {
        let disk = DiskMonitor::default();
        disk.begin(DiskOp::Sync, at(5));
        for (committed, ms, synced_elsewhere, stops) in [
            (7, 10_004, u64::MAX, false),
            // The first who waits for a late sync. What others have synced before proves nothing.
            (8, 20_000, 8, false),
            (9, 20_050, 8, false),
            (10, 20_100, 9, true),
            // Replicas leave the node while they take over.
            (11, 20_150, 0, true),
        ] {
            disk.record_sync_wait(committed, at(ms), synced_elsewhere);
            assert_eq!(disk.blocks_grants(at(ms)), stops, "after {ms} ms");
        }
        disk.end(DiskOp::Sync, at(20_200));
        assert!(!disk.blocks_grants(at(20_200)));
        disk.begin(DiskOp::Sync, at(20_201));
        assert!(!disk.blocks_grants(at(40_000)), "nobody waits for this one");
        disk.begin(DiskOp::Write, at(39_000));
        assert!(disk.blocks_grants(at(40_000)));
    }

    #[test]
    fn a_disk_is_well_again_when_nothing_has_hung_for_ten_seconds() {
        let disk = DiskMonitor::default();
        assert!(!disk.is_unhealthy(at(5)));
        disk.begin(DiskOp::Write, at(5));
        disk.end(DiskOp::Write, at(1_004));
        assert!(!disk.is_unhealthy(at(1_004)), "slow, but it did not hang");
        for begun_ms in [2_000, 4_000] {
            disk.begin(DiskOp::Write, at(begun_ms));
            look_until(&disk, begun_ms + 1_500);
            disk.end(DiskOp::Write, at(begun_ms + 1_500));
            assert!(disk.is_unhealthy(at(begun_ms + 1_500)));
        }
        disk.begin(DiskOp::Write, at(6_000));
        disk.end(DiskOp::Write, at(6_001));
        assert!(disk.is_unhealthy(at(15_499)));
        assert!(!disk.is_unhealthy(at(15_500)));
    }

    #[test]
    fn a_disk_whose_syncs_take_seconds_is_unwell_although_it_does_not_hang() {
        let disk = DiskMonitor::default();
        disk.begin(DiskOp::Sync, at(5));
        look_until(&disk, 2_004);
        disk.end(DiskOp::Sync, at(2_004));
        assert!(!disk.is_unhealthy(at(2_004)));
        disk.begin(DiskOp::Sync, at(3_000));
        look_until(&disk, 5_000);
        assert!(disk.is_unhealthy(at(5_000)), "while it lasts");
        assert!(!disk.is_stalled(DiskOp::Sync, at(5_000)));
        disk.end(DiskOp::Sync, at(5_000));
        assert!(disk.is_unhealthy(at(14_999)));
        assert!(!disk.is_unhealthy(at(15_000)));
    }

    #[test]
    fn a_process_that_stood_still_does_not_blame_the_disk() {
        for work in [DiskOp::Write, DiskOp::Sync] {
            let disk = DiskMonitor::default();
            look_until(&disk, 20_000);
            disk.begin(work, at(20_000));
            disk.end(work, at(32_000));
            assert!(!disk.is_unhealthy(at(32_001)), "{work:?}, ended at once");
            disk.begin(work, at(32_002));
            assert!(!disk.is_unhealthy(at(44_000)), "{work:?}, seen at once");
            look_until(&disk, 46_000);
            assert!(
                disk.is_unhealthy(at(46_000)),
                "{work:?}, and then it is slow"
            );
        }
    }
}
