//! `cluster end-quarantine`: keys whose counts were lost are served again.

use std::time::Duration;

use distributed_rate_limiter::client::NodeCommand;
use serde::Serialize;

use crate::cluster::{Cluster, Seen};
use crate::nodes::Nodes;
use crate::outcome::{Exit, Failure};
use crate::output::{Page, View, number, printable, time};

/// What was done.
#[derive(Debug, Serialize)]
pub(super) struct Done {
    window_ms: u64,
    /// How many nodes have done it.
    nodes: usize,
    /// Those that have not.
    missed: Vec<Missed>,
    /// What is denied all the same: it has not lasted for so long.
    left: Vec<Left>,
}

#[derive(Debug, Serialize)]
struct Missed {
    address: String,
    reason: String,
}

/// What a node still denies.
#[derive(Debug, Serialize)]
struct Left {
    address: String,
    /// Keys, and whole slots.
    quarantined_keys: u64,
    /// Time left of a quarantine of all its keys.
    quarantine_ms: u64,
}

/// Has every node end the quarantines that have lasted for `window`.
pub(super) async fn end(window: Duration, nodes: &Nodes) -> Result<Done, Failure> {
    let window_ms = u64::try_from(window.as_millis()).unwrap_or(u64::MAX);
    let command = NodeCommand::EndQuarantines(window_ms);
    let mut cluster = Cluster::new(nodes);
    let told = cluster.command(command).await?;
    Ok(Done::of(window_ms, told, &cluster.ask().await?))
}

impl Done {
    fn of(window_ms: u64, mut told: Vec<(String, Result<(), String>)>, after: &[Seen]) -> Self {
        // Of a node that has done it and then says nothing, nobody knows whether it still denies keys.
        for (address, done) in &mut told {
            let seen = after.iter().find(|seen| seen.address == *address);
            if let Some(reason) = seen.and_then(silence)
                && done.is_ok()
            {
                *done = Err(reason);
            }
        }
        let nodes = told.iter().filter(|(_, done)| done.is_ok()).count();
        let missed = told.into_iter().filter_map(|(address, done)| {
            let reason = done.err()?;
            Some(Missed { address, reason })
        });
        Self {
            window_ms,
            nodes,
            missed: missed.collect(),
            left: after.iter().filter_map(Left::at).collect(),
        }
    }

    pub(super) const fn exit(&self) -> Exit {
        if self.missed.is_empty() && self.left.is_empty() {
            Exit::Ok
        } else {
            Exit::Denied
        }
    }
}

/// Why a node does not say what it still denies.
fn silence(seen: &Seen) -> Option<String> {
    match &seen.answer {
        Ok(answer) if answer.status.is_some() => None,
        Ok(_) => Some("it does not say whether it still denies keys".to_owned()),
        Err(reason) => Some(reason.clone()),
    }
}

impl Left {
    /// What the node says; nothing if it denies nothing.
    fn at(seen: &Seen) -> Option<Self> {
        let status = seen.answer.as_ref().ok()?.status.as_ref()?;
        let (quarantined_keys, quarantine_ms) = (status.quarantined_keys, status.quarantine_ms);
        (quarantined_keys > 0 || quarantine_ms > 0).then(|| Self {
            address: seen.address.clone(),
            quarantined_keys,
            quarantine_ms,
        })
    }
}

impl View for Done {
    fn page(&self, page: &mut Page) {
        let all = self.nodes + self.missed.len();
        page.line(&format!(
            "slots that were in quarantine for {} are served again by {} of {all} nodes",
            time(self.window_ms),
            self.nodes
        ));
        for Missed { address, reason } in &self.missed {
            let (address, reason) = (printable(address, 160), printable(reason, 160));
            page.line(&format!("not by {address}: {reason}"));
        }
        if !self.missed.is_empty() {
            page.line("say this again once they answer, or are removed");
        }
        for left in &self.left {
            let what = match (left.quarantine_ms, left.quarantined_keys) {
                (0, keys) => format!("{} keys or slots", number(keys)),
                (for_ms, _) => format!("all keys, for {}", time(for_ms)),
            };
            page.line(&format!(
                "{} still denies {what}",
                printable(&left.address, 160)
            ));
        }
        if !self.left.is_empty() {
            page.line(&format!(
                "say this again once that has lasted for {}; single keys end by themselves, or by `reset`",
                time(self.window_ms)
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use distributed_rate_limiter::client::NodeStatus;

    use super::*;
    use crate::cluster::tests::{answers, ring};

    fn text(done: &Done) -> String {
        let mut page = Page::new(false, None);
        done.page(&mut page);
        page.text().to_owned()
    }

    #[test]
    fn what_has_not_lasted_for_so_long_is_said_to_be_left() {
        for (quarantined_keys, quarantine_ms, said) in [
            (0, 0, None),
            (
                12,
                0,
                Some("still denies 12 keys or slots\nsay this again once"),
            ),
            (1, 60_000, Some("still denies all keys, for 1 min")),
        ] {
            let mut status = NodeStatus::default();
            (status.quarantined_keys, status.quarantine_ms) = (quarantined_keys, quarantine_ms);
            let mut seen = answers(ring(1, &[1], &[]));
            seen.answer.as_mut().unwrap().status = Some(status);
            let told = vec![("limits-1:7400".to_owned(), Ok(()))];
            let done = Done::of(3_600_000, told, &[seen]);
            assert_eq!(done.exit() == Exit::Ok, said.is_none(), "{done:?}");
            let text = text(&done);
            assert!(text.contains(said.unwrap_or("by 1 of 1")), "{text}");
        }
    }

    #[test]
    fn a_node_that_falls_silent_after_the_command_is_named() {
        let mut seen = answers(ring(1, &[1], &[]));
        let told = vec![(seen.address.clone(), Ok(()))];
        seen.answer = Err("no answer within 2 s".to_owned());
        let done = Done::of(3_600_000, told, &[seen]);
        assert_eq!(done.exit(), Exit::Denied);
        assert!(text(&done).contains("by 0 of 1 nodes\nnot by "), "{done:?}");
    }

    #[test]
    fn nodes_that_were_not_told_are_named() {
        let told =
            |done: Result<(), &str>| ("limits-1:7400".to_owned(), done.map_err(str::to_owned));
        for (all, exit, said) in [
            (vec![Ok(())], Exit::Ok, "for 1 h are served again by 1 of 1"),
            (
                vec![Ok(()), Err("silence")],
                Exit::Denied,
                "by 1 of 2 nodes\nnot by limits-1:7400: silence\nsay this again",
            ),
        ] {
            let done = Done::of(3_600_000, all.into_iter().map(told).collect(), &[]);
            assert_eq!(done.exit(), exit);
            let text = text(&done);
            assert!(text.contains(said), "{text}");
        }
    }
}
