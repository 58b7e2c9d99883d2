//! The command line of `status`, and what it shows of a node.

use std::collections::BTreeMap;

use distributed_rate_limiter::client::{NodeStatus, RingStatus};
use serde::Serialize;
use serde_json::Value;

use super::replicas::{self, InReplicas};
use crate::cluster::{Slots, has_gone, id, policies_id};
use crate::nodes::{self, Nodes};
use crate::outcome::{Exit, Failure};
use crate::output::{Output, Page, Tone, View, bytes, number, percent, time};
use crate::watch::Watch;

const EXAMPLES: &str = "\
Examples:
  ratelimitctl status
  ratelimitctl status --watch
  ratelimitctl status -o json | jq '.denials'
  ratelimitctl status -o json | jq -e '.storage == \"ok\"'

It is about the first endpoint that answers; `ring` is about all nodes. Counters begin at zero with the
node's process. It needs an admin's certificate.";

/// Arguments of `status`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(flatten)]
    watch: Watch,
}

/// Runs `status`.
pub(crate) fn run(args: &Args, nodes: &Nodes, output: Output) -> Result<Exit, Failure> {
    nodes::wait_for(async {
        let look = async || {
            let admin = nodes.admin().await?;
            let status = admin.status().await?;
            // What cannot be told of the cluster says nothing about the node.
            let ring = admin.ring().await.ok().filter(|ring| ring.nodes.len() > 1);
            Ok(Shown {
                address: admin.address().to_string(),
                cluster: ring.as_ref().map(InCluster::of),
                status,
            })
        };
        args.watch.show(output, look).await
    })
}

/// The node's part in a cluster of several.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct InCluster {
    nodes: usize,
    /// How many nodes are in each state, as the node sees them.
    states: BTreeMap<String, usize>,
    slots: u64,
    slot_count: u64,
    proxied: u64,
    hand_offs: usize,
    /// The hash of the node's policy set.
    policies: String,
    /// Nodes whose policy set is another one than this node's.
    other_policies: Vec<String>,
    replicas: InReplicas,
}

impl InCluster {
    pub(super) fn of(ring: &RingStatus) -> Self {
        // Those that have gone are remembered for ever, with all that was known of them.
        let members = ring
            .nodes
            .iter()
            .filter(|node| !has_gone(node.state.as_str()));
        let mut states = BTreeMap::new();
        for node in members.clone() {
            *states.entry(node.state.to_string()).or_default() += 1;
        }
        let own = ring.nodes.iter().find(|node| node.node == ring.node);
        let policies = own.map_or(0, |own| own.policies);
        let differs = members
            .clone()
            .filter(|node| node.policies != 0 && policies != 0 && node.policies != policies);
        Self {
            nodes: members.clone().count(),
            states,
            slots: ring.load.slots.into(),
            slot_count: u64::try_from(Slots::of(ring).count()).unwrap_or(u64::MAX),
            proxied: ring.load.proxied,
            hand_offs: ring.hand_offs.len(),
            policies: policies_id(policies),
            other_policies: differs.map(|node| id(node.node)).collect(),
            replicas: InReplicas::of(&ring.replicas),
        }
    }

    pub(super) fn page(&self, status: &NodeStatus, page: &mut Page) {
        page.heading("cluster");
        let states = self.states.iter();
        let states = states.map(|(state, count)| format!("{count} {state}"));
        let share = percent(self.slots, self.slot_count);
        let own: String = self.policies.chars().take(8).collect();
        let policies = if self.other_policies.is_empty() {
            format!("{own}, the same everywhere")
        } else {
            let other = self.other_policies.iter();
            let other = other.map(|id| id.chars().take(8).collect::<String>());
            let other = other.collect::<Vec<_>>().join(", ");
            page.tone(Tone::Bad, &format!("{own}, others on {other}"))
        };
        page.fields(&[
            ("nodes", states.collect::<Vec<_>>().join(", ")),
            (
                "slots",
                format!(
                    "{} of {}  ({share})",
                    number(self.slots),
                    number(self.slot_count)
                ),
            ),
            ("proxied", number(self.proxied)),
            ("hand-offs", self.hand_offs.to_string()),
            ("sealed", seals(status)),
            ("policies", policies),
        ]);
        if self.replicas.is_of_interest(status) {
            self.replicas.page(status, page);
        }
    }
}

/// A node's status and where it was found.
#[derive(Debug)]
pub(super) struct Shown {
    pub(super) address: String,
    /// Absent if the node is alone.
    pub(super) cluster: Option<InCluster>,
    pub(super) status: NodeStatus,
}

impl Serialize for Shown {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let [none, process, fsync] = self.status.durability;
        let mut plain = self.status.clone();
        // Their ids do not fit numbers of JSON.
        plain.replica_links = Vec::new();
        let mut value = serde_json::to_value(&plain).map_err(serde::ser::Error::custom)?;
        if let Value::Object(fields) = &mut value {
            let policies = serde_json::json!({"none": none, "process": process, "fsync": fsync});
            fields.insert("durability".to_owned(), policies);
            fields.insert("address".to_owned(), self.address.as_str().into());
            let links = serde_json::to_value(replicas::links(&self.status))
                .map_err(serde::ser::Error::custom)?;
            fields.insert("replica_links".to_owned(), links);
            let refused: serde_json::Map<String, Value> = replicas::refused(&self.status);
            fields.insert("acknowledgements_refused".to_owned(), refused.into());
            let cluster = serde_json::to_value(&self.cluster).map_err(serde::ser::Error::custom)?;
            fields.insert("cluster".to_owned(), cluster);
        }
        value.serialize(serializer)
    }
}

impl View for Shown {
    fn page(&self, page: &mut Page) {
        let status = &self.status;
        let mut fields = vec![("node", format!("{} at {}", status.node, self.address))];
        // Under --watch, a small terminal shows no more than the top.
        fields.extend(self.health(page));
        fields.extend([
            ("version", status.version.clone()),
            (
                "uptime",
                format!("{}, start {}", time(status.uptime_ms), status.boot_counter),
            ),
            ("connections", number(status.connections)),
        ]);
        page.fields(&fields);
        page.heading("checks");
        page.fields(&checks(status));
        if let Some(cluster) = &self.cluster {
            cluster.page(status, page);
        }
        page.heading("memory");
        let of = |part, whole| match percent(part, whole) {
            share if share.is_empty() => String::new(),
            share => format!("  ({share})"),
        };
        let keys = format!("{} of {}", number(status.keys), number(status.keys_max));
        let states = format!(
            "{} of {}",
            bytes(status.table_bytes),
            bytes(status.table_bytes_max)
        );
        page.fields(&[
            ("keys", keys + &of(status.keys, status.keys_max)),
            (
                "states",
                states + &of(status.table_bytes, status.table_bytes_max),
            ),
            ("evictions", number(status.evictions)),
            ("process", bytes(status.resident_bytes)),
        ]);
        page.heading("storage");
        page.fields(&storage(status));
    }
}

fn seals(status: &NodeStatus) -> String {
    match status.freezes {
        0 => "no slot".to_owned(),
        slots => format!(
            "{} slots, the longest for {} ms",
            number(slots),
            number(status.longest_freeze_ms)
        ),
    }
}

fn checks(status: &NodeStatus) -> [(&'static str, String); 9] {
    [
        ("checks", number(status.checks)),
        ("granted", number(status.grants)),
        ("denied", number(status.denials)),
        ("degraded", number(status.degraded)),
        ("errors", number(status.errors)),
        ("overloaded", number(status.overloaded)),
        ("not the owner", number(status.not_owner)),
        ("waited in vain", number(status.handoff_timeouts)),
        ("peers refused", number(status.peers_refused)),
    ]
}

fn storage(status: &NodeStatus) -> [(&'static str, String); 6] {
    let [none, process, fsync] = status.durability;
    let policies = format!(
        "{} of {}",
        number(status.policies),
        number(status.policies_max)
    );
    [
        ("data directory", status.data_dir.clone()),
        ("commits", number(status.commits)),
        ("last commit", number(status.committed)),
        ("last synced", number(status.synced)),
        ("policies", policies),
        (
            "durability",
            format!("none {none}, process {process}, fsync {fsync}"),
        ),
    ]
}

impl Shown {
    /// Whether the node grants what it should, and if not, why.
    fn health(&self, page: &Page) -> Vec<(&'static str, String)> {
        let status = &self.status;
        let storage = match (status.storage.as_str(), status.disk_is_slow) {
            ("ok", false) => page.tone(Tone::Good, "ok"),
            ("ok", true) => page.tone(
                Tone::Bad,
                "the disk is slow; requests that wait for it may fail",
            ),
            (failed, _) => page.tone(Tone::Bad, failed),
        };
        let mut health = vec![("storage", storage)];
        if !status.evicted_from_cluster.is_empty() {
            health.push((
                "shut out",
                page.tone(Tone::Bad, &status.evicted_from_cluster),
            ));
        }
        let quarantine = match (status.quarantine_ms, status.quarantined_keys) {
            (0, 0) => "nothing".to_owned(),
            (0, keys) => page.tone(Tone::Bad, &format!("{} keys or slots", number(keys))),
            (left, _) => page.tone(Tone::Bad, &format!("all keys, for {}", time(left))),
        };
        let file = if !status.policy_file_error.is_empty() {
            let why = status.policy_file_error.replace('\n', " ");
            page.tone(
                Tone::Bad,
                &format!("cannot be used, an earlier set is in force: {why}"),
            )
        } else if status.policy_file_differs {
            page.tone(
                Tone::Bad,
                "differs from the set in force; see `policy diff`",
            )
        } else {
            "in force".to_owned()
        };
        health.extend([("quarantine", quarantine), ("policy file", file)]);
        health
    }
}

#[cfg(test)]
mod tests {
    use distributed_rate_limiter::client::NodeState;

    use super::*;
    use crate::cluster::tests::ring;
    use crate::output::cut;

    #[test]
    fn a_small_terminal_shows_what_is_wrong_with_a_node() {
        let ring = ring(1 << 96, &[1 << 96, 2 << 96], &[(4096, 0, 0)]);
        let mut status = NodeStatus::default();
        status.storage = "the disk hangs".to_owned().into();
        status.quarantined_keys = 7;
        status.policy_file_error = "x".repeat(1000);
        let shown = Shown {
            address: "a:1".to_owned(),
            cluster: Some(InCluster::of(&ring)),
            status,
        };
        let mut page = Page::new(false, None);
        shown.page(&mut page);
        let seen = cut(page.text(), Some(80), 24);
        for told in ["the disk hangs", "7 keys", "policy file  cannot be used"] {
            assert!(seen.contains(told), "{told} is not in {seen}");
        }
    }

    #[test]
    fn a_slow_disk_is_told_where_the_storage_works() {
        for (storage, disk_is_slow, told) in [
            ("ok", false, "ok"),
            (
                "ok",
                true,
                "the disk is slow; requests that wait for it may fail",
            ),
            ("the disk hangs", true, "the disk hangs"),
        ] {
            let mut status = NodeStatus::default();
            (status.storage, status.disk_is_slow) = (storage.to_owned().into(), disk_is_slow);
            let shown = Shown {
                address: "a:1".to_owned(),
                cluster: None,
                status,
            };
            let health = shown.health(&Page::new(false, None));
            assert_eq!(health[0], ("storage", told.to_owned()));
        }
    }

    #[test]
    fn a_nodes_part_in_its_cluster_is_told() {
        let mut ring = ring(
            1 << 96,
            &[1 << 96, 2 << 96, 3 << 96, 4 << 96],
            &[(1024, 0, 0), (3072, 1, 1)],
        );
        ring.nodes[2].state = NodeState::Down;
        ring.nodes[1].policies = 5;
        ring.nodes[3].state = NodeState::Removed;
        ring.nodes[3].policies = 6;
        let mut page = Page::new(false, None);
        InCluster::of(&ring).page(&NodeStatus::default(), &mut page);
        assert_eq!(
            page.text(),
            "cluster\nnodes      2 alive, 1 down\nslots      1,024 of 4,096  (25.0 %)\nproxied    0\n\
             hand-offs  0\nsealed     no slot\npolicies   abcd0000, others on 00000002\n"
        );
    }
}
