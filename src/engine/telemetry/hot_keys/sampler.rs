//! Chooses the checks that the hot-key tracker records. All state is per thread, so a check that is
//! not chosen writes no shared memory.
//!
//! One *check* in [`CHECK_INTERVAL`] is chosen, at random gaps, because a fixed stride would be
//! biased for clients that cycle through their keys.
//!
//! A *denial* passes three budgets per second: its key's, its policy's and the thread's. Within a
//! budget, every denial passes. Beyond it, one in `w` passes at random and then stands for `w`
//! denials, where `w` grows with the count. So the estimates are unbiased, the work grows only with
//! the logarithm of a flood, and a flood is thinned out before it can use up the next budget, which
//! it shares with others.

use crate::table::top_keys::KeySample;

pub(super) const CHECK_INTERVAL: u64 = 128;

/// A key with a million denials per second passes about 500 on to its policy's budget.
const KEY_BUDGET: u64 = 64;

/// A policy with a million denials per second passes about 11,000 on to the thread's budget.
const POLICY_BUDGET: u64 = 2048;

/// Bounds the work if denials are spread over very many policies.
const THREAD_BUDGET: u64 = 16_384;

#[derive(Debug)]
pub(super) struct Sampler {
    rng: u64,
    /// Checks to skip before the next sample.
    skip: usize,
    /// The second to which the counts of denials belong.
    second: u64,
    by_key: FrequentIds,
    by_policy: FrequentIds,
    total: u64,
}

impl Sampler {
    pub(super) const fn new() -> Self {
        Self {
            rng: 0x9e37_79b9_7f4a_7c15,
            // Start with an average gap. With 0, every thread's first check would be sampled.
            skip: 127,
            second: 0,
            by_key: FrequentIds::EMPTY,
            by_policy: FrequentIds::EMPTY,
            total: 0,
        }
    }

    /// Calls `record` with the index of each chosen check in a batch of `len`.
    #[inline]
    pub(super) fn sample_checks(&mut self, len: usize, mut record: impl FnMut(usize)) {
        while self.skip < len {
            record(self.skip);
            let gap = self.random() % (2 * CHECK_INTERVAL - 1);
            self.skip += 1 + usize::try_from(gap).expect("a gap is below 256");
        }
        self.skip -= len;
    }

    /// Returns the number of denials that this one stands for, or `None` if it is not chosen.
    #[inline]
    pub(super) fn sample_denial(&mut self, denial: &KeySample<'_>, second: u64) -> Option<u64> {
        if second != self.second {
            self.second = second;
            self.by_key = FrequentIds::EMPTY;
            self.by_policy = FrequentIds::EMPTY;
            self.total = 0;
        }

        #[expect(clippy::cast_possible_truncation, reason = "half a hash is enough")]
        let count = self.by_key.increment(denial.id.0 as u64);
        let mut weight = self.thin_out(count / KEY_BUDGET)?;
        let count = self.by_policy.increment(denial.policy_hash);
        weight *= self.thin_out(count / POLICY_BUDGET)?;
        self.total += 1;
        Some(weight * self.thin_out(self.total / THREAD_BUDGET)?)
    }

    /// Returns the weight of a denial that passes a budget which has been used up `spent` times.
    #[inline]
    fn thin_out(&mut self, spent: u64) -> Option<u64> {
        let weight = (spent + 1).next_power_of_two();
        // The weight is a power of two, so this is true with a probability of `1 / weight`.
        let passes = weight == 1 || self.random() & (weight - 1) == 0;
        passes.then_some(weight)
    }

    /// Returns 32 random bits, using xorshift64 (Marsaglia 2003).
    const fn random(&mut self) -> u64 {
        self.rng ^= self.rng << 13;
        self.rng ^= self.rng >> 7;
        self.rng ^= self.rng << 17;
        self.rng >> 32
    }
}

/// Counts frequent hashes, and never overestimates. Each `(hash, count)` cell goes to the hash that
/// has the majority in it (Boyer and Moore, *MJRTY*, 1991).
#[derive(Debug)]
struct FrequentIds([(u64, u64); 256]);

impl FrequentIds {
    const EMPTY: Self = Self([(0, 0); 256]);

    /// Counts `id`, and returns a lower bound on how often it was seen before.
    #[inline]
    fn increment(&mut self, id: u64) -> u64 {
        let (owner, count) = &mut self.0[usize::from(id.to_le_bytes()[1])];
        if *count == 0 {
            *owner = id;
        }
        if *owner == id {
            *count += 1;
            *count - 1
        } else {
            *count -= 1;
            0
        }
    }
}
