//! The flags of `debug load`.

use std::num::{NonZeroU32, NonZeroU64, NonZeroUsize};
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use clap::builder::RangedU64ValueParser;
use ratelimit_client::internal::avoid_owners;
use ratelimit_client::{ClientBuilder, Routing};
use ratelimit_config::parse_duration;
use ratelimit_presentation::cli::output_file::ReplaceArgs;

use super::keys::KeyDistribution;

const MAX_CONCURRENCY: u64 = 65_536;
const MAX_CONNECTIONS: u64 = 4096;
const MAX_BATCH: u64 = 1024;
const MAX_DURATION: Duration = Duration::from_hours(24);

const HELP: &str = "\
Examples:
  ratelimitctl debug load --policy api
  ratelimitctl debug load --policy api --keys 1000000 --connections 50 --concurrency 800
  ratelimitctl debug load --policy api --dist zipf --batch 64 --duration 1m -o json
  ratelimitctl debug load --policy api --rate 5000 --history checks.jsonl

The command runs as many workers as --concurrency says. Each worker sends its next request as soon \
as the previous one has completed, or 10 ms after an error. Latency is measured for each request, \
so a batch counts once. Requests that time out are included.

With --rate, the workers send their requests on a schedule. If a slow response delays the next \
request, the latency of that next request is measured from the time at which it was due. A stall \
therefore shows in the results in full. Checks that are still overdue when the run ends are \
reported as not sent.

With --leases, the checks that the client allows by itself are reported as `leased`. Timing every \
one of these very fast checks would distort the result, so the command times only a sample of the \
requests. With --rate or --history, it times all of them.

With --history, the command writes one line of JSON for each check, with these fields:
  policy, key, cost, sent_ns, received_ns, allowed, source, error
The times come from a monotonic clock that all processes on the machine share.";

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct LoadArgs {
    /// Policy that the checks use
    #[arg(short, long, value_name = "POLICY")]
    pub(super) policy: String,
    /// Number of different keys, which are named key-0, key-1 and so on
    #[arg(short, long, default_value = "100000", value_name = "N")]
    pub(super) keys: NonZeroU64,
    /// How the checks are distributed over the keys
    #[arg(long, value_enum, default_value_t, value_name = "DIST")]
    pub(super) dist: KeyDistribution,
    /// Total number of requests in flight at a time
    #[arg(short, long, default_value_t = 64, value_name = "N", value_parser = one_to(MAX_CONCURRENCY))]
    pub(super) concurrency: usize,
    /// Number of connections [default: one per thread]
    #[arg(long, value_name = "N", value_parser = one_to(MAX_CONNECTIONS))]
    connections: Option<usize>,
    /// Number of threads that generate load [default: one per core]
    #[arg(long, value_name = "N")]
    threads: Option<NonZeroUsize>,
    /// How long to run, such as 10s or 5min
    #[arg(short, long, default_value = "10s", value_name = "TIME", value_parser = parse_time)]
    pub(super) duration: Duration,
    /// Number of checks in each request
    #[arg(short, long, default_value_t = 1, value_name = "N", value_parser = one_to(MAX_BATCH))]
    pub(super) batch: usize,
    /// Cost of each check
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub(super) cost: u64,
    /// Total number of checks to send per second [default: unlimited]
    #[arg(long, value_name = "N")]
    rate: Option<NonZeroU32>,
    /// Timeout of each request
    #[arg(long, default_value = "1s", value_name = "TIME", value_parser = parse_time)]
    pub(super) deadline: Duration,
    /// Which node receives each check
    #[arg(long, value_enum, default_value_t, value_name = "ROUTE")]
    pub(super) route: RouteArg,
    /// Number of recent denials that each connection caches
    ///
    /// The client repeats a cached denial without asking a node. With 0, every check reaches a
    /// node.
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub(super) denial_cache: usize,
    /// Take permits for busy keys in advance, and allow their checks in the client
    #[arg(long, conflicts_with = "batch")]
    pub(super) leases: bool,
    /// Record every check in this file
    ///
    /// If the file holds the record of an earlier run, it is overwritten.
    #[arg(long, value_name = "FILE")]
    pub(super) history: Option<PathBuf>,
    #[command(flatten)]
    pub(super) replace: ReplaceArgs,
    /// Seed for the random choice of keys
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub(super) seed: u64,
}

impl LoadArgs {
    /// Returns the number of threads, limited so that each has a connection and a worker.
    pub(super) fn threads(&self) -> usize {
        self.threads
            .or_else(|| thread::available_parallelism().ok())
            .map_or(1, NonZeroUsize::get)
            .min(self.connections.unwrap_or(usize::MAX))
            .min(self.concurrency)
    }

    /// Returns the number of connections, limited so that each has a worker.
    pub(super) fn connections(&self) -> usize {
        let connections = self.connections.unwrap_or_else(|| self.threads());
        connections.min(self.concurrency)
    }

    /// Returns how many requests a worker sends untimed after each timed one.
    pub(super) const fn untimed_requests(&self) -> usize {
        // One request in 17 is timed. That period is prime, so the timed requests do not fall in
        // step with the scheduler's yields.
        if self.leases && self.rate.is_none() && self.history.is_none() {
            16
        } else {
            0
        }
    }

    /// Returns the time between two requests of one worker, if `--rate` is set.
    pub(super) fn request_interval_ns(&self) -> Option<u64> {
        let checks_in_flight = (self.concurrency * self.batch) as u64;
        Some(checks_in_flight * 1_000_000_000 / u64::from(self.rate?.get()))
    }
}

#[derive(Debug, Clone, Copy, Default, clap::ValueEnum)]
pub(super) enum RouteArg {
    /// The node that owns the key, or a replica that is clearly nearer. The Rust client does the
    /// same
    #[default]
    Nearest,
    /// Always the node that owns the key
    Owners,
    /// One of the endpoints, whichever node owns the key
    Endpoints,
    /// Any node except the key's owner, so that every check is forwarded
    Others,
}

impl RouteArg {
    pub(super) fn apply(self, builder: ClientBuilder) -> ClientBuilder {
        match self {
            Self::Nearest => builder.routing(Routing::Nearest),
            Self::Owners => builder.routing(Routing::Owners),
            Self::Endpoints => builder.routing(Routing::Endpoints),
            Self::Others => avoid_owners(builder),
        }
    }
}

fn one_to(max: u64) -> RangedU64ValueParser<usize> {
    RangedU64ValueParser::new().range(1..=max)
}

fn parse_time(text: &str) -> Result<Duration, String> {
    match parse_duration(text) {
        Ok(duration) if !duration.is_zero() && duration <= MAX_DURATION => Ok(duration),
        Ok(_) => Err("must be from 1 ms to 1 day".to_owned()),
        Err(error) => Err(format!("{error}; expected a number and ms, s, min or hour")),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        args: LoadArgs,
    }

    fn parse(flags: &str) -> Result<LoadArgs, clap::Error> {
        let command_line = format!("load --policy p {flags}");
        TestCli::try_parse_from(command_line.split_whitespace()).map(|cli| cli.args)
    }

    #[test]
    fn every_thread_has_a_connection_and_every_connection_a_worker() {
        for (flags, threads, connections) in [
            ("--threads 2", 2, 2),
            ("--threads 2 --connections 50", 2, 50),
            ("--threads 8 --connections 3", 3, 3),
            ("--threads 8 --concurrency 4", 4, 4),
            ("--threads 2 --connections 50 --concurrency 16", 2, 16),
            ("--concurrency 1", 1, 1),
        ] {
            let args = parse(flags).unwrap();
            assert_eq!(args.threads(), threads, "{flags}");
            assert_eq!(args.connections(), connections, "{flags}");
        }
    }

    #[test]
    fn rejects_values_out_of_range() {
        for flags in [
            "--keys 0",
            "--concurrency 0",
            "--concurrency 65537",
            "--connections 0",
            "--threads 0",
            "--batch 0",
            "--batch 1025",
            "--rate 0",
            "--duration 0s",
            "--duration 25h",
            "--duration 10",
            "--duration s",
            "--duration 99999999999999999999s",
            "--cost -1",
        ] {
            assert!(parse(flags).is_err(), "{flags}");
        }
    }

    #[test]
    fn parses_common_durations() {
        for (text, ms) in [
            ("250ms", 250),
            ("10s", 10_000),
            ("2min", 120_000),
            ("24h", 86_400_000),
        ] {
            assert_eq!(parse_time(text).unwrap(), Duration::from_millis(ms));
        }
    }
}
