//! Command line of the deterministic cluster simulator.
//!
//! Exits with 1 if an invariant is violated, or if a full run fails to exercise some fault.
#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the report goes to the terminal"
)]

use std::io::IsTerminal;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use anyhow::{Context, bail, ensure};
use clap::Parser;
use distributed_rate_limiter::internals::{Coverage, Outcome, Plan, mutations};

/// Runs with fewer seeds are not required to exercise every fault.
const SEEDS_FOR_COVERAGE: u64 = 200;

/// Simulate clusters under random faults and check the safety and liveness invariants
#[derive(Debug, Parser)]
struct Arguments {
    /// Number of seeds to run
    #[arg(long, default_value_t = 200)]
    seeds: u64,
    /// First seed
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Run only this seed
    #[arg(long)]
    seed: Option<u64>,
    /// Number of nodes, or an inclusive range such as 3..7
    #[arg(long, default_value = "3..7")]
    nodes: NodeRange,
    /// Enable all faults, at a high rate
    #[arg(long)]
    harsh: bool,
    /// Replicas per slot, 1 or 3 [default: chosen by the seed]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=3))]
    replicas: Option<u8>,
    /// Disable this safeguard; the run is then expected to fail
    #[arg(long)]
    mutation: Option<String>,
    /// Print every event (requires --seed)
    #[arg(long, requires = "seed")]
    trace: bool,
    /// List the mutations, which are the safeguards that can be disabled
    #[arg(long)]
    list: bool,
}

/// An inclusive range of cluster sizes.
#[derive(Debug, Clone, Copy)]
struct NodeRange {
    min: u64,
    max: u64,
}

impl std::str::FromStr for NodeRange {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let (min, max) = text.split_once("..").unwrap_or((text, text));
        let number = |text: &str| {
            text.parse()
                .with_context(|| format!("`{text}` is not a number"))
        };
        let (min, max) = (number(min)?, number(max)?);
        ensure!(
            2 <= min && min <= max && max <= 16,
            "the number of nodes must be between 2 and 16"
        );
        Ok(Self { min, max })
    }
}

fn main() -> anyhow::Result<ExitCode> {
    let arguments = Arguments::parse();
    if arguments.list {
        list();
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(name) = &arguments.mutation
        && !mutations().iter().any(|(known, ..)| known == name)
    {
        bail!("unknown mutation `{name}`; see --list");
    }
    match arguments.seed {
        Some(seed) => Ok(replay(&arguments, seed)),
        None => run_all(&arguments),
    }
}

fn list() {
    for (name, seeds, invariants) in mutations() {
        let invariants = invariants.join(" or ");
        println!("{name:<30} detected within {seeds} seeds by: {invariants}");
    }
}

fn plan(arguments: &Arguments, seed: u64) -> Plan {
    let NodeRange { min, max } = arguments.nodes;
    let nodes = min + seed % (max - min + 1);
    let plan = Plan::new(seed, usize::try_from(nodes).unwrap_or(3));
    let plan = if arguments.harsh { plan.harsh() } else { plan };
    let plan = plan.replicas(arguments.replicas.map(usize::from));
    let name = arguments.mutation.as_deref();
    name.and_then(|name| plan.mutated(name)).unwrap_or(plan)
}

fn replay(arguments: &Arguments, seed: u64) -> ExitCode {
    let plan = plan(arguments, seed);
    let outcome = plan.run();
    if arguments.trace {
        println!("{}", plan.trace().join("\n"));
    }
    println!("{}", plan.report(&outcome));
    if outcome.violation.is_some() {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    }
}

/// The combined results of all seeds.
#[derive(Default)]
struct Summary {
    coverage: Coverage,
    steps: u64,
    grants: usize,
    /// The longest recovery time after the last fault.
    settled_ms: u64,
    failed: Vec<(Plan, Outcome)>,
}

impl Summary {
    fn add(&mut self, plan: Plan, outcome: Outcome) {
        self.coverage.add(&outcome.coverage);
        self.steps += outcome.steps;
        self.grants += outcome.grants;
        self.settled_ms = self.settled_ms.max(outcome.settled_ms.unwrap_or(0));
        if outcome.violation.is_some() {
            self.failed.push((plan, outcome));
        }
    }

    fn merge(&mut self, other: Self) {
        self.coverage.add(&other.coverage);
        self.steps += other.steps;
        self.grants += other.grants;
        self.settled_ms = self.settled_ms.max(other.settled_ms);
        self.failed.extend(other.failed);
    }
}

fn run_all(arguments: &Arguments) -> anyhow::Result<ExitCode> {
    let next = AtomicU64::new(arguments.from);
    let end = arguments
        .from
        .checked_add(arguments.seeds)
        .context("too many seeds")?;
    let show_progress = std::io::stderr().is_terminal();
    let work = || {
        let mut summary = Summary::default();
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= end {
                return summary;
            }
            let plan = plan(arguments, seed);
            let outcome = plan.run();
            if show_progress {
                eprint!("\rseed {seed} of {end}");
            }
            if let Some(violation) = &outcome.violation {
                eprintln!("\rfailed: {}: {}", plan.command(), violation.invariant);
            }
            summary.add(plan, outcome);
        }
    };
    let mut summary = Summary::default();
    thread::scope(|scope| {
        let threads = thread::available_parallelism().map_or(1, usize::from);
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        for worker in workers {
            match worker.join() {
                Ok(part) => summary.merge(part),
                Err(panic) => std::panic::resume_unwind(panic),
            }
        }
    });
    if show_progress {
        eprintln!();
    }
    Ok(print_summary(arguments, &mut summary))
}

fn print_summary(arguments: &Arguments, summary: &mut Summary) -> ExitCode {
    summary.failed.sort_by_key(|(plan, _)| plan.command());
    println!("{}", summary.coverage);
    if let Some((plan, outcome)) = summary.failed.first() {
        println!("{}\n", plan.report(outcome));
    }
    let failed = summary.failed.len();
    println!(
        "{} seeds, {failed} failed; {} grants, {} steps; recovered within {} ms of the last fault",
        arguments.seeds, summary.grants, summary.steps, summary.settled_ms
    );
    let full = arguments.seeds >= SEEDS_FOR_COVERAGE && arguments.mutation.is_none();
    let missing = if full {
        summary.coverage.missing()
    } else {
        Vec::new()
    };
    for (category, event) in &missing {
        println!("not exercised by this run: {category}: {event}");
    }
    if failed > 0 || !missing.is_empty() {
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}
