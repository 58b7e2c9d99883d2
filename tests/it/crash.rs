//! Grants survive SIGKILL at any moment.

use std::time::Duration;

use distributed_rate_limiter::policy::Limit;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::runtime::Runtime;

use crate::support::{
    Load, Node, Sandbox, Workload, connect, eventually, fullest_window, now_ns, seeded, violations,
};

const KILLS: usize = 22;

/// `volatile` has no durability. It proves that the checker can detect lost counts.
const LIMITS: [(&str, &str); 4] = [
    ("short", "20/1s"),
    ("middle", "50/2s"),
    ("wide", "100/5s"),
    ("volatile", "100/5s"),
];

/// `process` is the weakest durability that promises to survive a kill.
fn policies() -> String {
    let policy = |(name, limit): (&str, &str)| {
        let durability = if name == "volatile" {
            "none"
        } else {
            "process"
        };
        format!("[policy.{name}]\nlimit = \"{limit}\"\ndurability = \"{durability}\"\n")
    };
    LIMITS.map(policy).concat()
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn kills_never_cause_over_admission() {
    let mut random = seeded("kills_never_cause_over_admission");
    let sandbox = Sandbox::new(&policies());
    let runtime = Runtime::new().unwrap();
    let mut node = sandbox.start();
    let address = node.address();
    // The last checks find the node dead, and wait for this timeout.
    let client = sandbox.client(&node).timeout(Duration::from_secs(2));
    let client = runtime.block_on(connect(client));
    let workload = Workload {
        policies: &["short", "middle", "wide", "volatile"],
        keys: 2,
        hot: 0,
        tasks: 8,
        pause: Duration::from_millis(6),
    };
    let load = {
        let _inside = runtime.enter();
        Load::start(&client, &workload, random.random())
    };
    let mut runs = Vec::new();
    for _ in 0..KILLS {
        runs.push(kill_at_random(&mut node, &load, &mut random));
        node = sandbox.spawn(address);
    }
    node.wait_serving();
    eventually("the load has been heavy enough to prove something", || {
        load.grants() > 500 && load.denials() > 2000
    });
    runs.push(kill_at_random(&mut node, &load, &mut random));
    let history = runtime.block_on(load.stop());
    let grants = history.grants().count();
    let active_runs = runs.iter().filter(|&&(from_ns, to_ns)| {
        history
            .grants()
            .any(|granted| granted.sent_ns >= from_ns && granted.received_ns <= to_ns)
    });
    let active_runs = active_runs.count();
    println!(
        "{grants} granted, {} denied, {} failed, grants in {active_runs} runs",
        history.denied, history.failed
    );
    // One run in four is killed during start-up, and on a slow machine more end before a grant.
    assert!(active_runs > KILLS / 3, "too few runs have had a grant");
    for ((policy, key), granted) in &history.granted {
        let (_, limit) = LIMITS.iter().find(|(name, _)| name == policy).unwrap();
        let limit: Limit = limit.parse().unwrap();
        let window_ns = limit.window_ms() * 1_000_000;
        let above = violations(granted, window_ns, limit.permits());
        if *policy == "volatile" {
            assert!(
                !above.is_empty(),
                "the checker missed the lost counts of the volatile policy"
            );
            continue;
        }
        assert_eq!(above, [], "{policy} {key} above its limit");
        let fullest = fullest_window(granted, window_ns);
        assert!(
            fullest * 10 >= limit.permits() * 9,
            "{policy} {key}: {fullest} at most in a window"
        );
    }
}

/// Kills the node at a random moment, one time in four during start-up. Returns the start and end
/// of its run.
fn kill_at_random(node: &mut Node, load: &Load, random: &mut StdRng) -> (u64, u64) {
    let from_ns = now_ns();
    if random.random_bool(0.25) {
        std::thread::sleep(Duration::from_millis(random.random_range(0..150)));
    } else {
        let before = load.decisions();
        eventually("the node answers", || load.decisions() > before);
        std::thread::sleep(Duration::from_millis(random.random_range(0..700)));
    }
    node.kill();
    (from_ns, now_ns())
}
