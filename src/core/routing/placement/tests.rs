use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use ratelimit_golden::assert_golden;
use xxhash_rust::xxh3::xxh3_64;

use super::*;
use crate::types::{MAX_WEIGHT, Slot, SplitMix64};

const NO_ZONES: &[&str] = &[""];
const THREE_ZONES: &[&str] = &["a", "b", "c"];

/// Members of weight 1 with random but reproducible ids, which take the zones in turn.
fn members(seed: u64, count: usize, zones: &[&str]) -> Vec<PlacementNode> {
    let mut random = SplitMix64::new(seed);
    let member = |zone: &&str| PlacementNode {
        node: NodeId(random.next().into()),
        weight: 1,
        zone: (*zone).to_owned(),
        unavailable: false,
    };
    zones.iter().cycle().take(count).map(member).collect()
}

/// Clusters whose nodes draw from a few zones and a few weights, some more often than others.
fn clusters() -> impl Strategy<Value = Vec<PlacementNode>> {
    let zones = vec(select(vec!["", "a", "b", "c", "d", "e"]), 1..8);
    let weights = vec(select(vec![1, 1, 1, 2, 3, MAX_WEIGHT]), 1..4);
    let nodes = (zones, weights)
        .prop_flat_map(|(zones, weights)| vec((select(zones), select(weights)), 3..40));
    (any::<u64>(), nodes).prop_map(|(seed, nodes)| {
        let (zones, weights): (Vec<_>, Vec<_>) = nodes.into_iter().unzip();
        let mut members = members(seed, zones.len(), &zones);
        for (member, weight) in members.iter_mut().zip(weights) {
            member.weight = weight;
        }
        members
    })
}

fn owner(target: &Replicas) -> NodeId {
    target.as_slice()[0]
}

fn owned_by(targets: &[Replicas], node: NodeId) -> impl Iterator<Item = &Replicas> {
    targets.iter().filter(move |target| owner(target) == node)
}

fn held_by(targets: &[Replicas], node: NodeId) -> impl Iterator<Item = &Replicas> {
    targets.iter().filter(move |target| target.contains(node))
}

fn nodes_in<'a>(targets: impl IntoIterator<Item = &'a Replicas>) -> BTreeSet<NodeId> {
    targets
        .into_iter()
        .flat_map(Replicas::as_slice)
        .copied()
        .collect()
}

fn zone_of(member: &PlacementNode) -> String {
    if member.zone.is_empty() {
        member.node.to_string()
    } else {
        member.zone.clone()
    }
}

/// The total weight of each zone, lightest first.
fn zone_weights(members: &[PlacementNode]) -> Vec<usize> {
    let mut zones: BTreeMap<String, usize> = BTreeMap::new();
    for member in members {
        *zones.entry(zone_of(member)).or_default() += member.weight as usize;
    }
    let mut weights: Vec<_> = zones.into_values().collect();
    weights.sort_unstable();
    weights
}

/// The replicas per unit of weight that the zones force on some node, in any placement.
///
/// For example, take zones of weight 1, 2 and 7. All three hold three replicas of every slot, the
/// lighter two must hold two, and the lightest must hold one. The last is the most per weight.
/// Likewise, the heaviest node can hold only one replica of every slot.
fn forced_load(members: &[PlacementNode]) -> usize {
    let mut node_weights: Vec<_> = members.iter().map(|it| it.weight as usize).collect();
    node_weights.sort_unstable();

    let mut load = 0;
    for mut weights in [zone_weights(members), node_weights] {
        let replicas_on_the_lighter: &[usize] = match weights.len() {
            1 => &[3],
            2 => &[3, 1],
            _ => &[3, 2, 1],
        };
        for replicas in replicas_on_the_lighter {
            load = load.max(replicas * Slot::count() / weights.iter().sum::<usize>());
            weights.pop();
        }
    }
    load
}

/// The replicas per unit of weight that are forced on some node because a copyset cannot be split.
///
/// Either one of the lightest nodes takes a whole copyset, or the other nodes do without them. For
/// example, if a zone has a node of weight 16 and five of weight 1, the heavy one may hold it all.
fn forced_load_of_whole_copysets(members: &[PlacementNode], copyset_slots: usize) -> usize {
    let lightest = members.iter().map(|it| it.weight).min().unwrap();
    let mut others = members.to_vec();
    others.retain(|it| it.weight > lightest);
    if others.is_empty() {
        return 0;
    }
    forced_load(&others).min(copyset_slots / lightest as usize)
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 16, ..ProptestConfig::with_cases(64) })]

    #[test]
    #[ignore = "takes long (tools/test --all)"]
    fn partners_are_few_zones_are_distinct_and_loads_are_bounded(members in clusters()) {
        let targets = targets(&members, 3).unwrap();

        let zones: BTreeMap<_, _> = members.iter().map(|it| (it.node, zone_of(it))).collect();
        let zone_weights = zone_weights(&members);
        for target in &targets {
            let used: BTreeSet<_> = target.as_slice().iter().map(|node| &zones[node]).collect();
            prop_assert_eq!(target.as_slice().len(), 3);
            prop_assert_eq!(used.len(), zone_weights.len().min(3));
        }

        let total_weight: usize = zone_weights.iter().sum();
        let owned = |member: &PlacementNode| owned_by(&targets, member.node).count();
        // A partner takes a whole copyset, however light it is.
        let largest_copyset = members.iter().map(owned).max().unwrap() / ROUNDS;
        let forced = forced_load_of_whole_copysets(&members, largest_copyset);
        let forced = forced.max(forced_load(&members));
        for member in &members {
            let mut partners = nodes_in(owned_by(&targets, member.node));
            partners.remove(&member.node);
            prop_assert!(partners.len() <= 4);

            let weight = member.weight as usize;
            let max_owned = (110 * Slot::count() * weight).div_ceil(100 * total_weight);
            prop_assert!(owned(member) <= max_owned);

            let held = held_by(&targets, member.node).count();
            let max_held = forced * weight * 140 / 100 + largest_copyset;
            prop_assert!(held <= max_held, "{member:?} holds {held} > {max_held}");
        }
    }
}

#[test]
fn slots_get_the_wanted_replicas_or_one_in_small_clusters() {
    for (nodes, wanted, expected) in [(5, 3, 3), (3, 3, 3), (2, 3, 1), (1, 3, 1), (5, 1, 1)] {
        for target in targets(&members(0, nodes, NO_ZONES), wanted).unwrap() {
            assert_eq!(target.as_slice().len(), expected);
        }
    }
    assert_eq!(targets(&[], 3), None);
}

#[test]
fn a_node_without_weight_gets_nothing() {
    let mut members = members(0, 4, NO_ZONES);
    members[0].weight = 0;
    assert_eq!(targets(&members, 3), targets(&members[1..], 3));
    assert_eq!(targets(&members[..1], 3), None);
}

#[test]
fn owners_do_not_depend_on_the_replica_count() {
    let members = members(0, 20, THREE_ZONES);
    let owners = |wanted| -> Vec<NodeId> {
        let targets = targets(&members, wanted).unwrap();
        targets.iter().map(owner).collect()
    };
    assert_eq!(owners(1), owners(3));
}

/// Nodes of all versions must agree on the targets, or they would move slots back and forth.
#[test]
fn targets_are_stable_and_independent_of_the_order_of_members() {
    let mut members = members(0, 31, &["a", "b", "a", "c", ""]);
    members[3].weight = 2;
    let fingerprint = |members: &[PlacementNode]| {
        let targets = targets(members, 3).unwrap();
        let nodes = targets.iter().flat_map(Replicas::as_slice);
        let bytes: Vec<u8> = nodes.flat_map(|node| node.0.to_le_bytes()).collect();
        xxh3_64(&bytes)
    };
    let expected = fingerprint(&members);
    assert_golden("derived", "placement", &expected.to_be_bytes());
    members.reverse();
    assert_eq!(fingerprint(&members), expected);
}

#[test]
fn equal_nodes_hold_even_shares_and_have_about_four_neighbours_at_any_size() {
    for zones in [NO_ZONES, THREE_ZONES] {
        for count in [12, 31, 256] {
            let members = members(0, count, zones);
            let targets = targets(&members, 3).unwrap();
            let neighbours =
                |member: &PlacementNode| nodes_in(held_by(&targets, member.node)).len() - 1;
            let total: usize = members.iter().map(neighbours).sum();
            assert!(10 * total <= 45 * count, "{total} for {count} nodes");

            let held = |member: &PlacementNode| held_by(&targets, member.node).count();
            let fullest = members.iter().map(held).max().unwrap();
            let percent_of_mean = 100 * fullest * count / (3 * Slot::count());
            assert!(
                percent_of_mean <= 140,
                "{percent_of_mean} % for {count} nodes"
            );
        }
    }
}

#[test]
fn four_partners_are_next_in_line_for_the_slots_of_a_node() {
    let members = members(0, 12, THREE_ZONES);
    let targets = targets(&members, 3).unwrap();
    let owned = owned_by(&targets, members[1].node);
    let successors: BTreeSet<_> = owned.map(|replicas| replicas.as_slice()[1]).collect();
    assert_eq!(successors.len(), 4);
}

#[test]
fn without_replication_only_the_slots_of_an_unavailable_node_move() {
    let mut members = members(0, 30, NO_ZONES);
    let before = targets(&members, 1).unwrap();
    members[1].unavailable = true;
    let after = targets(&members, 1).unwrap();
    for (before, after) in before.iter().zip(&after) {
        assert_eq!(before != after, owner(before) == members[1].node);
    }
    assert_eq!(targets(&members[1..2], 1), None);
}

/// What a join copies on average, in tenths of what one node holds afterwards.
fn copied_by_a_join(nodes: usize, replicas: usize) -> usize {
    const SAMPLES: usize = 10;
    let mut copied = 0;
    for seed in 0..SAMPLES {
        let members = members(seed as u64, nodes + 1, THREE_ZONES);
        let before = targets(&members[..nodes], replicas).unwrap();
        let after = targets(&members, replicas).unwrap();
        for (before, after) in before.iter().zip(&after) {
            copied += nodes_in([after]).difference(&nodes_in([before])).count();
        }
    }
    let held_by_one = replicas * Slot::count() / (nodes + 1);
    10 * copied / (SAMPLES * held_by_one)
}

/// The manual's page on scaling quotes these figures.
#[test]
#[ignore = "takes long (tools/test --all)"]
fn a_join_copies_the_data_of_a_few_nodes() {
    let copied = |replicas| [3, 12, 24, 60].map(|nodes| copied_by_a_join(nodes, replicas));
    assert_eq!(copied(1), [9, 10, 10, 12]);
    assert_eq!(copied(3), [6, 31, 41, 72]);
}

#[test]
fn two_nodes_replicate_only_in_a_cluster_that_was_replicated() {
    for (nodes, wanted, was_replicated, expected) in [
        (3, 3, false, 3),
        (2, 3, false, 1),
        (2, 3, true, 2),
        (2, 1, true, 1),
        (1, 3, true, 1),
    ] {
        assert_eq!(effective_replicas(nodes, wanted, was_replicated), expected);
    }
}

#[test]
fn two_replicas_are_on_both_nodes() {
    let pair = members(1, 2, NO_ZONES);
    let owners = targets(&pair, 1).unwrap();
    for (replicas, owner) in targets(&pair, 2).unwrap().iter().zip(owners) {
        assert_eq!(replicas.as_slice().len(), 2);
        assert_eq!(replicas.as_slice()[..1], *owner.as_slice());
    }
}
