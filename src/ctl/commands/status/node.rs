//! `status --node`: shows the health and counters of one node.

use std::collections::BTreeMap;

use ratelimit_client::Error;
use ratelimit_client::admin::{
    Admin, DurabilityCounts, NodeStatus, PolicyFileState, RecentChecks, RingReplicas, RingStatus,
    StorageHealth, UnfitReason,
};
use serde::Serialize;
use serde_json::{Value, json};

use crate::cluster::{SlotAssignment, damage_of, lost_slots_warning};
use crate::format::{
    DisplayNodeId, PolicyHash, bytes, duration, escape, join, number, plural, with_percent,
};
use crate::output::{GREEN, Page, RED, Render};

/// Explains a quarantine, whose remaining time is only an upper bound.
const QUARANTINE_HINT: &str = "each for one window, concurrency limits for max_ttl, and calendar \
    quotas until their period ends, unless `usage` sets a key's usage";

#[derive(Debug)]
pub(super) struct NodeStatusOutput {
    address: String,
    status: NodeStatus,
    /// `None` for a single node.
    cluster: Option<ClusterSection>,
}

impl NodeStatusOutput {
    pub(super) async fn fetch(admin: &Admin) -> Result<Self, Error> {
        let status = admin.status().await?;
        // The status is useful even if the ring is unavailable.
        let ring = admin.ring().await.ok().filter(|ring| ring.nodes.len() > 1);
        Ok(Self {
            address: admin.address().to_string(),
            status,
            cluster: ring.as_ref().map(ClusterSection::new),
        })
    }

    fn health_fields(&self, page: &Page) -> Vec<(&'static str, String)> {
        let status = &self.status;
        let red = |text: &str| page.paint(RED, text);
        let storage = match &status.storage {
            StorageHealth::Failed(reason) | StorageHealth::Damaged(reason) => red(reason),
            StorageHealth::Unknown => red(status.storage.as_str()),
            StorageHealth::Ok if status.disk_is_slow => {
                red("the disk is slow; requests that wait for it may fail")
            }
            StorageHealth::Ok => page.paint(GREEN, "ok"),
        };

        let quarantine = match (status.quarantine_ms, status.quarantined_keys) {
            (None, 0) => match status.notices.power_loss_quarantine_ms.map(duration) {
                None => "none".to_owned(),
                Some(left) => red(&format!(
                    "limits of a minute or less, for up to {left}, after a power loss"
                )),
            },
            (None, keys) => red(&format!(
                "{} keys or slots: {QUARANTINE_HINT}",
                number(keys)
            )),
            (Some(ms), _) => red(&format!(
                "all keys, for up to {}: {QUARANTINE_HINT}",
                duration(ms)
            )),
        };

        let policy_file = match &status.policy_file {
            PolicyFileState::Same => "active".to_owned(),
            PolicyFileState::Unknown => "unknown".to_owned(),
            PolicyFileState::Differs => "differs from the active policies".to_owned(),
            PolicyFileState::Invalid(error) => {
                let error = error.replace('\n', " ");
                let verdict = if status.is_policy_file_refused() {
                    "refused"
                } else {
                    "invalid"
                };
                red(&format!(
                    "{verdict}, the previous policies remain active: {error}"
                ))
            }
        };

        let mut fields = vec![("storage", storage)];
        if let Some(reason) = &status.replacement_blocked {
            fields.push(("replacement", red(reason)));
        }
        if let Some(reason) = &status.removed_from_cluster {
            fields.push(("removed", red(reason)));
        }
        if let Some(problem) = status.clock.problem() {
            fields.push(("clock", red(problem)));
        }
        if let Some(warning) = lost_slots_warning(status.lost_slots) {
            fields.push(("data loss", red(&warning)));
        }
        let recent = &status.recent_checks;
        let period = format!("in the last {} s", RecentChecks::SPAN.as_secs());
        for activity in &recent.policies {
            if let Some(reason) = activity.failures.main_reason() {
                let failed = number(activity.checks.failed);
                let policy = escape(&activity.policy);
                let text = format!("{failed} for {policy} {period}: {}", reason.as_str());
                fields.push(("failed", red(&text)));
            }
        }
        if recent.refused > 0 {
            let credentials = plural(recent.refused, "credential");
            fields.push(("refused", format!("{credentials} {period}")));
        }
        fields.extend([("quarantine", quarantine), ("policy file", policy_file)]);
        fields
    }
}

/// The fields of [`NodeStatus`], with node IDs as UUIDs.
impl Serialize for NodeStatusOutput {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut status = self.status.clone();

        // A JSON number cannot hold a 128-bit ID, so the links must leave `status` first.
        let links: Value = status
            .replica_links
            .drain(..)
            .map(|link| {
                json!({
                    "node": DisplayNodeId(link.node),
                    "connected": link.connected,
                    "unacknowledged": link.unacknowledged,
                    "unsynced": link.unsynced,
                })
            })
            .collect();

        let losses: Value = status
            .vitals
            .links
            .drain(..)
            .map(|link| {
                json!({
                    "node": DisplayNodeId(link.node),
                    "loss_percent": link.loss_percent,
                })
            })
            .collect();
        let mut json = serde_json::to_value(&status).map_err(serde::ser::Error::custom)?;
        json["address"] = json!(self.address);
        json["cluster"] = json!(self.cluster);
        json["replica_links"] = links;
        json["vitals"]["links"] = losses;
        json.serialize(serializer)
    }
}

impl Render for NodeStatusOutput {
    fn render(&self, page: &mut Page) {
        let status = &self.status;
        if damage_of(status).is_some()
            && let Some(explanation) = &status.replacement_blocked
        {
            let explanation = page.paint(RED, explanation);
            page.fields(&[("node", self.address.clone()), ("storage", explanation)]);
            return;
        }

        let mut fields = vec![("node", format!("{} at {}", status.node, self.address))];
        // Health comes first, because `--watch` shows only the top in a small terminal.
        fields.extend(self.health_fields(page));
        let uptime = duration(status.uptime_ms);
        let version = format!(
            "{} (cluster version {}, supports {})",
            status.version, status.cluster_version, status.supported_version
        );
        fields.extend([
            ("version", version),
            ("uptime", format!("{uptime} (boot {})", status.boot_counter)),
            ("connections", number(status.connections)),
        ]);
        page.fields(&fields);

        page.heading("checks");
        page.fields(&[
            ("checks", number(status.checks)),
            ("granted", number(status.grants)),
            ("denied", number(status.denials)),
            ("degraded", number(status.degraded)),
            ("check/peek errors", number(status.errors)),
            ("overloaded", number(status.overloaded)),
            ("wrong owner", number(status.not_owner)),
            ("hand-off timeouts", number(status.hand_off_timeouts)),
            ("peer rejections", number(status.peers_refused)),
        ]);

        if let Some(cluster) = &self.cluster {
            cluster.render(status, page);
        }

        page.heading("memory");
        let table = usage(status.table_bytes, status.table_bytes_max, bytes);
        page.fields(&[
            ("keys", usage(status.keys, status.keys_max, number)),
            ("key table", table),
            ("evictions", number(status.evictions)),
            ("resident", bytes(status.resident_bytes)),
        ]);

        page.heading("storage");
        let data_dir = status.data_dir.as_deref().unwrap_or("none");
        let policies = number(status.policies);
        let max_policies = number(status.policies_max);
        let DurabilityCounts {
            none,
            process,
            fsync,
        } = status.durability;
        let durability = format!("none {none}, process {process}, fsync {fsync}");
        page.fields(&[
            ("data directory", data_dir.to_owned()),
            ("commits", number(status.commits)),
            ("last commit", number(status.committed)),
            ("last synced", number(status.synced)),
            ("policies", format!("{policies} of {max_policies}")),
            ("by durability", durability),
        ]);
    }
}

/// Formats `1,024 of 4,096  (25.0 %)`.
fn usage(used: u64, max: u64, format: fn(u64) -> String) -> String {
    with_percent(&format!("{} of {}", format(used), format(max)), used, max)
}

/// The node's view of its cluster.
#[derive(Debug, Serialize)]
struct ClusterSection {
    nodes: usize,
    /// The number of members in each state.
    states: BTreeMap<&'static str, usize>,
    /// Why this node may hold no replicas, unless it may.
    no_replicas_reason: Option<&'static str>,
    /// Why this node may own no slots, unless it may.
    no_slots_reason: Option<&'static str>,
    /// Why this node leaves its slots to fit replicas, if it does.
    unfit_reason: Option<&'static str>,
    slots: u64,
    slot_count: u64,
    forwarded: u64,
    hand_offs: usize,
    policies: Option<PolicyHash>,
    /// The members whose policies differ from this node's.
    other_policies: Vec<DisplayNodeId>,
    /// `None` if the node was too busy to report them.
    replicas: Option<ReplicaSection>,
}

impl ClusterSection {
    fn new(ring: &RingStatus) -> Self {
        let members = || ring.nodes.iter().filter(|m| !m.state.has_departed());
        let mut states = BTreeMap::new();
        for member in members() {
            *states.entry(member.state.as_str()).or_default() += 1;
        }

        let own = ring.own_entry();
        let own_status = own.map_or_default(|own| own.status);
        let policies = own.and_then(|own| own.policy_hash);
        let differs = |hash: Option<u64>| policies.is_some() && hash.is_some() && hash != policies;
        Self {
            nodes: members().count(),
            states,
            no_replicas_reason: own_status.no_replicas_reason(),
            no_slots_reason: own_status.no_slots_reason(),
            unfit_reason: own_status.unfit_reason().map(UnfitReason::as_str),
            slots: ring.load.slots.into(),
            slot_count: SlotAssignment::from_ring(ring).slot_count(),
            forwarded: ring.load.forwarded,
            hand_offs: ring.hand_offs.len(),
            policies: policies.map(PolicyHash),
            other_policies: members()
                .filter(|member| differs(member.policy_hash))
                .map(|member| DisplayNodeId(member.node))
                .collect(),
            replicas: ring.replicas.as_ref().map(ReplicaSection::new),
        }
    }

    fn render(&self, status: &NodeStatus, page: &mut Page) {
        let states = self.states.iter().map(|(state, n)| format!("{n} {state}"));
        let freezes = match status.freezes {
            0 => "none".to_owned(),
            slots => {
                let slots = plural(slots, "slot");
                let longest = duration(status.longest_freeze_ms);
                format!("{slots}, longest {longest}")
            }
        };
        let policies = match self.policies {
            None => "unknown".to_owned(),
            Some(hash) if self.other_policies.is_empty() => format!("{hash}, same on all nodes"),
            Some(hash) => {
                let others = join(&self.other_policies, ", ");
                page.paint(RED, &format!("{hash}, different on {others}"))
            }
        };
        let yes_unless = |reason: Option<&str>| {
            reason.map_or_else(|| "yes".to_owned(), |reason| format!("no ({reason})"))
        };

        let may_own_slots = match (self.no_slots_reason, self.unfit_reason) {
            (None, Some(reason)) => format!("only as a last resort (unfit: {reason})"),
            (reason, _) => yes_unless(reason),
        };

        page.heading("cluster");
        page.fields(&[
            ("nodes", join(states, ", ")),
            ("may hold replicas", yes_unless(self.no_replicas_reason)),
            ("may own slots", may_own_slots),
            ("slots", usage(self.slots, self.slot_count, number)),
            ("forwarded", number(self.forwarded)),
            ("hand-offs", self.hand_offs.to_string()),
            ("hand-off pauses", freezes),
            ("policies", policies),
        ]);

        let replicas = self.replicas.as_ref();
        let expects_replicas = replicas
            .is_some_and(|replicas| (replicas.wanted > 1 && self.nodes > 1) || replicas.held > 0);
        if expects_replicas || !status.replica_links.is_empty() {
            let mut fields = replicas.map_or_else(Vec::new, |replicas| replicas.fields(page));
            fields.extend(replication_fields(status, page));
            page.heading("replicas");
            page.fields(&fields);
        }
    }
}

#[derive(Debug, Serialize)]
struct ReplicaSection {
    /// The configured number of replicas.
    wanted: u8,
    /// The number of replicas that the current members allow.
    possible: u8,
    /// Slots served here that have fewer in-sync replicas than `possible`.
    under_replicated: u64,
    /// Slots that this node replicates for other owners.
    held: u32,
    /// Those of `held` that lag.
    behind: u32,
}

impl ReplicaSection {
    fn new(replicas: &RingReplicas) -> Self {
        Self {
            wanted: replicas.wanted,
            possible: replicas.possible,
            under_replicated: replicas.under_replicated_slots(),
            held: replicas.held,
            behind: replicas.behind,
        }
    }

    fn fields(&self, page: &Page) -> Vec<(&'static str, String)> {
        let wanted = self.wanted;
        let possible = self.possible;
        let configured = if possible < wanted {
            let text = format!("{wanted} per slot, but only enough nodes for {possible}");
            page.paint(RED, &text)
        } else {
            format!("{wanted} per slot")
        };
        vec![
            ("configured", configured),
            (
                "under-replicated",
                problem_slots(self.under_replicated, page),
            ),
            ("held as replica", plural(self.held, "slot")),
            ("lagging", problem_slots(self.behind.into(), page)),
        ]
    }
}

fn problem_slots(count: u64, page: &Page) -> String {
    match count {
        0 => "none".to_owned(),
        count => page.paint(RED, &plural(count, "slot")),
    }
}

/// What the node knows about replication even if it is too busy to list its slots.
fn replication_fields(status: &NodeStatus, page: &Page) -> Vec<(&'static str, String)> {
    let reasons = &status.acknowledgements_refused;
    let rejected = if reasons.is_empty() {
        "none".to_owned()
    } else {
        let describe =
            |(reason, count): (&String, &u64)| format!("{} ({})", number(*count), escape(reason));
        join(reasons.iter().map(describe), ", ")
    };
    let mut fields = vec![
        ("without quorum", problem_slots(status.without_quorum, page)),
        ("rejected acks", rejected),
    ];
    for link in &status.replica_links {
        let state = if link.connected {
            let unacknowledged = plural(link.unacknowledged, "commit");
            let unsynced = number(link.unsynced);
            format!("{unacknowledged} unacknowledged, {unsynced} waiting for fsync")
        } else {
            page.paint(RED, "disconnected")
        };
        fields.push((
            "stream to",
            format!("{}: {state}", DisplayNodeId(link.node)),
        ));
    }
    fields
}

#[cfg(test)]
mod tests {
    use ratelimit_client::admin::{
        ClockHealth, LinkLoss, NodeState, OwnerEligibility, ReplicaGroup, ReplicaLink,
    };

    use super::*;
    use crate::cluster::fixtures::{group_runs, node_id, ring};
    use crate::output::fit_to_screen;

    fn output(status: NodeStatus, ring: Option<&RingStatus>) -> NodeStatusOutput {
        NodeStatusOutput {
            address: "a:1".to_owned(),
            status,
            cluster: ring.map(ClusterSection::new),
        }
    }

    /// Returns the lines under `heading`.
    fn section(output: &NodeStatusOutput, heading: &str) -> String {
        let text = output.to_plain_text(None);
        let (_, rest) = text.split_once(&format!("\n\n{heading}\n")).unwrap();
        rest.split("\n\n").next().unwrap().to_owned()
    }

    #[test]
    fn health_problems_fit_in_a_small_terminal() {
        let status = NodeStatus {
            storage: StorageHealth::Failed("the disk hangs".to_owned()),
            quarantined_keys: 7,
            policy_file: PolicyFileState::Invalid("x".repeat(1000)),
            ..NodeStatus::default()
        };
        let text = output(status, Some(&ring(1, &[1, 2], &[(4096, 0, 0)]))).to_plain_text(None);
        let screen = fit_to_screen(&text, Some(80), 24);
        for expected in ["the disk hangs", "7 keys", "policy file  invalid"] {
            assert!(screen.contains(expected), "{expected} is not in {screen}");
        }
    }

    #[test]
    fn an_untrusted_clock_and_lost_slots_are_shown() {
        let status = NodeStatus {
            clock: ClockHealth::Skewed,
            lost_slots: 2,
            ..NodeStatus::default()
        };
        let text = output(status, None).to_plain_text(None);
        for expected in ["calendar quotas are unavailable", "2 slots lost data"] {
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn a_slow_disk_is_shown_unless_storage_has_failed() {
        let slow = "the disk is slow; requests that wait for it may fail";
        for (storage, disk_is_slow, expected) in [
            (StorageHealth::Ok, false, "ok"),
            (StorageHealth::Ok, true, slow),
            (StorageHealth::Failed("I/O error".into()), true, "I/O error"),
        ] {
            let status = NodeStatus {
                storage,
                disk_is_slow,
                ..NodeStatus::default()
            };
            let text = output(status, None).to_plain_text(None);
            let expected = format!("storage      {expected}");
            assert_eq!(text.lines().nth(1), Some(expected.as_str()));
        }
    }

    #[test]
    fn the_cluster_section_ignores_departed_nodes() {
        let mut ring = ring(1, &[1, 2, 3, 4], &[(1024, 0, 0), (3072, 1, 1)]);
        ring.nodes[0].status.owner = OwnerEligibility::Unfit(UnfitReason::LosingPackets);
        ring.nodes[1].policy_hash = Some(5);
        ring.nodes[2].state = NodeState::Down;
        ring.nodes[3].state = NodeState::Removed;
        ring.nodes[3].policy_hash = Some(6);
        assert_eq!(
            section(&output(NodeStatus::default(), Some(&ring)), "cluster"),
            "nodes              2 alive, 1 down\n\
             may hold replicas  yes\n\
             may own slots      only as a last resort (unfit: losing_packets)\n\
             slots              1,024 of 4,096  (25.0 %)\n\
             forwarded          0\n\
             hand-offs          0\n\
             hand-off pauses    none\n\
             policies           abcd0000, different on 00000002"
        );
    }

    #[test]
    fn too_few_nodes_for_replication_are_mentioned_unless_there_is_only_one() {
        for (members, is_mentioned) in [(&[1][..], false), (&[1, 2], true)] {
            let mut ring = ring(1, members, &[(4096, 0, 0)]);
            let replicas = ring.replicas.get_or_insert_default();
            replicas.wanted = 3;
            replicas.possible = 1;
            let text = output(NodeStatus::default(), Some(&ring)).to_plain_text(None);
            let expected = "3 per slot, but only enough nodes for 1";
            assert_eq!(text.contains(expected), is_mentioned, "{text}");
        }
    }

    #[test]
    fn a_replicated_cluster_has_a_replica_section() {
        let mut ring = ring(1, &[1, 2], &[(4096, 0, 0)]);
        let groups = [0b001, 0b111].map(|in_sync| ReplicaGroup {
            replicas: [1, 2, 3].map(node_id).to_vec(),
            in_sync,
        });
        ring.replicas = Some(RingReplicas {
            wanted: 3,
            possible: 3,
            members: 3,
            groups: groups.to_vec(),
            runs: group_runs(&[(1000, 0), (3096, 1)]),
            held: 7,
            behind: 2,
            ..RingReplicas::default()
        });
        let mut status = NodeStatus {
            without_quorum: 5,
            acknowledgements_refused: [("stale epoch".to_owned(), 4)].into(),
            ..NodeStatus::default()
        };
        let link = ReplicaLink {
            node: node_id(2),
            connected: true,
            unacknowledged: 8,
            unsynced: 9,
        };
        status.replica_links = vec![link, ReplicaLink::default()];
        status.vitals.links = vec![LinkLoss {
            node: node_id(2),
            loss_percent: 3,
        }];
        let output = output(status, Some(&ring));
        assert_eq!(
            section(&output, "replicas"),
            "configured        3 per slot\n\
             under-replicated  1,000 slots\n\
             held as replica   7 slots\n\
             lagging           2 slots\n\
             without quorum    5 slots\n\
             rejected acks     4 (stale epoch)\n\
             stream to         00000002: 8 commits unacknowledged, 9 waiting for fsync\n\
             stream to         00000000: disconnected"
        );
        let json = serde_json::to_value(&output).unwrap();
        assert_eq!(json["storage"], "ok");
        assert_eq!(json["cluster"]["replicas"]["under_replicated"], 1000);
        assert_eq!(json["acknowledgements_refused"]["stale epoch"], 4);
        let node = "00000002-0000-0000-0000-000000000000";
        assert_eq!(json["replica_links"][0]["node"], node);
        assert_eq!(json["vitals"]["links"][0]["node"], node);
    }
}
