//! Injects faults one after another and records the timeline of each. It waits for reported states,
//! not fixed times, except to pace the run.

use std::collections::BTreeMap;
use std::time::Duration;

use distributed_rate_limiter::admin::{Admin, NodeStatus, RingStatus};
use distributed_rate_limiter::{Client, Error};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use tokio::time::sleep;

use super::faults::Fault;
use super::{LONG_POLICIES, NODES};
use crate::support::{
    Cluster, History, Load, are_in_sync, is_balanced, is_served, now_ns, write_until_storage_fails,
};

/// A cluster that takes this long to recover has hung.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(150);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The interval between faults and the duration of each.
const FAULT_INTERVAL: Duration = Duration::from_secs(20);
const FAULT_DURATION: Duration = Duration::from_secs(15);

/// Decisions to wait for during each fault and between faults.
const DECISIONS: u64 = 400;

/// The timeline of one fault, from injection to full recovery.
#[derive(Debug, Clone)]
pub(super) struct Episode {
    pub(super) fault: Fault,
    pub(super) index: usize,
    pub(super) began_ns: u64,
    /// When all slots were served again, by unaffected nodes.
    pub(super) served_ns: u64,
    pub(super) reverted_ns: u64,
    pub(super) recovered_ns: u64,
}

/// A cluster under load, into which faults are injected.
pub(super) struct Chaos {
    cluster: Cluster,
    clients: Vec<Client>,
    load: Load,
    admins: BTreeMap<usize, Admin>,
    episodes: Vec<Episode>,
    peeks: u64,
}

impl Chaos {
    pub(super) fn new(cluster: Cluster, clients: Vec<Client>, load: Load) -> Self {
        Self {
            cluster,
            clients,
            load,
            admins: BTreeMap::new(),
            episodes: Vec::new(),
            peeks: 0,
        }
    }

    /// Injects all of `faults` in random order, and repeats that until `duration` has passed.
    pub(super) async fn run(&mut self, random: &mut StdRng, faults: &[Fault], duration: Duration) {
        let began_ns = now_ns();
        let mut faults = faults.to_vec();
        self.wait_for_decisions(DECISIONS).await;
        loop {
            faults.shuffle(random);
            for &fault in &faults {
                let fault_began_ns = now_ns();
                self.episode(fault, random.random_range(0..NODES)).await;
                self.wait_for_decisions(DECISIONS).await;
                sleep(FAULT_INTERVAL.saturating_sub(since(fault_began_ns))).await;
            }
            if since(began_ns) >= duration {
                return;
            }
        }
    }

    async fn episode(&mut self, fault: Fault, index: usize) {
        let all: Vec<usize> = (0..NODES).collect();
        let others: Vec<usize> = all.iter().copied().filter(|item| *item != index).collect();
        let node_id = self.reports(&all).await.unwrap()[index].0.node;
        println!("{}: node {index} {fault}", self.episodes.len() + 1);
        let began_ns = now_ns();
        fault.begin(&mut self.cluster, index);
        if fault == Fault::DiskFull {
            write_until_storage_fails(&self.cluster, index, &self.clients[0], "short").await;
        }

        let mut served_ns = None;
        if fault.lasts() {
            let what = "served by the others";
            self.until(what, &others, is_served).await;
            served_ns = Some(now_ns());
            self.wait_for_decisions(DECISIONS).await;
            sleep(FAULT_DURATION.saturating_sub(since(began_ns))).await;
        }

        let reverted_ns = now_ns();
        fault.end(&mut self.cluster, index, node_id);
        let back_ns = now_ns();
        self.admins.remove(&index);
        if served_ns.is_none() {
            self.until("served", &all, is_served).await;
        }
        let served_ns = served_ns.unwrap_or_else(now_ns);
        self.until("healthy", &all, is_healthy).await;
        self.wait_for_healthy_status().await;

        let recovered_ns = now_ns();
        self.episodes.push(Episode {
            fault,
            index,
            began_ns,
            served_ns,
            reverted_ns,
            recovered_ns,
        });
        println!(
            "  served after {} ms; reverted from {} to {} ms; healthy after {} ms",
            (served_ns - began_ns) / 1_000_000,
            (reverted_ns - began_ns) / 1_000_000,
            (back_ns - began_ns) / 1_000_000,
            (recovered_ns - began_ns) / 1_000_000
        );
        self.assert_grants_counted().await;
    }

    /// Verifies the counts once more, stops the load and returns its history.
    pub(super) async fn end(mut self) -> (History, Vec<Episode>) {
        self.assert_grants_counted().await;
        let key_stats = self.load.key_stats();
        let gap = key_stats.iter().max_by_key(|(_, stats)| stats.gap_ns);
        let history = self.load.stop().await;
        println!(
            "{} faults; {} granted, {} denied, {} failed; {} counts verified",
            self.episodes.len(),
            history.grants().count(),
            history.denied,
            history.failed,
            self.peeks
        );
        if let Some(((policy, key), stats)) = gap {
            println!(
                "longest time without a decision: {} ms, of {key} under {policy}; slowest call {} ms",
                stats.gap_ns / 1_000_000,
                history.slowest_ns / 1_000_000
            );
        }
        (history, self.episodes)
    }

    /// Waits for `more` further decisions.
    async fn wait_for_decisions(&self, more: u64) {
        super::super::wait_for_decisions(&self.load, more).await;
    }

    /// Waits until the reports of these nodes satisfy `holds`.
    async fn until(
        &mut self,
        what: &str,
        indices: &[usize],
        holds: fn(&[(RingStatus, NodeStatus)]) -> bool,
    ) {
        let began_ns = now_ns();
        loop {
            if let Some(views) = self.reports(indices).await
                && holds(&views)
            {
                return;
            }
            if since(began_ns) > RECOVERY_TIMEOUT {
                let first = indices[0];
                let (_, status) = self.cluster.ctl(first, &["status"]);
                let (_, ring) = self.cluster.ctl(first, &["ring"]);
                unreachable!("never {what}:\n{status}\n{ring}");
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Fetches the reports of these nodes. Returns `None` if one does not respond.
    async fn reports(&mut self, indices: &[usize]) -> Option<Vec<(RingStatus, NodeStatus)>> {
        let mut views = Vec::new();
        for &index in indices {
            if !self.admins.contains_key(&index) {
                let admin = self.cluster.direct_admin(index).await;
                self.admins.insert(index, admin);
            }
            let admin = &self.admins[&index];
            let (Ok(ring), Ok(status)) = (admin.ring().await, admin.status().await) else {
                self.admins.remove(&index);
                return None;
            };
            views.push((ring, status));
        }
        Some(views)
    }

    /// Waits until `ratelimitctl status` also reports a healthy cluster.
    async fn wait_for_healthy_status(&self) {
        let began_ns = now_ns();
        loop {
            let (code, printed) = self.cluster.ctl(0, &["status", "-o", "json"]);
            if code == Some(0) && printed.contains("\"under_replicated\":0") {
                return;
            }
            assert!(
                since(began_ns) < RECOVERY_TIMEOUT,
                "`status` still reports: {printed}"
            );
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Asserts that every permit granted so far is still counted.
    async fn assert_grants_counted(&mut self) {
        for ((policy, key), stats) in self.load.key_stats() {
            if !LONG_POLICIES.contains(&policy) {
                continue;
            }
            let client = &self.clients[usize::try_from(self.peeks).unwrap() % self.clients.len()];
            let decision: Result<_, Error> = client.peek(policy, key.as_str()).await;
            let decision = decision.unwrap();
            let counted = decision.limit - decision.remaining;
            assert!(
                counted >= stats.granted && !decision.is_degraded(),
                "{policy} {key}: {} granted, {counted} counted: {decision:?}",
                stats.granted
            );
            self.peeks += 1;
        }
    }
}

fn is_healthy(views: &[(RingStatus, NodeStatus)]) -> bool {
    let rings: Vec<RingStatus> = views.iter().map(|(ring, _)| ring.clone()).collect();
    is_served(views) && is_balanced(&rings) && are_in_sync(&rings)
}

fn since(began_ns: u64) -> Duration {
    Duration::from_nanos(now_ns().saturating_sub(began_ns))
}
