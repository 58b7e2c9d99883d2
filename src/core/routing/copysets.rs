//! Chooses the few *partners* on which an owner's slots are replicated (Cidon et al., "Copysets:
//! Reducing the Frequency of Data Loss in Cloud Storage", USENIX ATC 2013).
//!
//! A *copyset* is an owner with two of its partners. Each owner gets one in each of two rounds, and
//! keeps about half of its slots on each:
//!
//! 1. Each round divides the nodes into groups of three, which have equal weights and are in as
//!    many zones as possible. A group is a copyset of all three of its members, so each of them
//!    holds as much for the others as they hold for it.
//! 2. A node that is left over takes the least loaded nodes of other zones as its partners.
//!
//! For example, nine nodes may form the rows of this grid in the first round, and its columns in
//! the second. Then A shares slots with B, C, D and G, and with nobody else.
//!
//! ```text
//! A B C
//! D E F
//! G H I
//! ```
//!
//! Among equally good candidates, a node chooses by rendezvous hashing (Thaler and Ravishankar,
//! 1998), so most groups of a large cluster survive a change of its members.

use std::cmp::Reverse;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::node::PlacementNode;
use crate::types::NodeId;

/// The number of copysets of each owner.
pub(super) const ROUNDS: usize = 2;

const COPYSET_SIZE: usize = 3;

/// An index into the members.
type Member = usize;

/// Returns the copysets of each of `members`, with that member first.
///
/// There must be at least three members, sorted by id, and no weight may be 0.
pub(super) fn choose(members: &[&PlacementNode]) -> Vec<[Vec<NodeId>; ROUNDS]> {
    let mut builder = Builder::new(members);

    // Heavy owners choose first, so that light ones can fill the gaps.
    let mut owners: Vec<Member> = (0..members.len()).collect();
    owners.sort_by_key(|&owner| Reverse(members[owner].weight));
    for equals in owners.chunk_by(|&one, &other| members[one].weight == members[other].weight) {
        for round in 0..ROUNDS {
            builder.form_groups(equals, round);
        }
        builder.place_leftovers(equals);
    }

    let ids = |copyset: Vec<Member>| copyset.iter().map(|&index| members[index].node).collect();
    let copysets = builder.copysets.into_iter();
    copysets.map(|of_owner| of_owner.map(ids)).collect()
}

struct Builder<'a> {
    members: &'a [&'a PlacementNode],
    /// The zone of each member, identified by the first member in it.
    zones: Vec<Member>,
    zone_count: usize,
    /// By owner and round. Empty until chosen.
    copysets: Vec<[Vec<Member>; ROUNDS]>,
    /// For each member, the summed weights of the owners of the copysets in which it is a partner.
    loads: Vec<u64>,
}

impl<'a> Builder<'a> {
    fn new(members: &'a [&'a PlacementNode]) -> Self {
        let mut zones = Vec::new();
        let mut zone_count = 0;
        for (index, member) in members.iter().enumerate() {
            let earlier_in_zone = members[..index]
                .iter()
                .position(|other| !member.zone.is_empty() && other.zone == member.zone);
            zones.push(earlier_in_zone.unwrap_or(index));
            zone_count += usize::from(earlier_in_zone.is_none());
        }
        Self {
            members,
            zones,
            zone_count,
            copysets: vec![Default::default(); members.len()],
            loads: vec![0; members.len()],
        }
    }

    fn form_groups(&mut self, owners: &[Member], round: usize) {
        for &first in owners {
            if self.can_join_group(first, round)
                && let Some(mut group) = self.find_group(first, round)
            {
                // Each member owns one rotation: ABC, BCA and CAB.
                for _ in 0..COPYSET_SIZE {
                    self.assign(round, group.clone());
                    group.rotate_left(1);
                }
            }
        }
    }

    fn find_group(&self, first: Member, round: usize) -> Option<Vec<Member>> {
        let mut group = vec![first];
        while group.len() < COPYSET_SIZE {
            // Nodes meet only once, so that four others share the work of one that fails.
            let is_new = |&candidate: &Member| {
                let has_met = |&member: &Member| self.is_partner(member, candidate);
                !group.iter().any(has_met)
            };
            let next = self
                .candidates(&group)
                .filter(|&candidate| self.can_join_group(candidate, round))
                .filter(|&candidate| self.weight(candidate) == self.weight(first))
                .filter(is_new)
                .min_by_key(|&candidate| self.rank(first, candidate, round))?;
            group.push(next);
        }
        Some(group)
    }

    /// Whether `member` still needs a copyset in this round, and has room for a group's load.
    ///
    /// In a group, a node is the partner of two owners of its own weight. Its fair load is that of
    /// one group per round, so 4 for a node of weight 1. If that node is already the partner of an
    /// owner of weight 3, a group would raise its load to 5, so it joins none.
    fn can_join_group(&self, member: Member, round: usize) -> bool {
        let group_load = 2 * self.weight(member);
        let fair_load = ROUNDS as u64 * group_load;
        let has_room = self.loads[member] + group_load <= fair_load;
        has_room && !self.has_copyset(member, round)
    }

    fn place_leftovers(&mut self, owners: &[Member]) {
        for &owner in owners {
            for round in 0..ROUNDS {
                if !self.has_copyset(owner, round) {
                    self.assign(round, self.least_loaded_copyset(owner, round));
                }
            }
        }
    }

    fn least_loaded_copyset(&self, owner: Member, round: usize) -> Vec<Member> {
        // The lowest load for its weight wins. In a tie, a node that is not yet a partner does.
        let cost = |&candidate: &Member| {
            let new_load = self.loads[candidate] + self.weight(owner);
            let thousandths_per_weight = 1000 * new_load / self.weight(candidate);
            (
                thousandths_per_weight,
                self.is_partner(owner, candidate),
                self.rank(owner, candidate, round),
            )
        };

        let mut copyset = vec![owner];
        while copyset.len() < COPYSET_SIZE {
            let partner = self.candidates(&copyset).min_by_key(cost);
            copyset.push(partner.expect("there are at least three members"));
        }
        copyset
    }

    /// The members that can extend `copyset`: those in a zone that it lacks, or all others once it
    /// has every zone.
    fn candidates(&self, copyset: &[Member]) -> impl Iterator<Item = Member> {
        let has_every_zone = copyset.len() >= self.zone_count;
        (0..self.members.len()).filter(move |&candidate| {
            if has_every_zone {
                return !copyset.contains(&candidate);
            }
            let zone = self.zones[candidate];
            copyset.iter().all(|&member| self.zones[member] != zone)
        })
    }

    /// Gives `copyset` to its first member.
    fn assign(&mut self, round: usize, copyset: Vec<Member>) {
        let owner = copyset[0];
        for &partner in &copyset[1..] {
            self.loads[partner] += self.weight(owner);
        }
        self.copysets[owner][round] = copyset;
    }

    fn has_copyset(&self, owner: Member, round: usize) -> bool {
        !self.copysets[owner][round].is_empty()
    }

    fn is_partner(&self, owner: Member, other: Member) -> bool {
        let mut copysets = self.copysets[owner].iter();
        copysets.any(|copyset| copyset.contains(&other))
    }

    fn weight(&self, member: Member) -> u64 {
        self.members[member].weight.into()
    }

    /// A pseudo-random number that is the same in both directions, and depends on no third node.
    fn rank(&self, one: Member, other: Member, round: usize) -> u64 {
        let pair = [one.min(other), one.max(other)];
        let ids = pair.map(|member| self.members[member].node.0.to_le_bytes());
        xxh3_64_with_seed(ids.as_flattened(), round as u64)
    }
}
