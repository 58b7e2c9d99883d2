use proptest::prelude::*;

use super::*;
use crate::types::{Replicas, SplitMix64};

/// Members with random but reproducible ids.
fn members(seed: u64, count: usize) -> Vec<(NodeId, u32)> {
    let mut random = SplitMix64::new(seed.wrapping_mul(0x1234_5678_9abc_def1));
    let mut half = || u128::from(random.next());
    let member = |_| (NodeId(half() << 64 | half()), 1);
    (0..count).map(member).collect()
}

fn owners(members: &[(NodeId, u32)]) -> Vec<NodeId> {
    PlacementRing::new(members).owners().unwrap()
}

/// The largest share divided by the mean, in thousandths.
fn imbalance(members: &[(NodeId, u32)]) -> usize {
    let owners = owners(members);
    let share = |node| owners.iter().filter(|&&owner| owner == node).count();
    let largest = members.iter().map(|&(node, _)| share(node)).max().unwrap();
    largest * members.len() * 1000 / owners.len()
}

const SEEDS: u64 = 20;

/// Results over [`SEEDS`] random clusters of one size. Ratios are in thousandths.
struct Balance {
    nodes: usize,
    /// The median and the worst [`imbalance`].
    measured: [usize; 2],
    /// The documented upper bounds for `measured`.
    bounds: [usize; 2],
    /// The most slots that a join moved, relative to the new node's ideal share.
    max_moved: usize,
}

#[rustfmt::skip]
const BALANCE: [Balance; 4] = [
    Balance { nodes: 3, measured: [1031, 1073], bounds: [1080, 1120], max_moved: 1046 },
    Balance { nodes: 5, measured: [1047, 1135], bounds: [1120, 1180], max_moved: 1113 },
    Balance { nodes: 10, measured: [1098, 1164], bounds: [1180, 1250], max_moved: 1152 },
    Balance { nodes: 30, measured: [1186, 1281], bounds: [1300, 1450], max_moved: 1150 },
];

/// The first `count` distinct nodes that follow `slot` on the ring, or all if there are fewer.
fn successors(ring: &PlacementRing, slot: Slot, count: usize) -> Replicas {
    let nodes = ring.walk(slot, |found| found.len() >= count);
    Replicas::from_nodes(&nodes[..count.min(nodes.len())])
}

#[test]
fn shares_are_balanced_within_the_documented_bounds() {
    for Balance {
        nodes,
        measured,
        bounds,
        ..
    } in BALANCE
    {
        let samples = (0..SEEDS).map(|seed| imbalance(&members(seed, nodes)));
        let mut samples: Vec<usize> = samples.collect();
        samples.sort_unstable();
        let found = [samples[10], samples[19]];
        assert_eq!(found, measured, "{nodes} nodes");
        assert!(found[0] <= bounds[0] && found[1] <= bounds[1]);
    }
}

#[test]
fn a_join_moves_slots_only_to_the_new_node_and_little_more_than_its_share() {
    for Balance {
        nodes, max_moved, ..
    } in BALANCE
    {
        let mut moved = 0;
        for seed in 0..SEEDS {
            let members = members(seed, nodes + 1);
            let new_node = members[nodes].0;
            let before = owners(&members[..nodes]);
            let after = owners(&members);
            let changed: Vec<_> = before.iter().zip(&after).filter(|(b, a)| b != a).collect();
            assert!(changed.iter().all(|&(_, &after)| after == new_node));
            moved = moved.max(changed.len() * (nodes + 1) * 1000 / after.len());
        }
        assert_eq!(moved, max_moved, "{nodes} nodes");
        assert!(moved <= 1300);
    }
}

/// Nodes of all versions must agree on these values, so they must never change.
#[test]
fn positions_and_successors_are_stable() {
    let point = VirtualNode {
        node: NodeId(7),
        number: 3,
    };
    let slot = |number| Slot::new(number).unwrap();
    assert_eq!(point.position(), 0x2af7_7221_7e50_4f0e);
    assert_eq!(SlotPoint(slot(9)).position(), 0x32aa_b9f4_6c9e_bd21);
    let [one, two, three] = [1, 2, u128::MAX].map(NodeId);
    let ring = PlacementRing::new(&[(one, 1), (two, 2), (three, 1)]);
    for (number, expected) in [
        (0, [three, two, one]),
        (1, [three, one, two]),
        (2, [two, one, three]),
        (1000, [three, one, two]),
        (4095, [three, one, two]),
    ] {
        assert_eq!(successors(&ring, slot(number), 3).as_slice(), expected);
    }
}

#[test]
fn shares_are_proportional_to_weights() {
    let [none, one, three] = [5, 6, 7].map(NodeId);
    let owners = owners(&[(none, 0), (one, 1), (three, 3)]);
    let share = |node| owners.iter().filter(|&&owner| owner == node).count();
    assert_eq!((share(none), share(one) + share(three)), (0, 4096));
    assert!((2900..3250).contains(&share(three)), "{}", share(three));
    assert_eq!(PlacementRing::new(&[(none, 0)]).owners(), None);
    let empty = PlacementRing::new(&[]);
    assert_eq!(successors(&empty, Slot::new(0).unwrap(), 3).as_slice(), []);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(20))]
    /// The model is a sorted list of all points, scanned from the slot's position.
    #[test]
    fn successors_match_the_model_regardless_of_member_order(
        members in proptest::collection::btree_map(0..1000_u128, 0..3_u32, 0..6),
        slot in 0..4096_u16,
        count in 0..5_usize,
    ) {
        let mut members: Vec<_> = members.into_iter().map(|(id, w)| (NodeId(id), w)).collect();
        let slot = Slot::new(slot).unwrap();
        let mut points: Vec<(u64, NodeId)> = members
            .iter()
            .flat_map(|&(node, weight)| (0..VIRTUAL_NODES * weight).map(move |number| VirtualNode { node, number }))
            .map(|point| (point.position(), point.node))
            .collect();
        points.sort_unstable();
                let start = SlotPoint(slot).position();
                let following = points.iter().filter(|point| point.0 >= start);
        let mut expected = Vec::new();
        for &(_, node) in following.chain(&points) {
            if expected.len() < count && !expected.contains(&node) {
                expected.push(node);
            }
        }
                let found = successors(&PlacementRing::new(&members), slot, count);
        prop_assert_eq!(found.as_slice(), &expected);
        members.reverse();
                prop_assert_eq!(successors(&PlacementRing::new(&members), slot, count), found);
    }
}
