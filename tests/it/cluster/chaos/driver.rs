//! Does one fault after the other, and notes when each began, when all slots were served again, when
//! it was undone, and when the cluster was whole again. Nothing waits for a time but for the pace of
//! the long run.

use std::collections::BTreeMap;
use std::time::Duration;

use distributed_rate_limiter::client::{Admin, Client, Error, NodeStatus, RingStatus};
use rand::Rng;
use rand::rngs::StdRng;
use tokio::time::sleep;

use super::faults::Fault;
use super::{NODES, REMEMBERED};
use crate::support::{
    Cluster, Load, Seen, are_in_sync, is_served, is_settled, now_ns, write_until_noticed,
};

/// Who waits so long for the cluster to be served or whole again has found a hang.
const GIVE_UP: Duration = Duration::from_secs(150);

/// How often the nodes are looked at.
const LOOK: Duration = Duration::from_millis(100);

/// A fault every so often, and how long a lasting one lasts, in a long run.
const EVERY: Duration = Duration::from_secs(20);
const LASTS: Duration = Duration::from_secs(15);

/// Answers that must have come while a fault lasts, and between two.
const ANSWERS: u64 = 400;

/// How long it goes on.
#[derive(Debug, Clone, Copy)]
pub(super) enum Length {
    /// One fault of each kind.
    Round,
    /// So long.
    For(Duration),
}

impl Length {
    /// As the environment says.
    pub(super) fn from_env() -> Self {
        match std::env::var("RATELIMIT_CHAOS_SECONDS") {
            Ok(seconds) => Self::For(Duration::from_secs(seconds.parse().unwrap())),
            Err(_) => Self::Round,
        }
    }
}

/// A fault, from its beginning until the cluster was whole again.
#[derive(Debug, Clone)]
pub(super) struct Episode {
    pub(super) fault: Fault,
    pub(super) place: usize,
    pub(super) began_ns: u64,
    /// All slots were served again, by nodes that nothing is done to.
    pub(super) served_ns: u64,
    pub(super) undone_ns: u64,
    pub(super) whole_ns: u64,
}

/// See the module.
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

    /// Does one fault after the other.
    pub(super) async fn run(&mut self, random: &mut StdRng, length: Length) {
        let began_ns = now_ns();
        self.answered(ANSWERS).await;
        loop {
            for fault in Fault::round(random) {
                let place = random.random_range(0..NODES);
                if let Length::For(length) = length
                    && since(began_ns) >= length
                {
                    return;
                }
                if fault == Fault::Filled && self.cluster.disk(place).is_none() {
                    continue;
                }
                let next = matches!(length, Length::For(_)).then_some(now_ns());
                self.episode(fault, place, next).await;
                self.answered(ANSWERS).await;
                if let Some(next) = next {
                    sleep(EVERY.saturating_sub(since(next))).await;
                }
            }
            if matches!(length, Length::Round) {
                return;
            }
        }
    }

    async fn episode(&mut self, fault: Fault, place: usize, paced: Option<u64>) {
        let all: Vec<usize> = (0..NODES).collect();
        let others: Vec<usize> = all.iter().copied().filter(|it| *it != place).collect();
        let was = self.look(&all).await.map(|views| views[place].0.node);
        let was = was.unwrap();
        println!("{}: node {place} {fault}", self.episodes.len() + 1);
        let began_ns = now_ns();
        fault.begin(&mut self.cluster, place);
        if fault == Fault::Filled {
            write_until_noticed(&self.cluster, place, &self.clients[0], "short").await;
        }
        let mut served_ns = None;
        if fault.lasts() {
            let what = "served by the others";
            self.until(what, &others, is_served).await;
            served_ns = Some(now_ns());
            self.answered(ANSWERS).await;
            if let Some(from) = paced {
                sleep(LASTS.saturating_sub(since(from))).await;
            }
        }
        let undone_ns = now_ns();
        fault.end(&mut self.cluster, place, was);
        let back_ns = now_ns();
        self.admins.remove(&place);
        if served_ns.is_none() {
            self.until("served", &all, is_served).await;
        }
        let served_ns = served_ns.unwrap_or_else(now_ns);
        self.until("whole", &all, is_whole).await;
        self.says_that_it_is_whole().await;
        let whole_ns = now_ns();
        self.episodes.push(Episode {
            fault,
            place,
            began_ns,
            served_ns,
            undone_ns,
            whole_ns,
        });
        println!(
            "  served after {} ms; undone from {} to {} ms; whole after {} ms",
            (served_ns - began_ns) / 1_000_000,
            (undone_ns - began_ns) / 1_000_000,
            (back_ns - began_ns) / 1_000_000,
            (whole_ns - began_ns) / 1_000_000
        );
        self.forgets_nothing().await;
    }

    /// Ends the load; all that it saw, after a last look at what is counted.
    pub(super) async fn end(mut self) -> (Seen, Vec<Episode>) {
        self.forgets_nothing().await;
        let stands = self.load.stands();
        let gap = stands.iter().max_by_key(|(_, stand)| stand.gap_ns);
        let seen = self.load.stop().await;
        println!(
            "{} faults; {} granted, {} denied, {} failed; {} keys peeked at, none forgotten",
            self.episodes.len(),
            seen.grants().count(),
            seen.denied,
            seen.failed,
            self.peeks
        );
        if let Some(((policy, key), stand)) = gap {
            println!(
                "longest time without a decision: {} ms, of {key} under {policy}; slowest call {} ms",
                stand.gap_ns / 1_000_000,
                seen.slowest_ns / 1_000_000
            );
        }
        (seen, self.episodes)
    }

    /// Lets the load go on until so many more were answered.
    async fn answered(&self, more: u64) {
        super::super::answered(&self.load, more).await;
    }

    /// Waits until what these nodes say `holds`.
    async fn until(
        &mut self,
        what: &str,
        places: &[usize],
        holds: fn(&[(RingStatus, NodeStatus)]) -> bool,
    ) {
        let began_ns = now_ns();
        loop {
            if let Some(views) = self.look(places).await
                && holds(&views)
            {
                return;
            }
            if since(began_ns) > GIVE_UP {
                let asked = places[0];
                let (_, status) = self.cluster.ctl(asked, &["cluster", "status"]);
                let (_, ring) = self.cluster.ctl(asked, &["ring"]);
                unreachable!("never {what}:\n{status}\n{ring}");
            }
            sleep(LOOK).await;
        }
    }

    /// What these nodes say; nothing if one of them does not answer.
    async fn look(&mut self, places: &[usize]) -> Option<Vec<(RingStatus, NodeStatus)>> {
        let mut views = Vec::new();
        for &place in places {
            if !self.admins.contains_key(&place) {
                let admin = self.cluster.admin_behind(place).await;
                self.admins.insert(place, admin);
            }
            let admin = &self.admins[&place];
            let (Ok(ring), Ok(status)) = (admin.ring().await, admin.status().await) else {
                self.admins.remove(&place);
                return None;
            };
            views.push((ring, status));
        }
        Some(views)
    }

    /// The operator is told so, too.
    async fn says_that_it_is_whole(&self) {
        let began_ns = now_ns();
        loop {
            let (code, said) = self.cluster.ctl(0, &["cluster", "status", "-o", "json"]);
            if code == Some(0) && said.contains("\"under_replicated\":0") {
                return;
            }
            assert!(since(began_ns) < GIVE_UP, "it is whole, but: {said}");
            sleep(LOOK).await;
        }
    }

    /// Every permit that was granted so far is counted.
    async fn forgets_nothing(&mut self) {
        for ((policy, key), stand) in self.load.stands() {
            if !REMEMBERED.contains(&policy) {
                continue;
            }
            let client = &self.clients[usize::try_from(self.peeks).unwrap() % self.clients.len()];
            let decision: Result<_, Error> = client.peek(policy, key.as_str()).await;
            let decision = decision.unwrap();
            let counted = decision.limit - decision.remaining;
            assert!(
                counted >= stand.granted && !decision.is_degraded(),
                "{policy} {key}: {} granted, {counted} counted: {decision:?}",
                stand.granted
            );
            self.peeks += 1;
        }
    }
}

fn is_whole(views: &[(RingStatus, NodeStatus)]) -> bool {
    let rings: Vec<RingStatus> = views.iter().map(|(ring, _)| ring.clone()).collect();
    is_served(views) && is_settled(&rings) && are_in_sync(&rings)
}

fn since(began_ns: u64) -> Duration {
    Duration::from_nanos(now_ns().saturating_sub(began_ns))
}
