//! The client's copy of the slot map: which nodes own and replicate each slot.
//!
//! It has two sources. Complete routes, pushed by a node, carry no epochs and replace everything.
//! Between them, `NotOwner` redirects update single slots, and the highest epoch wins. A stale
//! entry costs a round trip but never a permit, because the node checks ownership itself.

use std::collections::BTreeMap;

use ratelimit_core::policy::address::Ipv6Prefix;
use ratelimit_core::protocol::routes::ReplicaRoutes;
use ratelimit_core::types::{MAX_ADVERTISED_REPLICAS, NodeId, SLOT_COUNT, Slot};

use super::conn::Endpoint;

/// A slot's owner, followed by its other replicas in failover order, as indices into
/// [`RouteTable::nodes`].
pub(crate) type SlotReplicas = [Option<u16>; MAX_ADVERTISED_REPLICAS];

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KnownNode {
    pub(crate) id: NodeId,
    /// The advertised address, or `None` if it is not a valid `host:port`.
    pub(crate) address: Option<Endpoint>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InvalidRoutes {
    #[error("the routes cover {slots} slots instead of {SLOT_COUNT}")]
    SlotCount { slots: usize },
    #[error("the routes refer to a node or replica set that they do not list")]
    DanglingIndex,
    #[error("the routes belong to a different cluster")]
    WrongCluster,
}

#[derive(Debug)]
pub(crate) struct RouteTable {
    /// The version tag of the last complete routes.
    tag: Option<u64>,
    ipv6_prefix: Ipv6Prefix,
    nodes: Vec<KnownNode>,
    /// Indexed by slot.
    slots: Vec<SlotReplicas>,
    /// The epoch of the latest redirect for each slot, since the last complete routes.
    redirect_epochs: BTreeMap<Slot, u64>,
}

impl Default for RouteTable {
    fn default() -> Self {
        Self {
            tag: None,
            ipv6_prefix: Ipv6Prefix::default(),
            nodes: Vec::new(),
            slots: vec![SlotReplicas::default(); Slot::count()],
            redirect_epochs: BTreeMap::new(),
        }
    }
}

impl RouteTable {
    pub(crate) const fn ipv6_prefix(&self) -> Ipv6Prefix {
        self.ipv6_prefix
    }

    /// Returns all known nodes. The list is empty until the first routes arrive.
    pub(crate) fn nodes(&self) -> &[KnownNode] {
        &self.nodes
    }

    /// Returns the replicas of every slot, indexed by slot.
    pub(crate) fn slots(&self) -> &[SlotReplicas] {
        &self.slots
    }

    /// Returns the nodes that own at least one slot. A node that only holds replicas has just
    /// joined or is about to stop, and is not worth a connection.
    pub(crate) fn owners(&self) -> impl Iterator<Item = &KnownNode> {
        let mut is_owner = vec![false; self.nodes.len()];
        for index in self.slots.iter().filter_map(|[owner, ..]| *owner) {
            is_owner[usize::from(index)] = true;
        }
        let nodes = self.nodes.iter().zip(is_owner);
        nodes.filter_map(|(node, is_owner)| is_owner.then_some(node))
    }

    /// Returns the owner of every slot, in slot order.
    pub(crate) fn slot_owners(&self) -> impl Iterator<Item = Option<NodeId>> {
        let owners = self.slots.iter().map(|&[owner, ..]| owner);
        owners.map(|index| Some(self.nodes[usize::from(index?)].id))
    }

    /// Replaces the table with `routes` and returns whether it changed. On error it is unchanged.
    pub(crate) fn replace(&mut self, routes: &ReplicaRoutes) -> Result<bool, InvalidRoutes> {
        if self.tag == Some(routes.tag) && self.redirect_epochs.is_empty() {
            return Ok(false);
        }
        let nodes = routes.nodes.iter().map(|node| KnownNode {
            id: NodeId(node.node),
            address: Some(Endpoint::from(&node.address))
                .filter(|endpoint| endpoint.parse().is_ok()),
        });
        *self = Self {
            tag: Some(routes.tag),
            ipv6_prefix: routes.ipv6_prefix,
            nodes: nodes.collect(),
            slots: expand_runs(routes)?,
            redirect_epochs: BTreeMap::new(),
        };
        Ok(true)
    }

    /// Records that `owner` owns `slot` at `epoch`, and moves the previous owner to the end of the
    /// failover order. Returns whether the table changed.
    pub(crate) fn redirect(&mut self, slot: Slot, epoch: u64, owner: NodeId) -> bool {
        let latest_epoch = self.redirect_epochs.entry(slot).or_default();
        if epoch < *latest_epoch {
            return false;
        }

        *latest_epoch = epoch;
        let index = self.nodes.iter().position(|node| node.id == owner);
        let new_owner = index.and_then(|index| u16::try_from(index).ok());
        let replicas = &mut self.slots[slot.index()];
        let [old_owner, second, third] = *replicas;
        if new_owner == old_owner {
            return false;
        }

        // For example, a redirect to B turns [A, B, C] into [B, C, A].
        let mut others = [second, third, old_owner]
            .into_iter()
            .flatten()
            .filter(|index| Some(*index) != new_owner);
        *replicas = [new_owner, others.next(), others.next()];
        true
    }
}

/// Decodes the run-length encoded slot map.
fn expand_runs(routes: &ReplicaRoutes) -> Result<Vec<SlotReplicas>, InvalidRoutes> {
    let slots = routes.runs.iter().map(|run| usize::from(run.slots)).sum();
    if slots != Slot::count() {
        return Err(InvalidRoutes::SlotCount { slots });
    }
    let mut expanded = Vec::with_capacity(slots);
    for run in &routes.runs {
        let replicas = *routes
            .sets
            .get(usize::from(run.set))
            .ok_or(InvalidRoutes::DanglingIndex)?;
        let mut indices = replicas.into_iter().flatten();
        if indices.any(|index| usize::from(index) >= routes.nodes.len()) {
            return Err(InvalidRoutes::DanglingIndex);
        }
        expanded.extend(std::iter::repeat_n(replicas, usize::from(run.slots)));
    }
    Ok(expanded)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use ratelimit_core::protocol::routes::{RouteNode, SlotRun};

    use super::*;

    /// Builds routes in which set `n` contains only node `n`, and the set after those is empty.
    fn routes(tag: u64, nodes: &[u128], runs: &[(u16, u16)]) -> ReplicaRoutes {
        let owners = (0..).take(nodes.len()).map(Some).chain([None]);
        let nodes = nodes.iter().map(|&node| RouteNode {
            node,
            address: format!("node-{node}.example:7400"),
        });
        ReplicaRoutes {
            tag,
            policies: 1,
            ipv6_prefix: Ipv6Prefix::default(),
            nodes: nodes.collect(),
            sets: owners.map(|owner| [owner, None, None]).collect(),
            runs: runs
                .iter()
                .map(|&(slots, set)| SlotRun { slots, set })
                .collect(),
        }
    }

    fn owner(table: &RouteTable, slot: u16) -> Option<u128> {
        let [owner, ..] = table.slots()[usize::from(slot)];
        Some(table.nodes()[usize::from(owner?)].id.0)
    }

    fn owners(table: &RouteTable) -> Vec<u128> {
        table.owners().map(|node| node.id.0).collect()
    }

    #[test]
    fn runs_expand_to_an_owner_for_every_slot() {
        let mut table = RouteTable::default();
        assert_eq!(owner(&table, 0), None);
        let runs = [(1, 1), (4000, 0), (90, 3), (5, 1)];
        assert_eq!(table.replace(&routes(5, &[7, 8, 9], &runs)), Ok(true));
        for (slot, node) in [
            (0, Some(8)),
            (1, Some(7)),
            (4000, Some(7)),
            (4001, None),
            (4091, Some(8)),
            (4095, Some(8)),
        ] {
            assert_eq!(owner(&table, slot), node, "slot {slot}");
        }
        assert_eq!(owners(&table), [7, 8]);
    }

    #[test]
    fn invalid_routes_change_nothing() {
        let mut table = RouteTable::default();
        table.replace(&routes(5, &[7], &[(4096, 0)])).unwrap();
        let slot_count = |slots| InvalidRoutes::SlotCount { slots };
        for (runs, error) in [
            (vec![(4095, 0)], slot_count(4095)),
            (vec![(4096, 0), (1, 0)], slot_count(4097)),
            (vec![], slot_count(0)),
            (vec![(4096, 2)], InvalidRoutes::DanglingIndex),
        ] {
            assert_eq!(table.replace(&routes(6, &[8], &runs)), Err(error));
            assert_eq!(owner(&table, 9), Some(7));
        }
        let mut dangling = routes(6, &[8], &[(4096, 0)]);
        dangling.sets[0] = [Some(0), None, Some(1)];
        assert_eq!(table.replace(&dangling), Err(InvalidRoutes::DanglingIndex));
    }

    #[test]
    fn a_redirect_moves_the_previous_owner_to_the_end_of_the_failover_order() {
        let mut table = RouteTable::default();
        let mut replicated = routes(5, &[7, 8, 9, 10], &[(4096, 0)]);
        replicated.sets[0] = [0, 1, 2].map(Some);
        table.replace(&replicated).unwrap();
        assert_eq!(owners(&table), [7], "replicas are not owners");
        for (epoch, owner, expected) in [
            (2, 8, [Some(1), Some(2), Some(0)]),
            (3, 7, [Some(0), Some(2), Some(1)]),
            (4, 10, [Some(3), Some(2), Some(1)]),
            (5, 99, [None, Some(2), Some(1)]),
            (6, 9, [Some(2), Some(1), None]),
        ] {
            assert!(table.redirect(Slot::new(3).unwrap(), epoch, NodeId(owner)));
            assert_eq!(table.slots()[3], expected);
        }
        assert_eq!(table.slots()[4], [Some(0), Some(1), Some(2)]);
    }

    #[test]
    fn an_invalid_address_is_ignored() {
        let mut routes = routes(5, &[7], &[(4096, 0)]);
        routes.nodes[0].address = "no-port".to_owned();
        let mut table = RouteTable::default();
        table.replace(&routes).unwrap();
        assert_eq!(table.nodes()[0].address, None);
    }

    proptest! {
        /// The model holds `(owner, epoch)` for three slots.
        #[test]
        fn the_highest_epoch_since_the_last_complete_routes_wins(
            steps in prop::collection::vec((0..8_u8, 0..3_u16, 0..5_u64, 0..4_u128), 0..60)
        ) {
            let mut table = RouteTable::default();
            let mut model: [(Option<u128>, u64); 3] = [(None, 0); 3];
            let mut nodes: Vec<u128> = Vec::new();
            for (tag, (kind, slot, epoch, node)) in (1..).zip(steps) {
                if kind == 0 {
                    nodes = vec![node, 9];
                    let runs = [(1, 0), (1, 1), (1, 2), (4093, 0)];
                    table.replace(&routes(tag, &nodes, &runs)).unwrap();
                    model = [(Some(node), 0), (Some(9), 0), (None, 0)];
                } else {
                    let entry = &mut model[usize::from(slot)];
                    let previous_owner = entry.0;
                    if epoch >= entry.1 {
                        *entry = (nodes.contains(&node).then_some(node), epoch);
                    }
                    let changed = table.redirect(Slot::new(slot).unwrap(), epoch, NodeId(node));
                    prop_assert_eq!(changed, previous_owner != entry.0);
                }
                for slot in 0..3 {
                    prop_assert_eq!(owner(&table, slot), model[usize::from(slot)].0);
                }
            }
        }
    }
}
