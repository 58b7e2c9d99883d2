//! Threads, the [`containment`] of their panics, and the hooks through which the simulator runs a
//! node without any threads.
//!
//! A node starts all of its threads and blocking tasks here. In the simulator they become tasks of
//! one single-threaded runtime, so the order in which they run depends on the seed alone.

mod clock;
pub mod containment;
mod fail_point;
mod low_priority;
pub mod simulation;
mod thread;

pub use self::clock::lease_clock;
pub use self::containment::fail_point;
pub use self::fail_point::FailPoint;
pub use self::low_priority::{spawn_low_priority, yield_if_turn_is_over};
pub use self::thread::{Thread, block_on, join_thread, parallelism, spawn_blocking};

/// What `--version` prints after the program's name. `tools/release` looks for the suffix.
pub const BUILD_VERSION: &str = if cfg!(feature = "test-util") {
    concat!(env!("CARGO_PKG_VERSION"), " (with test hooks)")
} else {
    env!("CARGO_PKG_VERSION")
};

/// Runs the calling test, whose name contains `name`, in a process of its own. Returns `true` in
/// that process, and `false` in the original one once the test has passed.
#[cfg(feature = "test-util")]
pub fn isolate_test(name: &str) -> bool {
    const ALONE: &str = "RATELIMIT_TEST_ALONE";
    if std::env::var_os(ALONE).is_some() {
        return true;
    }
    let mut test =
        std::process::Command::new(std::env::current_exe().expect("the test has a path"));
    let output = test
        .env(ALONE, "1")
        .args([name, "--include-ignored"])
        .output()
        .expect("the test starts");
    let has_passed = String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed");
    assert!(has_passed, "{output:?}");
    false
}
