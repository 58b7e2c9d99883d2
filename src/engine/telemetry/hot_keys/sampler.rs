//! Chooses the checks that the hot-key tracker records. All state is per thread, so a check that is
//! not chosen writes no shared memory.
//!
//! One check in [`CHECK_INTERVAL`] is chosen, at random gaps, because a fixed stride would be
//! biased for clients that cycle through their keys.

pub(super) const CHECK_INTERVAL: u64 = 128;

#[derive(Debug)]
pub(super) struct Sampler {
    rng: u64,
    /// Checks to skip before the next sample.
    skip: usize,
}

impl Sampler {
    pub(super) const fn new() -> Self {
        Self {
            rng: 0x9e37_79b9_7f4a_7c15,
            // Start with an average gap. With 0, every thread's first check would be sampled.
            skip: 127,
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

    /// Returns 32 random bits, using xorshift64 (Marsaglia 2003).
    const fn random(&mut self) -> u64 {
        self.rng ^= self.rng << 13;
        self.rng ^= self.rng >> 7;
        self.rng ^= self.rng << 17;
        self.rng >> 32
    }
}
