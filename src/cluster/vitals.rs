//! Measures what can slow this node down: its CPU, its disk, and the links to its neighbours.
//!
//! The replication streams' timer and pings supply the samples, so nothing extra runs or is sent.
//! `src/docs/internals/slowness.md` shows how this relates to the other measures of slowness.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::AddAssign;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ratelimit_core::protocol::vitals::{LinkLoss, NodeVitals};
use ratelimit_core::telemetry::{BUCKET_BOUNDS_US, HistogramSnapshot, Lateness, Samples};
use ratelimit_core::types::NodeId;
use ratelimit_engine::CommitLatencies;

/// The disk is judged once per period.
const DISK_PERIOD: Duration = Duration::from_secs(1);

const DISK_SAMPLES: u32 = 10;

/// A write goes to the page cache, and normally takes microseconds.
const MAX_FAST_WRITE_US: u64 = 10_000;

/// Even a spinning disk syncs in a fraction of this.
const SLOW_SYNC: Duration = Duration::from_millis(100);

/// The pings by which a link is judged: those of six seconds, or longer if many are lost.
const LINK_SAMPLES: u32 = 64;

/// Far below what makes a link [lossy](LinkLoss::is_lossy), so that one cannot be both by chance.
const MAX_CLEAN_LOSS_PERCENT: u8 = 5;

/// A busy but healthy node delays a timer by up to this much, which is not yet a stall.
const MAX_NORMAL_DELAY: Duration = Duration::from_millis(10);

/// For how much of a span of time checks could not proceed, by cause. Linux's pressure stall
/// information is similar, but misses a frozen process.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Stalls {
    pub(crate) elapsed: Duration,
    pub(crate) cpu: Duration,
    pub(crate) disk: Duration,
}

impl Stalls {
    pub(crate) fn total(self) -> Duration {
        self.cpu + self.disk
    }

    /// From 0 to 100, or `None` if no time has elapsed.
    pub(crate) fn percent(self) -> Option<u8> {
        let percent = (100 * self.total().as_nanos()).checked_div(self.elapsed.as_nanos())?;
        percent.min(100).try_into().ok()
    }
}

impl AddAssign for Stalls {
    fn add_assign(&mut self, later: Self) {
        self.elapsed += later.elapsed;
        self.cpu += later.cpu;
        self.disk += later.disk;
    }
}

/// This node's recent measurements. Any thread may read them.
#[derive(Debug, Default)]
pub(crate) struct VitalsMonitor {
    lateness: Arc<Lateness>,
    sampler: Mutex<StallSampler>,
    /// By neighbour. The samples outlive a connection, because a lossy link breaks those often.
    links: Mutex<BTreeMap<NodeId, Samples>>,
}

#[derive(Debug, Default)]
struct StallSampler {
    samples: Samples,
    /// The time since the period began.
    elapsed: Duration,
    /// For how much of that time the worker was late.
    delay: Duration,
    /// The histograms when the period began.
    before: CommitLatencies,
    /// The stalls of the periods that have ended since they were last taken.
    stalls: Stalls,
}

impl VitalsMonitor {
    pub(crate) fn new(lateness: Arc<Lateness>) -> Self {
        Self {
            lateness,
            ..Self::default()
        }
    }

    pub(crate) fn lateness(&self) -> &Lateness {
        &self.lateness
    }

    /// Records that a worker's sleep of [`Lateness::INTERVAL`] has taken `elapsed`.
    pub(crate) fn on_tick(&self, elapsed: Duration, latencies: impl FnOnce() -> CommitLatencies) {
        self.lateness.record(elapsed);

        let mut sampler = self.sampler.lock();
        sampler.elapsed += elapsed;
        sampler.delay += elapsed.saturating_sub(Lateness::INTERVAL + MAX_NORMAL_DELAY);
        if sampler.elapsed >= DISK_PERIOD {
            sampler.end_period(&latencies());
        }
    }

    /// Returns the stalls since the previous call.
    pub(crate) fn take_stalls(&self) -> Stalls {
        std::mem::take(&mut self.sampler.lock().stalls)
    }

    /// Records a ping that `peer` has echoed in time, and whether its first datagram was lost.
    pub(crate) fn on_echo(&self, peer: NodeId, was_lost: bool) {
        self.links.lock().entry(peer).or_default().push(was_lost);
    }

    /// Forgets the links to all other nodes.
    pub(crate) fn retain_links(&self, neighbours: &BTreeSet<NodeId>) {
        self.links
            .lock()
            .retain(|peer, _| neighbours.contains(peer));
    }

    /// The neighbours whose links lose packets. There are none while this node cannot keep up,
    /// because it then drops packets itself, from its full socket buffers.
    pub(crate) fn lossy_links(&self, is_overloaded: bool) -> BTreeSet<NodeId> {
        let vitals = self.report();
        if is_overloaded || vitals.bottleneck().is_some() {
            return BTreeSet::new();
        }
        let lossy = vitals.links.iter().filter(|link| link.is_lossy());
        lossy.map(|link| NodeId(link.node)).collect()
    }

    /// Whether fewer than half of the links to `peers` are clean.
    pub(crate) fn hears_badly(&self, peers: &BTreeSet<NodeId>) -> bool {
        let clean = peers.iter().filter(|&&peer| self.is_link_clean(peer));
        2 * clean.count() < peers.len()
    }

    /// Whether enough pings have shown that the link loses next to nothing.
    fn is_link_clean(&self, peer: NodeId) -> bool {
        self.links.lock().get(&peer).is_some_and(|samples| {
            samples.has_at_least(LINK_SAMPLES / 2)
                && samples.percent_bad(LINK_SAMPLES) <= MAX_CLEAN_LOSS_PERCENT
        })
    }

    pub(crate) fn report(&self) -> NodeVitals {
        let slow_disk_percent = self.sampler.lock().samples.percent_bad(DISK_SAMPLES);
        let links = self.links.lock();
        let links = links
            .iter()
            .map(|(&peer, &samples)| link_loss(peer, samples));
        NodeVitals {
            late_percent: self.lateness.percent(),
            slow_disk_percent,
            links: links.collect(),
        }
    }
}

fn link_loss(peer: NodeId, samples: Samples) -> LinkLoss {
    LinkLoss {
        node: peer.0,
        loss_percent: samples.percent_bad(LINK_SAMPLES),
    }
}

impl StallSampler {
    /// A throttled process is sometimes stopped during a write, and sees the end of a sync late. So
    /// slow writes count only if they explain most of the worker's delay, and slow syncs only if
    /// there was little delay.
    fn end_period(&mut self, now: &CommitLatencies) {
        let writes = since(&self.before.writes, &now.writes);
        let slow_write_time = slow_write_time(&writes);
        let writes_explain_delay = slow_write_time >= self.delay * 3 / 4;
        let has_slow_writes = slow_write_time >= self.elapsed / 6 && writes_explain_delay;

        self.stalls.elapsed += self.elapsed;
        if writes_explain_delay {
            self.stalls.disk += slow_write_time;
        } else {
            self.stalls.cpu += self.delay;
        }

        let syncs = since(&self.before.syncs, &now.syncs);
        let mean_sync_ns = syncs.sum_ns / syncs.counts.iter().sum::<u64>().max(1);
        let has_slow_syncs =
            Duration::from_nanos(mean_sync_ns) >= SLOW_SYNC && self.delay < self.elapsed / 4;

        self.samples.push(has_slow_writes || has_slow_syncs);
        self.elapsed = Duration::ZERO;
        self.delay = Duration::ZERO;
        self.before = *now;
    }
}

fn since(before: &HistogramSnapshot, now: &HistogramSnapshot) -> HistogramSnapshot {
    HistogramSnapshot {
        counts: std::array::from_fn(|n| now.counts[n].wrapping_sub(before.counts[n])),
        sum_ns: now.sum_ns.wrapping_sub(before.sum_ns),
    }
}

/// A lower bound of the time spent in slow writes. Fast ones add up too, on a busy node.
fn slow_write_time(writes: &HistogramSnapshot) -> Duration {
    let buckets = BUCKET_BOUNDS_US.into_iter().zip(writes.counts);
    let fast = buckets.filter(|&(bound_us, _)| bound_us <= MAX_FAST_WRITE_US);
    let max_fast_us = fast.map(|(bound_us, count)| bound_us * count).sum();
    Duration::from_nanos(writes.sum_ns).saturating_sub(Duration::from_micros(max_fast_us))
}

#[cfg(test)]
mod tests {
    use ratelimit_core::protocol::vitals::Bottleneck::{Cpu, Disk};
    use ratelimit_core::telemetry::Histogram;

    use super::*;

    #[test]
    fn a_slow_disk_and_a_shortage_of_cpu_are_told_apart() {
        // Each sleep takes `sleep_ms`. Every `nth` has a write and a sync of these durations.
        for (case, sleep_ms, nth, write_ms, sync_ms, expected) in [
            ("healthy", 51, 1, 0, 5, None),
            ("slow writes", 210, 1, 200, 5, Some(Disk)),
            ("slow writes on another worker", 51, 10, 200, 5, Some(Disk)),
            ("slow syncs", 51, 20, 0, 200, Some(Disk)),
            ("throttled", 100, 1, 0, 5, Some(Cpu)),
            ("throttled in some writes", 100, 5, 95, 190, Some(Cpu)),
            ("starved", 700, 4, 600, 900, Some(Cpu)),
        ] {
            let monitor = VitalsMonitor::default();
            let writes = Histogram::default();
            let syncs = Histogram::default();
            for tick in 0..300 {
                writes.record_many(1000, Duration::from_micros(20));
                if tick % nth == 0 {
                    writes.record(Duration::from_millis(write_ms));
                    syncs.record(Duration::from_millis(sync_ms));
                }
                monitor.on_tick(Duration::from_millis(sleep_ms), || CommitLatencies {
                    writes: writes.snapshot(),
                    syncs: syncs.snapshot(),
                    ..CommitLatencies::default()
                });
            }
            assert_eq!(monitor.report().bottleneck(), expected, "{case}");
        }
    }
}
