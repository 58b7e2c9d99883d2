//! The rule that chooses a slot's replicas while some nodes are not healthy.
//!
//! A slot that is on its copyset stays there, unless one of those nodes is leaving. Any other slot
//! goes to its best nodes, by [`Rank`] and then by the order of its copyset. In both cases, the best
//! of its nodes owns it.
//!
//! Suppose that A, B and N are healthy, L is leaving, and D is down:
//!
//! | replicas | copyset | target | reason |
//! |---|---|---|---|
//! | D A B | D A B | A B D | A restart or a short outage copies nothing. |
//! | A B L | A B D | A B N | The leave does not wait for D. |
//! | A D L | A D B | A B N | A slot that has to move anyway gets healthy replicas. |
//!
//! It follows that no move replaces a node by a worse one, and that the moves of a slot do not
//! change its target.

use std::collections::BTreeMap;

use ratelimit_core::types::{NodeId, Replicas};

/// How good a replica a node makes, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    Healthy,
    /// It has declared itself unfit.
    Sick,
    /// It is drained or leaving, and still votes.
    Leaving,
    /// It is about to be down, for a restart.
    Stopping,
    Down,
}

/// A node that holds replicas, or may be given some.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Candidate {
    pub(super) rank: Rank,
    /// A node without a zone counts as a zone of its own.
    pub(super) zone: Option<String>,
    /// If not, it can only keep those that it has.
    pub(super) takes_replicas: bool,
}

/// All candidates.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Ranking(pub(super) BTreeMap<NodeId, Candidate>);

impl Ranking {
    pub(super) fn rank(&self, node: NodeId) -> Option<Rank> {
        self.0.get(&node).map(|candidate| candidate.rank)
    }

    pub(super) fn is_healthy(&self, node: NodeId) -> bool {
        self.rank(node) == Some(Rank::Healthy)
    }

    /// The target, with its owner first, of a slot whose replicas are `current`.
    pub(super) fn target(&self, copyset: Replicas, current: Replicas) -> Replicas {
        let mut nodes = copyset.as_slice().to_vec();
        let is_in_place = |&node: &NodeId| {
            current.contains(node) && self.rank(node).is_some_and(|rank| rank != Rank::Leaving)
        };
        if nodes.iter().all(is_in_place) || nodes.iter().all(|&node| self.is_healthy(node)) {
            nodes.sort_by_key(|&node| self.rank(node));
            return Replicas::from_nodes(&nodes);
        }

        let mut best = Vec::new();
        while best.len() < nodes.len()
            && let Some(next) = self.best_beside(&best, copyset, current)
        {
            best.push(next);
        }
        Replicas::from_nodes(&best)
    }

    /// The best node that is not among those `chosen` so far.
    fn best_beside(
        &self,
        chosen: &[NodeId],
        copyset: Replicas,
        current: Replicas,
    ) -> Option<NodeId> {
        let preference = |node: NodeId, candidate: &Candidate| {
            let is_new = !current.contains(node);
            let shares_zone =
                |other| candidate.zone.is_some() && self.0[other].zone == candidate.zone;
            let place = copyset.as_slice().iter().position(|&it| it == node);
            (
                candidate.rank,
                // Copying to a node that is not healthy may never end.
                is_new && candidate.rank != Rank::Healthy,
                chosen.iter().any(shares_zone),
                place.unwrap_or(usize::MAX),
                is_new,
                // Each owner starts from its own id, so that they choose different stand-ins.
                node.0.wrapping_sub(copyset.as_slice()[0].0),
            )
        };
        let candidates = self.0.iter().filter(|&(&node, candidate)| {
            !chosen.contains(&node) && (candidate.takes_replicas || current.contains(node))
        });
        let best = candidates.min_by_key(|&(&node, candidate)| preference(node, candidate));
        best.map(|(&node, _)| node)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::{select, subsequence};

    use super::*;

    /// Nodes are letters: D and E are down, L and M are leaving, and S is sick.
    fn nodes(letters: &str) -> Replicas {
        let ids: Vec<_> = letters.bytes().map(|byte| NodeId(byte.into())).collect();
        Replicas::from_nodes(&ids)
    }

    /// `zones` has a digit for each of the `letters`, or is empty.
    fn ranking(letters: &str, zones: &str) -> Ranking {
        let candidate = |(index, letter): (usize, u8)| {
            let rank = match letter {
                b'S' => Rank::Sick,
                b'L' | b'M' => Rank::Leaving,
                b'D' | b'E' => Rank::Down,
                _ => Rank::Healthy,
            };
            let candidate = Candidate {
                rank,
                zone: zones.get(index..=index).map(str::to_owned),
                takes_replicas: rank != Rank::Leaving,
            };
            (NodeId(letter.into()), candidate)
        };
        Ranking(letters.bytes().enumerate().map(candidate).collect())
    }

    #[test]
    fn a_slot_stays_on_its_copyset_or_goes_to_its_best_nodes() {
        #[rustfmt::skip]
        let cases = [
            ("a healthy copyset", "ABCNL", "", "ABL", "NCA", "NCA"),
            ("a short outage", "ABND", "", "DAB", "DAB", "ABD"),
            ("a sick node owns a slot only as a last resort", "ASD", "", "DSA", "DSA", "ASD"),
            ("a leave does not wait for a dead node", "ABNLD", "", "ABL", "ABD", "ABN"),
            ("a leave replaces a dead node", "ABNLD", "", "ADL", "ADB", "ABN"),
            ("a join gives a sick node nothing", "ABCNS", "", "ABC", "NSC", "NCA"),
            ("a sick node relieves a leaver", "ABSL", "", "ABL", "SAB", "ABS"),
            ("a leaver keeps what nobody can take", "ABLMD", "", "AMD", "LDB", "BAM"),
            ("a dead node gets nothing", "ABDE", "", "ABE", "ADB", "ABE"),
            ("a stand-in keeps the zones apart", "ABCNLD", "121333", "ABL", "ABD", "ABN"),
            ("rank goes before zones", "ABCLD", "12113", "LBD", "ABD", "ABC"),
        ];
        for (case, members, zones, current, copyset, expected) in cases {
            let target = ranking(members, zones).target(nodes(copyset), nodes(current));
            assert_eq!(target, nodes(expected), "{case}");
        }
    }

    fn three_of(letters: &str) -> impl Strategy<Value = Replicas> + use<> {
        let chosen = subsequence(Vec::from_iter(letters.chars()), 3).prop_shuffle();
        chosen.prop_map(|letters| nodes(&String::from_iter(letters)))
    }

    proptest! {
        #[test]
        fn a_move_lowers_no_rank_and_keeps_the_target(
            (members, current, copyset) in select(&["ABCNSLMDE", "ABSLMD", "ALMDE"])
                .prop_flat_map(|members| (Just(members), three_of(members), three_of(members))),
            zones in "|[123]{9}",
        ) {
            let ranking = ranking(members, &zones);
            let target = ranking.target(copyset, current);
            let ranks = |replicas: Replicas| {
                let mut ranks: Vec<_> = replicas.as_slice().iter().map(|&it| ranking.rank(it)).collect();
                ranks.sort();
                ranks
            };
            prop_assert_eq!(target.as_slice().len(), 3);
            for (after, before) in ranks(target).into_iter().zip(ranks(current)) {
                prop_assert!(after <= before);
            }
            prop_assert_eq!(ranking.target(copyset, target), target);
        }
    }
}
