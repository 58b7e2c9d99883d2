//! The register of a slot, as each of its replicas keeps it: what it decides by R3 and R4, and the
//! bytes in which it is stored.
//!
//! Invariant: `promised` and the version of `chosen` never fall, and `accepted` is of the version
//! behind `chosen` or none.
//!
//! ```text
//! register      = format (1; now 1) flags (1; 1 complete, 2 chosen, 4 accepted, 8 cut short)
//!                 promised [chosen] [accepted]
//! promised      = epoch
//! chosen        = configuration
//! accepted      = epoch configuration
//! configuration = version (8) epoch owner (16) count (1) replicas (16 each)
//! epoch         = counter (8) node (16)
//! ```
//!
//! All integers are little-endian. The checksum is that of the value of `meta` it is stored in.

use crate::types::{Epoch, MAX_REPLICAS, NodeId, Replicas, SlotConfig};

const FORMAT: u8 = 1;
const COMPLETE: u8 = 1;
const CHOSEN: u8 = 2;
const ACCEPTED: u8 = 4;
const TRUNCATED: u8 = 8;

/// What a node has promised and accepted about a slot, and what it knows to be chosen. Durable and
/// synced before anything that rests on it is said (R3, R4). It is never deleted: for a slot that
/// the node no longer holds it is the tombstone (R8).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct AcceptorState {
    /// No message of a lower epoch is taken any more.
    pub(crate) promised: Epoch,
    /// The newest configuration known to be chosen.
    pub(crate) chosen: Option<SlotConfig>,
    /// A configuration of the version behind `chosen` that this node has accepted, and under which
    /// ballot. Accepted is not chosen.
    pub(crate) accepted: Option<(Epoch, SlotConfig)>,
    /// How much is there of the state that goes with the register (R5).
    pub(crate) completeness: Completeness,
}

/// How much of a state is there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) enum Completeness {
    /// Nothing that counts.
    #[default]
    Invalid,
    /// All but what was not synced when the machine lost power: it counts in the last resort (T5).
    Truncated,
    /// All of it.
    Complete,
}

/// Bytes that are no register. Nothing of them may be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AcceptorStateError {
    /// Written by a newer version of the software.
    #[error("its format {0} is not known to this version of the software")]
    UnknownFormat(u8),
    /// The bytes end too early, hold too much, or a value is out of bounds.
    #[error("its content is not well formed")]
    Malformed,
}

impl AcceptorState {
    /// Of each slot of a cluster that `node` creates: it owns it, and its empty state is whole.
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

    /// Whether other nodes hold the slot too, or are about to, by what `me` knows, whose own state is of
    /// the epoch `held`. One of another node's epoch follows that node, and may have acknowledged its
    /// grants although the configuration that names it as a replica has not come yet.
    pub(crate) fn is_replicated(&self, me: NodeId, held: Epoch) -> bool {
        let accepted = self.accepted.map(|(_, accepted)| accepted);
        let mut known = [self.chosen, accepted].into_iter().flatten();
        let follows = held != Epoch::default() && held.node != me;
        follows || known.any(|it| it.replicas.as_slice().len() > 1)
    }

    /// R5: the machine may have lost power, and with it what was not synced; if it is `damaged`, nobody can say
    /// how much is gone. A state that did not count before does not now.
    pub(crate) fn mark_data_loss(&mut self, damaged: bool) {
        let left = if damaged {
            Completeness::Invalid
        } else {
            Completeness::Truncated
        };
        self.completeness = self.completeness.min(left);
    }

    /// Whether the state is all there.
    pub(crate) fn is_complete(&self) -> bool {
        self.completeness == Completeness::Complete
    }

    /// Whether the state counts, if only in the last resort (T5).
    pub(crate) fn has_data(&self) -> bool {
        self.completeness != Completeness::Invalid
    }

    /// Says whether the state is all there; one that is not counts for nothing.
    pub(super) fn set_complete(&mut self, complete: bool) {
        self.completeness = if complete {
            Completeness::Complete
        } else {
            Completeness::Invalid
        };
    }

    /// The version of the newest configuration known to be chosen, 0 if none is.
    pub(crate) fn version(&self) -> u64 {
        self.chosen.map_or(0, |it| it.version)
    }

    /// R3: promises `ballot` iff it is above what was promised. It counts once it is synced.
    pub(super) fn promise(&mut self, ballot: Epoch) -> bool {
        let may = self.promised < ballot;
        if may {
            self.promised = ballot;
        }
        may
    }

    /// R4: accepts `proposed` on top of `base` iff nothing higher was promised and nothing newer
    /// than `base` is known to be chosen. It counts once it is synced.
    pub(super) fn accept(&mut self, ballot: Epoch, base: SlotConfig, proposed: SlotConfig) -> bool {
        let may = self.promised <= ballot
            && self.version() <= base.version
            && self.agrees_with(&base)
            && base.version.checked_add(1) == Some(proposed.version);
        if may {
            self.promised = ballot;
            self.chosen = Some(base);
            self.accepted = Some((ballot, proposed));
        }
        may
    }

    /// Takes note that `chosen` is chosen, if that is news.
    pub(super) fn learn(&mut self, chosen: SlotConfig) -> bool {
        let news = self.version() < chosen.version;
        if news {
            self.chosen = Some(chosen);
            self.accepted = self.accepted.filter(|it| it.1.version > chosen.version);
        }
        news
    }

    /// Whether `other` does not contradict what is known to be chosen: one configuration is chosen
    /// for each version, and epochs rise with versions (I4).
    pub(super) fn agrees_with(&self, other: &SlotConfig) -> bool {
        self.chosen
            .is_none_or(|it| match it.version.cmp(&other.version) {
                std::cmp::Ordering::Less => it.epoch < other.epoch,
                std::cmp::Ordering::Equal => it == *other,
                std::cmp::Ordering::Greater => it.epoch > other.epoch,
            })
    }

    /// The bytes of the module's table.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let flag = |set: bool, flag: u8| if set { flag } else { 0 };
        let extent = match self.completeness {
            Completeness::Invalid => 0,
            Completeness::Truncated => TRUNCATED,
            Completeness::Complete => COMPLETE,
        };
        let flags =
            extent | flag(self.chosen.is_some(), CHOSEN) | flag(self.accepted.is_some(), ACCEPTED);
        let mut bytes = Vec::with_capacity(192);
        bytes.extend([FORMAT, flags]);
        put_epoch(&mut bytes, self.promised);
        if let Some(chosen) = &self.chosen {
            put_configuration(&mut bytes, chosen);
        }
        if let Some((ballot, accepted)) = &self.accepted {
            put_epoch(&mut bytes, *ballot);
            put_configuration(&mut bytes, accepted);
        }
        bytes
    }

    /// The reverse of [`AcceptorState::encode`].
    ///
    /// # Errors
    /// [`AcceptorStateError`] for all that `encode` does not write.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, AcceptorStateError> {
        match bytes.first() {
            None => return Err(AcceptorStateError::Malformed),
            Some(&FORMAT) => {}
            Some(&newer) => return Err(AcceptorStateError::UnknownFormat(newer)),
        }
        let mut rest = Rest(bytes.get(1..).unwrap_or_default());
        rest.register()
            .filter(|_| rest.0.is_empty())
            .ok_or(AcceptorStateError::Malformed)
    }
}

/// Whether a configuration can have been chosen at all: an owner reigns by its own ballot, and is
/// one of the replicas.
pub(super) fn is_well_formed(configuration: &SlotConfig) -> bool {
    configuration.version > 0
        && configuration.epoch.counter > 0
        && configuration.owner == configuration.epoch.node
        && configuration.replicas.contains(configuration.owner)
}

/// Whether both are the same nodes, whatever their ranks.
pub(super) fn same_nodes(one: &Replicas, other: &Replicas) -> bool {
    let (one, other) = (one.as_slice(), other.as_slice());
    one.len() == other.len() && one.iter().all(|it| other.contains(it))
}

fn put_epoch(bytes: &mut Vec<u8>, epoch: Epoch) {
    bytes.extend(epoch.counter.to_le_bytes());
    bytes.extend(epoch.node.0.to_le_bytes());
}

fn put_configuration(bytes: &mut Vec<u8>, it: &SlotConfig) {
    bytes.extend(it.version.to_le_bytes());
    put_epoch(bytes, it.epoch);
    bytes.extend(it.owner.0.to_le_bytes());
    let nodes = it.replicas.as_slice();
    bytes.push(u8::try_from(nodes.len()).unwrap_or(u8::MAX));
    for node in nodes {
        bytes.extend(node.0.to_le_bytes());
    }
}

/// What is still to be read.
struct Rest<'a>(&'a [u8]);

impl Rest<'_> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*head)
    }

    fn node(&mut self) -> Option<NodeId> {
        Some(NodeId(u128::from_le_bytes(self.take()?)))
    }

    fn epoch(&mut self) -> Option<Epoch> {
        Some(Epoch {
            counter: u64::from_le_bytes(self.take()?),
            node: self.node()?,
        })
    }

    fn configuration(&mut self) -> Option<SlotConfig> {
        let version = u64::from_le_bytes(self.take()?);
        let epoch = self.epoch()?;
        let owner = self.node()?;
        let [count] = self.take()?;
        let nodes: Vec<NodeId> = (0..count).map_while(|_| self.node()).collect();
        let replicas = Replicas::from_nodes(&nodes);
        let whole = nodes.len() == usize::from(count)
            && nodes.len() <= MAX_REPLICAS
            && replicas.as_slice().len() == nodes.len();
        whole.then_some(SlotConfig {
            version,
            epoch,
            owner,
            replicas,
        })
    }

    fn register(&mut self) -> Option<AcceptorState> {
        let [flags] = self.take()?;
        let extent = match flags & !(CHOSEN | ACCEPTED) {
            0 => Completeness::Invalid,
            TRUNCATED => Completeness::Truncated,
            COMPLETE => Completeness::Complete,
            _ => return None,
        };
        let promised = self.epoch()?;
        let chosen = match flags & CHOSEN {
            0 => None,
            _ => Some(self.configuration()?),
        };
        let accepted = match flags & ACCEPTED {
            0 => None,
            _ => Some((self.epoch()?, self.configuration()?)),
        };
        Some(AcceptorState {
            promised,
            chosen,
            accepted,
            completeness: extent,
        })
    }
}
