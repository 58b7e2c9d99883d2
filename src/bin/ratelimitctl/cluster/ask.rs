//! Finds the nodes of a cluster, and asks them all at the same time.
//!
//! It begins with all endpoints of the command line, learns of the others by the answers, and keeps
//! one connection to each for the next time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use distributed_rate_limiter::client::{
    Admin, Error, HotKeys, NodeCommand, RingNode, RingStatus, SlotView,
};
use distributed_rate_limiter::node::clock::mono_now;
use futures_util::future::join_all;
use tokio::time::timeout;

use super::picture::{Answer, Counted, Picture, Seen, Told};
use super::{has_gone, short};
use crate::nodes::Nodes;
use crate::outcome::{Exit, Failure};

/// How long a node may take to be connected, and to answer each question.
const PEER_WAIT: Duration = Duration::from_secs(2);

/// How long one that was silent the last time may take: a node that is down must not hold up every
/// look at the others.
const AGAIN_WAIT: Duration = Duration::from_millis(700);

/// Every so many attempts it gets the whole [`PEER_WAIT`]: one that is far away may need it.
const WHOLE_WAIT_EVERY: u32 = 5;

/// Time between the two samples that make a rate.
const SAMPLE_GAP: Duration = Duration::from_millis(500);

/// Most nodes that are asked.
const NODES_MAX: usize = 1000;

/// How often nodes are learned from the answers of others: each time from all at once, so that
/// twice would do where all know each other.
const ROUNDS_MAX: usize = 4;

/// All nodes of a cluster that can be found.
#[derive(Debug)]
pub(crate) struct Cluster<'a> {
    nodes: &'a Nodes,
    open: BTreeMap<u128, Admin>,
    /// Addresses at which nobody answered the last time: how often on end, and why.
    silent: BTreeMap<String, (u32, String)>,
    /// What each had counted when it was asked last.
    counted: BTreeMap<u128, Counted>,
}

impl<'a> Cluster<'a> {
    /// The cluster of the nodes that the command line names.
    pub(crate) const fn new(nodes: &'a Nodes) -> Self {
        Self {
            nodes,
            open: BTreeMap::new(),
            silent: BTreeMap::new(),
            counted: BTreeMap::new(),
        }
    }

    /// How the cluster is. The first time it asks twice, since rates need two samples.
    pub(crate) async fn picture(&mut self) -> Result<Picture, Failure> {
        if self.counted.is_empty() {
            self.ask().await?;
            tokio::time::sleep(SAMPLE_GAP).await;
        }
        self.ask().await.map(|seen| Picture::of(&seen))
    }

    /// Asks every node once.
    pub(crate) async fn ask(&mut self) -> Result<Vec<Seen>, Failure> {
        let known = std::mem::take(&mut self.open);
        let asking = known.into_values().map(async |admin| {
            let address = admin.address().to_string();
            (address, question(&admin).await, admin)
        });
        let mut seen = Vec::new();
        for (address, answer, admin) in join_all(asking).await {
            // One that is silent is connected anew, at the address that others tell.
            if let Ok(answer) = answer {
                seen.push(self.take(address, answer, admin));
            }
        }
        if seen.is_empty() {
            seen = self.ask_endpoints().await?;
        }
        for _ in 0..ROUNDS_MAX {
            let unknown = unknown(&seen);
            if unknown.is_empty() {
                break;
            }
            let asking = unknown.into_iter().map(|line| self.ask_peer(line));
            for (node, address, answer) in join_all(asking).await {
                match answer {
                    Ok((answer, admin)) => {
                        self.silent.remove(&address);
                        seen.push(self.take(address, answer, admin));
                    }
                    Err(reason) => {
                        self.miss(&address, reason.clone());
                        seen.push(Seen {
                            node,
                            address,
                            answer: Err(reason),
                        });
                    }
                }
            }
        }
        Ok(seen)
    }

    /// Asks every node for a slot.
    pub(crate) async fn slot(&mut self, slot: u16) -> Result<Vec<Told<SlotView>>, Failure> {
        self.each(async |admin| admin.slot(slot).await).await
    }

    /// Asks every node for the keys that are asked for most.
    pub(crate) async fn hot(&mut self) -> Result<Vec<Told<HotKeys>>, Failure> {
        self.each(async |admin| admin.hot_keys().await).await
    }

    /// Has every node carry out a command; the address of each, and why it has not.
    pub(crate) async fn command(
        &mut self,
        command: NodeCommand,
    ) -> Result<Vec<(String, Result<(), String>)>, Failure> {
        let told = self
            .each(async |admin| admin.node_command(command).await)
            .await?;
        let told = told.into_iter().map(|it| (it.address, it.answer));
        Ok(told.collect())
    }

    /// Asks every node at once.
    async fn each<T>(
        &mut self,
        ask: impl AsyncFn(&Admin) -> Result<T, Error>,
    ) -> Result<Vec<Told<T>>, Failure> {
        let seen = self.ask().await?;
        let (open, ask) = (&self.open, &ask);
        let asking = seen.into_iter().map(async |seen| {
            let answer = match (seen.answer, open.get(&seen.node)) {
                (Ok(_), Some(admin)) => {
                    let told = ask(admin).await;
                    told.map_err(|error| Failure::from(error).reason())
                }
                (Ok(_), None) => Err("its connection is lost".to_owned()),
                (Err(reason), _) => Err(reason),
            };
            Told {
                node: seen.node,
                address: seen.address,
                answer,
            }
        });
        Ok(join_all(asking).await)
    }

    /// Asks every node that the command line names: nodes that were meant to be one cluster and
    /// are not show only so.
    async fn ask_endpoints(&mut self) -> Result<Vec<Seen>, Failure> {
        let asking = self.nodes.endpoints().iter().map(async |endpoint| {
            let asked = async {
                let admin = self.nodes.admin_at(endpoint, PEER_WAIT).await?;
                Ok::<_, Failure>((question(&admin).await?, admin))
            };
            (endpoint, asked.await)
        });
        let mut seen: Vec<Seen> = Vec::new();
        let mut failed = None;
        for (endpoint, asked) in join_all(asking).await {
            match asked {
                Ok((answer, admin)) => {
                    let node = answer.ring.node;
                    if seen.iter().all(|seen| seen.node != node) {
                        seen.push(self.take(admin.address().to_string(), answer, admin));
                    }
                }
                Err(failure) => {
                    self.miss(endpoint, failure.reason());
                    failed = failed.or(Some(failure));
                }
            }
        }
        match failed {
            Some(failure) if seen.is_empty() => Err(failure),
            Some(_) | None => Ok(seen),
        }
    }

    async fn ask_peer(&self, line: RingNode) -> (u128, String, Result<(Answer, Admin), String>) {
        let asked = async {
            let admin = self.nodes.admin_at(&line.address, PEER_WAIT).await?;
            Ok::<_, Failure>((question(&admin).await?, admin))
        };
        let last = self.silent.get(&line.address);
        let asked = match last {
            None => asked.await.map_err(|failure| failure.reason()),
            Some((attempt, reason)) => match timeout(wait_for(*attempt), asked).await {
                Ok(answer) => answer.map_err(|failure| failure.reason()),
                Err(_elapsed) => Err(reason.clone()),
            },
        };
        let answer = asked.and_then(|(answer, admin)| {
            if answer.ring.node == line.node {
                return Ok((answer, admin));
            }
            let other = short(answer.ring.node);
            Err(format!("another node, {other}, is at its address"))
        });
        (line.node, line.address, answer)
    }

    /// Remembers that nobody answered at `address`.
    fn miss(&mut self, address: &str, reason: String) {
        let (times, last) = self.silent.entry(address.to_owned()).or_default();
        *times = times.saturating_add(1);
        *last = reason;
    }

    fn take(&mut self, address: String, mut answer: Answer, admin: Admin) -> Seen {
        let node = answer.ring.node;
        // As all others call it, whatever name or number it was asked by.
        let own = answer.ring.nodes.iter().find(|line| line.node == node);
        let own = own.map(|line| line.address.clone());
        let address = own.filter(|own| !own.is_empty()).unwrap_or(address);
        let counted = Counted::of(&answer.ring.load, answer.status.as_ref());
        answer.before = self.counted.insert(node, counted);
        self.open.insert(node, admin);
        Seen {
            node,
            address,
            answer: Ok(Box::new(answer)),
        }
    }
}

/// How long a silent node may take, by how often it was silent on end.
fn wait_for(attempt: u32) -> Duration {
    if attempt.is_multiple_of(WHOLE_WAIT_EVERY) {
        PEER_WAIT
    } else {
        AGAIN_WAIT
    }
}

/// Asks one node for all that it knows.
async fn question(admin: &Admin) -> Result<Answer, Failure> {
    let asked = mono_now();
    let ring = admin.ring().await?;
    let round_trip_us = mono_now().since(asked).as_micros();
    Ok(Answer {
        ring,
        status: admin.status().await.ok(),
        round_trip_us: u64::try_from(round_trip_us).unwrap_or(u64::MAX),
        before: None,
    })
}

/// Nodes that others told of and that were not asked yet, but for those that have left.
fn unknown(seen: &[Seen]) -> Vec<RingNode> {
    let mut known: BTreeSet<u128> = seen.iter().map(|seen| seen.node).collect();
    let room = NODES_MAX.saturating_sub(known.len());
    let told = seen.iter().filter_map(|seen| seen.answer.as_ref().ok());
    let told = told.flat_map(|answer| &answer.ring.nodes);
    let told = told.filter(|line| !has_gone(line.state.as_str()) && known.insert(line.node));
    told.take(room).cloned().collect()
}

/// The node of `ring` that `name` means: its address, its id, or the beginning of its id that no
/// other has. One that has gone is meant only if no other is.
pub(crate) fn find_node<'r>(ring: &'r RingStatus, name: &str) -> Result<&'r RingNode, Failure> {
    // Logs and errors write it without dashes.
    let plain = name.to_lowercase().replace('-', "");
    let begins = |node: &&RingNode| format!("{:032x}", node.node).starts_with(&plain);
    let is_address = name.contains(':');
    let mut found: Vec<&RingNode> = if is_address {
        let is_at = |node: &&RingNode| node.address == name;
        ring.nodes.iter().filter(is_at).collect()
    } else {
        ring.nodes.iter().filter(begins).collect()
    };
    if found.iter().any(|node| !has_gone(node.state.as_str())) {
        found.retain(|node| !has_gone(node.state.as_str()));
    }
    let known = || {
        let known = ring
            .nodes
            .iter()
            .filter(|node| !has_gone(node.state.as_str()));
        let known = known.map(|node| format!("{} at {}", short(node.node), node.address));
        known.collect::<Vec<_>>().join(", ")
    };
    let no = |message: String| {
        Err(Failure::new(Exit::Usage, anyhow::anyhow!(message))
            .hint(format!("the cluster has {}", known())))
    };
    match found.as_slice() {
        [one] => Ok(one),
        [] => no(format!("no node of the cluster is `{name}`")),
        _ if is_address => no(format!("`{name}` is the address of several nodes")),
        _ => no(format!("`{name}` is the beginning of several nodes' ids")),
    }
}

#[cfg(test)]
mod tests {
    use distributed_rate_limiter::client::NodeState;

    use super::*;
    use crate::cluster::id;
    use crate::cluster::tests::{answers, ring, seen};

    #[test]
    fn nodes_that_others_tell_of_are_asked_once_each() {
        let mut left = ring(1, &[1, 2, 3, 4, 6], &[]);
        left.nodes[3].state = NodeState::Left;
        left.nodes[4].state = NodeState::Removed;
        let mut all = vec![answers(left), answers(ring(2, &[1, 2, 3, 5], &[]))];
        all.push(seen(5, Err("no")));
        let ids: Vec<u128> = unknown(&all).iter().map(|line| line.node).collect();
        assert_eq!(ids, [3]);
    }

    #[test]
    fn a_silent_node_gets_the_whole_time_at_every_fifth_attempt() {
        let whole = |attempt: &u32| wait_for(*attempt) == PEER_WAIT;
        assert_eq!((1..=12).filter(whole).collect::<Vec<_>>(), [5, 10]);
    }

    #[test]
    fn a_node_is_named_by_address_or_by_the_beginning_of_its_id() {
        let ids = [0xaaaa_u128, 0xaabb, 0xcc00, 0xeeee].map(|id| id << 112);
        let mut ring = ring(ids[0], &ids, &[]);
        // The first one has taken the place of the last.
        ring.nodes[3].address = ring.nodes[0].address.clone();
        ring.nodes[3].state = NodeState::Removed;
        let whole = id(ids[1]);
        for (name, expected) in [
            ("cc", Ok(ids[2])),
            ("CC00", Ok(ids[2])),
            ("aab", Ok(ids[1])),
            (whole.as_str(), Ok(ids[1])),
            ("10.0.0.1:7400", Ok(ids[0])),
            ("ee", Ok(ids[3])),
            ("aa", Err("the beginning of several")),
            ("", Err("the beginning of several")),
            ("dd", Err("no node of the cluster is `dd`")),
            ("10.0.0.9:7400", Err("no node of the cluster is")),
        ] {
            let found = find_node(&ring, name).map(|node| node.node);
            match (found, expected) {
                (Ok(found), expected) => assert_eq!(Ok(found), expected, "{name}"),
                (Err(failure), Err(said)) => {
                    assert!(failure.reason().contains(said), "{}", failure.reason());
                }
                (Err(failure), Ok(_)) => panic!("{name}: {}", failure.reason()),
            }
        }
    }
}
