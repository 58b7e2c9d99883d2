//! What the simulator replaces and observes. Without the `test-util` feature, [`host`] is always
//! `None`, and the compiler removes everything that depends on it.

use std::any::Any;
use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quinn::AsyncUdpSocket;

use crate::protocol::member_status::MemberStatus;
use crate::types::{BootCounter, ClusterVersion, Epoch, MonoTime, NodeId, Position, Slot};

thread_local! {
    static HOST: RefCell<Option<Rc<dyn Host>>> = const { RefCell::new(None) };
}

/// A simulated machine.
pub trait Host {
    fn mono_now(&self) -> MonoTime;

    /// Unix time in milliseconds.
    fn wall_now_ms(&self) -> u64;

    /// The time since boot. It runs at the rate of the wall clock, but never steps.
    fn boot_now_ms(&self) -> u64;

    /// See [`lease_clock`](super::lease_clock).
    fn lease_clock(&self) -> Duration;

    /// For how long the machine's only core has run.
    fn cpu_time(&self) -> Duration;

    /// The thousandths of that core that a process may use, if there is a limit.
    fn cpu_quota(&self) -> Option<u64>;

    /// Changes whenever the machine has lost power.
    fn boot_id(&self) -> String;

    fn bind(&self, address: SocketAddr) -> io::Result<Arc<dyn AsyncUdpSocket>>;

    /// How long the next disk operation takes.
    fn disk_latency(&self) -> Duration;

    /// See [`observe`].
    fn observe(&self, event: &dyn Any);
}

/// The progress of one slot's commit, for [`observe`].
#[derive(Debug, Clone, Copy)]
pub enum CommitEvent {
    /// The owner has made it.
    Taken(Slot, Position),
    /// It has arrived on the replication stream with this id.
    Received(u64, Slot, Position),
    /// It is in the replica's table.
    Applied(Slot),
    /// It is in the replica's WAL.
    Appended(Slot, Position),
}

/// A forwarder releases a provisional decision that depends on this commit, for [`observe`].
#[derive(Debug)]
pub struct ReleaseEvent(pub crate::protocol::provisional::NeededCommit);

/// The node writes or reads an encoding that not every cluster version has, for [`observe`].
#[derive(Debug)]
pub struct EncodingEvent {
    /// The version that has introduced the encoding.
    pub version: ClusterVersion,
    /// What the node does, such as `invented row read`. The simulator counts events by it.
    pub action: &'static str,
}

/// An owner is about to send a commit to this many peers, for [`observe`].
#[derive(Debug)]
pub struct FanoutEvent {
    pub peers: usize,
}

/// A worker has admitted and refused this many checks, for [`observe`].
#[derive(Debug)]
pub struct AdmissionEvent {
    pub admitted: usize,
    pub refused: usize,
}

/// A step in the transfer of one slot, for [`observe`].
#[derive(Debug, Clone, Copy)]
pub enum TransferEvent {
    /// A chunk of this many bytes was sent.
    Sent(Slot, u64),
    /// The receiver is about to apply the commits that it has missed in this epoch.
    Replaying(Slot, Epoch),
}

/// An entry of the roster that the node has just stored, for [`observe`].
#[derive(Debug)]
pub struct RosterEvent {
    pub node: NodeId,
    pub boot_counter: BootCounter,
    pub revision: u64,
    pub status: MemberStatus,
}

/// The node has accepted an operator's `resume`, for [`observe`].
#[derive(Debug)]
pub struct ResumeEvent;

/// The node begins to fetch a slot as a learner, or to propose a new replica, for [`observe`].
#[derive(Debug)]
pub struct ReplicaMoveEvent {
    pub slot: Slot,
    /// The node that is not a replica yet.
    pub to: NodeId,
}

/// A lease or a refund that an owner has executed, for [`observe`].
#[derive(Debug)]
pub struct LeaseEvent {
    pub policy: String,
    pub key: String,
    pub change: LeaseChange,
}

/// A slot's owner has closed a reservation of this key. The response may never be sent.
#[derive(Debug)]
pub struct SettlementEvent {
    pub state: crate::types::StateId,
}

/// A slot's owner has decided a check by the key's counts. The response may never be sent.
#[derive(Debug)]
pub struct VerdictEvent {
    pub state: crate::types::StateId,
    pub at: crate::types::SlotTime,
    pub cost: u64,
    pub is_granted: bool,
    pub is_counted: bool,
}

#[derive(Debug, Clone, Copy)]
pub enum LeaseChange {
    Granted {
        extra: u64,
        remaining: u64,
        valid_for_ms: u64,
    },
    /// A client has returned this many permits, from a lease or from a check.
    Refunded(u64),
}

/// The simulated machine on which the caller runs, if any.
#[inline]
pub fn host() -> Option<Rc<dyn Host>> {
    if cfg!(feature = "test-util") {
        HOST.try_with(|host| host.borrow().clone()).ok().flatten()
    } else {
        None
    }
}

#[inline]
pub fn is_active() -> bool {
    host().is_some()
}

/// Runs `work` on a simulated machine.
#[cfg(feature = "test-util")]
pub fn enter<T>(host: Rc<dyn Host>, work: impl FnOnce() -> T) -> T {
    let previous = HOST.replace(Some(host));
    let output = work();
    HOST.set(previous);
    output
}

/// Shows the simulator what the node is about to do. The simulator checks its invariants, and may
/// crash the node at exactly this point. A `&'static str` names a point that has no further data.
#[inline]
pub fn observe(event: &dyn Any) {
    if let Some(host) = host() {
        host.observe(event);
    }
}

/// In the simulator, lets the node's other tasks run for as long as a disk operation takes.
pub async fn disk_latency() {
    let latency = host().map_or(Duration::ZERO, |host| host.disk_latency());
    if !latency.is_zero() {
        tokio::time::sleep(latency).await;
    }
}
