//! Random key selection, reproducible from a seed.

use std::fmt::Write as _;
use std::num::NonZeroU64;

use rand::distr::Uniform;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use rand_distr::Zipf;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub(super) enum KeyDistribution {
    /// All keys are equally likely
    #[default]
    Uniform,
    /// A few keys get most checks. The n-th key is chosen with a probability proportional to 1/n
    Zipf,
}

/// Draws key indices, starting at 0.
#[derive(Debug)]
pub(super) struct KeyGenerator {
    rng: SmallRng,
    sampler: Sampler,
}

#[derive(Debug)]
enum Sampler {
    Uniform(Uniform<u64>),
    Zipf(Zipf<f64>),
}

impl KeyGenerator {
    pub(super) fn new(distribution: KeyDistribution, count: NonZeroU64, seed: u64) -> Self {
        let sampler = match distribution {
            KeyDistribution::Uniform => Uniform::new(0, count.get()).map(Sampler::Uniform).ok(),
            #[expect(clippy::cast_precision_loss, reason = "key counts are far below 2^53")]
            KeyDistribution::Zipf => Zipf::new(count.get() as f64, 1.0).map(Sampler::Zipf).ok(),
        };
        Self {
            rng: SmallRng::seed_from_u64(seed),
            sampler: sampler.expect("there is at least one key"),
        }
    }

    pub(super) fn next_key(&mut self) -> u64 {
        match &self.sampler {
            Sampler::Uniform(uniform) => self.rng.sample(uniform),
            #[expect(
                clippy::cast_possible_truncation,
                clippy::cast_sign_loss,
                reason = "a rank is an integer from 1 to the number of keys"
            )]
            Sampler::Zipf(zipf) => self.rng.sample(zipf) as u64 - 1,
        }
    }

    /// Returns a random number below `bound`.
    pub(super) fn jitter(&mut self, bound: u64) -> u64 {
        self.rng.random_range(0..bound.max(1))
    }
}

/// Replaces the contents of `name` with the name of the key at `index`.
pub(super) fn write_key_name(index: u64, name: &mut String) {
    name.clear();
    write!(name, "key-{index}").ok();
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(distribution: KeyDistribution, count: u64, seed: u64) -> Vec<u64> {
        let mut keys = KeyGenerator::new(distribution, count.try_into().unwrap(), seed);
        (0..10_000).map(|_| keys.next_key()).collect()
    }

    #[test]
    fn keys_are_in_range_and_determined_by_the_seed() {
        for distribution in [KeyDistribution::Uniform, KeyDistribution::Zipf] {
            for count in [1, 2, 100_000] {
                let keys = sample(distribution, count, 7);
                assert!(keys.iter().all(|&key| key < count), "{distribution:?}");
                assert_eq!(keys, sample(distribution, count, 7));
                assert!(count == 1 || keys != sample(distribution, count, 8));
            }
        }
    }

    #[test]
    fn only_zipf_favors_the_first_key() {
        let first_key_hits = |distribution| {
            let keys = sample(distribution, 1000, 1);
            keys.iter().filter(|&&key| key == 0).count()
        };
        // The probabilities are 1/H(1000) and 1/1000: about 1,336 and 10 hits in 10,000.
        assert!((1000..1700).contains(&first_key_hits(KeyDistribution::Zipf)));
        assert!((1..60).contains(&first_key_hits(KeyDistribution::Uniform)));
    }
}
