//! Runs libFuzzer on the target that `RATELIMIT_FUZZ_TARGET` names.
#![no_main]

use std::sync::LazyLock;

static TARGET: LazyLock<fn(&[u8])> = LazyLock::new(|| {
    let name = std::env::var("RATELIMIT_FUZZ_TARGET").unwrap_or_default();
    ratelimit_fuzz::target(&name).expect("RATELIMIT_FUZZ_TARGET must name a target")
});

libfuzzer_sys::fuzz_target!(|input: &[u8]| TARGET(input));
