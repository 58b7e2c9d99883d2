//! Verifies the identity of peers, on both inbound and outbound connections.
//!
//! A *clone* is a second process with the same node id, started from a copy of the data directory.
//! Both would own the same slots, so exactly one of them must be evicted.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};

use super::link::{Link, ReadFrameError, read_frame};
use super::local::LocalPeer;
use super::rejections::{RejectionCounters, RejectionKind};
use crate::cluster::gossip::identity::{Address, MemberId};
use crate::cluster::gossip::roster::{IdentityClaim, MAX_NODES, Roster, RosterEntry, RosterError};
use crate::engine::clock;
use crate::protocol::hello::{VERSIONS, negotiate_version};
use crate::protocol::peer::{ConnectionKind, PeerConfirm, PeerHello, PeerRejection, PeerWelcome};
use crate::transport::CloseCode;
use crate::transport::tls::certificate_name;
use crate::types::{BootCounter, MonoTime, NodeId};

/// How often a clone of this node may connect before we conclude that no other node admits it. An
/// isolated node retries at least once per second.
pub(super) const MAX_CLONE_ATTEMPTS: u64 = 16;

/// Maximum clones whose attempts are counted.
const MAX_TRACKED_CLONES: usize = 64;

/// A peer that stays connected this long is certainly alive. A connection to a dead peer times out
/// in half this time.
const LIVENESS_PROOF_PERIOD: Duration = Duration::from_secs(10);

/// The identity checks and counters that all peer connections of a node share.
#[derive(Debug)]
pub(super) struct PeerAdmission {
    local: LocalPeer,
    counters: Arc<RejectionCounters>,
    roster: RwLock<Roster>,
    /// The newest incarnation of each node that has had a control connection or sent a probe.
    seen: Mutex<BTreeMap<NodeId, SeenPeer>>,
    next_connection_id: AtomicU64,
    eviction_inhibitor: EvictionInhibitor,
    /// Connection attempts per clone. Keyed by source address, because each process has its own
    /// port but may share its id, advertised address and boot counter with an earlier clone.
    clone_attempts: Mutex<BTreeMap<SocketAddr, u64>>,
}

/// Keeps two clones from evicting each other.
///
/// A node must not evict a clone once it has been evicted itself, or while one of its hellos is
/// pending, because the response may evict it. For a mutual eviction, each would have to respond to
/// the other's hello before sending its own.
#[derive(Debug, Clone, Default)]
pub(super) struct EvictionInhibitor(Arc<AtomicU64>);

/// Inhibits evictions until it is dropped.
#[derive(Debug)]
pub(super) struct PendingHello(EvictionInhibitor);

impl EvictionInhibitor {
    /// Must be called before a hello is sent.
    pub(super) fn begin_hello(&self) -> PendingHello {
        self.0.fetch_add(1, Ordering::AcqRel);
        PendingHello(self.clone())
    }

    /// Inhibits evictions permanently. After a response that evicts this node, call this before
    /// dropping the [`PendingHello`].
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
    /// The [`ConnectionGuard`]s for this incarnation.
    open: usize,
    /// The first and last time that this id was claimed with another certificate while it was
    /// connected.
    conflict: Option<(MonoTime, MonoTime)>,
}

/// Counts a connection as open until it is dropped.
#[derive(Debug)]
pub(super) struct ConnectionGuard {
    admission: Arc<PeerAdmission>,
    identity: MemberId,
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        let mut seen = self.admission.seen.lock();
        if let Some(seen_peer) = seen.get_mut(&self.identity.node)
            && seen_peer.identity == self.identity
        {
            seen_peer.open = seen_peer.open.saturating_sub(1);
        }
    }
}

impl PeerAdmission {
    pub(super) fn new(local: LocalPeer, roster: Roster) -> Arc<Self> {
        Arc::new(Self {
            local,
            counters: Arc::default(),
            roster: RwLock::new(roster),
            seen: Mutex::default(),
            next_connection_id: AtomicU64::new(1),
            eviction_inhibitor: EvictionInhibitor::default(),
            clone_attempts: Mutex::default(),
        })
    }

    pub(super) const fn local(&self) -> &LocalPeer {
        &self.local
    }

    pub(super) const fn counters(&self) -> &Arc<RejectionCounters> {
        &self.counters
    }

    pub(super) const fn eviction_inhibitor(&self) -> &EvictionInhibitor {
        &self.eviction_inhibitor
    }
    pub(super) fn set_roster(&self, roster: Roster) {
        *self.roster.write() = roster;
    }

    /// Returns an id that is higher than all earlier ones in this process.
    pub(super) fn next_id(&self) -> u64 {
        self.next_connection_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Verifies an inbound hello. Returns the peer and the negotiated protocol version.
    pub(super) fn admit(
        &self,
        hello: &PeerHello,
        certificate: Option<String>,
        from: SocketAddr,
    ) -> Result<(MemberId, u16), PeerRejection> {
        let Some(version) = negotiate_version(hello.oldest, hello.newest) else {
            let (oldest, newest) = VERSIONS;
            return Err(PeerRejection::VersionMismatch { oldest, newest });
        };
        let identity = parse_identity(hello.node, &hello.address, hello.boot)?;
        let local = &self.local;
        let is_new_node = hello.kind == ConnectionKind::Join && hello.cluster == 0;
        if !is_new_node && hello.cluster != local.cluster.cluster {
            let cluster = local.cluster.cluster;
            return Err(PeerRejection::ClusterMismatch { cluster });
        }
        if !is_new_node && hello.slot_count != local.cluster.slot_count {
            let slot_count = local.cluster.slot_count;
            return Err(PeerRejection::SlotCountMismatch { slot_count });
        }
        if identity.node == local.identity.node {
            return Err(self.reject_duplicate_id(identity, from));
        }
        let peer = self.verify_identity(identity, certificate)?;
        Ok((peer, version))
    }

    /// Rejects a peer that has this node's id.
    ///
    /// If it also has this node's address, it is this node. Otherwise it is a clone. The cluster
    /// decides which of the two is evicted; without other members, the first to get a response is.
    fn reject_duplicate_id(&self, identity: MemberId, from: SocketAddr) -> PeerRejection {
        let local = &self.local.identity;
        if identity.address == local.address {
            return PeerRejection::SameNode { node: local.node.0 };
        }
        if self.eviction_inhibitor.is_inhibited() || self.defer_to_cluster(&identity, from) {
            return PeerRejection::DuplicateNodeId;
        }
        let cloned = RosterError::Cloned {
            node: local.node,
            claimed: identity.address,
            known: local.address.clone(),
        };
        PeerRejection::StaleDataDir {
            reason: cloned.to_string(),
        }
    }

    /// Whether to leave the decision to the other members, which admit the higher boot counter. A
    /// clone that is too old to know any of them keeps connecting here, and eventually exhausts its
    /// attempts.
    fn defer_to_cluster(&self, clone: &MemberId, from: SocketAddr) -> bool {
        let local = &self.local.identity;
        let is_other = |entry: &RosterEntry| entry.node != local.node && entry.is_member();
        if clone.boot <= local.boot || !self.roster.read().entries().any(is_other) {
            return false;
        }
        let mut clones = self.clone_attempts.lock();
        if clones.len() >= MAX_TRACKED_CLONES && !clones.contains_key(&from) {
            clones.clear();
        }
        let attempts = clones.entry(from).or_default();
        *attempts = attempts.saturating_add(1);
        *attempts <= MAX_CLONE_ATTEMPTS
    }

    /// Whether this node has dialled itself, which happens when it is one of its own seeds.
    pub(super) fn is_self_dial(&self, hello: &PeerHello) -> bool {
        *hello == self.local.hello(ConnectionKind::Probe)
    }

    /// Verifies the peer that responded to an outbound hello.
    pub(super) fn verify_welcome(
        &self,
        welcome: &PeerWelcome,
        certificate: Option<String>,
    ) -> Result<MemberId, PeerRejection> {
        let local = &self.local.cluster;
        if welcome.cluster != local.cluster {
            let cluster = welcome.cluster;
            return Err(PeerRejection::ClusterMismatch { cluster });
        }
        if welcome.slot_count != local.slot_count {
            let slot_count = welcome.slot_count;
            return Err(PeerRejection::SlotCountMismatch { slot_count });
        }
        let identity = parse_identity(welcome.node, &welcome.address, welcome.boot)?;
        self.verify_identity(identity, certificate)
    }

    /// Checks an identity against the roster and against earlier connections.
    fn verify_identity(
        &self,
        identity: MemberId,
        certificate: Option<String>,
    ) -> Result<MemberId, PeerRejection> {
        let not_admitted = |reason: String| PeerRejection::NotAdmitted { reason };
        let certificate = certificate.filter(|name| !name.is_empty()).ok_or_else(|| {
            not_admitted("the certificate has no name; issue a new one".to_owned())
        })?;
        let seen = self.seen.lock().get(&identity.node).cloned();
        let to_rejection = |error: RosterError| match error {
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
            return Err(to_rejection(cloned));
        }
        admitted.map_err(to_rejection)?;
        if let Some(seen) = &seen {
            check_consistent(seen, &identity, &certificate).map_err(to_rejection)?;
        }
        Ok(identity)
    }

    /// Returns an error if a peer with the wrong certificate is certainly a clone: the holder of
    /// the `known` certificate is provably alive at another address.
    ///
    /// Otherwise the peer may be the real node, restarted with the wrong certificate. It must not
    /// be evicted, because no other node may have its counts.
    pub(super) fn confirm_clone(
        &self,
        claimed: &MemberId,
        known: &str,
        now: MonoTime,
    ) -> Option<RosterError> {
        let mut seen = self.seen.lock();
        let original = seen.get_mut(&claimed.node)?;
        let is_elsewhere =
            original.certificate == known && original.identity.address != claimed.address;
        if !is_elsewhere || original.open == 0 {
            original.conflict = None;
            return None;
        }
        // An old conflict proves nothing, because the original may have died since.
        let is_recent = |last| now.since(last) < LIVENESS_PROOF_PERIOD.saturating_mul(2);
        let recent = original.conflict.filter(|(_, last)| is_recent(*last));
        let since = recent.map_or(now, |(since, _)| since);
        original.conflict = Some((since, now));
        (now.since(since) >= LIVENESS_PROOF_PERIOD).then(|| RosterError::Cloned {
            node: claimed.node,
            claimed: claimed.address.clone(),
            known: original.identity.address.clone(),
        })
    }

    /// Waits for the peer to confirm that this is the node that it intended to reach.
    pub(super) async fn await_confirmation(&self, link: &mut Link) -> Result<(), CloseCode> {
        match read_frame::<PeerConfirm>(&mut link.stream, &mut link.buffer).await {
            Ok(confirm) if confirm.node == self.local.identity.node.0 => Ok(()),
            Err(ReadFrameError::Closed) => Err(CloseCode::Done),
            Ok(_) | Err(ReadFrameError::Malformed) => Err(self
                .counters
                .malformed(&link.peer, "invalid handshake confirmation")),
        }
    }

    /// Records an open control connection or probe.
    pub(super) fn track_connection(self: &Arc<Self>, link: &Link) -> ConnectionGuard {
        let identity = &link.peer;
        let mut seen = self.seen.lock();
        if seen.len() >= MAX_NODES && !seen.contains_key(&identity.node) {
            // Some of these nodes have left the cluster. Keep only the connected ones.
            seen.retain(|_, seen_peer| seen_peer.open > 0);
        }
        let fresh = || SeenPeer {
            identity: identity.clone(),
            certificate: certificate_name(&link.connection).unwrap_or_default(),
            open: 0,
            conflict: None,
        };
        let seen_peer = seen.entry(identity.node).or_insert_with(fresh);
        if seen_peer.identity != *identity && seen_peer.identity.boot <= identity.boot {
            *seen_peer = fresh();
        }
        if seen_peer.identity == *identity {
            seen_peer.open = seen_peer.open.saturating_add(1);
        }
        drop(seen);
        ConnectionGuard {
            admission: Arc::clone(self),
            identity: identity.clone(),
        }
    }

    /// Counts and logs a rejected handshake.
    pub(super) fn record_rejection(&self, peer: &dyn std::fmt::Display, rejection: &PeerRejection) {
        let kind = match rejection {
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
        self.counters.record(kind, peer, &rejection.to_string());
    }
}

/// Checks an identity against the one seen on an earlier connection.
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

fn parse_identity(node: u128, address: &str, boot: u64) -> Result<MemberId, PeerRejection> {
    let address = Address::new(address).ok_or_else(|| PeerRejection::Malformed {
        reason: "the advertised address is not of the form host:port".to_owned(),
    })?;
    Ok(MemberId::new(NodeId(node), address, BootCounter(boot)))
}
