//! Encoding and decoding of rows:
//! `cargo bench -p distributed-rate-limiter --features bench --bench codec`.

use criterion::{Criterion, criterion_group, criterion_main};
use distributed_rate_limiter::policy::Limits;
use ratelimit_algorithm::KeyState;
use ratelimit_core::types::SlotTime;
use ratelimit_engine::bench::{decode, encode};

fn codec(criterion: &mut Criterion) {
    let limit = "1000/min".parse().expect("a limit");
    let limits = Limits::new(vec![limit]).expect("one limit");
    let mut group = criterion.benchmark_group("row");
    for buckets in [1, 120] {
        let mut state = KeyState::new();
        for n in 0..buckets {
            let now = SlotTime::from_ms(n * 500);
            state
                .check(&limits, 1, now)
                .expect("the cost is within the limit");
        }

        let row = encode(&state);
        group.bench_function(format!("encode, {buckets} buckets"), |bench| {
            bench.iter(|| encode(&state));
        });
        group.bench_function(format!("decode, {buckets} buckets"), |bench| {
            bench.iter(|| decode(&row));
        });
    }
    group.finish();
}

criterion_group!(benches, codec);
criterion_main!(benches);
