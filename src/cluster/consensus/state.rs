//! The durable acceptor state of one slot, and its encoding.
//!
//! It is stored as a format byte followed by the [`AcceptorState`] in postcard. Storage adds a
//! checksum.

use std::cmp::Ordering;

use ratelimit_core::protocol::frame;
use ratelimit_core::types::{Epoch, NodeId, Replicas, Slot, SlotConfig};
use serde::{Deserialize, Serialize};

const FORMAT: u8 = 1;

/// What a node has promised, accepted and learned about one slot (Raft's "hard state").
///
/// It is synced before any reply that depends on it is sent (R3, R4). It is never deleted: when the
/// node no longer holds the slot, it remains as a tombstone (R8).
///
/// Every change is checked by `assert_follows`, which lists the invariants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AcceptorState {
    /// Messages with a lower ballot are rejected.
    pub promised: Epoch,
    /// The newest configuration known to be chosen.
    pub chosen: Option<SlotConfig>,
    /// The last accepted proposal. It may or may not be chosen.
    pub accepted: Option<Vote>,
    /// How much of the slot's data this node has (R5).
    pub(crate) completeness: Completeness,
}

/// A proposal that an acceptor has accepted. The term is that of Lamport, "The Part-Time
/// Parliament", 1998.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    pub ballot: Epoch,
    pub config: SlotConfig,
}

/// How much of a slot's data a node has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub(crate) enum Completeness {
    /// No data, or data with unknown gaps.
    #[default]
    Invalid,
    /// Only an unsynced suffix may be missing, after a power loss. Used as a last resort (T5).
    Truncated,
    /// Nothing is missing.
    Complete,
}

/// Why stored bytes could not be decoded as an [`AcceptorState`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AcceptorStateError {
    #[error("unknown format {0}; it was written by a newer version")]
    UnknownFormat(u8),
    #[error("malformed contents")]
    Malformed,
}

impl AcceptorState {
    /// The initial state of each slot on the bootstrap node, which owns it with empty, complete
    /// data.
    pub(crate) fn bootstrap(node: NodeId) -> Self {
        let epoch = Epoch { counter: 1, node };
        Self {
            promised: epoch,
            chosen: Some(SlotConfig {
                version: 1,
                epoch,
                owner: node,
                replicas: Replicas::single(node),
            }),
            accepted: None,
            completeness: Completeness::Complete,
        }
    }

    /// Whether other nodes hold the slot too, or are about to.
    ///
    /// `data_epoch` is the epoch of `me`'s data. If it belongs to another node, `me` follows that
    /// node and may have acknowledged its commits before learning that it is a replica.
    pub(crate) fn is_replicated(&self, me: NodeId, data_epoch: Epoch) -> bool {
        let accepted = self.accepted.map(|vote| vote.config);
        let mut configs = [self.chosen, accepted].into_iter().flatten();
        let is_follower = data_epoch != Epoch::ZERO && data_epoch.node != me;
        is_follower || configs.any(|config| config.replicas.as_slice().len() > 1)
    }

    /// Records that unsynced data may be lost, or with `damaged` that any data may be (R5). Never
    /// raises the completeness.
    pub(crate) fn mark_data_loss(&mut self, damaged: bool) {
        let at_best = if damaged {
            Completeness::Invalid
        } else {
            Completeness::Truncated
        };
        self.completeness = self.completeness.min(at_best);
    }

    pub fn is_complete(&self) -> bool {
        self.completeness == Completeness::Complete
    }

    /// Whether the data is complete or truncated.
    pub(crate) fn has_data(&self) -> bool {
        self.completeness != Completeness::Invalid
    }

    /// The version of `chosen`, or 0 if there is none.
    pub fn version(&self) -> u64 {
        self.chosen.map_or(0, |chosen| chosen.version)
    }

    /// Paxos phase 1b (R3): promises `ballot` if it is above the current promise.
    pub(super) fn promise(&mut self, ballot: Epoch) -> bool {
        let is_higher = self.promised < ballot;
        if is_higher {
            self.promised = ballot;
        }
        is_higher
    }

    /// Paxos phase 2b (R4): accepts `proposed` as the successor of `base`, unless a higher ballot
    /// was promised or a configuration newer than `base` is known to be chosen.
    pub(super) fn accept(&mut self, ballot: Epoch, base: SlotConfig, proposed: SlotConfig) -> bool {
        let acceptable = self.promised <= ballot
            && self.version() <= base.version
            && self.agrees_with(&base)
            && base.version.checked_add(1) == Some(proposed.version);
        if acceptable {
            self.promised = ballot;
            self.chosen = Some(base);
            self.accepted = Some(Vote {
                ballot,
                config: proposed,
            });
        }
        acceptable
    }

    /// Records `chosen` if it is newer than the known configuration, and returns whether it was.
    pub(super) fn learn(&mut self, chosen: SlotConfig) -> bool {
        let is_newer = self.version() < chosen.version;
        if is_newer {
            self.chosen = Some(chosen);
            self.accepted = self
                .accepted
                .filter(|vote| vote.config.version > chosen.version);
        }
        is_newer
    }

    /// Whether both `other` and the known configuration can have been chosen: there is one per
    /// version, and epochs rise with versions.
    pub(super) fn agrees_with(&self, other: &SlotConfig) -> bool {
        self.chosen
            .is_none_or(|chosen| match chosen.version.cmp(&other.version) {
                Ordering::Less => chosen.epoch < other.epoch,
                Ordering::Equal => chosen == *other,
                Ordering::Greater => chosen.epoch > other.epoch,
            })
    }

    /// Whether `accepted`, if present, is a successor of `chosen`, under a ballot that is at least
    /// its epoch and at most the promise (R4).
    fn is_consistent(&self) -> bool {
        let Some(Vote { ballot, config }) = self.accepted else {
            return true;
        };
        let is_successor = self.chosen.is_some_and(|chosen| {
            chosen.version.checked_add(1) == Some(config.version) && chosen.epoch < config.epoch
        });
        is_successor && config.epoch <= ballot && ballot <= self.promised
    }

    /// Asserts that an acceptor may go from `old` to this state.
    ///
    /// Only a bug can break this. Ballots and configurations from peers are validated before they
    /// change a state, and [`AcceptorState::decode`] rejects an inconsistent one.
    pub(super) fn assert_follows(&self, old: &Self, slot: Slot) {
        let change = format_args!("slot {slot} went from {old:?} to {self:?}");
        assert!(
            self.promised >= old.promised,
            "R3: a promise never goes back, but {change}"
        );
        assert!(
            self.version() >= old.version(),
            "R8: a chosen configuration is never forgotten, but {change}"
        );
        assert!(
            self.chosen.is_none_or(|chosen| old.agrees_with(&chosen)),
            "T7: a version has one configuration, and epochs rise with versions, but {change}"
        );
        assert!(
            self.is_consistent(),
            "R4: only a successor is accepted, under a promised ballot, but {change}"
        );
        let accepted_ballot = |state: &Self| state.accepted.map(|vote| vote.ballot);
        assert!(
            self.version() > old.version() || accepted_ballot(self) >= accepted_ballot(old),
            "R4: an acceptance stands until a later one or a choice replaces it, but {change}"
        );
    }

    /// Encodes the state for storage.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![FORMAT];
        postcard::to_extend(self, &mut bytes).expect("a vector grows as needed");
        bytes
    }

    /// Decodes the output of [`AcceptorState::encode`].
    ///
    /// # Errors
    /// Fails unless `bytes` is exactly one state in this release's format, and one that an acceptor
    /// can have been in.
    pub fn decode(bytes: &[u8]) -> Result<Self, AcceptorStateError> {
        let (&format, body) = bytes.split_first().ok_or(AcceptorStateError::Malformed)?;
        if format != FORMAT {
            return Err(AcceptorStateError::UnknownFormat(format));
        }
        frame::decode(body)
            .ok()
            .filter(Self::is_consistent)
            .ok_or(AcceptorStateError::Malformed)
    }
}

/// Whether a correct proposer can have produced `config`: the owner is a replica and owns the
/// epoch.
pub(super) fn is_well_formed(config: &SlotConfig) -> bool {
    config.version > 0
        && config.epoch.counter > 0
        && config.owner == config.epoch.node
        && config.replicas.contains(config.owner)
}

/// Whether two replica sets have the same members, regardless of rank.
pub(super) fn same_nodes(a: &Replicas, b: &Replicas) -> bool {
    let a = a.as_slice();
    let b = b.as_slice();
    a.len() == b.len() && a.iter().all(|node| b.contains(node))
}
