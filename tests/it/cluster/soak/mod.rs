//! Runs three nodes for `RATELIMIT_SOAK_SECONDS`, and verifies that no limit is exceeded and that
//! their memory, disk space, open files and threads level off.
//!
//! Keys, connections and policies come and go under ever new names, so that anything that a node
//! keeps for each of them shows as growth. Node 0 is never restarted, since a restart hides a leak.

mod callers;
mod growth;
mod samples;
mod tally;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use callers::Callers;
use parking_lot::Mutex;
use ratelimit_engine::clock::mono_now;
use samples::{Resource, Sample};
use tally::Tally;
use tokio::time::sleep;

use crate::support::{Cluster, Stop, duration_from_env};

const NODES: usize = 3;

const DEFAULT_DURATION: Duration = Duration::from_mins(30);

/// The first third of a shorter run ends before the nodes' buffers have filled.
const MIN_DURATION_TO_LEVEL_OFF: Duration = Duration::from_mins(30);

/// The time between two restarts, unless the run is too short to have all of [`RESTARTS`].
const RESTART_INTERVAL: Duration = Duration::from_mins(4);

/// Long enough for the other nodes to take over.
const DOWNTIME: Duration = Duration::from_secs(5);

/// The restarts, which repeat in this order.
const RESTARTS: [(usize, Stop); 4] = [
    (1, Stop::Graceful),
    (2, Stop::Kill),
    (1, Stop::Kill),
    (2, Stop::Graceful),
];

/// An empty table selects the defaults of production instead of those of the tests.
const SETTINGS: &str = "[storage]\n";

/// Where to find a node that is running.
#[derive(Debug, Clone)]
struct Process {
    id: u32,
    http: SocketAddr,
    data: PathBuf,
}

impl Process {
    fn of(cluster: &Cluster, node: usize) -> Self {
        Self {
            id: cluster.node(node).id(),
            http: cluster.http(node),
            data: cluster.data(node),
        }
    }
}

/// The process of each node, or `None` while it is being restarted.
type Processes = Arc<Mutex<[Option<Process>; NODES]>>;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --slow soak)"]
async fn limits_hold_and_resources_level_off() {
    let duration = duration_from_env("RATELIMIT_SOAK_SECONDS", DEFAULT_DURATION);
    let mut cluster = Cluster::start_with(NODES, 3, &callers::policies(0), SETTINGS).await;
    cluster.wait_in_sync().await;
    let processes = std::array::from_fn(|node| Some(Process::of(&cluster, node)));
    let processes = Arc::new(Mutex::new(processes));
    let tally = Arc::new(Tally::default());

    let callers = Callers::start(&cluster, &processes, &tally).await;
    let csv = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("test-logs/soak.csv");
    let recording = samples::record(csv, duration, Arc::clone(&processes));
    let recording = tokio::spawn(recording);
    restart_nodes(&mut cluster, &processes, duration).await;
    let samples = recording.await.unwrap();
    callers.stop().await;
    // A node that has died has stopped growing too.
    cluster.wait_in_sync().await;

    // A failure from here on is not explained by the nodes' logs, which would bury it.
    drop(cluster);
    println!("{tally}");
    let growing = report_growth(&samples);
    tally.assert_conclusive();
    if duration >= MIN_DURATION_TO_LEVEL_OFF {
        assert!(growing.is_empty(), "still growing: {growing:?}");
    } else {
        println!(
            "SKIPPED: the verdict on growth, which needs a run of {MIN_DURATION_TO_LEVEL_OFF:?}"
        );
    }
}

/// Restarts a node now and then. Blocks its thread, so the callers must run on others.
async fn restart_nodes(cluster: &mut Cluster, processes: &Processes, duration: Duration) {
    let started = mono_now();
    let elapsed = || mono_now().since(started);
    let intervals = u32::try_from(RESTARTS.len() + 1).unwrap();
    let interval = RESTART_INTERVAL.min(duration / intervals);
    let mut due = interval;
    for (node, stop) in RESTARTS.into_iter().cycle() {
        if due >= duration {
            break;
        }
        sleep(due.saturating_sub(elapsed())).await;
        due += interval;

        cluster.wait_in_sync().await;
        println!("{:.0?}: stopping node {node}: {stop:?}", elapsed());
        processes.lock()[node] = None;
        cluster.stop(node, stop);
        sleep(DOWNTIME).await;
        cluster.restart(node);
        let process = Process::of(cluster, node);
        processes.lock()[node] = Some(process);
    }
}

/// Prints the growth of each resource on each node, and returns those that have not levelled off.
fn report_growth(samples: &[Sample]) -> Vec<String> {
    let mut growing = Vec::new();
    for resource in Resource::ALL {
        for node in 0..NODES {
            let series: Vec<u64> = samples
                .iter()
                .filter_map(|sample| sample.usage(node, resource))
                .collect();
            let growth = growth::growth(&series);
            let tolerance = resource.tolerance();
            let name = resource.column(node);
            println!("{name} grew by {growth}; up to {tolerance} is tolerated");
            if growth > tolerance {
                growing.push(name);
            }
        }
    }
    growing
}
