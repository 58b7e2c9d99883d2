//! Verifies the identity of peers, on both inbound and outbound connections.
//!
//! A process on a restored or copied data directory has forgotten promises and grants. Its
//! [generation](crate::gossip::generations) gives it away, and it stops when a peer rejects it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use ratelimit_core::protocol::hello::{VERSIONS, negotiate_version};
use ratelimit_core::protocol::peer::{
    ConnectionKind, DataDirAdvice, HelloRejection, Membership, PeerConfirm, PeerHello, PeerWelcome,
};
use ratelimit_core::types::{BootCounter, NodeId, VersionRange};
use ratelimit_engine::{PromiseError, clock};
use ratelimit_transport::CloseCode;
use ratelimit_transport::tls::certificate_name;
use tokio::sync::watch;
use tokio::time::timeout;

use super::link::{Link, ReadFrameError, read_frame};
use super::local::LocalPeer;
use super::newcomers::Newcomers;
use super::rejections::{LogTopic, RejectionCounters};
use crate::gossip::generations::Generations;
use crate::gossip::identity::{Address, MemberId};
use crate::gossip::roster::{MAX_NODES, Roster, RosterEntry, RosterError};

/// Once one peer has checked this node, how long it waits for the others, which may be down.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// The identity checks and counters that all peer connections of a node share.
#[derive(Debug)]
pub(crate) struct PeerVerifier {
    local: LocalPeer,
    counters: Arc<RejectionCounters>,
    roster: RwLock<Roster>,
    newcomers: Mutex<Newcomers>,
    /// The newest incarnation of each node that has had a control connection or sent a probe.
    seen: Mutex<BTreeMap<NodeId, SeenPeer>>,
    next_connection_id: AtomicU64,
    generations: Mutex<Generations>,
    /// The peers that share slots with this node, and have not accepted a hello from it yet.
    pending_checks: watch::Sender<BTreeSet<NodeId>>,
    /// What this node tells others in its welcome.
    advice: Mutex<DataDirAdvice>,
}

#[derive(Debug, Clone)]
struct SeenPeer {
    identity: MemberId,
    certificate: String,
    /// The [`ConnectionGuard`]s for this incarnation.
    open: usize,
}

/// Counts a connection as open until it is dropped.
#[derive(Debug)]
pub(super) struct ConnectionGuard {
    verifier: Arc<PeerVerifier>,
    identity: MemberId,
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        let mut seen = self.verifier.seen.lock();
        if let Some(seen_peer) = seen.get_mut(&self.identity.node)
            && seen_peer.identity == self.identity
        {
            seen_peer.open = seen_peer.open.saturating_sub(1);
        }
    }
}

impl PeerVerifier {
    pub(super) fn new(local: LocalPeer, roster: Roster) -> Arc<Self> {
        Arc::new(Self {
            local,
            counters: Arc::default(),
            roster: RwLock::new(roster),
            newcomers: Mutex::default(),
            seen: Mutex::default(),
            next_connection_id: AtomicU64::new(1),
            generations: Mutex::default(),
            pending_checks: watch::Sender::default(),
            advice: Mutex::default(),
        })
    }

    pub(super) const fn local(&self) -> &LocalPeer {
        &self.local
    }

    pub(crate) const fn counters(&self) -> &Arc<RejectionCounters> {
        &self.counters
    }

    /// The generations that new connections are checked against.
    pub(crate) const fn generations(&self) -> &Mutex<Generations> {
        &self.generations
    }

    /// Sets what joining nodes are told about their old data directories.
    pub(crate) fn set_advice(&self, advice: DataDirAdvice) {
        *self.advice.lock() = advice;
    }

    /// The response to an admitted peer.
    pub(super) fn welcome(&self, version: u16, kind: ConnectionKind, to: &Address) -> PeerWelcome {
        let mut advice = *self.advice.lock();
        // Removing two damaged nodes leaves their slots with one replica. The operator has given up
        // the data of those nodes, so they must not keep it for the sake of such slots.
        if kind == ConnectionKind::Join && advice == DataDirAdvice::Keep && self.was_removed_at(to)
        {
            advice = DataDirAdvice::SetAside;
        }
        self.local.welcome(version, kind, advice)
    }

    /// Whether a node at `address` was removed, and no member has had that address since.
    fn was_removed_at(&self, address: &Address) -> bool {
        let roster = self.roster.read();
        let at_address = || {
            let entries = roster.entries();
            entries.filter(|entry| entry.addresses.contains(address))
        };
        at_address().any(RosterEntry::is_removed) && !at_address().any(RosterEntry::is_member)
    }

    /// Holds back all control connections until each of `peers` has checked that this node is not
    /// stale, or has had a second to do so.
    pub(crate) fn require_checks_by(&self, peers: BTreeSet<NodeId>) {
        self.pending_checks.send_replace(peers);
    }

    /// Records that `peer` has accepted this node's hello, and waits for the other peers to do so.
    ///
    /// One peer is not enough. It may have been down while this node and a third one made grants,
    /// and would then form a quorum with this node in which neither has them.
    pub(super) async fn wait_until_checked(&self, peer: NodeId) {
        let pending = &self.pending_checks;
        pending.send_if_modified(|peers| peers.remove(&peer));
        let mut changes = pending.subscribe();
        let all_checked = changes.wait_for(BTreeSet::is_empty);
        if timeout(CHECK_TIMEOUT, all_checked).await.is_err() {
            pending.send_modify(BTreeSet::clear);
        }
    }

    /// Sets the roster that new connections are checked against. Existing connections stay open.
    pub(crate) fn set_roster(&self, roster: Roster) {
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
    ) -> Result<(MemberId, u16), HelloRejection> {
        let Some(version) = negotiate_version(hello.oldest, hello.newest) else {
            let (oldest, newest) = VERSIONS;
            return Err(HelloRejection::VersionMismatch { oldest, newest });
        };
        let identity = parse_identity(hello.node, &hello.address, hello.boot_counter)?;
        let local = &self.local;

        let own = local.cluster.membership();
        match hello.membership {
            Some(theirs) => ensure_same_cluster(own, theirs)?,
            None if hello.kind == ConnectionKind::Join => {}
            None => {
                let cluster = own.cluster;
                return Err(HelloRejection::ClusterMismatch { cluster });
            }
        }
        if identity.node == local.identity.node {
            return Err(self.reject_duplicate_id(identity, hello));
        }

        // A removal takes precedence. Otherwise a stale copy must stop, whatever its certificate.
        let peer = match self.verify_identity(identity, certificate) {
            Err(removed @ HelloRejection::Removed { .. }) => return Err(removed),
            _ if self.is_stale(hello) => return Err(stale_rejection(hello)),
            verified => verified?,
        };

        // A joining node has no data directory yet, and may never come back. So it is not recorded
        // as a newcomer, whose promise a finalization would need.
        if hello.kind == ConnectionKind::Join {
            self.ensure_recent_release(peer.node, hello.versions)?;
        } else {
            self.agree_on_version(&peer, hello.versions)?;
        }
        Ok((peer, version))
    }

    /// Makes the promise that `peer` has made, and fails if either release is too old for the other
    /// node's promise.
    fn agree_on_version(
        &self,
        peer: &MemberId,
        theirs: VersionRange,
    ) -> Result<(), HelloRejection> {
        // A finalization stores its promise and then lists the peers. The opposite order here means
        // that either it finds this peer, or this handshake finds its promise.
        let roster = self.roster.read();
        self.newcomers
            .lock()
            .record(peer, &roster, clock::mono_now());
        drop(roster);
        self.ensure_recent_release(peer.node, theirs)?;

        let versions = &self.local.versions;
        versions
            .promise(theirs.promised)
            .map_err(|error| match error {
                PromiseError::Unsupported(required) => HelloRejection::ReleaseTooOld {
                    node: self.local.identity.node,
                    supported: versions.supported(),
                    required,
                },
                PromiseError::Storage(error) => HelloRejection::NotAdmitted {
                    reason: error.to_string(),
                },
            })
    }

    fn ensure_recent_release(
        &self,
        peer: NodeId,
        theirs: VersionRange,
    ) -> Result<(), HelloRejection> {
        let required = self.local.versions.promised();
        if theirs.supported >= required {
            return Ok(());
        }
        Err(HelloRejection::ReleaseTooOld {
            node: peer,
            supported: theirs.supported,
            required,
        })
    }

    /// The ids and addresses of all nodes that this one may exchange data with: the members, and
    /// those that are about to become members.
    pub(super) fn known_nodes(&self) -> Vec<(NodeId, String)> {
        let roster = self.roster.read();
        let members = roster.entries().filter(|entry| entry.is_member());
        let members = members.filter_map(|entry| Some((entry.node, entry.addresses.first()?)));
        let newcomers = self.newcomers.lock().list(&roster, clock::mono_now());
        let newcomers = newcomers.iter().map(|peer| (peer.node, &peer.address));
        members
            .chain(newcomers)
            .map(|(node, address)| (node, address.as_str().to_owned()))
            .collect()
    }

    fn is_stale(&self, hello: &PeerHello) -> bool {
        let generations = self.generations.lock();
        generations.is_stale(hello.node, hello.generation)
    }

    /// Rejects a peer that has this node's id.
    ///
    /// If the peer also has this node's address, this node has dialled itself. Otherwise one of the
    /// two runs on a copy of the other's data directory, and the other members decide which. If
    /// there are no other members, the process that dials is the one that must stop.
    fn reject_duplicate_id(&self, identity: MemberId, hello: &PeerHello) -> HelloRejection {
        let local = &self.local.identity;
        if identity.address == local.address {
            return HelloRejection::SameNode { node: local.node };
        }

        let is_other = |entry: &RosterEntry| entry.node != local.node && entry.is_member();
        let has_peers = self.roster.read().entries().any(is_other);
        // This process has a generation of its own only once the members have admitted it.
        let own = self.generations.lock().get(local.node);
        let is_admitted =
            own.is_some_and(|own| own.incarnation == self.local.generation.incarnation);
        if has_peers && !(is_admitted && self.is_stale(hello)) {
            return HelloRejection::DuplicateNodeId;
        }

        let cloned = RosterError::Cloned {
            node: local.node,
            claimed: identity.address,
            known: local.address.clone(),
        };
        HelloRejection::StaleDataDir {
            reason: cloned.to_string(),
        }
    }

    /// Whether this node has dialled itself, which happens when it is one of its own seeds, or has
    /// the address of a member that it replaces.
    pub(super) fn is_self_dial(&self, hello: &PeerHello) -> bool {
        *hello == self.local.hello(hello.kind)
    }

    /// Verifies the peer that responded to an outbound hello.
    pub(super) fn verify_welcome(
        &self,
        welcome: &PeerWelcome,
        certificate: Option<String>,
    ) -> Result<MemberId, HelloRejection> {
        ensure_same_cluster(welcome.membership, self.local.cluster.membership())?;
        let identity = parse_identity(welcome.node, &welcome.address, welcome.boot_counter)?;
        let peer = self.verify_identity(identity, certificate)?;

        self.agree_on_version(&peer, welcome.versions)?;
        // This node has made a promise since it sent its hello. The next hello will carry it.
        if welcome.versions.promised < self.local.versions.promised() {
            let reason = "an upgrade was finalized during the handshake".to_owned();
            return Err(HelloRejection::NotAdmitted { reason });
        }
        Ok(peer)
    }

    /// Checks an identity against the roster and against earlier connections.
    fn verify_identity(
        &self,
        identity: MemberId,
        certificate: Option<String>,
    ) -> Result<MemberId, HelloRejection> {
        let not_admitted = |reason: String| HelloRejection::NotAdmitted { reason };
        let certificate = certificate.filter(|name| !name.is_empty()).ok_or_else(|| {
            not_admitted("the certificate has no name; issue a new one".to_owned())
        })?;
        let seen = self.seen.lock().get(&identity.node).cloned();
        let to_rejection = |error: RosterError| match error {
            RosterError::Removed { node } => HelloRejection::Removed { node },
            RosterError::StaleBoot { .. } | RosterError::Cloned { .. } => {
                HelloRejection::StaleDataDir {
                    reason: error.to_string(),
                }
            }
            RosterError::WrongCertificate { .. }
            | RosterError::Full
            | RosterError::InvalidEntry { .. } => not_admitted(error.to_string()),
        };

        let admitted = self.roster.read().admit(&identity, &certificate);
        admitted.map_err(to_rejection)?;
        if let Some(seen) = &seen {
            check_consistent(seen, &identity, &certificate).map_err(to_rejection)?;
        }
        Ok(identity)
    }

    /// Waits for the peer to confirm that this is the node that it intended to reach.
    pub(super) async fn await_confirmation(&self, link: &mut Link) -> Result<(), CloseCode> {
        match read_frame::<PeerConfirm>(&mut link.stream, &mut link.buffer).await {
            Ok(confirm) if confirm.node == self.local.identity.node => Ok(()),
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

        // Only the newest incarnation's connections are counted.
        let fresh = || SeenPeer {
            identity: identity.clone(),
            certificate: certificate_name(&link.connection).unwrap_or_default(),
            open: 0,
        };
        let seen_peer = seen.entry(identity.node).or_insert_with(fresh);
        if seen_peer.identity != *identity
            && seen_peer.identity.boot_counter <= identity.boot_counter
        {
            *seen_peer = fresh();
        }
        if seen_peer.identity == *identity {
            seen_peer.open = seen_peer.open.saturating_add(1);
        }
        drop(seen);
        ConnectionGuard {
            verifier: Arc::clone(self),
            identity: identity.clone(),
        }
    }

    /// Counts and logs a rejected handshake.
    pub(super) fn record_rejection(
        &self,
        peer: &dyn std::fmt::Display,
        rejection: &HelloRejection,
    ) {
        let topic = match rejection {
            HelloRejection::VersionMismatch { .. } | HelloRejection::ReleaseTooOld { .. } => {
                LogTopic::Version
            }
            HelloRejection::Malformed { .. } => LogTopic::Malformed,
            HelloRejection::ClusterMismatch { .. } | HelloRejection::SlotCountMismatch { .. } => {
                LogTopic::Cluster
            }
            HelloRejection::NotAdmitted { .. }
            | HelloRejection::SameNode { .. }
            | HelloRejection::Removed { .. }
            | HelloRejection::StaleDataDir { .. } => LogTopic::Identity,
            HelloRejection::DuplicateNodeId => return,
        };
        self.counters.record(topic, peer, &rejection.to_string());
    }
}

/// A rejection describes the listener's cluster, whichever end has noticed the difference.
const fn ensure_same_cluster(
    listener: Membership,
    dialer: Membership,
) -> Result<(), HelloRejection> {
    let Membership {
        cluster,
        slot_count,
    } = listener;
    if dialer.cluster != cluster {
        return Err(HelloRejection::ClusterMismatch { cluster });
    }
    if dialer.slot_count != slot_count {
        return Err(HelloRejection::SlotCountMismatch { slot_count });
    }
    Ok(())
}

fn stale_rejection(hello: &PeerHello) -> HelloRejection {
    let node = hello.node;
    let reason = format!(
        "the data directory of node {node} is a stale copy: it lacks writes that the node has made"
    );
    HelloRejection::StaleDataDir { reason }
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
    if identity.boot_counter < seen.identity.boot_counter {
        return Err(RosterError::StaleBoot {
            node,
            claimed: identity.boot_counter,
            known: seen.identity.boot_counter,
        });
    }
    if identity.boot_counter == seen.identity.boot_counter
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

fn parse_identity(
    node: NodeId,
    address: &str,
    boot_counter: BootCounter,
) -> Result<MemberId, HelloRejection> {
    let address = Address::new(address).ok_or_else(|| HelloRejection::Malformed {
        reason: "the advertised address is not of the form host:port".to_owned(),
    })?;
    Ok(MemberId::new(node, address, boot_counter))
}
