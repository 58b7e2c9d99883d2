//! Whether the cluster can lose one more node.

use serde::Serialize;

use crate::cluster::{CHARS_MAX, Picture, Seen, id, short};
use crate::outcome::Exit;
use crate::output::{Page, Tone, View, number, printable};

/// With room for fewer new nodes than these, it is said what to do.
const NEW_NODES_FEW: u64 = 1024;

/// See the module.
#[derive(Debug, Serialize)]
pub(super) struct Standing {
    may_lose_one: bool,
    summary: String,
    /// Which nodes have no link to each other, in words; null if all that answer have one.
    broken_links: Option<String>,
    replicas_wanted: u8,
    replicas_possible: u8,
    slot_count: u64,
    under_replicated: u64,
    unserved: u64,
    without_majority: u64,
    /// Nodes that can join and were never part of the cluster; null if no node answers.
    new_nodes_possible: Option<u64>,
    nodes: Vec<ShownNode>,
}

#[derive(Debug, Serialize)]
struct ShownNode {
    node: String,
    address: String,
    /// Why it does not answer; null if it does.
    silent: Option<String>,
    /// Slots that its loss would stop.
    stops: u64,
    disk_is_slow: bool,
}

impl Standing {
    pub(super) fn of(seen: &[Seen]) -> Self {
        let picture = Picture::of(seen);
        let replicas = &picture.replicas;
        let name = |node: u128| {
            let line = picture.nodes.iter().find(|line| line.node == node);
            let line = line.filter(|line| !line.address.is_empty());
            line.map_or_else(|| short(node), |line| printable(&line.address, CHARS_MAX))
        };
        let silence = |node: u128| {
            let asked = seen.iter().find(|seen| seen.node == node)?;
            let reason = asked.answer.as_ref().err()?;
            Some(printable(reason, CHARS_MAX))
        };
        let disk_is_slow = |node: u128| {
            let asked = seen.iter().find(|seen| seen.node == node);
            let status = asked.and_then(|seen| seen.answer.as_ref().ok()?.status.as_ref());
            status.is_some_and(|status| status.disk_is_slow)
        };
        let answers = seen.iter().filter_map(|seen| seen.answer.as_ref().ok());
        let new_nodes = answers.map(|answer| answer.ring.remaining_node_ids());
        let nodes = picture.nodes.iter().map(|line| ShownNode {
            node: id(line.node),
            address: printable(&line.address, CHARS_MAX),
            silent: silence(line.node),
            stops: replicas.stops.get(&line.node).copied().unwrap_or(0),
            disk_is_slow: disk_is_slow(line.node),
        });
        Self {
            may_lose_one: replicas.may_lose_one(),
            summary: replicas.summary(name),
            broken_links: replicas.broken_links(name),
            replicas_wanted: replicas.wanted,
            replicas_possible: replicas.possible,
            slot_count: replicas.slots,
            under_replicated: replicas.under,
            unserved: replicas.unserved,
            without_majority: replicas.without_majority,
            new_nodes_possible: new_nodes.min(),
            nodes: nodes.collect(),
        }
    }

    pub(super) const fn exit(&self) -> Exit {
        if self.may_lose_one {
            Exit::Ok
        } else {
            Exit::Denied
        }
    }
}

impl View for Standing {
    fn page(&self, page: &mut Page) {
        let tone = if self.may_lose_one {
            Tone::Good
        } else {
            Tone::Bad
        };
        page.line(&page.tone(tone, &self.summary));
        if let Some(broken) = &self.broken_links {
            page.line(broken);
        }
        for node in &self.nodes {
            if let Some(reason) = &node.silent {
                page.line(&format!("{} does not answer: {reason}", node.address));
            }
            if node.disk_is_slow {
                let line = format!(
                    "{}: the disk is slow; requests that wait for it may fail",
                    node.address
                );
                page.line(&line);
            }
        }
        if let Some(few) = self.new_nodes_possible.filter(|it| *it < NEW_NODES_FEW) {
            page.line(&format!(
                "only {} new nodes can join, since the cluster remembers all that it ever had; have machines \
                 that come and go keep their data directories",
                number(few)
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use distributed_rate_limiter::client::{NodeState, RingNode};

    use super::*;
    use crate::cluster::tests::{change, replicated, unlink};

    #[test]
    fn nodes_are_named_by_address_and_the_exit_code_is_the_answer() {
        let mut all = replicated(4);
        let standing = Standing::of(&all);
        assert_eq!(standing.exit(), Exit::Ok);
        change(&mut all, 1, |ring| ring.replicas.sets[0].in_sync = 0b011);
        unlink(&mut all, 1, &[1 << 96]);
        let second = all[1].answer.as_mut().unwrap();
        second.status.as_mut().unwrap().disk_is_slow = true;
        all[3].answer = Err("no answer within 2 s".into());
        let standing = Standing::of(&all);
        assert_eq!(standing.exit(), Exit::Denied);
        let mut page = Page::new(false, None);
        standing.page(&mut page);
        assert_eq!(
            page.text(),
            "1,024 slots are served by no node that answers; 1,024 slots are on fewer than 3 nodes in sync; \
             losing 10.0.0.2:7400 would stop 1,024 slots, 10.0.0.3:7400 would stop 1,024 slots\n\
             no link between 10.0.0.1:7400 and 10.0.0.2:7400; see their logs\n\
             10.0.0.2:7400: the disk is slow; requests that wait for it may fail\n\
             10.0.0.4:7400 does not answer: no answer within 2 s\n"
        );
        let json = serde_json::to_value(&standing).unwrap();
        assert_eq!(json["may_lose_one"], false);
        assert_eq!(json["under_replicated"], 1024);
        assert_eq!(json["nodes"][1]["stops"], 1024);
        assert_eq!(json["nodes"][3]["silent"], "no answer within 2 s");
    }

    #[test]
    fn it_is_said_early_that_no_new_nodes_can_join_one_day() {
        for (remembered, told) in [(3072, false), (3073, true)] {
            let mut all = replicated(3);
            change(&mut all, 1, |ring| {
                let mut gone = RingNode::default();
                gone.state = NodeState::Removed;
                ring.nodes.resize(remembered, gone);
            });
            let mut page = Page::new(false, None);
            Standing::of(&all).page(&mut page);
            let text = page.text();
            assert_eq!(
                text.contains("only 1,023 new nodes can join"),
                told,
                "{text}"
            );
        }
    }
}
