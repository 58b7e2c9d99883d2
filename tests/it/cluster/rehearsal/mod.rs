//! The dress rehearsal: an application serves its customers for `RATELIMIT_REHEARSAL_SECONDS`,
//! while an operator works through the manual on a cluster with a million keys.
//!
//! The application records what became of each request, and the [`judge`] reads that record.

mod application;
mod billing;
mod customers;
mod deployment;
mod events;
mod judge;
mod operator;
mod plans;
mod population;
mod record;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use application::Application;
use deployment::Deployment;
use events::Events;
use operator::Operator;
use population::Population;

use crate::support::duration_from_env;

/// The time for one round of events. A longer run repeats the round. In a run that is too short
/// for it, each event starts as soon as the previous one has ended.
const ROUND: Duration = Duration::from_mins(15);

/// The others are only in `violations.log`.
const MAX_PRINTED_VIOLATIONS: usize = 50;

#[test]
#[ignore = "takes long (tools/test --slow soak)"]
fn limits_hold_while_an_operator_follows_the_manual() {
    let duration = duration_from_env("RATELIMIT_REHEARSAL_SECONDS", ROUND);
    let logs = create_log_directory();
    let operator = Operator::new(&logs);
    let mut deployment = Deployment::start(&operator, &logs);
    let population = Population::create(&operator);
    billing::set_reset_days(&operator);
    let application = Application::new(&operator, &logs);
    application.deploy(&deployment);

    let mut violations = Vec::new();
    let mut events = Events::new(&operator, &mut deployment, &application, &population);
    let stop = AtomicBool::new(false);
    let (plan_changes, visits) = thread::scope(|scope| {
        let visits = scope.spawn(|| customers::visit(&application, &stop));
        let billing = scope.spawn(|| billing::change_plans(&operator, &stop));
        // On a thread of their own, so that the record is judged even if a step fails.
        if scope.spawn(|| events.run(duration)).join().is_err() {
            violations.push("the operator gave up: see the panic above".to_owned());
        }
        stop.store(true, Ordering::Relaxed);
        (billing.join().unwrap(), visits.join().unwrap())
    });
    let faults_ns = events.into_faults_ns();

    let record = application.stop();
    let recorded = record.lines().count();
    if recorded != visits {
        violations.push(format!("{recorded} of {visits} requests were recorded"));
    }
    let requests = record::parse(&record);
    for violation in judge::judge(&requests, &plan_changes, &faults_ns) {
        let time = operator.time_of(violation.at_ns);
        violations.push(format!("{time} {:?}: {}", violation.rule, violation.detail));
    }
    violations.extend(customers::summarize(&requests));
    violations.extend(population.verify(&operator, &requests).err());
    violations.extend(deployment.panics());

    fs::write(logs.join("violations.log"), violations.join("\n")).unwrap();
    for violation in violations.iter().take(MAX_PRINTED_VIOLATIONS) {
        println!("{violation}");
    }
    println!(
        "{visits} requests, {} plan changes, {} violations. The record and the logs are in {}.",
        plan_changes.len(),
        violations.len(),
        logs.display()
    );
    assert!(violations.is_empty());
}

fn create_log_directory() -> PathBuf {
    let logs = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("test-logs/rehearsal");
    fs::remove_dir_all(&logs).ok();
    fs::create_dir_all(&logs).unwrap();
    logs
}

fn append_to(path: &Path) -> fs::File {
    let mut options = fs::File::options();
    options.create(true).append(true).open(path).unwrap()
}
