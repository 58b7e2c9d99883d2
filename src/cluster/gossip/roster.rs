//! The nodes of the cluster, as every node keeps them: who belongs, with which weight, and who has
//! gone for good. Alive or not is another question (see [`super::swim`]).
//!
//! Each entry is written by its own node, and its standing also by whoever removes it. Copies are
//! merged by taking the greater one in one total order, so that all nodes end with the same list
//! whatever they hear, in whatever order and however often: removed for ever before all else, then
//! the later boot, then one that has left, then the later revision.
//!
//! The ring is made of the entries, never of who answers: losing sight of a node moves nothing.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry as Place;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::identity::Address;
use super::roster_bytes;
use crate::protocol::bounded;
use crate::types::{BootCounter, MAX_KNOWN_NODES, MAX_WEIGHT, NodeId};

/// Most nodes that are part of the cluster.
pub(crate) const MAX_NODES: usize = 256;

/// With room for fewer new nodes than this, the log says so.
const LOW_CAPACITY_THRESHOLD: usize = MAX_KNOWN_NODES / 4;

/// It says so again each time this many more have joined.
const CAPACITY_WARNING_STEP: usize = LOW_CAPACITY_THRESHOLD / 8;

/// Most addresses of a node.
pub(crate) const MAX_ADDRESSES: usize = 4;

/// Longest name of a certificate or zone.
pub(crate) const MAX_NAME_BYTES: usize = 64;

/// Seed of the digest, so that it is no other hash by accident.
const DIGEST_SEED: u64 = 0x726f_7374_6572_0001;

/// How a node begins anew. Its certificates are in `certs`, and maybe the cluster's only `ca.key`.
const REJOIN_HINT: &str = "start it with --join and a data directory that is empty but for `certs`";

/// What a node is to the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) enum MemberStatus {
    /// It takes slots.
    Active,
    /// It gives its slots to others.
    Draining,
    /// It has given them away and gone; it may come back with a higher boot counter.
    Left,
    /// An operator has vouched that it is gone. It never comes back under this id.
    Removed,
    /// It is about to stop and hands over what it owns, but keeps what it replicates: it will be
    /// back.
    Stopping,
}

/// A node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct RosterEntry {
    /// Which one.
    pub(crate) node: NodeId,
    /// Which start of the node wrote this.
    pub(crate) boot: BootCounter,
    /// Counts the changes within that start.
    pub(crate) revision: u64,
    /// What it is to the cluster.
    pub(crate) status: MemberStatus,
    /// Its share of the slots, relative to the others'; 1 to [`MAX_WEIGHT`].
    pub(crate) weight: u32,
    /// Hash of the policy set that it has in force.
    pub(crate) policy_hash: u64,
    /// Where it is reached; at least one, at most [`MAX_ADDRESSES`].
    #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_ADDRESSES>")]
    pub(crate) addresses: Vec<Address>,
    /// The name in its certificate; empty if none is known.
    pub(crate) certificate: String,
    /// Where it stands, in the operator's words; may be empty.
    pub(crate) zone: String,
}

impl RosterEntry {
    /// Whether every field is within its bounds; one that is not is never taken into a roster.
    pub(crate) fn is_valid(&self) -> bool {
        let name_is_sound =
            |name: &str| name.len() <= MAX_NAME_BYTES && !name.chars().any(char::is_control);
        (1..=MAX_ADDRESSES).contains(&self.addresses.len())
            && (1..=MAX_WEIGHT).contains(&self.weight)
            && name_is_sound(&self.certificate)
            && name_is_sound(&self.zone)
    }

    /// Whether the node is part of the cluster, and has not gone for good.
    pub(crate) const fn is_member(&self) -> bool {
        match self.status {
            MemberStatus::Active | MemberStatus::Draining | MemberStatus::Stopping => true,
            MemberStatus::Left | MemberStatus::Removed => false,
        }
    }

    /// The order in which copies win; of two equal ranks the rest decides, alike everywhere.
    fn merge_order(&self) -> (bool, BootCounter, bool, u64, &Self) {
        let removed = self.status == MemberStatus::Removed;
        let left = self.status == MemberStatus::Left;
        (removed, self.boot, left, self.revision, self)
    }
}

/// What a node claims to be when it connects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct IdentityClaim<'a> {
    /// Its id.
    pub(crate) node: NodeId,
    /// Its boot counter.
    pub(crate) boot: BootCounter,
    /// Where it says that it is reached.
    pub(crate) address: &'a Address,
    /// The name in the certificate that it has shown.
    pub(crate) certificate: &'a str,
}

/// Why a node is not let in, or an entry not taken.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RosterError {
    /// An operator has removed the node.
    #[error("node {node} was removed from the cluster; {REJOIN_HINT}")]
    Removed {
        /// Which.
        node: NodeId,
    },
    /// The node has been seen with a higher boot counter: its data directory is an old copy, or was
    /// copied and started elsewhere.
    #[error(
        "node {node} has started {claimed} times, but was seen with {known}: its data directory is \
         an old copy or runs elsewhere too; {REJOIN_HINT}, but go on with the one that has started {known} \
         times, if there is one"
    )]
    StaleBoot {
        /// Which.
        node: NodeId,
        /// Its boot counter.
        claimed: BootCounter,
        /// The one it was seen with.
        known: BootCounter,
    },
    /// The same id at two addresses, with one boot counter or at once with two certificates: a copied data
    /// directory. The one that was let in has the newer counts, also if it has stopped since.
    #[error(
        "node {node} was started at {known} already, on a copy of the same data directory: go on \
         with that one; stop the one at {claimed}, then {REJOIN_HINT}"
    )]
    Cloned {
        /// Which.
        node: NodeId,
        /// Where the one runs that is refused.
        claimed: Address,
        /// Where the other one was started.
        known: Address,
    },
    /// The certificate is another node's.
    #[error(
        "node {node} belongs to the certificate `{known}` but has shown `{claimed}`; give it its \
         own certificate, or remove the node and let it join anew"
    )]
    WrongCertificate {
        /// Which node.
        node: NodeId,
        /// The name in the certificate that it has shown.
        claimed: String,
        /// The name in the certificate that it had.
        known: String,
    },
    /// There are no more nodes.
    #[error(
        "the cluster has {MAX_NODES} nodes already (remove those that are gone), or has had \
         {MAX_KNOWN_NODES} (start this one on the data directory of one that has left)"
    )]
    Full,
    /// A field of the entry is out of bounds.
    #[error("the entry of node {node} is out of bounds")]
    InvalidEntry {
        /// Whose.
        node: NodeId,
    },
}

/// All nodes of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Roster {
    entries: BTreeMap<NodeId, RosterEntry>,
}

impl Roster {
    /// All entries, by node id.
    pub(crate) fn entries(&self) -> impl ExactSizeIterator<Item = &RosterEntry> {
        self.entries.values()
    }

    /// The entry of a node.
    #[cfg(test)]
    pub(crate) fn get(&self, node: NodeId) -> Option<&RosterEntry> {
        self.entries.get(&node)
    }

    /// Takes a copy of an entry; whether anything has changed.
    ///
    /// # Errors
    /// [`RosterError::InvalidEntry`], [`RosterError::Full`]; nothing has changed then.
    pub(crate) fn merge(&mut self, entry: RosterEntry) -> Result<bool, RosterError> {
        let node = entry.node;
        if !entry.is_valid() {
            return Err(RosterError::InvalidEntry { node });
        }
        let full = !self.entries.contains_key(&node) && self.is_full(entry.is_member());
        match self.entries.entry(node) {
            Place::Vacant(_) if full => Err(RosterError::Full),
            Place::Vacant(place) => {
                place.insert(entry);
                Ok(true)
            }
            Place::Occupied(mut place) if entry.merge_order() > place.get().merge_order() => {
                place.insert(entry);
                Ok(true)
            }
            Place::Occupied(_) => Ok(false),
        }
    }

    /// Puts in what a node says of itself, as its next revision; whether that changed anything. What
    /// another node has made of its standing is seen in the entry before, and goes on only if the
    /// node says so.
    ///
    /// # Errors
    /// [`RosterError::Removed`], [`RosterError::InvalidEntry`], [`RosterError::Full`].
    pub(crate) fn publish(&mut self, mut own: RosterEntry) -> Result<bool, RosterError> {
        let node = own.node;
        if let Some(known) = self.entries.get(&node) {
            if known.status == MemberStatus::Removed {
                return Err(RosterError::Removed { node });
            }
            own.revision = known.revision;
            if *known == own {
                return Ok(false);
            }
            if known.boot == own.boot {
                own.revision = known.revision.saturating_add(1);
            }
        }
        self.merge(own)
    }

    /// Removes a node for ever, on the word of an operator; whether it was not removed before.
    /// `false` too if the node is not known.
    pub(crate) fn remove(&mut self, node: NodeId) -> bool {
        self.set_status(node, MemberStatus::Removed)
    }

    /// Changes what a node is to the cluster, as its next revision; whether that changed anything.
    /// A node that was removed stays so.
    pub(crate) fn set_status(&mut self, node: NodeId, standing: MemberStatus) -> bool {
        let Some(entry) = self.entries.get_mut(&node) else {
            return false;
        };
        if entry.status == MemberStatus::Removed || entry.status == standing {
            return false;
        }
        entry.status = standing;
        entry.revision = entry.revision.saturating_add(1);
        true
    }

    /// Whether a node that connects is the one it claims to be.
    ///
    /// # Errors
    /// [`RosterError`], with what to do about it.
    pub(crate) fn admit(&self, claim: IdentityClaim<'_>) -> Result<(), RosterError> {
        let node = claim.node;
        let Some(known) = self.entries.get(&node) else {
            return if self.is_full(true) {
                Err(RosterError::Full)
            } else {
                Ok(())
            };
        };
        if known.status == MemberStatus::Removed {
            return Err(RosterError::Removed { node });
        }
        // First, since an old copy must stop, whatever certificate it was given.
        if claim.boot < known.boot {
            return Err(RosterError::StaleBoot {
                node,
                claimed: claim.boot,
                known: known.boot,
            });
        }
        if !known.certificate.is_empty() && known.certificate != claim.certificate {
            return Err(RosterError::WrongCertificate {
                node,
                claimed: claim.certificate.to_owned(),
                known: known.certificate.clone(),
            });
        }
        match known.addresses.first() {
            // One start has one address. That the other one may have stopped does not matter: as this node it
            // has promised and granted what the one that claims does not know (R7).
            Some(first) if claim.boot == known.boot && !known.addresses.contains(claim.address) => {
                Err(RosterError::Cloned {
                    node,
                    claimed: claim.address.clone(),
                    known: first.clone(),
                })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Whether there is no room for a node that is not known; `is_part` if it is one of the cluster, and
    /// not only to be remembered.
    fn is_full(&self, is_part: bool) -> bool {
        let parts = || self.entries.values().filter(|it| it.is_member()).count();
        self.entries.len() >= MAX_KNOWN_NODES || is_part && parts() >= MAX_NODES
    }

    /// How many nodes can join that were never part of the cluster, if it is to be said now: they are few,
    /// and nodes have joined since `before` were known.
    pub(crate) fn capacity_warning(&self, before: usize) -> Option<usize> {
        let room = |known: usize| MAX_KNOWN_NODES.saturating_sub(known);
        let now = room(self.entries.len());
        (now < LOW_CAPACITY_THRESHOLD
            && now / CAPACITY_WARNING_STEP != room(before) / CAPACITY_WARNING_STEP)
            .then_some(now)
    }

    /// The nodes that an operator has removed.
    pub(crate) fn removed(&self) -> impl Iterator<Item = NodeId> {
        let entries = self.entries.values();
        let removed = entries.filter(|entry| entry.status == MemberStatus::Removed);
        removed.map(|entry| entry.node)
    }

    /// The nodes that slots should be on, by node id: those that take slots, and those that will be
    /// back. One that does not answer stays among them.
    pub(crate) fn ring_members(&self) -> impl Iterator<Item = &RosterEntry> {
        let of_ring = [MemberStatus::Active, MemberStatus::Stopping];
        let entries = self.entries.values();
        entries.filter(move |entry| of_ring.contains(&entry.status))
    }

    /// A hash of the whole list: two nodes with the same one know the same.
    pub(crate) fn digest(&self) -> u64 {
        xxh3_64_with_seed(&self.to_bytes(), DIGEST_SEED)
    }

    /// The bytes to store; see [`roster_bytes`].
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        roster_bytes::encode(self.entries.values())
    }

    /// A roster from its bytes; `None` if they are not ones of [`Roster::to_bytes`].
    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let mut roster = Self::default();
        for entry in roster_bytes::decode(bytes)? {
            // Nodes that had left may be back, and be more than would be let in anew.
            if !entry.is_valid() || roster.entries.insert(entry.node, entry).is_some() {
                return None;
            }
        }
        Some(roster)
    }
}
