//! Counts how long the machine has been suspended, which Linux's raw clock leaves out.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use parking_lot::Mutex;

/// Not counted of each sleep, because the kernel may measure it with a clock of whole seconds.
const MARGIN_NS: i128 = 2_000_000_000;

/// Bounds on how far the boot clock is ahead of the monotonic one. Only a sleep changes that.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Lead {
    pub(crate) at_least_ns: i128,
    pub(crate) at_most_ns: i128,
}

/// A lower bound on the time asleep since its first use.
#[derive(Debug)]
pub(crate) struct SleepCounter {
    measured_in: AtomicI64,
    last_lead: Mutex<Option<Lead>>,
    total_ns: AtomicU64,
}

impl SleepCounter {
    pub(crate) const fn new() -> Self {
        Self {
            measured_in: AtomicI64::new(i64::MIN),
            last_lead: Mutex::new(None),
            total_ns: AtomicU64::new(0),
        }
    }

    /// Calls `measure` once in each `second` of the wall clock. So the first reading after a sleep
    /// includes it. If it were added later, the grants since the sleep would look old.
    #[inline]
    pub(crate) fn total_ns(&self, second: i64, measure: impl FnOnce() -> Lead) -> u64 {
        if self.measured_in.load(Ordering::Acquire) != second {
            let mut last_lead = self.last_lead.lock();
            let lead = measure();
            if let Some(last) = last_lead.replace(lead) {
                let slept_ns = lead.at_least_ns - last.at_most_ns - MARGIN_NS;
                let slept_ns = u64::try_from(slept_ns).unwrap_or(0);
                self.total_ns.fetch_add(slept_ns, Ordering::Release);
            }
            self.measured_in.store(second, Ordering::Release);
        }
        self.total_ns.load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_certain_sleep_is_counted_and_by_the_first_reading_after_it() {
        let counter = SleepCounter::new();
        let readings = [
            ("a sleep before the start", 100, 500..=500, 0),
            (
                "a thread that is stopped while it measures",
                130,
                485..=515,
                0,
            ),
            ("the next measurement", 131, 500..=500, 0),
            ("an hour's sleep", 3731, 4100..=4100, 3598),
            ("a step of the wall clock", 9000, 4100..=4100, 3598),
            ("a sleep within the margin", 9001, 4101..=4101, 3598),
        ];
        for (case, second, lead_s, total_s) in readings {
            let measure = || Lead {
                at_least_ns: lead_s.start() * 1_000_000_000,
                at_most_ns: lead_s.end() * 1_000_000_000,
            };
            let total_ns = counter.total_ns(second, measure);
            assert_eq!(total_ns, total_s * 1_000_000_000, "{case}");
        }
    }
}
