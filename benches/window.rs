//! Decisions on one key with a full window:
//! `cargo bench -p distributed-rate-limiter --features bench --bench window`.

use criterion::{Criterion, criterion_group, criterion_main};
use distributed_rate_limiter::policy::Limits;
use ratelimit_algorithm::KeyState;
use ratelimit_core::types::SlotTime;

fn window(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("one key");
    for (name, texts) in [
        ("one limit", &["100000/min"][..]),
        ("two limits", &["100000/min", "1000000/hour"]),
    ] {
        let parsed = texts.iter().map(|text| text.parse().expect("a limit"));
        let limits = Limits::new(parsed.collect()).expect("one or two limits");

        // Each check advances time by a fifth of a bucket, so every bucket of the window is in use.
        let mut state = KeyState::new();
        let mut now = SlotTime::ZERO;
        group.bench_function(format!("{name}, granted"), |bench| {
            bench.iter(|| {
                now = now.plus_ms(100);
                state.check(&limits, 1, now)
            });
        });

        // Fill the window, so that a further 20,000 permits do not fit.
        state
            .check(&limits, 90_000, now)
            .expect("the cost is within the limit");
        group.bench_function(format!("{name}, denied"), |bench| {
            bench.iter(|| state.check(&limits, 20_000, now));
        });
    }
    group.finish();
}

criterion_group!(benches, window);
criterion_main!(benches);
