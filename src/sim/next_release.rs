//! `ratelimitd` as a release that supports the invented cluster version. The test with real processes
//! upgrades a cluster to it.
//!
//! It is in this package because it needs the test hooks, which a plain build lacks.

use std::process::ExitCode;

fn main() -> ExitCode {
    ratelimit_server::daemon::main_of_next_release()
}
