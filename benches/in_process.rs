//! Compares the embedded limiter with the `governor` crate: a million keys on one thread, singly
//! and in batches of 64, with key strings inside and outside the CPU cache. Batches are measured
//! under a sliding window, a token bucket and a calendar quota.
//!
//! Run with `cargo bench -p distributed-rate-limiter --features bench --bench in_process`.
#![expect(clippy::expect_used, reason = "a failed set-up fails the benchmark")]

use std::borrow::Borrow;
use std::time::Duration;

use criterion::{BatchSize, Criterion, Throughput, criterion_group, criterion_main};
use distributed_rate_limiter::policy::{Limit, Policy, PolicySet};
use distributed_rate_limiter::{Limiter, LimiterOptions};
use governor::{DefaultKeyedRateLimiter, Quota};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::runtime::Runtime;

const KEYS: usize = 1_000_000;
const BATCH: usize = 64;

fn keys() -> Vec<String> {
    (0..KEYS).map(|n| format!("user-{n}")).collect()
}

/// A limiter that has seen each key once.
fn limiter(runtime: &Runtime, keys: &[String], limit: &str) -> Limiter {
    let mut set = PolicySet::default();
    let limit: Limit = limit.parse().expect("a limit");
    set.policies.insert("api".to_owned(), Policy::new(limit));
    let limiter =
        Limiter::open(LimiterOptions::in_memory(set)).expect("an in-memory limiter opens");
    for key in keys {
        drop(runtime.block_on(limiter.check("api", key).into_future()));
    }
    limiter
}

fn in_process(criterion: &mut Criterion) {
    let keys = keys();
    let mut random = StdRng::seed_from_u64(1);
    let mut pick = || &keys[random.random_range(0..KEYS)];

    // Like keys that were just read from a socket: in the CPU cache. Freeing them is not measured.
    let cached = || (0..BATCH).map(|_| pick().clone()).collect::<Vec<_>>();
    measure(criterion, "1M keys, one thread", &keys, cached);

    // Like keys that the application has stored for a while: not in the CPU cache.
    let uncached = || (0..BATCH).map(|_| pick()).collect::<Vec<_>>();
    measure(criterion, "1M keys, one thread, uncached", &keys, uncached);
}

fn measure<K: Borrow<String>>(
    criterion: &mut Criterion,
    name: &str,
    keys: &[String],
    mut pick: impl FnMut() -> Vec<K>,
) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .expect("a runtime");
    let mut group = criterion.benchmark_group(name);
    group.throughput(Throughput::Elements(BATCH as u64));
    // Keep it short. Each key is checked several times per second, and would soon have more buckets
    // than fit in its table record.
    group
        .warm_up_time(Duration::from_secs(1))
        .measurement_time(Duration::from_secs(3));

    let quota = Quota::per_minute(100.try_into().expect("not zero"));
    let governor = DefaultKeyedRateLimiter::<String>::keyed(quota);
    for key in keys {
        drop(governor.check_key(key));
    }
    group.bench_function("governor", |bench| {
        bench.iter_batched_ref(
            &mut pick,
            |batch| {
                batch
                    .iter()
                    .filter(|key| governor.check_key((*key).borrow()).is_ok())
                    .count()
            },
            BatchSize::NumIterations(8),
        );
    });
    drop(governor);

    let seen_once = limiter(&runtime, keys, "100/min");
    group.bench_function("singly", |bench| {
        bench.iter_batched_ref(
            &mut pick,
            |batch| {
                runtime.block_on(async {
                    let mut allowed = 0;
                    for key in batch.iter() {
                        let decision = seen_once.check("api", key.borrow()).await;
                        allowed += usize::from(decision.is_ok_and(|decision| decision.allowed));
                    }
                    allowed
                })
            },
            BatchSize::NumIterations(8),
        );
    });
    drop(seen_once);

    for (name, limit) in [
        ("batches of 64", "100/min"),
        ("batches of 64, token bucket", "100/min burst 100"),
        ("batches of 64, calendar quota", "100/calendar-day"),
    ] {
        let seen_once = limiter(&runtime, keys, limit);
        group.bench_function(name, |bench| {
            bench.iter_batched_ref(
                &mut pick,
                |keys| {
                    let batch = keys.iter().map(|key| ("api", key.borrow().as_str(), 1));
                    runtime.block_on(seen_once.check_batch(batch))
                },
                BatchSize::NumIterations(8),
            );
        });
    }
    group.finish();
}

criterion_group!(benches, in_process);
criterion_main!(benches);
