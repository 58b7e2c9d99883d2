//! `ratelimitctl`, the command-line tool for querying and administering a cluster.

use std::process::ExitCode;

fn main() -> ExitCode {
    ratelimit_ctl::main(ratelimit_server::node::check_frontend_files)
}
