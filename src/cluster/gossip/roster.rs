//! The durable list of the cluster's nodes, including those that have left or were removed.
//!
//! The roster is a state-based CRDT. Each node writes its own entry; other nodes only remove it,
//! or mark it as having left once they have replaced it.
//!
//! Merging keeps the greater of two entries in a total order, so all
//! nodes converge regardless of message order or duplication.
//!
//! The ring is built from the roster and not from [SWIM](super::swim) liveness, so an unreachable
//! node keeps its place.
//!
//! It is stored as a format byte followed by a [`StoredRoster`] in postcard. Storage adds a checksum.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use ratelimit_core::encoding::bounded;
use ratelimit_core::protocol::frame::decode;
use ratelimit_core::protocol::member_status::{MemberStatus, ReplicaEligibility};
use ratelimit_core::types::{BootCounter, MAX_KNOWN_NODES, MAX_WEIGHT, NodeId};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::history::RosterHistory;
use super::identity::{Address, MemberId};

/// Maximum current members.
pub(crate) const MAX_NODES: usize = 256;

/// A warning is logged when fewer unused node ids than this remain.
const LOW_CAPACITY_THRESHOLD: usize = MAX_KNOWN_NODES / 4;

/// The warning is repeated each time this many more nodes have joined.
const CAPACITY_WARNING_STEP: usize = LOW_CAPACITY_THRESHOLD / 8;

/// Maximum addresses per node.
pub(crate) const MAX_ADDRESSES: usize = 4;

/// Maximum length of a certificate name or zone.
pub(crate) const MAX_NAME_BYTES: usize = 64;

/// Separates the digest from other uses of the hash function.
const DIGEST_SEED: u64 = 0x726f_7374_6572_0001;

/// `certs` must be kept: it holds the node's certificates, and possibly the only `ca.key`.
const REJOIN_HINT: &str = "start it with --join and a data directory that contains only `certs`";

const FORMAT: u8 = 1;

/// One node in the roster. The field order is part of the wire and disk formats.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct RosterEntry {
    pub(crate) node: NodeId,
    /// The incarnation that wrote this entry.
    pub(crate) boot_counter: BootCounter,
    /// Incremented by each change within that incarnation.
    pub(crate) revision: u64,
    pub(crate) status: MemberStatus,
    /// The node's relative share of the slots, from 1 to [`MAX_WEIGHT`].
    pub(crate) weight: u32,
    /// Its advertised addresses: 1 to [`MAX_ADDRESSES`].
    #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_ADDRESSES>")]
    pub(crate) addresses: Vec<Address>,
    /// The name in its certificate, if that has one.
    pub(crate) certificate: Option<String>,
    /// Its failure domain, if it has been given one.
    pub(crate) zone: Option<String>,
}

impl RosterEntry {
    /// Whether all fields are within bounds. A roster only contains valid entries.
    pub(crate) fn is_valid(&self) -> bool {
        let is_valid_name =
            |name: &str| name.len() <= MAX_NAME_BYTES && !name.chars().any(char::is_control);
        (1..=MAX_ADDRESSES).contains(&self.addresses.len())
            && (1..=MAX_WEIGHT).contains(&self.weight)
            && self.certificate.as_deref().is_none_or(is_valid_name)
            && self.zone.as_deref().is_none_or(is_valid_name)
    }

    /// Whether the node has neither left nor been removed.
    pub(crate) const fn is_member(&self) -> bool {
        self.status.is_member()
    }

    pub(crate) fn is_removed(&self) -> bool {
        self.status.replica == ReplicaEligibility::Removed
    }

    /// The greater entry wins a merge. A removal beats everything, and a later incarnation beats an
    /// earlier one. Within an incarnation, having left beats any revision. The remaining fields
    /// break ties deterministically.
    fn merge_order(&self) -> (bool, BootCounter, bool, u64, &Self) {
        let left = self.status.replica == ReplicaEligibility::Left;
        (
            self.is_removed(),
            self.boot_counter,
            left,
            self.revision,
            self,
        )
    }
}

/// Why a node is not admitted, or an entry is not merged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RosterError {
    #[error("node {node} was removed from the cluster; {REJOIN_HINT}")]
    Removed { node: NodeId },
    /// The node was already seen with a higher boot counter.
    #[error(
        "node {node} has boot counter {claimed}, but was already seen with {known}: its data \
             directory is a stale copy or is also in use elsewhere"
    )]
    StaleBoot {
        node: NodeId,
        claimed: BootCounter,
        known: BootCounter,
    },
    /// Two processes use the same node id. The one that was admitted first has the newer counts,
    /// even if it has stopped since.
    #[error(
        "node {node} was already started at {known} from a copy of the same data directory, so \
             the one at {claimed} is out of date"
    )]
    Cloned {
        node: NodeId,
        /// The address of the rejected process.
        claimed: Address,
        /// The address of the admitted one.
        known: Address,
    },
    #[error(
        "node {node} is bound to the certificate `{known}` but presented `{claimed}`; give it its \
             own certificate, or remove the node and let it join again"
    )]
    WrongCertificate {
        node: NodeId,
        claimed: String,
        known: String,
    },
    #[error(
        "the cluster is full: it has {MAX_NODES} members (remove nodes that are gone), or has used \
             {MAX_KNOWN_NODES} node ids (reuse the data directory of a node that has left)"
    )]
    Full,
    #[error("the roster entry of node {node} has a field out of bounds")]
    InvalidEntry { node: NodeId },
}

/// All nodes that are, or ever were, members of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Roster {
    entries: BTreeMap<NodeId, RosterEntry>,
    history: RosterHistory,
}

impl Roster {
    /// All entries, ordered by node id.
    pub(crate) fn entries(&self) -> impl ExactSizeIterator<Item = &RosterEntry> {
        self.entries.values()
    }

    pub(crate) fn get(&self, node: NodeId) -> Option<&RosterEntry> {
        self.entries.get(&node)
    }

    pub(crate) const fn history(&self) -> &RosterHistory {
        &self.history
    }

    /// Returns whether the roster changed.
    pub(crate) fn merge_history(&mut self, news: &RosterHistory) -> bool {
        self.history.merge(news)
    }

    /// The position that a node inherits if it is new to the roster: that of an earlier node with
    /// its address, preferably a member. The `local` node is running, so nobody has replaced it.
    pub(crate) fn vacated_position(&self, new: &RosterEntry, local: NodeId) -> Option<NodeId> {
        let has_position = self.history.ring_position(new.node) != new.node;
        if self.entries.contains_key(&new.node) || has_position || !new.is_valid() {
            return None;
        }
        let predecessor = self
            .entries()
            .filter(|old| old.addresses == new.addresses && old.node != local)
            .max_by_key(|old| old.is_member())?;
        Some(self.history.ring_position(predecessor.node))
    }

    /// Merges an entry, and returns whether the roster changed.
    ///
    /// # Errors
    /// [`RosterError::InvalidEntry`] or [`RosterError::Full`]. The roster is unchanged.
    pub(crate) fn merge(&mut self, entry: RosterEntry) -> Result<bool, RosterError> {
        let node = entry.node;
        if !entry.is_valid() {
            return Err(RosterError::InvalidEntry { node });
        }
        let full = !self.entries.contains_key(&node) && self.is_full(entry.is_member());
        match self.entries.entry(node) {
            Entry::Vacant(_) if full => Err(RosterError::Full),
            Entry::Vacant(vacant) => {
                vacant.insert(entry);
                Ok(true)
            }
            Entry::Occupied(mut known) if entry.merge_order() > known.get().merge_order() => {
                known.insert(entry);
                Ok(true)
            }
            Entry::Occupied(_) => Ok(false),
        }
    }

    /// Stores the local node's own entry as its next revision, and returns whether the roster
    /// changed. This overwrites any status other than `Removed`.
    ///
    /// # Errors
    /// [`RosterError::Removed`], [`RosterError::InvalidEntry`] or [`RosterError::Full`].
    pub(crate) fn publish(&mut self, mut own: RosterEntry) -> Result<bool, RosterError> {
        let node = own.node;
        if let Some(known) = self.entries.get(&node) {
            if known.is_removed() {
                return Err(RosterError::Removed { node });
            }
            own.revision = known.revision;
            if *known == own {
                return Ok(false);
            }
            if known.boot_counter == own.boot_counter {
                own.revision = known.revision.saturating_add(1);
            }
        }
        self.merge(own)
    }

    /// Marks a node as permanently removed. Returns `false` if it is unknown or already removed.
    pub(crate) fn remove(&mut self, node: NodeId) -> bool {
        self.end_membership(node, ReplicaEligibility::Removed)
    }

    /// Marks a node as having left. Returns `false` if it is unknown or no longer a member.
    pub(crate) fn retire(&mut self, node: NodeId) -> bool {
        self.end_membership(node, ReplicaEligibility::Left)
    }

    /// Records `reason` in a new revision, and returns whether that is a change. A removal is final.
    fn end_membership(&mut self, node: NodeId, reason: ReplicaEligibility) -> bool {
        let Some(entry) = self.entries.get_mut(&node) else {
            return false;
        };
        if entry.is_removed() || entry.status.replica == reason {
            return false;
        }
        entry.status.replica = reason;
        entry.revision = entry.revision.saturating_add(1);
        true
    }

    /// Checks the identity of a connecting node, and the name in its certificate, against
    /// its entry.
    ///
    /// # Errors
    /// Returns why the node must not be admitted.
    pub(crate) fn admit(&self, claim: &MemberId, certificate: &str) -> Result<(), RosterError> {
        let node = claim.node;
        let Some(known) = self.entries.get(&node) else {
            return if self.is_full(true) {
                Err(RosterError::Full)
            } else {
                Ok(())
            };
        };
        if known.is_removed() {
            return Err(RosterError::Removed { node });
        }
        // Checked before the certificate, because a stale copy must stop whichever certificate it
        // has.
        if claim.boot_counter < known.boot_counter {
            return Err(RosterError::StaleBoot {
                node,
                claimed: claim.boot_counter,
                known: known.boot_counter,
            });
        }
        if let Some(bound) = &known.certificate
            && bound != certificate
        {
            return Err(RosterError::WrongCertificate {
                node,
                claimed: certificate.to_owned(),
                known: bound.clone(),
            });
        }

        match known.addresses.first() {
            // An incarnation has one address. Even if the other process has stopped, it has made
            // promises and grants under this id that the claimant does not know about (R7).
            Some(first)
                if claim.boot_counter == known.boot_counter
                    && !known.addresses.contains(&claim.address) =>
            {
                Err(RosterError::Cloned {
                    node,
                    claimed: claim.address.clone(),
                    known: first.clone(),
                })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Whether an entry for an unknown node would exceed a limit.
    fn is_full(&self, is_member: bool) -> bool {
        let members = || self.entries().filter(|entry| entry.is_member()).count();
        self.entries.len() >= MAX_KNOWN_NODES || (is_member && members() >= MAX_NODES)
    }

    /// The number of unused node ids, if the growth since the roster had `previous_len` entries
    /// calls for a warning.
    pub(crate) fn capacity_warning(&self, previous_len: usize) -> Option<usize> {
        let before = MAX_KNOWN_NODES.saturating_sub(previous_len);
        let remaining = MAX_KNOWN_NODES.saturating_sub(self.entries.len());
        let crossed_step = remaining / CAPACITY_WARNING_STEP != before / CAPACITY_WARNING_STEP;
        (remaining < LOW_CAPACITY_THRESHOLD && crossed_step).then_some(remaining)
    }

    /// The nodes that an operator has removed.
    pub(crate) fn removed(&self) -> impl Iterator<Item = NodeId> {
        let removed = self.entries.values().filter(|entry| entry.is_removed());
        removed.map(|entry| entry.node)
    }

    /// The nodes that slots are placed on, ordered by id. Includes unreachable and restarting ones.
    pub(crate) fn ring_members(&self) -> impl Iterator<Item = &RosterEntry> {
        self.entries
            .values()
            .filter(|entry| entry.status.may_hold_replicas())
    }

    /// A hash of the whole roster, for anti-entropy.
    pub(crate) fn digest(&self) -> u64 {
        xxh3_64_with_seed(&self.to_bytes(), DIGEST_SEED)
    }

    /// Encodes the roster for storage.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let stored = StoredRoster {
            entries: self.entries().cloned().collect(),
            history: self.history.clone(),
        };
        let mut bytes = vec![FORMAT];
        postcard::to_extend(&stored, &mut bytes).expect("a vector grows as needed");
        bytes
    }

    /// Decodes the output of [`Roster::to_bytes`], or returns `None` if it is malformed.
    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let body = bytes.strip_prefix(&[FORMAT])?;
        let StoredRoster { entries, history } = decode(body).ok()?;
        let mut roster = Self {
            entries: BTreeMap::new(),
            history,
        };
        for entry in entries {
            // Bypasses `merge`: nodes that rejoin after leaving can exceed `MAX_NODES`.
            if !entry.is_valid() || roster.entries.insert(entry.node, entry).is_some() {
                return None;
            }
        }
        Some(roster)
    }
}

#[derive(Serialize, Deserialize)]
struct StoredRoster {
    /// Ordered by node id, so that equal rosters have equal digests.
    #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_KNOWN_NODES>")]
    entries: Vec<RosterEntry>,
    history: RosterHistory,
}
