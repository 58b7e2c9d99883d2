//! Each kind of change survives a restart, a kill or a power failure, as its durability promises.

use std::net::Ipv4Addr;
use std::process::Command;
use std::time::Duration;

use distributed_rate_limiter::{Client, Decision};

use crate::support::{Machine, Node, Sandbox, connect, free_address, now_ns, wrap_command};

/// One policy for each durability, and one with a window short enough to wait for.
const POLICIES: &str = "\
[policy.process]
limit = \"5/hour\"
durability = \"process\"
[policy.fsync]
limit = \"5/hour\"
durability = \"fsync\"
[policy.none]
limit = \"5/hour\"
durability = \"none\"
[policy.soon]
limit = \"5/8s\"
";

const WINDOW_NS: u64 = 8_000_000_000;

async fn client(sandbox: &Sandbox, node: &Node) -> Client {
    connect(sandbox.client(node).connections(1)).await
}

/// Kills and restarts the node, and waits until the client has reconnected.
async fn kill_and_restart(sandbox: &Sandbox, node: &mut Node, client: &Client) {
    node.kill();
    *node = sandbox.start_at(node.address());
    let short_timeout = client.with_timeout(Duration::from_secs(1));
    while short_timeout.peek("soon", "user-7").await.is_err() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Takes all five permits.
async fn exhaust(client: &Client, policy: &str, key: &str) {
    for remaining in (0..5).rev() {
        let decision = client.check(policy, key).await.unwrap();
        assert_eq!(
            (decision.allowed, decision.remaining),
            (true, remaining),
            "{policy}"
        );
    }
}

async fn check_user(client: &Client, policy: &str) -> Decision {
    client.check(policy, "user-7").await.unwrap()
}

/// How a node is shut down.
#[derive(Debug, Clone, Copy)]
enum Shutdown {
    Kill,
    Stop,
}

impl Shutdown {
    fn apply(self, node: &mut Node) {
        match self {
            Self::Kill => node.kill(),
            Self::Stop => {
                node.stop();
                let log = node.log().wait_for_end();
                assert!(log.contains("stopped; all counts are synced"), "{log}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn grants_survive_two_kills() {
    assert_grants_survive(&[Shutdown::Kill, Shutdown::Kill]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn grants_survive_a_kill_between_two_stops() {
    assert_grants_survive(&[Shutdown::Stop, Shutdown::Kill, Shutdown::Stop]).await;
}

async fn assert_grants_survive(shutdowns: &[Shutdown]) {
    let sandbox = Sandbox::new(POLICIES);
    let mut node = sandbox.start();
    let before = client(&sandbox, &node).await;
    for policy in ["process", "fsync"] {
        exhaust(&before, policy, "user-7").await;
    }
    for &shutdown in shutdowns {
        shutdown.apply(&mut node);
        node = sandbox.start_at(node.address());
    }
    let after = client(&sandbox, &node).await;
    for policy in ["process", "fsync"] {
        let decision = check_user(&after, policy).await;
        assert!(
            !decision.allowed,
            "{policy} lost its counts after {shutdowns:?}: {decision:?}"
        );
        assert!(
            !decision.is_degraded(),
            "{policy} must be decided from its counts: {decision:?}"
        );
    }
    assert!(after.check("process", "user-8").await.unwrap().allowed);
}

/// Returns an `unshare` command that sets the monotonic clock ten hours ahead.
fn ten_hours_ahead() -> Command {
    let mut unshare = Command::new("unshare");
    unshare.args(["--user", "--map-root-user", "--time"]);
    unshare.args(["--monotonic", "36000"]);
    unshare
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs root (tools/test --all)"]
async fn a_monotonic_clock_that_jumps_ahead_between_starts_frees_no_permit() {
    // Before Linux 6.1, a new time namespace applied only to child processes.
    let tried = ten_hours_ahead()
        .args(["test", "/proc/self/ns/time", "-ef"])
        .arg("/proc/self/ns/time_for_children")
        .output()
        .unwrap();
    assert!(
        tried.status.success(),
        "time namespaces are unavailable: {tried:?}"
    );

    let sandbox = Sandbox::new(POLICIES);
    let mut node = sandbox.start();
    exhaust(&client(&sandbox, &node).await, "process", "user-7").await;
    // A clean shutdown stores the clocks.
    node.stop();
    node = Node::start(wrap_command(
        ten_hours_ahead(),
        &sandbox.command(node.address()),
    ));
    let decision = check_user(&client(&sandbox, &node).await, "process").await;
    assert!(!decision.allowed, "{decision:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_kill_loses_only_the_counts_of_non_durable_policies() {
    let sandbox = Sandbox::new(POLICIES);
    sandbox
        .write_settings("[storage]\ncheckpoint_interval = \"1hour\"\n[log]\nformat = \"json\"\n");
    let mut node = sandbox.start();
    let api_client = client(&sandbox, &node).await;
    for policy in ["none", "process"] {
        exhaust(&api_client, policy, "user-7").await;
    }
    kill_and_restart(&sandbox, &mut node, &api_client).await;
    let none = check_user(&api_client, "none").await;
    assert_eq!((none.allowed, none.remaining), (true, 4), "as documented");
    assert!(!check_user(&api_client, "process").await.allowed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "takes long (tools/test --all)"]
async fn after_a_kill_a_key_stays_denied_for_the_rest_of_its_window() {
    let sandbox = Sandbox::new(POLICIES);
    let mut node = sandbox.start();
    let before = client(&sandbox, &node).await;
    let first_sent_ns = now_ns();
    exhaust(&before, "soon", "user-7").await;
    let last_received_ns = now_ns();
    node.kill();
    node = sandbox.start_at(node.address());
    let after = client(&sandbox, &node).await;
    let mut denied = 0;
    let granted = loop {
        let decision = check_user(&after, "soon").await;
        if decision.allowed {
            break now_ns();
        }
        denied += 1;
        tokio::time::sleep(decision.retry_after.min(Duration::from_millis(200))).await;
    };
    assert!(
        granted >= first_sent_ns + WINDOW_NS,
        "a permit came back within its window"
    );
    assert!(
        denied > 0 || granted > last_received_ns + WINDOW_NS,
        "nothing was denied"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_reservation_outlives_a_kill_and_is_settled_once_with_process_durability() {
    assert_reservation_outlives_a_kill("process").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_reservation_outlives_a_kill_and_is_settled_once_with_fsync_durability() {
    assert_reservation_outlives_a_kill("fsync").await;
}

async fn assert_reservation_outlives_a_kill(durability: &str) {
    let sandbox = Sandbox::new(POLICIES);
    let mut node = sandbox.start();
    let api_client = client(&sandbox, &node).await;
    let reserved = api_client.reserve(durability, "user-7", 4).await.unwrap();
    let kept = api_client.reserve(durability, "user-7", 1).await.unwrap();
    assert!(reserved.decision.allowed && kept.decision.allowed);
    kill_and_restart(&sandbox, &mut node, &api_client).await;
    let full = check_user(&api_client, durability).await;
    assert!(!full.allowed, "{durability}: the estimates count: {full:?}");
    reserved.reservation.settle(1).await.unwrap();
    kill_and_restart(&sandbox, &mut node, &api_client).await;
    let remaining = api_client.peek(durability, "user-7").await.unwrap();
    assert_eq!(
        remaining.remaining, 3,
        "{durability}: settled for 1, and 1 is still reserved"
    );
    let admin = sandbox.admin(&node).await;
    let open = admin
        .inspect(durability, "user-7")
        .await
        .unwrap()
        .reservations;
    assert!(
        open.len() == 1 && open[0].permits == 1,
        "{durability}: {open:?}"
    );
    kept.reservation.cancel().await.unwrap();
    assert_eq!(
        api_client
            .peek(durability, "user-7")
            .await
            .unwrap()
            .remaining,
        4
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "takes long (tools/test --all)"]
async fn a_failed_settle_can_be_retried_after_a_restart() {
    let sandbox = Sandbox::new(POLICIES);
    let mut node = sandbox.start();
    // The first attempt to settle fails only once its time is up.
    let builder = sandbox.client(&node).connections(1);
    let api_client = connect(builder.timeout(Duration::from_secs(5))).await;
    let reserved = api_client.reserve("process", "user-7", 4).await.unwrap();
    let reservation = reserved.reservation;
    node.kill();
    let error = reservation.settle(1).await.unwrap_err();
    kill_and_restart(&sandbox, &mut node, &api_client).await;
    error.into_reservation().unwrap().settle(1).await.unwrap();
    let remaining = api_client.peek("process", "user-7").await.unwrap();
    assert_eq!(remaining.remaining, 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_reset_and_a_refund_outlive_a_kill_with_process_durability() {
    assert_reset_and_refund_outlive_a_kill("process").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_reset_and_a_refund_outlive_a_kill_with_fsync_durability() {
    assert_reset_and_refund_outlive_a_kill("fsync").await;
}

async fn assert_reset_and_refund_outlive_a_kill(policy: &str) {
    let sandbox = Sandbox::new(POLICIES);
    let mut node = sandbox.start();
    let api_client = client(&sandbox, &node).await;
    exhaust(&api_client, policy, "reset").await;
    let granted = api_client.check(policy, "refund").cost(3).await.unwrap();
    let operator = sandbox.client_as_admin(&node).await;
    operator.reset(policy, "reset").await.unwrap();
    assert_eq!(
        api_client
            .refund(policy, "refund", granted.grant.unwrap())
            .await
            .unwrap(),
        3
    );
    kill_and_restart(&sandbox, &mut node, &api_client).await;
    exhaust(&api_client, policy, "reset").await;
    exhaust(&api_client, policy, "refund").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "takes long (tools/test --all)"]
async fn a_client_detects_a_restart_without_waiting_for_the_idle_timeout() {
    let sandbox = Sandbox::new(POLICIES);
    let mut node = sandbox.start();
    // QUIC's idle timeout alone would take 30 s.
    let client = sandbox.client(&node).connections(1);
    let client = connect(client.timeout(Duration::from_secs(15))).await;
    assert!(check_user(&client, "process").await.allowed);
    for remaining in [3, 2, 1] {
        node.kill();
        node = sandbox.start_at(node.address());
        let decision = check_user(&client, "process").await;
        assert_eq!((decision.allowed, decision.remaining), (true, remaining));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "takes long (tools/test --all)"]
async fn a_power_loss_keeps_fsync_grants_and_everything_before_them() {
    const LOSSES: usize = 3;
    let sandbox = Sandbox::new(POLICIES);
    // Nothing is synced in the background, which would save the late grants.
    sandbox.write_settings(
        "log.format = 'json'\n[storage]\nsync_interval = '1min'\ncheckpoint_interval = '1hour'",
    );
    let mut power = Machine::new();
    let listen = free_address(Ipv4Addr::LOCALHOST.into());
    let mut node = power.start(&sandbox, listen);
    let mut lost = 0;
    for n in 0..LOSSES {
        let before = client(&sandbox, &node).await;
        let [early, synced, late] = ["early", "synced", "late"].map(|key| format!("{key}-{n}"));
        exhaust(&before, "process", &early).await;
        exhaust(&before, "fsync", &synced).await;
        exhaust(&before, "process", &late).await;
        drop(before);
        power.fail(&mut node, sandbox.data());
        node = power.start(&sandbox, listen);
        assert!(node.log().contains("possible power loss"));
        let after = client(&sandbox, &node).await;
        for earlier in 0..=n {
            for (policy, key) in [("process", "early"), ("fsync", "synced")] {
                let key = format!("{key}-{earlier}");
                let decision = after.check(policy, &key).await.unwrap();
                assert!(
                    !decision.allowed && !decision.is_degraded(),
                    "{key} after {n} more losses: {decision:?}"
                );
            }
        }
        lost += after.peek("process", &late).await.unwrap().remaining;
    }
    assert!(
        lost > 0,
        "nothing was lost, so the power failure was not simulated"
    );
}
