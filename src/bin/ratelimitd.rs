//! `ratelimitd`, the rate limiter's server process.

use std::process::ExitCode;

fn main() -> ExitCode {
    ratelimit_server::daemon::main()
}
