//! Which nodes are healthy, and the rules that choose a slot's nodes while some are not.
//!
//! The controller ranks the members, computes the targets from that ranking, and gives both to
//! consensus in one event. So the targets and the moves towards them rest on the same opinion of
//! each node. Like the targets, the ranking is advisory: no quorum depends on it.
//!
//! A slot's target is its best nodes: by [`Rank`], then in distinct zones, and then in the order of
//! its copyset. A node that is expected to recover counts as healthy for the replicas that it has,
//! unless the slot also has a leaver. It owns a slot only if the target has no better node.
//!
//! Suppose that A, B and N are healthy, L is leaving, and D has just gone down:
//!
//! | replicas | copyset | target | reason |
//! |---|---|---|---|
//! | D A B | D A B | A B D | A restart or a short outage copies nothing. |
//! | A B L | A B D | A B N | The leave does not wait for D. |
//! | A D L | A D B | A B N | The slot's quorum does not rest on one newcomer once L is gone. |
//!
//! It follows that no move lowers the number of healthy replicas, and that a slot which has reached
//! its target stays there.

use std::collections::{BTreeMap, BTreeSet};

use ratelimit_core::types::{NodeId, Replicas, SlotConfig};

/// How good a replica a node makes, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rank {
    Healthy,
    Unfit,
    /// It is drained or leaving, and still votes.
    Leaving,
    /// It is about to be down, for a restart.
    Stopping,
    Down,
}

/// A node that holds replicas, or may be given some.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Candidate {
    pub(crate) rank: Rank,
    /// A node without a zone counts as a zone of its own.
    pub(crate) zone: Option<String>,
    /// False if it is leaving, or if the cluster has stopped waiting for it. It can then only keep
    /// the replicas that it has.
    pub(crate) takes_replicas: bool,
    /// Whether it should give up its slots without delay, because it is down, stopping or unfit. A
    /// node that is only drained can wait for paced moves.
    pub(crate) is_unavailable: bool,
}

/// What is known about the health of all nodes. By default that is nothing, so all are healthy.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Ranking {
    candidates: BTreeMap<NodeId, Candidate>,
    excluded: BTreeSet<NodeId>,
}

impl Ranking {
    /// `excluded` are the nodes that may hold no replicas, including former members.
    pub(crate) const fn new(
        candidates: BTreeMap<NodeId, Candidate>,
        excluded: BTreeSet<NodeId>,
    ) -> Self {
        Self {
            candidates,
            excluded,
        }
    }

    pub(crate) fn candidate(&self, node: NodeId) -> Option<&Candidate> {
        self.candidates.get(&node)
    }

    pub(crate) fn rank(&self, node: NodeId) -> Option<Rank> {
        self.candidate(node).map(|candidate| candidate.rank)
    }

    /// The nodes that may hold no replicas. No replica begins to move to one of them, whatever the
    /// targets say.
    pub(crate) const fn excluded(&self) -> &BTreeSet<NodeId> {
        &self.excluded
    }

    /// Whether nothing speaks against `node`.
    ///
    /// Consensus can learn of a replica before the controller has ranked it. Such a node counts as
    /// healthy.
    pub(super) fn is_healthy(&self, node: NodeId) -> bool {
        let rank = self.rank(node).unwrap_or(Rank::Healthy);
        rank == Rank::Healthy && !self.excluded.contains(&node)
    }

    /// Whether every candidate is healthy, so that each slot's target is its copyset.
    pub(crate) fn are_all_healthy(&self) -> bool {
        self.candidates.values().all(|it| it.rank == Rank::Healthy)
    }

    /// Hand-offs and failovers avoid waiting for an unfit node.
    pub(super) fn is_unfit(&self, node: NodeId) -> bool {
        self.rank(node) == Some(Rank::Unfit)
    }

    /// See [`Candidate::is_unavailable`].
    pub(super) fn is_unavailable(&self, node: NodeId) -> bool {
        self.candidate(node).is_some_and(|it| it.is_unavailable)
    }

    /// The nodes that should give up their slots without delay. They may include this one.
    pub(super) fn unavailable(&self) -> impl Iterator<Item = NodeId> {
        let unavailable = self.candidates.iter().filter(|(_, it)| it.is_unavailable);
        unavailable.map(|(&node, _)| node)
    }

    /// The node that should take over next, in a slot with the configuration `chosen`.
    ///
    /// That is its target owner. But an unavailable owner does not wait until that node has become
    /// a replica: if a healthy one of the present replicas can take over, it does. For example, if
    /// A is stopping, and its slot is to move from A B C to N C B, then C takes over at once.
    pub(super) fn next_owner(&self, chosen: &SlotConfig, targets: Replicas) -> Option<NodeId> {
        let target_owner = *targets.as_slice().first()?;
        if targets.quorum() == 1 || !self.is_unavailable(chosen.owner) {
            return Some(target_owner);
        }
        let mut nodes = targets.as_slice().iter().chain(chosen.replicas.as_slice());
        let stand_in = nodes.find(|&&it| chosen.replicas.contains(it) && self.is_healthy(it));
        Some(stand_in.copied().unwrap_or(target_owner))
    }

    /// The target, with its owner first, of a slot whose replicas are `current`.
    pub(crate) fn target(&self, copyset: Replicas, current: Replicas) -> Replicas {
        let slot = SlotNodes {
            copyset,
            current,
            has_leaver: current
                .as_slice()
                .iter()
                .any(|&it| self.rank(it) == Some(Rank::Leaving)),
        };
        let is_as_good_as_healthy = |node| {
            let candidate = self.candidates.get(node);
            candidate.is_some_and(|it| slot.rank_as_replica(*node, it) == Rank::Healthy)
        };

        let mut best = copyset.as_slice().to_vec();
        if !best.iter().all(is_as_good_as_healthy) {
            best.clear();
            for _ in copyset.as_slice() {
                best.extend(self.best_beside(&best, &slot));
            }
        }
        best.sort_by_key(|&node| (self.rank(node), slot.place(node), slot.distance(node)));
        Replicas::from_nodes(&best)
    }

    /// The best node that is not among those `chosen` so far.
    fn best_beside(&self, chosen: &[NodeId], slot: &SlotNodes) -> Option<NodeId> {
        let preference = |node: NodeId, candidate: &Candidate| {
            let is_new = !slot.current.contains(node);
            let shares_zone =
                |other| candidate.zone.is_some() && self.candidates[other].zone == candidate.zone;
            (
                slot.rank_as_replica(node, candidate),
                // Copying to a node that is not healthy may never end.
                is_new && candidate.rank != Rank::Healthy,
                chosen.iter().any(shares_zone),
                slot.place(node),
                is_new,
                candidate.rank,
                slot.distance(node),
            )
        };
        let candidates = self.candidates.iter().filter(|&(&node, candidate)| {
            !chosen.contains(&node) && (candidate.takes_replicas || slot.current.contains(node))
        });
        let best = candidates.min_by_key(|&(&node, candidate)| preference(node, candidate));
        best.map(|(&node, _)| node)
    }
}

/// Where a slot is, and where the ring wants it.
struct SlotNodes {
    copyset: Replicas,
    current: Replicas,
    has_leaver: bool,
}

impl SlotNodes {
    fn rank_as_replica(&self, node: NodeId, candidate: &Candidate) -> Rank {
        if candidate.takes_replicas && self.current.contains(node) && !self.has_leaver {
            Rank::Healthy
        } else {
            candidate.rank
        }
    }

    /// The node's place in the copyset. All stand-ins come last.
    fn place(&self, node: NodeId) -> usize {
        let mut nodes = self.copyset.as_slice().iter();
        nodes.position(|&it| it == node).unwrap_or(usize::MAX)
    }

    /// Orders the stand-ins. Each copyset starts from another id, so that they share the work.
    fn distance(&self, node: NodeId) -> u128 {
        node.0.wrapping_sub(self.copyset.as_slice()[0].0)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::{select, subsequence};
    use ratelimit_core::types::Epoch;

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
                b'S' => Rank::Unfit,
                b'L' | b'M' => Rank::Leaving,
                b'D' | b'E' => Rank::Down,
                _ => Rank::Healthy,
            };
            let candidate = Candidate {
                rank,
                zone: zones.get(index..=index).map(str::to_owned),
                takes_replicas: rank != Rank::Leaving,
                is_unavailable: matches!(rank, Rank::Unfit | Rank::Down),
            };
            (NodeId(letter.into()), candidate)
        };
        let candidates = letters.bytes().enumerate().map(candidate).collect();
        let excluded = nodes("LM").as_slice().iter().copied().collect();
        Ranking::new(candidates, excluded)
    }

    #[test]
    fn a_slot_goes_to_its_best_nodes() {
        #[rustfmt::skip]
        let cases = [
            ("a healthy copyset", "ABCNL", "", "ABL", "NCA", "NCA"),
            ("a short outage", "ABND", "", "DAB", "DAB", "ABD"),
            ("a sick node owns a slot only as a last resort", "ASD", "", "DSA", "DSA", "ASD"),
            ("a leave does not wait for a dead node", "ABNLD", "", "ABL", "ABD", "ABN"),
            ("a leave replaces a dead node", "ABNLD", "", "ADL", "ADB", "ABN"),
            ("a join gives a sick node nothing", "ABCNS", "", "ABC", "NSC", "NCA"),
            ("a join leaves a sick node its zone", "ABSN", "1232", "ABS", "SAN", "ANS"),
            ("a stand-in keeps its replica when it is down", "ABNSD", "", "ABD", "ABS", "ABD"),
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

    #[test]
    fn an_unavailable_owner_hands_over_to_a_healthy_replica_first() {
        #[rustfmt::skip]
        let cases = [
            ("a healthy owner waits for the target owner", "ABC", "NCB", b'N'),
            ("so does one that is only drained", "LBC", "NCB", b'N'),
            ("the order of the targets decides", "SBC", "NCB", b'C'),
            ("a replica that is no target stands in too", "SDC", "NAB", b'C'),
            ("a replica that is not ranked yet stands in too", "SDX", "NAB", b'X'),
            ("a leaver does not stand in", "SDL", "NAB", b'N'),
            ("a slot that is to have one replica moves once", "SBC", "N", b'N'),
        ];
        let ranking = ranking("ABCNSLD", "");
        for (case, current, targets, expected) in cases {
            let replicas = nodes(current);
            let owner = replicas.as_slice()[0];
            let chosen = SlotConfig {
                version: 1,
                epoch: Epoch {
                    counter: 1,
                    node: owner,
                },
                owner,
                replicas,
            };
            let next_owner = ranking.next_owner(&chosen, nodes(targets));
            assert_eq!(next_owner, Some(NodeId(expected.into())), "{case}");
        }
    }

    fn three_of(letters: &str) -> impl Strategy<Value = Replicas> + use<> {
        let chosen = subsequence(letters.chars().collect::<Vec<_>>(), 3).prop_shuffle();
        chosen.prop_map(|letters| nodes(&String::from_iter(letters)))
    }

    proptest! {
        #[test]
        fn a_move_keeps_the_healthy_copies_and_reaches_a_fixed_point(
            (members, current, copyset) in select(&["ABCNSLMDE", "ABSLMD", "ALMDE"])
                .prop_flat_map(|members| (Just(members), three_of(members), three_of(members))),
            zones in "|[123]{9}",
        ) {
            let ranking = ranking(members, &zones);
            let target = ranking.target(copyset, current);
            let healthy = |replicas: Replicas| {
                replicas.as_slice().iter().filter(|&&it| ranking.is_healthy(it)).count()
            };
            prop_assert_eq!(target.as_slice().len(), 3);
            prop_assert!(healthy(target) >= healthy(current));
            prop_assert_eq!(ranking.target(copyset, target), target);
        }
    }
}
