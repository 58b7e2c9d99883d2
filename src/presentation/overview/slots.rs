//! The assignment of slots to nodes.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use ratelimit_client::admin::{RingNode, RingStatus};
use serde::Serialize;

use super::format::DisplayNodeId;

/// Bounds the memory that a bogus response can claim. It is ten times the real number of slots.
const MAX_SLOTS: usize = 40_960;

/// The owner and the target of each slot. The target is the node that the hash ring selects.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SlotAssignment {
    pub owners: Vec<Option<DisplayNodeId>>,
    pub targets: Vec<Option<DisplayNodeId>>,
}

/// Consecutive slots with the same owner and target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct SlotRange {
    pub first: usize,
    pub last: usize,
    pub owner: Option<DisplayNodeId>,
    pub target: Option<DisplayNodeId>,
}

/// A number of slots whose owner is not their target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct SlotMove {
    pub from: Option<DisplayNodeId>,
    pub to: DisplayNodeId,
    pub slots: u64,
}

impl SlotAssignment {
    /// Expands the run-length encoding in one node's view.
    pub fn from_ring(ring: &RingStatus) -> Self {
        let id = |member: &RingNode| DisplayNodeId(member.node);
        let mut slots = Self::default();
        for &run in &ring.runs {
            let len = (slots.owners.len() + usize::from(run.slots)).min(MAX_SLOTS);
            slots.owners.resize(len, ring.owner_of(run).map(id));
            slots.targets.resize(len, ring.target_of(run).map(id));
        }
        slots
    }

    /// Takes the most common owner and target of each slot.
    pub(super) fn merge(views: &[Self]) -> Self {
        let len = views.iter().map(|view| view.owners.len()).max();
        let merge = |field: fn(&Self) -> &[Option<DisplayNodeId>]| {
            (0..len.unwrap_or(0))
                .map(|slot| most_common(views.iter().filter_map(|view| *field(view).get(slot)?)))
                .collect()
        };
        Self {
            owners: merge(|view| &view.owners),
            targets: merge(|view| &view.targets),
        }
    }

    pub fn slot_count(&self) -> u64 {
        self.owners.len() as u64
    }

    pub fn owned_by(&self, node: DisplayNodeId) -> u64 {
        count_equal(&self.owners, Some(node))
    }

    pub(super) fn targeted_at(&self, node: DisplayNodeId) -> u64 {
        count_equal(&self.targets, Some(node))
    }

    pub fn unowned(&self) -> u64 {
        count_equal(&self.owners, None)
    }

    pub fn ranges(&self) -> Vec<SlotRange> {
        let mut ranges: Vec<SlotRange> = Vec::new();
        for (slot, (&owner, &target)) in self.owners.iter().zip(&self.targets).enumerate() {
            match ranges.last_mut() {
                Some(range) if (range.owner, range.target) == (owner, target) => range.last = slot,
                _ => ranges.push(SlotRange {
                    first: slot,
                    last: slot,
                    owner,
                    target,
                }),
            }
        }
        ranges
    }

    /// Returns the pending moves, largest first.
    pub fn moves(&self) -> Vec<SlotMove> {
        let mut counts = BTreeMap::new();
        for (&owner, &target) in self.owners.iter().zip(&self.targets) {
            if let Some(target) = target
                && owner != Some(target)
            {
                *counts.entry((owner, target)).or_default() += 1;
            }
        }
        let mut moves: Vec<_> = counts
            .into_iter()
            .map(|((from, to), slots)| SlotMove { from, to, slots })
            .collect();
        moves.sort_by_key(|m| Reverse(m.slots));
        moves
    }
}

fn count_equal(nodes: &[Option<DisplayNodeId>], wanted: Option<DisplayNodeId>) -> u64 {
    nodes.iter().filter(|node| **node == wanted).count() as u64
}

/// Returns the most frequent item. In a tie, the one that appears first wins.
pub(super) fn most_common<T: PartialEq>(items: impl IntoIterator<Item = T>) -> Option<T> {
    let mut counts: Vec<(T, usize)> = Vec::new();
    for item in items {
        match counts.iter_mut().find(|(seen, _)| *seen == item) {
            Some((_, count)) => *count += 1,
            None => counts.push((item, 1)),
        }
    }
    let best = counts.into_iter().min_by_key(|(_, count)| Reverse(*count));
    best.map(|(item, _)| item)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::overview::fixtures::{NONE, node_id, ring};

    const A: DisplayNodeId = DisplayNodeId(node_id(1));
    const B: DisplayNodeId = DisplayNodeId(node_id(2));

    fn assignment(runs: &[(u16, u16, u16)]) -> SlotAssignment {
        SlotAssignment::from_ring(&ring(1, &[1, 2], runs))
    }

    #[test]
    fn runs_are_expanded_and_bogus_values_are_tolerated() {
        for (runs, owners) in [
            (&[][..], vec![]),
            (&[(2, 0, 0), (1, 1, 0)], vec![Some(A), Some(A), Some(B)]),
            (&[(1, NONE, 0), (1, 5, 1)], vec![None, None]),
        ] {
            assert_eq!(assignment(runs).owners, owners, "{runs:?}");
        }
        let huge = assignment(&[(u16::MAX, 0, 0); 100]);
        assert_eq!(huge.owners.len(), MAX_SLOTS);
    }

    #[test]
    fn merging_takes_the_most_common_opinion() {
        for (items, expected) in [
            (&[][..], None),
            (&[1], Some(1)),
            (&[1, 2], Some(1)),
            (&[1, 2, 2], Some(2)),
            (&[3, 1, 2, 2, 1], Some(1)),
        ] {
            assert_eq!(most_common(items).copied(), expected, "{items:?}");
        }
        let views = [&[(4, 0, 1)][..], &[(4, 1, 1)], &[(2, 1, 1), (2, NONE, 1)]];
        let merged = SlotAssignment::merge(&views.map(assignment));
        assert_eq!(merged.owners, [B, B, A, A].map(Some));
        assert_eq!(merged.targets, [Some(B); 4]);
    }

    #[test]
    fn moves_are_grouped_by_source_and_destination() {
        let slots = assignment(&[(5, 0, 0), (3, 0, 1), (1, NONE, 1), (2, 1, NONE), (4, 0, 1)]);
        let to_b = |from, slots| SlotMove { from, to: B, slots };
        assert_eq!(slots.moves(), [to_b(Some(A), 7), to_b(None, 1)]);
        let bounds: Vec<_> = slots.ranges().iter().map(|r| (r.first, r.last)).collect();
        assert_eq!(bounds, [(0, 4), (5, 7), (8, 8), (9, 10), (11, 14)]);
    }
}
