//! The nodes that get commits: each one's link, and how far it has acknowledged what was sent on it.
//!
//! A peer that has acknowledged the last number sent to it has all commits, also those in which there
//! was nothing for it. One that owes an acknowledgement has all up to the one before that number.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::cluster::replication::rejection::AckRejection;
use crate::cluster::replication::watermarks::Watermarks;
use crate::types::{NodeId, Position, Slot};

/// A peer's place in the list.
pub(super) type PeerNo = u16;

/// Most commits that were sent to a peer and are not synced there: some seconds at ten thousand
/// commits a second, for which replicas sync once a second. A peer with more is connected anew and
/// catches up.
pub(super) const UNSYNCED_MAX: usize = 1 << 16;

/// With so many commits not synced at a peer it is asked to sync although nobody waits for it.
pub(super) const UNSYNCED_ASK: usize = UNSYNCED_MAX / 2;

/// A commit that was sent.
#[derive(Debug, Clone, Copy)]
struct Sent {
    number: u64,
    /// The commit that was taken before it. Numbers between the two are of no commit of this owner, but
    /// a change may hold one of them as its ticket, and is in this commit then.
    before: u64,
}

/// One peer.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) node: NodeId,
    /// Its link; none while there is no connection.
    pub(super) link: Option<u64>,
    /// Commits that were sent and are not synced, in order.
    unsynced: VecDeque<Sent>,
    /// The last number sent on this link.
    pub(super) sent: u64,
    /// The last number that is applied.
    pub(super) applied: u64,
    /// The last number that is synced.
    pub(super) synced: u64,
    /// The last number that it was asked to sync.
    pub(super) sync_asked: u64,
    /// Its place in the parts of the commit that is being told.
    pub(super) part: Option<usize>,
    /// Slots of which it said on this link that it has all of a reign that is not told here yet.
    pub(super) early: BTreeMap<Slot, Position>,
}

impl Peer {
    const fn new(node: NodeId) -> Self {
        Self {
            node,
            link: None,
            unsynced: VecDeque::new(),
            sent: 0,
            applied: 0,
            synced: 0,
            sync_asked: 0,
            part: None,
            early: BTreeMap::new(),
        }
    }

    /// Begins or ends a link: nothing was sent on it yet.
    pub(super) fn relink(&mut self, link: Option<u64>) {
        *self = Self {
            link,
            ..Self::new(self.node)
        };
    }

    /// Up to which commit the peer has all that was sent to it.
    pub(super) fn through(&self) -> Watermarks {
        let before = |sent: Option<&Sent>| sent.map_or(u64::MAX, |it| it.before);
        Watermarks {
            appended: before(self.unsynced.get(self.owed_from())),
            synced: before(self.unsynced.front()),
        }
    }

    /// Notes that a number was sent, and which was taken before it; false if too many are owed.
    pub(super) fn send(&mut self, number: u64, before: u64) -> bool {
        if self.unsynced.len() >= UNSYNCED_MAX {
            return false;
        }
        self.unsynced.push_back(Sent { number, before });
        self.sent = number;
        true
    }

    /// Whether an acknowledgement of `through` can be.
    pub(super) fn may_apply(&self, through: u64) -> Result<(), AckRejection> {
        if through < self.applied {
            return Err(AckRejection::Regressed);
        }
        if through == self.applied || self.has_sent(through) {
            Ok(())
        } else {
            Err(AckRejection::NeverSent)
        }
    }

    fn has_sent(&self, number: u64) -> bool {
        let found = self.unsynced.binary_search_by_key(&number, |it| it.number);
        found.is_ok()
    }

    /// Takes an acknowledgement that can be.
    pub(super) fn apply(&mut self, through: u64) {
        self.applied = self.applied.max(through);
    }

    /// Takes an acknowledgement of a sync.
    pub(super) fn sync(&mut self, through: u64) -> Result<(), AckRejection> {
        if through < self.synced {
            return Err(AckRejection::Regressed);
        }
        if through > self.applied {
            return Err(AckRejection::NotApplied);
        }
        let synced = self.unsynced.partition_point(|it| it.number <= through);
        self.unsynced.drain(..synced);
        self.synced = through;
        Ok(())
    }

    /// How many numbers are not known to be synced.
    pub(super) fn unsynced(&self) -> usize {
        self.unsynced.len()
    }

    /// How many of them it was asked to sync. Of the others it does not say when they are, so that they may
    /// be many for as long as nobody waits for one.
    pub(super) fn owed_syncs(&self) -> usize {
        self.unsynced
            .partition_point(|it| it.number <= self.sync_asked)
    }

    /// How many numbers are not acknowledged.
    pub(super) fn owed(&self) -> usize {
        self.unsynced.len().saturating_sub(self.owed_from())
    }

    /// Place of the first number that is not acknowledged.
    fn owed_from(&self) -> usize {
        match self.unsynced.back() {
            Some(last) if last.number > self.applied => self
                .unsynced
                .partition_point(|it| it.number <= self.applied),
            Some(_) | None => self.unsynced.len(),
        }
    }
}

/// All peers that have a link or that a served slot names, and others that did, until new ones take their
/// places.
#[derive(Debug, Default)]
pub(super) struct Peers {
    list: Vec<Peer>,
    by_node: BTreeMap<NodeId, PeerNo>,
}

impl Peers {
    /// The place of a node, made if need be; none if there are 65,535 others.
    pub(super) fn place(&mut self, node: NodeId) -> Option<PeerNo> {
        if let Some(&place) = self.by_node.get(&node) {
            return Some(place);
        }
        let place = PeerNo::try_from(self.list.len()).ok()?;
        self.list.push(Peer::new(node));
        self.by_node.insert(node, place);
        Some(place)
    }

    /// Whether the node has a place.
    pub(super) fn has_place(&self, node: NodeId) -> bool {
        self.by_node.contains_key(&node)
    }

    /// Gives a node that has no place that of a peer without a link that is not `named`, if there is one.
    /// Every commit looks at all places, and nodes come and go for as long as the process lives.
    pub(super) fn reuse(&mut self, node: NodeId, named: &BTreeSet<PeerNo>) {
        let mut places = (0..=PeerNo::MAX).zip(&mut self.list);
        let gone = places.find(|(place, peer)| peer.link.is_none() && !named.contains(place));
        if let Some((place, peer)) = gone {
            self.by_node.remove(&peer.node);
            *peer = Peer::new(node);
            self.by_node.insert(node, place);
        }
    }

    /// The place of a node whose current link this is.
    pub(super) fn linked(&self, node: NodeId, link: u64) -> Result<PeerNo, AckRejection> {
        let place = self.by_node.get(&node).ok_or(AckRejection::StaleStream)?;
        match self.get(*place) {
            Some(peer) if peer.link == Some(link) => Ok(*place),
            Some(_) | None => Err(AckRejection::StaleStream),
        }
    }

    pub(super) fn get(&self, place: PeerNo) -> Option<&Peer> {
        self.list.get(usize::from(place))
    }

    pub(super) fn get_mut(&mut self, place: PeerNo) -> Option<&mut Peer> {
        self.list.get_mut(usize::from(place))
    }

    /// Whether the peer has a link.
    pub(super) fn is_linked(&self, place: PeerNo) -> bool {
        self.get(place).is_some_and(|peer| peer.link.is_some())
    }

    /// See [`Peer::through`].
    pub(super) fn through(&self, place: PeerNo) -> Watermarks {
        self.get(place).map_or(Watermarks::both(0), Peer::through)
    }

    /// The name of a peer.
    pub(super) fn node(&self, place: PeerNo) -> NodeId {
        self.get(place)
            .map_or_else(NodeId::default, |peer| peer.node)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Peer> {
        self.list.iter()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Peer> {
        self.list.iter_mut()
    }
}
