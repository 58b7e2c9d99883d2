//! Command line of the deterministic cluster simulator.
//!
//! Each seed runs in a child process, in which the C library's `getrandom` is replaced by a seeded
//! generator. That makes hash maps, `rand`, tokio and quinn deterministic without changing them.
//!
//! Exits with 1 if an invariant is violated, or if a long run fails to exercise some fault.
#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the report goes to the terminal"
)]

use std::ffi::{OsString, c_uint};
use std::process::{Command, ExitCode, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{env, thread};

use anyhow::{Context, anyhow, bail, ensure};
use clap::Parser;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use ratelimit_config::parse_duration;
use ratelimit_engine::clock::mono_now;
use ratelimit_sim::{Coverage, Outcome, Plan};
use tracing_subscriber::filter::Targets;

/// Tells a child process which seed to run. It prints the outcome as JSON.
const CHILD_SEED: &str = "RATELIMIT_SIMULATOR_SEED";

/// Fewer seeds than this are not required to exercise every fault.
const SEEDS_FOR_COVERAGE: u64 = 200;

/// The source of all randomness in the process.
static ENTROPY: Mutex<Option<StdRng>> = Mutex::new(None);

/// Simulate clusters of real nodes under faults, and check the safety and liveness invariants
#[derive(Debug, Parser)]
struct Arguments {
    #[command(flatten)]
    plan: Plan,
    /// Number of seeds to run
    #[arg(long, default_value_t = 50)]
    seeds: u64,
    /// First seed
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Run seeds for this long instead, for example 1h
    #[arg(long, value_parser = parse_duration, conflicts_with = "seeds")]
    duration: Option<Duration>,
    /// Number of seeds to run at a time [default: the number of cores]
    #[arg(long)]
    jobs: Option<usize>,
    /// Continue after a seed has failed
    #[arg(long)]
    keep_going: bool,
    /// Print how often each fault, crash point and client outcome occurred
    #[arg(long)]
    coverage: bool,
    /// Run only this seed. Overrides the options above
    #[arg(long)]
    seed: Option<u64>,
    /// Print the logs of all machines; takes a filter such as "info,quinn=warn"
    #[arg(long, requires = "seed", num_args = 0..=1,
          default_missing_value = "warn,ratelimit=debug")]
    trace: Option<Targets>,
}

/// What a number of runs have found.
#[derive(Debug, Default)]
struct Summary {
    runs: u64,
    failures: u64,
    simulated_ms: u64,
    coverage: Coverage,
}

impl Summary {
    /// Prints and counts the result of one run.
    fn add(&mut self, seed: u64, outcome: anyhow::Result<Outcome>) {
        self.runs += 1;
        match outcome {
            Ok(outcome) => {
                report(seed, &outcome);
                self.failures += u64::from(outcome.violation.is_some());
                self.simulated_ms += outcome.duration_ms;
                self.coverage.merge(&outcome.coverage);
            }
            Err(error) => {
                println!("seed {seed}: {error:#}");
                self.failures += 1;
            }
        }
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let result = match (env::var(CHILD_SEED), arguments.seed) {
        (Ok(seed), _) => run_as_child(&arguments.plan, &seed),
        (_, Some(seed)) => replay(arguments, seed),
        _ => run_many(&arguments),
    };
    if let Err(error) = result {
        eprintln!("error: {error:#}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn run_as_child(plan: &Plan, seed: &str) -> anyhow::Result<()> {
    let outcome = simulate(plan, seed.parse()?)?;
    println!("{}", serde_json::to_string(&outcome)?);
    Ok(())
}

fn replay(arguments: Arguments, seed: u64) -> anyhow::Result<()> {
    if let Some(filter) = arguments.trace {
        Plan::enable_trace(filter);
    }
    let outcome = simulate(&arguments.plan, seed)?;
    report(seed, &outcome);
    if arguments.coverage {
        print!("{}", outcome.coverage);
    }
    println!(
        "{} ms simulated, fingerprint {:016x}",
        outcome.duration_ms, outcome.fingerprint
    );
    ensure!(outcome.violation.is_none(), "seed {seed} failed");
    Ok(())
}

fn run_many(arguments: &Arguments) -> anyhow::Result<()> {
    let started = mono_now();
    let next = AtomicU64::new(0);
    let summary = Mutex::new(Summary::default());
    let work = || loop {
        let index = next.fetch_add(1, Ordering::Relaxed);
        let is_finished = match arguments.duration {
            Some(duration) => mono_now().since(started) >= duration,
            None => index >= arguments.seeds,
        };
        if is_finished || (summary.lock().failures > 0 && !arguments.keep_going) {
            return;
        }
        let seed = arguments.from.wrapping_add(index);
        let outcome = run_child(seed);
        summary.lock().add(seed, outcome);
    };

    let cores = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        for _ in 0..arguments.jobs.unwrap_or(cores) {
            scope.spawn(work);
        }
    });

    let Summary {
        runs,
        failures,
        simulated_ms,
        coverage,
    } = summary.into_inner();
    if arguments.coverage {
        print!("{coverage}");
    }
    println!(
        "{runs} seeds, {} s simulated, {failures} failed",
        simulated_ms / 1000
    );
    ensure!(
        failures == 0,
        "to replay a failure, add --seed N --trace to this command"
    );
    let missing = arguments.plan.missing_coverage(&coverage);
    if runs >= SEEDS_FOR_COVERAGE && !missing.is_empty() {
        bail!("never exercised: {}", missing.join(", "));
    }
    Ok(())
}

fn run_child(seed: u64) -> anyhow::Result<Outcome> {
    let arguments: Vec<OsString> = env::args_os().skip(1).collect();
    let output = Command::new(env::current_exe()?)
        .args(arguments)
        .env(CHILD_SEED, seed.to_string())
        .stderr(Stdio::inherit())
        .output()
        .context("cannot start a child process")?;
    ensure!(
        output.status.success(),
        "the run ended with {}",
        output.status
    );
    Ok(serde_json::from_slice(&output.stdout)?)
}

fn report(seed: u64, outcome: &Outcome) {
    for measurement in &outcome.measurements {
        println!("seed {seed}: {measurement}");
    }
    if let Some(violation) = &outcome.violation {
        println!("seed {seed}: violation of {violation}");
    }
}

/// Runs one seed. It gets a new thread, because this one has already drawn its hash keys.
fn simulate(plan: &Plan, seed: u64) -> anyhow::Result<Outcome> {
    const STACK_BYTES: usize = 64 << 20;
    *ENTROPY.lock() = Some(StdRng::seed_from_u64(seed));
    thread::scope(|scope| {
        let builder = thread::Builder::new().stack_size(STACK_BYTES);
        let run = builder.spawn_scoped(scope, || plan.run(seed))?;
        run.join().map_err(|_| anyhow!("the simulator panicked"))
    })
}

/// Replaces the C library's `getrandom` in this process.
///
/// # Safety
/// `buffer` must be valid for writing `length` bytes.
#[expect(
    unsafe_code,
    reason = "the only way to seed std's and other crates' randomness"
)]
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, _flags: c_uint) -> isize {
    let mut bytes = vec![0; length];
    let mut entropy = ENTROPY.lock();
    let rng = entropy.get_or_insert_with(|| StdRng::seed_from_u64(0));
    rng.fill_bytes(&mut bytes);
    if length > 0 {
        // SAFETY: guaranteed by the caller.
        unsafe { buffer.copy_from_nonoverlapping(bytes.as_ptr(), length) };
    }
    length.cast_signed()
}
