//! Who is let in, and who is believed to be whom: the part of [`super::Door`] and [`super::PeerNet`]
//! that both ends of a connection share.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};

use super::local::LocalPeer;
use super::rejections::{RejectionCounters, RejectionKind};
use crate::cluster::gossip::identity::{Address, MemberId};
use crate::cluster::gossip::roster::{IdentityClaim, MAX_NODES, Roster, RosterEntry, RosterError};
use crate::engine::clock;
use crate::protocol::hello::{VERSIONS, negotiate_version};
use crate::protocol::peer::{ConnectionKind, PeerHello, PeerRejection, PeerWelcome};
use crate::types::{BootCounter, MonoTime, NodeId};

/// How often a copy of this node may ask until it is clear that no other node lets it in. It asks again at
/// least once a second while it has met nobody, so this takes some seconds.
pub(super) const MAX_CLONE_ATTEMPTS: u64 = 16;

/// Of how many copies it is known how often they have asked.
const MAX_TRACKED_CLONES: usize = 64;

/// A node that stays connected for so long while another one claims to be it lives: to one that has died, a
/// connection is open for half as long.
const LIVENESS_PROOF_PERIOD: Duration = Duration::from_secs(10);

/// What the two sides of a node's connections share.
#[derive(Debug)]
pub(super) struct PeerAdmission {
    pub(super) local: LocalPeer,
    pub(super) counters: RejectionCounters,
    roster: RwLock<Roster>,
    /// The latest life of each node that a control connection has shown, in this process.
    seen: Mutex<BTreeMap<NodeId, SeenPeer>>,
    next_connection_id: AtomicU64,
    pub(super) eviction_inhibitor: EvictionInhibitor,
    /// How often each copy of this node was left to the other nodes, by where it asks from: each start of one
    /// has a port of its own, while its id, address and boot counter may be those of an earlier copy.
    clone_attempts: Mutex<BTreeMap<SocketAddr, u64>>,
}

/// Counts why this node must not tell a copy of it to give way: once it was shut out itself, and while it
/// waits for the answer to a hello, which may say so. Thus of two that ask each other not both are told to:
/// each would have to answer the other one's hello before it sends its own.
#[derive(Debug, Clone, Default)]
pub(super) struct EvictionInhibitor(Arc<AtomicU64>);

/// A hello without an answer, until dropped.
#[derive(Debug)]
pub(super) struct PendingHello(EvictionInhibitor);

impl EvictionInhibitor {
    /// To be called before a hello is sent.
    pub(super) fn begin_hello(&self) -> PendingHello {
        self.0.fetch_add(1, Ordering::AcqRel);
        PendingHello(self.clone())
    }

    /// This node was shut out, for good. After an answer that says so, to be called before [`PendingHello`] is
    /// dropped.
    pub(super) fn mark_evicted(&self) {
        self.0.fetch_add(1, Ordering::AcqRel);
    }

    fn is_inhibited(&self) -> bool {
        self.0.load(Ordering::Acquire) > 0
    }
}

impl Drop for PendingHello {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::AcqRel);
    }
}

#[derive(Debug, Clone)]
struct SeenPeer {
    identity: MemberId,
    certificate: String,
    /// Control connections of this life that are open, in either direction.
    open: usize,
    /// When a node with another certificate claimed to be this one while it is connected: first and last.
    conflict: Option<(MonoTime, MonoTime)>,
}

/// A node that was let in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct VerifiedPeer {
    pub(super) identity: MemberId,
    pub(super) certificate: String,
}

/// Counts a control connection as open until dropped.
#[derive(Debug)]
pub(super) struct ConnectionGuard {
    admission: Arc<PeerAdmission>,
    identity: MemberId,
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        let mut seen = self.admission.seen.lock();
        if let Some(it) = seen.get_mut(&self.identity.node)
            && it.identity == self.identity
        {
            it.open = it.open.saturating_sub(1);
        }
    }
}

impl PeerAdmission {
    pub(super) fn new(own: LocalPeer, roster: Roster) -> Arc<Self> {
        Arc::new(Self {
            local: own,
            counters: RejectionCounters::default(),
            roster: RwLock::new(roster),
            seen: Mutex::default(),
            next_connection_id: AtomicU64::new(1),
            eviction_inhibitor: EvictionInhibitor::default(),
            clone_attempts: Mutex::default(),
        })
    }

    pub(super) fn set_roster(&self, roster: Roster) {
        *self.roster.write() = roster;
    }

    /// A number that no other connection of this process has; later ones have higher numbers.
    pub(super) fn next_id(&self) -> u64 {
        self.next_connection_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Whether a node that says `hello` is let in, and the version to speak with it.
    pub(super) fn admit(
        &self,
        hello: &PeerHello,
        certificate: Option<String>,
        from: SocketAddr,
    ) -> Result<(VerifiedPeer, u16), PeerRejection> {
        let Some(version) = negotiate_version(hello.oldest, hello.newest) else {
            let (oldest, newest) = VERSIONS;
            return Err(PeerRejection::VersionMismatch { oldest, newest });
        };
        let identity = identity(hello.node, &hello.address, hello.boot)?;
        let own = &self.local;
        let newborn = hello.kind == ConnectionKind::Join && hello.cluster == 0;
        if !newborn && hello.cluster != own.cluster.cluster {
            let cluster = own.cluster.cluster;
            return Err(PeerRejection::ClusterMismatch { cluster });
        }
        if !newborn && hello.slot_count != own.cluster.slot_count {
            let slot_count = own.cluster.slot_count;
            return Err(PeerRejection::SlotCountMismatch { slot_count });
        }
        if identity.node == own.identity.node {
            return Err(self.reject_duplicate_id(identity, from));
        }
        let known = self.verify_identity(identity, certificate)?;
        Ok((known, version))
    }

    /// What to tell a node of this one's id. Where this one is can only be itself, maybe in another life.
    /// Elsewhere runs a copy, and both would own the same slots. One of the two must give way, and not both:
    /// the one that the other nodes refuse, or without any the one that is told first.
    fn reject_duplicate_id(&self, identity: MemberId, from: SocketAddr) -> PeerRejection {
        let own = &self.local.identity;
        if identity.address == own.address {
            return PeerRejection::SameNode { node: own.node.0 };
        }
        if self.eviction_inhibitor.is_inhibited() || self.defer_to_cluster(&identity, from) {
            return PeerRejection::DuplicateNodeId;
        }
        let cloned = RosterError::Cloned {
            node: own.node,
            claimed: identity.address,
            known: own.address.clone(),
        };
        PeerRejection::StaleDataDir {
            reason: cloned.to_string(),
        }
    }

    /// Whether the other nodes are to say which goes on, this one or a copy of it. They let in whichever has
    /// started more often, and refuse the other one. But a copy may be so old that it knows none of them: it
    /// then goes on asking here.
    fn defer_to_cluster(&self, copy: &MemberId, from: SocketAddr) -> bool {
        let own = &self.local.identity;
        let is_other = |it: &RosterEntry| it.node != own.node && it.is_member();
        if copy.boot <= own.boot || !self.roster.read().entries().any(is_other) {
            return false;
        }
        let mut copies = self.clone_attempts.lock();
        if copies.len() >= MAX_TRACKED_CLONES && !copies.contains_key(&from) {
            copies.clear();
        }
        let asks = copies.entry(from).or_default();
        *asks = asks.saturating_add(1);
        *asks <= MAX_CLONE_ATTEMPTS
    }

    /// Whether this node itself has come to its own door, as it does if it is among its seeds.
    pub(super) fn is_self_dial(&self, hello: &PeerHello) -> bool {
        hello.kind == ConnectionKind::Join && *hello == self.local.hello(ConnectionKind::Join)
    }

    /// Whether a node that answers with `welcome` is what it says.
    pub(super) fn verify_welcome(
        &self,
        welcome: &PeerWelcome,
        certificate: Option<String>,
    ) -> Result<VerifiedPeer, PeerRejection> {
        let own = &self.local.cluster;
        if welcome.cluster != own.cluster {
            let cluster = welcome.cluster;
            return Err(PeerRejection::ClusterMismatch { cluster });
        }
        if welcome.slot_count != own.slot_count {
            let slot_count = welcome.slot_count;
            return Err(PeerRejection::SlotCountMismatch { slot_count });
        }
        let identity = identity(welcome.node, &welcome.address, welcome.boot)?;
        self.verify_identity(identity, certificate)
    }

    /// Checks an identity against the roster and against what was seen.
    fn verify_identity(
        &self,
        identity: MemberId,
        certificate: Option<String>,
    ) -> Result<VerifiedPeer, PeerRejection> {
        let not_admitted = |reason: String| PeerRejection::NotAdmitted { reason };
        let certificate = certificate.filter(|name| !name.is_empty()).ok_or_else(|| {
            not_admitted("the certificate has no name; make a new one".to_owned())
        })?;
        let seen = self.seen.lock().get(&identity.node).cloned();
        let refused = |error: RosterError| match error {
            RosterError::Removed { node } => PeerRejection::Removed { node: node.0 },
            RosterError::StaleBoot { .. } | RosterError::Cloned { .. } => {
                PeerRejection::StaleDataDir {
                    reason: error.to_string(),
                }
            }
            RosterError::WrongCertificate { .. }
            | RosterError::Full
            | RosterError::InvalidEntry { .. } => not_admitted(error.to_string()),
        };
        let claim = IdentityClaim {
            node: identity.node,
            boot: identity.boot,
            address: &identity.address,
            certificate: &certificate,
        };
        let admitted = self.roster.read().admit(claim);
        if let Err(RosterError::WrongCertificate { known, .. }) = &admitted
            && let Some(cloned) = self.confirm_clone(&identity, known, clock::mono_now())
        {
            return Err(refused(cloned));
        }
        admitted.map_err(refused)?;
        if let Some(seen) = &seen {
            check_consistent(seen, &identity, &certificate).map_err(refused)?;
        }
        Ok(VerifiedPeer {
            identity,
            certificate,
        })
    }

    /// Why a node whose certificate is not the one that is `known` for its id is a copy, if that is sure: the
    /// node with that certificate lives, and elsewhere. Else it may be the same node, which was given a wrong
    /// certificate when it started again: it must not be shut out, since nobody else has its counts.
    pub(super) fn confirm_clone(
        &self,
        claimed: &MemberId,
        known: &str,
        now: MonoTime,
    ) -> Option<RosterError> {
        let mut seen = self.seen.lock();
        let first = seen.get_mut(&claimed.node)?;
        let is_elsewhere = first.certificate == known && first.identity.address != claimed.address;
        if !is_elsewhere || first.open == 0 {
            first.conflict = None;
            return None;
        }
        // One from long ago proves nothing: the first node may have died a moment ago.
        let is_recent = |last| now.since(last) < LIVENESS_PROOF_PERIOD.saturating_mul(2);
        let recent = first.conflict.filter(|(_, last)| is_recent(*last));
        let since = recent.map_or(now, |(since, _)| since);
        first.conflict = Some((since, now));
        (now.since(since) >= LIVENESS_PROOF_PERIOD).then(|| RosterError::Cloned {
            node: claimed.node,
            claimed: claimed.address.clone(),
            known: first.identity.address.clone(),
        })
    }

    /// Takes note of a control connection with a node that was let in.
    pub(super) fn track_connection(self: &Arc<Self>, known: &VerifiedPeer) -> ConnectionGuard {
        let identity = &known.identity;
        let mut seen = self.seen.lock();
        if seen.len() >= MAX_NODES && !seen.contains_key(&identity.node) {
            // So many are of no cluster: they have come and gone.
            seen.retain(|_, it| it.open > 0);
        }
        let fresh = || SeenPeer {
            identity: identity.clone(),
            certificate: known.certificate.clone(),
            open: 0,
            conflict: None,
        };
        let it = seen.entry(identity.node).or_insert_with(fresh);
        if it.identity != *identity && it.identity.boot <= identity.boot {
            *it = fresh();
        }
        if it.identity == *identity {
            it.open = it.open.saturating_add(1);
        }
        drop(seen);
        ConnectionGuard {
            admission: Arc::clone(self),
            identity: identity.clone(),
        }
    }

    /// Counts and logs a refusal.
    pub(super) fn record_rejection(&self, peer: &dyn std::fmt::Display, refusal: &PeerRejection) {
        let why = match refusal {
            PeerRejection::VersionMismatch { .. } => RejectionKind::Version,
            PeerRejection::Malformed { .. } => RejectionKind::Malformed,
            PeerRejection::ClusterMismatch { .. } | PeerRejection::SlotCountMismatch { .. } => {
                RejectionKind::Cluster
            }
            PeerRejection::NotAdmitted { .. }
            | PeerRejection::SameNode { .. }
            | PeerRejection::Removed { .. }
            | PeerRejection::StaleDataDir { .. } => RejectionKind::Identity,
            PeerRejection::DuplicateNodeId => return,
        };
        self.counters.record(why, peer, &refusal.to_string());
    }
}

/// What of an identity cannot be, given what was seen.
fn check_consistent(
    seen: &SeenPeer,
    identity: &MemberId,
    certificate: &str,
) -> Result<(), RosterError> {
    let node = identity.node;
    if seen.certificate != certificate {
        return Err(RosterError::WrongCertificate {
            node,
            claimed: certificate.to_owned(),
            known: seen.certificate.clone(),
        });
    }
    if identity.boot < seen.identity.boot {
        return Err(RosterError::StaleBoot {
            node,
            claimed: identity.boot,
            known: seen.identity.boot,
        });
    }
    if identity.boot == seen.identity.boot
        && identity.address != seen.identity.address
        && seen.open > 0
    {
        return Err(RosterError::Cloned {
            node,
            claimed: identity.address.clone(),
            known: seen.identity.address.clone(),
        });
    }
    Ok(())
}

fn identity(node: u128, address: &str, boot: u64) -> Result<MemberId, PeerRejection> {
    let address = Address::new(address).ok_or_else(|| PeerRejection::Malformed {
        reason: "an advertised address is of the form host:port".to_owned(),
    })?;
    Ok(MemberId::new(NodeId(node), address, BootCounter(boot)))
}
