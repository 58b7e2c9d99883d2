//! `ratelimitd demo`: overloads one key while its owner is killed and frozen, and judges the limit
//! by what the callers saw.

mod history;

use std::cell::{Cell, RefCell};
use std::net::Ipv4Addr;
use std::process::ExitCode;
use std::time::Duration;

use futures_util::future::join_all;
use ratelimit_client::{Client, Credentials, Role};
use ratelimit_core::api::Stopwatch;
use rustix::process::Signal;
use strum::Display;
use tokio::time::{MissedTickBehavior, interval, sleep};

use self::history::{Call, History, Outcome};
use crate::daemon::arguments::{Demo, Dev};
use crate::daemon::dev_cluster::{DevCluster, DevNode};
use crate::daemon::first_steps::print;
use crate::daemon::signals::{self, SignalListener};

/// The exit code if the demo has failed or was interrupted. Code 1 means that a window held more
/// grants than the limit.
pub(crate) const NO_VERDICT: u8 = 2;

const POLICY: &str = "demo";
const KEY: &str = "user-42";
const LIMIT: usize = 100;

/// Together, the callers ask 500 times a second.
const CALLERS: usize = 10;
const CALL_INTERVAL: Duration = Duration::from_millis(20);

const FAULTS: usize = 6;
const FAULT_DURATION: Duration = Duration::from_millis(1500);
const TIME_BETWEEN_FAULTS: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Display)]
#[strum(serialize_all = "snake_case")]
enum FaultKind {
    /// SIGKILL, and a restart.
    #[strum(to_string = "kill -9")]
    Kill,
    /// SIGSTOP, and SIGCONT. The node then still believes that it is the owner.
    Freeze,
}

/// What differs between the normal run and the one that must fail.
struct Setup {
    description: &'static str,
    replicas: u8,
    /// Lines for the policy.
    policy_settings: &'static str,
    /// Lines for `node.toml`.
    settings: &'static str,
    window: Duration,
    /// The window as in a policy file.
    window_text: &'static str,
}

const DEFAULT_SETUP: Setup = Setup {
    description: "three replicas and the default durability",
    replicas: 3,
    policy_settings: "",
    settings: "",
    window: Duration::from_secs(5),
    window_text: "5s",
};

/// A killed owner forgets its counts, and is back long before they would have expired.
const UNSAFE_SETUP: Setup = Setup {
    description: "one replica, no durability and a window of an hour.\nThis run should exceed the limit",
    replicas: 1,
    policy_settings: r#"durability = "none""#,
    // A checkpoint would save the counts all the same.
    settings: r#"storage.checkpoint_interval = "1hour""#,
    window: Duration::from_secs(3600),
    window_text: "hour",
};

/// Runs the demo, and returns the exit code for its verdict.
pub(crate) fn run(arguments: &Demo) -> anyhow::Result<ExitCode> {
    let SignalListener {
        runtime,
        mut signals,
    } = SignalListener::start(signals::on_closed_terminal())?;
    let setup = if arguments.is_unsafe {
        UNSAFE_SETUP
    } else {
        DEFAULT_SETUP
    };

    let history = runtime.block_on(async {
        tokio::select! {
            history = record(&setup) => history,
            signal = signals.next_stop() => anyhow::bail!("stopped by {signal}, without a verdict"),
        }
    })?;

    print(&format!("\n{}", history.verdict()));
    anyhow::ensure!(
        history.is_conclusive(),
        "the grants stopped, so this run proves nothing; try again with RUST_LOG=info"
    );
    let code = if history.is_over_limit() {
        print("FAILED: a window holds more grants than the limit.");
        ExitCode::FAILURE
    } else {
        print("PASSED: no window holds more grants than the limit.");
        ExitCode::SUCCESS
    };
    Ok(code)
}

/// Starts a cluster, and records what callers see during the faults. The nodes and their files are
/// gone when this returns or is cancelled.
async fn record(setup: &Setup) -> anyhow::Result<History> {
    let limit = format!("{LIMIT}/{}", setup.window_text);
    let policies = format!(
        "[policy.{POLICY}]\nlimit = \"{limit}\"\n{}\n",
        setup.policy_settings
    );
    let options = Dev {
        nodes: 3,
        replicas: setup.replicas,
        listen: (Ipv4Addr::LOCALHOST, 0).into(),
        // The nodes would warn of every fault.
        log_level: "error".to_owned(),
        log_format: None,
        policies: None,
        workers: None,
        http: None,
        resp: None,
        for_tests: false,
        json: false,
    };
    print(&format!("Starting three nodes with {}.", setup.description));
    let mut cluster = DevCluster::new(&options, &policies)?;
    cluster.set_extra_settings(setup.settings);
    cluster.start().await?;

    let client = Client::builder()
        .endpoints(cluster.nodes().iter().map(DevNode::endpoint))
        .tls(Credentials::load(cluster.certs(), Role::Client)?)
        .connect()
        .await?;
    print(&format!(
        "{CALLERS} callers ask for one key, whose limit is {limit}, while its owner fails \
         {FAULTS} times.\n"
    ));

    let run = Run {
        stopwatch: Stopwatch::start(),
        history: RefCell::new(History::new(LIMIT, setup.window)),
        is_finished: Cell::new(false),
    };
    let faults = async {
        let result = run.inject_faults(&mut cluster).await;
        run.is_finished.set(true);
        result
    };
    let callers = join_all((0..CALLERS).map(|_| run.call_repeatedly(&client)));
    let (result, _) = tokio::join!(faults, callers);
    result?;
    Ok(run.history.into_inner())
}

/// What the callers and the faults share. They all run in one task.
struct Run {
    stopwatch: Stopwatch,
    history: RefCell<History>,
    is_finished: Cell<bool>,
}

impl Run {
    async fn call_repeatedly(&self, client: &Client) {
        let mut ticks = interval(CALL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        while !self.is_finished.get() {
            ticks.tick().await;
            let sent = self.stopwatch.now();
            let outcome = match client.check(POLICY, KEY).await {
                Ok(decision) if decision.allowed => Outcome::Granted,
                Ok(_) => Outcome::Denied,
                Err(_) => Outcome::Failed,
            };
            self.history.borrow_mut().calls.push(Call {
                sent,
                received: self.stopwatch.now(),
                outcome,
            });
        }
    }

    async fn inject_faults(&self, cluster: &mut DevCluster<'_>) -> anyhow::Result<()> {
        print(" time  granted  denied  errors  fullest window  next fault");
        let kinds = [FaultKind::Kill, FaultKind::Freeze].into_iter().cycle();
        for kind in kinds.take(FAULTS) {
            sleep(TIME_BETWEEN_FAULTS).await;
            // This waits for the key's replicas, which tolerate one fault at a time.
            let owner = cluster.owner(KEY).await?;
            let node = &mut cluster.nodes_mut()[owner];

            self.print_totals(&format!("{kind} node {}, the owner", node.number));
            self.history.borrow_mut().faults.push(self.stopwatch.now());
            match kind {
                FaultKind::Kill => {
                    node.kill();
                    sleep(FAULT_DURATION).await;
                    node.spawn()?;
                }
                FaultKind::Freeze => {
                    node.signal(Signal::STOP);
                    sleep(FAULT_DURATION).await;
                    node.signal(Signal::CONT);
                }
            }
        }
        sleep(TIME_BETWEEN_FAULTS).await;
        self.print_totals("none");
        Ok(())
    }

    /// Prints a row with what the callers have seen so far.
    fn print_totals(&self, next_fault: &str) {
        let history = self.history.borrow();
        let seconds = self.stopwatch.now().as_secs();
        let granted = history.count(Outcome::Granted);
        let denied = history.count(Outcome::Denied);
        let errors = history.count(Outcome::Failed);
        let fullest = history.fullest_window();
        print(&format!(
            "{seconds:3} s  {granted:7}  {denied:6}  {errors:6}  {fullest:7} of {LIMIT}  {next_fault}"
        ));
    }
}
