//! How long things took: a histogram for metrics, of atomics, that many threads add to. Adding costs two
//! additions to memory, so it is for what happens once a commit or a request, not once a check.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use crossbeam::utils::CachePadded;

/// Upper bounds of the buckets, in microseconds: from a write to the page cache to a disk that hangs.
pub(crate) const BUCKET_BOUNDS_US: [u64; 18] = [
    10, 20, 50, 100, 200, 300, 500, 750, 1000, 2000, 5000, 10_000, 25_000, 100_000, 500_000,
    1_000_000, 3_000_000, 10_000_000,
];

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Histogram {
    /// One more for what takes longer than the last bound.
    counts: [AtomicU64; BUCKET_BOUNDS_US.len() + 1],
    sum_ns: AtomicU64,
}

/// What was added to [`Histogram`] until now.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct HistogramSnapshot {
    /// How many were above the bound before and not above this one; the last are above all.
    pub(crate) counts: [u64; BUCKET_BOUNDS_US.len() + 1],
    /// All together, in nanoseconds.
    pub(crate) sum_ns: u64,
}

impl Histogram {
    /// Something took so long.
    pub(crate) fn record(&self, duration: Duration) {
        self.record_many(1, duration);
    }

    /// So many things took so long each.
    fn record_many(&self, number: u64, duration: Duration) {
        let ns = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let us = ns.div_ceil(1000);
        let bucket = BUCKET_BOUNDS_US.partition_point(|bound| *bound < us);
        if let Some(count) = self.counts.get(bucket) {
            count.fetch_add(number, Ordering::Relaxed);
        }
        let sum_ns = ns.saturating_mul(number);
        self.sum_ns.fetch_add(sum_ns, Ordering::Relaxed);
    }

    /// What was added until now.
    pub(crate) fn snapshot(&self) -> HistogramSnapshot {
        let mut counted = HistogramSnapshot {
            sum_ns: self.sum_ns.load(Ordering::Relaxed),
            ..HistogramSnapshot::default()
        };
        for (told, count) in counted.counts.iter_mut().zip(&self.counts) {
            *told = count.load(Ordering::Relaxed);
        }
        counted
    }
}

/// Stripes of [`StripedHistogram`]: where more threads add, some share one.
const STRIPES: usize = 16;

/// How many threads have chosen their stripe.
static THREADS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static STRIPE: usize = THREADS.fetch_add(1, Ordering::Relaxed) % STRIPES;
}

/// The same for what all threads add to all the time: each adds to its own stripe, so that none waits for
/// memory that another one has just written.
#[derive(Debug, Default)]
pub(crate) struct StripedHistogram([CachePadded<Histogram>; STRIPES]);

impl StripedHistogram {
    /// So many things took so long each.
    pub(crate) fn record_many(&self, number: u64, duration: Duration) {
        if let Some(stripe) = STRIPE.with(|stripe| self.0.get(*stripe)) {
            stripe.record_many(number, duration);
        }
    }

    /// What all threads have added until now.
    pub(crate) fn snapshot(&self) -> HistogramSnapshot {
        let mut all = HistogramSnapshot::default();
        for stripe in &self.0 {
            let counted = stripe.snapshot();
            for (sum, count) in all.counts.iter_mut().zip(counted.counts) {
                *sum = sum.saturating_add(count);
            }
            // It begins anew with the sum of any stripe, which whoever reads a counter expects.
            all.sum_ns = all.sum_ns.wrapping_add(counted.sum_ns);
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_took_as_long_as_a_bound_is_below_it_and_all_is_summed() {
        let durations = Histogram::default();
        let mut sum_ns = 0;
        for (ns, bucket) in [
            (0, 0),
            (10_000, 0),
            (10_001, 1),
            (1_000_000_000, 15),
            (1_000_000_001, 16),
            (3_000_000_000, 16),
            (10_000_000_001, 18),
        ] {
            let before = durations.snapshot();
            durations.record(Duration::from_nanos(ns));
            sum_ns += ns;
            let mut expected = before;
            expected.counts[bucket] += 1;
            expected.sum_ns = sum_ns;
            assert_eq!(durations.snapshot(), expected, "{ns} ns");
        }
    }

    #[test]
    fn a_sum_that_has_reached_its_end_begins_anew() {
        let durations = StripedHistogram::default();
        durations.0[0].record(Duration::MAX);
        durations.0[1].record(Duration::from_nanos(5));
        assert_eq!(durations.snapshot().sum_ns, 4);
    }

    #[test]
    fn what_many_threads_add_is_told_together() {
        let durations = StripedHistogram::default();
        std::thread::scope(|scope| {
            for _ in 0..2 * STRIPES {
                scope.spawn(|| durations.record_many(3, Duration::from_micros(15)));
            }
        });
        let counted = durations.snapshot();
        let number = u64::try_from(2 * STRIPES * 3).unwrap();
        assert_eq!(counted.counts[1], number);
        assert_eq!(counted.counts.iter().sum::<u64>(), number);
        assert_eq!(counted.sum_ns, number * 15_000);
    }
}
