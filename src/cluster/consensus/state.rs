//! The durable acceptor state of one slot, and its encoding.
//!
//! ```text
//! state         = format (1; currently 1) flags (1) promised [chosen] [accepted]
//! flags         = 1 complete | 2 has chosen | 4 has accepted | 8 truncated
//! promised      = epoch
//! chosen        = configuration
//! accepted      = epoch configuration
//! configuration = version (8) epoch owner (16) count (1) replicas (16 each)
//! epoch         = counter (8) node (16)
//! ```
//!
//! Integers are little-endian. Storage adds a checksum.

use std::cmp::Ordering;

use ratelimit_core::types::{ByteReader, Epoch, MalformedBytes, NodeId, Replicas, SlotConfig};

const FORMAT: u8 = 1;

const COMPLETE: u8 = 1;
const CHOSEN: u8 = 2;
const ACCEPTED: u8 = 4;
const TRUNCATED: u8 = 8;

/// What a node has promised, accepted and learned about one slot (Raft's "hard state").
///
/// It is synced before any reply that depends on it is sent (R3, R4). It is never deleted: when the
/// node no longer holds the slot, it remains as a tombstone (R8).
///
/// Invariants: `promised` and the version of `chosen` never decrease, and `accepted`, if present,
/// has the version after `chosen`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AcceptorState {
    /// Messages with a lower ballot are rejected.
    pub promised: Epoch,
    /// The newest configuration known to be chosen.
    pub chosen: Option<SlotConfig>,
    /// The last accepted proposal and its ballot. It may or may not be chosen.
    pub accepted: Option<(Epoch, SlotConfig)>,
    /// How much of the slot's data this node has (R5).
    pub(crate) completeness: Completeness,
}

/// How much of a slot's data a node has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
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

impl From<MalformedBytes> for AcceptorStateError {
    fn from(_: MalformedBytes) -> Self {
        Self::Malformed
    }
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
        let accepted = self.accepted.map(|(_, config)| config);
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
            self.accepted = Some((ballot, proposed));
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
                .filter(|(_, accepted)| accepted.version > chosen.version);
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

    /// Encodes the state in the format described in the module documentation.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut flags = match self.completeness {
            Completeness::Invalid => 0,
            Completeness::Truncated => TRUNCATED,
            Completeness::Complete => COMPLETE,
        };
        if self.chosen.is_some() {
            flags |= CHOSEN;
        }
        if self.accepted.is_some() {
            flags |= ACCEPTED;
        }

        let mut bytes = Vec::with_capacity(192);
        bytes.extend([FORMAT, flags]);
        write_epoch(&mut bytes, self.promised);
        if let Some(chosen) = &self.chosen {
            write_config(&mut bytes, chosen);
        }
        if let Some((ballot, accepted)) = &self.accepted {
            write_epoch(&mut bytes, *ballot);
            write_config(&mut bytes, accepted);
        }
        bytes
    }

    /// Decodes the output of [`AcceptorState::encode`].
    ///
    /// # Errors
    /// Fails on any input that `encode` cannot have produced.
    pub fn decode(bytes: &[u8]) -> Result<Self, AcceptorStateError> {
        let mut reader = ByteReader::new(bytes);
        let format = reader.u8()?;
        if format != FORMAT {
            return Err(AcceptorStateError::UnknownFormat(format));
        }
        let state = read_state(&mut reader)?;
        reader.finish()?;
        Ok(state)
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

fn write_epoch(bytes: &mut Vec<u8>, epoch: Epoch) {
    bytes.extend(epoch.counter.to_le_bytes());
    bytes.extend(epoch.node.0.to_le_bytes());
}

fn write_config(bytes: &mut Vec<u8>, config: &SlotConfig) {
    bytes.extend(config.version.to_le_bytes());
    write_epoch(bytes, config.epoch);
    bytes.extend(config.owner.0.to_le_bytes());
    let nodes = config.replicas.as_slice();
    bytes.push(u8::try_from(nodes.len()).unwrap_or(u8::MAX));
    for node in nodes {
        bytes.extend(node.0.to_le_bytes());
    }
}

fn read_config(reader: &mut ByteReader<'_>) -> Result<SlotConfig, MalformedBytes> {
    let version = reader.u64()?;
    let epoch = reader.epoch()?;
    let owner = reader.node_id()?;
    let count = reader.u8()?;
    let nodes = (0..count)
        .map(|_| reader.node_id())
        .collect::<Result<Vec<_>, _>>()?;
    // `from_nodes` drops duplicates and excess nodes, and a valid encoding has neither.
    let replicas = Replicas::from_nodes(&nodes);
    if replicas.as_slice() != nodes {
        return Err(MalformedBytes);
    }
    Ok(SlotConfig {
        version,
        epoch,
        owner,
        replicas,
    })
}

fn read_state(reader: &mut ByteReader<'_>) -> Result<AcceptorState, MalformedBytes> {
    let flags = reader.u8()?;
    let completeness = match flags & !(CHOSEN | ACCEPTED) {
        0 => Completeness::Invalid,
        TRUNCATED => Completeness::Truncated,
        COMPLETE => Completeness::Complete,
        _ => return Err(MalformedBytes),
    };
    let promised = reader.epoch()?;
    let chosen = match flags & CHOSEN {
        0 => None,
        _ => Some(read_config(reader)?),
    };
    let accepted = match flags & ACCEPTED {
        0 => None,
        _ => Some((reader.epoch()?, read_config(reader)?)),
    };
    Ok(AcceptorState {
        promised,
        chosen,
        accepted,
        completeness,
    })
}
