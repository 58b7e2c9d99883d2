//! With the default durability, a power loss takes no count that could let a key exceed its limit.

use std::net::Ipv4Addr;
use std::time::Duration;

use distributed_rate_limiter::{Client, KeyOverride};
use tokio::time::sleep;

use crate::support::{
    Cluster, Machine, Node, Sandbox, Storage, free_address, now_ns, until_available,
};

const POLICIES: &str = r#"
policy.quota.limit = "5/calendar-year"
policy.window.limit = "5/61s"
policy.bucket.limit = "1/hour burst 5"
policy.mixed.limits = ["5/min", "6/day"]
policy.plans = { limit = "1000/min", tier.yearly = "5/calendar-year" }

policy.minute.limit = "5/min"
policy.refill.limit = "1/10s burst 5"
policy.brief.limit = "5/s"
policy.jobs.limit = "5 concurrent"
policy.named = { limit = "5/min", durability = "process" }
"#;

const MINUTE_NS: u64 = 60_000_000_000;

const SYNCED: [&str; 5] = ["quota", "window", "bucket", "mixed", "plans"];

/// Nothing is synced in the background, where it could make up for a missing sync.
const RARE_SYNCS: &str = "[storage]\nsync_interval = \"1min\"\n";

/// One node, on a machine that can lose power.
struct Site {
    sandbox: Sandbox,
    machine: Machine,
    node: Node,
}

impl Site {
    fn start() -> Self {
        let sandbox = Sandbox::new(POLICIES);
        sandbox.write_settings(&format!("{RARE_SYNCS}[log]\nformat = \"json\"\n"));
        let machine = Machine::new();
        let node = machine.start(&sandbox, free_address(Ipv4Addr::LOCALHOST.into()));
        Self {
            sandbox,
            machine,
            node,
        }
    }

    async fn admin(&self) -> Client {
        self.sandbox.client_as_admin(&self.node).await
    }

    fn cut_power(&mut self) {
        self.machine.fail(&mut self.node, self.sandbox.data());
        self.node = self.machine.start(&self.sandbox, self.node.address());
    }
}

async fn spend(client: &Client, policy: &str, key: &str) {
    let decision = until_available(async || client.check(policy, key).cost(5).await).await;
    assert!(decision.allowed, "{policy}");
}

async fn assert_quarantined(client: &Client, policy: &str, key: &str) {
    // With more time, the client would wait for the end of the quarantine.
    let client = client.with_timeout(Duration::from_secs(5));
    let error = client.check(policy, key).await.expect_err(policy);
    assert!(
        error.to_string().contains("quarantined"),
        "{policy}: {error}"
    );
}

/// Only the short limits that were not synced are unavailable, each for its own length.
async fn assert_state_after_power_loss(client: &Client, key: &str) {
    let quota = until_available(async || client.check("quota", key).await).await;
    assert!(!quota.allowed);
    assert_quarantined(client, "minute", key).await;
    assert_quarantined(client, "refill", key).await;

    assert!(client.check("named", key).await.unwrap().allowed);
    assert!(client.check("mixed", key).await.unwrap().allowed);
    let impatient = client.with_timeout(Duration::from_secs(5));
    let error = impatient.reserve("jobs", key, 1).await.unwrap_err();
    assert!(error.to_string().contains("quarantined"), "{error}");
    let brief = until_available(async || client.check("brief", key).await).await;
    assert!(brief.allowed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "takes long (tools/test --all)"]
async fn a_long_limit_stays_spent() {
    let mut site = Site::start();
    let admin = site.admin().await;
    let plan = KeyOverride::tier("yearly");
    admin.set_override("plans", "ada", plan).await.unwrap();

    // A sync saves all earlier grants too, so each policy needs a power loss of its own.
    for policy in SYNCED {
        spend(&site.admin().await, policy, "ada").await;
        site.cut_power();
        let decision = site
            .admin()
            .await
            .check(policy, "ada")
            .cost(2)
            .await
            .unwrap();
        assert!(!decision.allowed, "{policy}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_short_limit_is_unavailable_for_its_window_even_after_another_restart() {
    let mut site = Site::start();
    let admin = site.admin().await;
    spend(&admin, "quota", "ada").await;
    spend(&admin, "minute", "ada").await;
    site.cut_power();
    assert_state_after_power_loss(&site.admin().await, "ada").await;

    site.node.kill();
    site.node = site.machine.start(&site.sandbox, site.node.address());
    assert_quarantined(&site.admin().await, "minute", "ada").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_reset_stays() {
    let mut site = Site::start();
    let admin = site.admin().await;
    spend(&admin, "named", "ada").await;
    // This syncs the grant before it.
    admin
        .set_override("quota", "bob", KeyOverride::blocked())
        .await
        .unwrap();
    admin.reset("named", "ada").await.unwrap();
    site.cut_power();
    spend(&site.admin().await, "named", "ada").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn no_limit_is_exceeded_after_a_blackout_of_three_replicas_and_a_failover() {
    let mut cluster = Cluster::launch(3, 3, Storage::Simulated, POLICIES, RARE_SYNCS).await;
    cluster.wait_in_sync().await;
    let keys = ["ada", "bob", "cy", "dee", "eve", "fay"];
    let client = cluster.client_as_admin().await;
    let spent_at = now_ns();
    for policy in ["quota", "minute"] {
        for key in keys {
            spend(&client, policy, key).await;
        }
    }

    cluster.cut_power(&[0, 1, 2]);
    (0..3).for_each(|index| cluster.spawn(index));
    (0..3).for_each(|index| cluster.node_mut(index).wait_serving());
    cluster.wait_in_sync().await;
    cluster.kill(0);

    let client = cluster.client_as_admin().await;
    for key in keys {
        let quota = until_available(async || client.check("quota", key).await).await;
        assert!(!quota.allowed, "{key}");
    }
    // With more time, the client would wait for the end of the quarantine. On a very slow machine,
    // that may be over already, but then so is the window.
    let client = client.with_timeout(Duration::from_secs(5));
    for key in keys {
        let is_granted = client.check("minute", key).await.is_ok_and(|it| it.allowed);
        assert!(!is_granted || now_ns() > spent_at + MINUTE_NS, "{key}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_block_that_has_ended_stays_ended_after_all_nodes_reboot() {
    let mut cluster = Cluster::launch(3, 3, Storage::Simulated, POLICIES, "").await;
    cluster.wait_in_sync().await;
    let admin = cluster.client_as_admin().await;
    // The nodes become idle, and stop storing their clocks, long before it ends.
    let block = KeyOverride::blocked().expires_in(Duration::from_secs(25));
    admin.set_override("quota", "ada", block).await.unwrap();
    sleep(Duration::from_secs(35)).await;

    cluster.cut_power(&[0, 1, 2]);
    (0..3).for_each(|index| cluster.spawn(index));
    (0..3).for_each(|index| cluster.node_mut(index).wait_serving());
    let admin = cluster.client_as_admin().await;
    let stored = until_available(async || admin.get_override("quota", "ada").await).await;
    assert_eq!(stored, None);
}
