//! The control loop: one thread that lets membership, roster, policies and ownership take notice of
//! what happens, and carries out what they want.
//!
//! It decides nothing: what it is told goes to the pure rooms, and what they want goes out. All that
//! is durable is written here, one step after the other, so that an effect is never overtaken by the
//! next. Checks are not held up by it: they read the slot map and the table.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use crossbeam::channel::Sender;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::JoinSet;

use super::downtime::Seals;
use super::handle::{ClusterHandle, ControllerCommand};
use super::placement::Targeted;
use super::replicas::Becoming;
use super::talk::end_abandoned;
use super::unsynced::{Unsynced, let_others_speak};
use crate::cluster::consensus::Consensus;
use crate::cluster::consensus::event::{ConsensusEvent, TaskId};
use crate::cluster::gossip::cluster_settings::ClusterSettings;
use crate::cluster::gossip::identity::Address;
use crate::cluster::gossip::policies::fetch_backoff::FetchBackoff;
use crate::cluster::gossip::roster::{MemberStatus, Roster};
use crate::cluster::gossip::swim::{Swim, SwimEvent};
use crate::cluster::peer::{PeerEvent, PeerNetwork, SnapshotConnection};
use crate::cluster::replication::replicator::Replicator;
use crate::cluster::replication::streams::ReplicationStreams;
use crate::cluster::transfer::receiver::{
    CatchUpSnapshot, FinalDelta, Snapshots, StagedSlots, TransferError,
};
use crate::config::ClusterConfig;
use crate::engine::{Engine, clock};
use crate::table::SlotExport;
use crate::telemetry::NodeLogThrottle;
use crate::types::{Epoch, MonoTime, NodeId, Replicas, Slot, SlotSet};

/// How often time is told to the rooms although nothing happened.
pub(super) const TICK: Duration = Duration::from_millis(100);

/// Copies of served slots that are told to replicas at once, at most.
pub(super) const COPIES_MAX: usize = 16;

/// Transfers that may have ended and not been noticed.
pub(super) const DONE_MAX: usize = 64;

/// A transfer that has ended.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "few, each moved once")]
pub(super) enum TransferOutcome {
    /// A pre-copy to this node.
    Copied {
        task: TaskId,
        staged: Result<(StagedSlots, SnapshotConnection), TransferError>,
    },
    /// The rest of sealed slots came to this node; those that are whole.
    Fetched {
        task: TaskId,
        from: NodeId,
        whole: Result<(FinalDelta, SnapshotConnection), TransferError>,
    },
    /// Slots that go on being served elsewhere came to this node; perhaps not all, and why.
    CaughtUp {
        task: TaskId,
        slots: Vec<CatchUpSnapshot>,
        failed: Option<(NodeId, TransferError)>,
    },
    /// This node told a peer a copy, and can tell it the rest.
    Told {
        peer: NodeId,
        export: Option<SlotExport>,
    },
}

/// See the module.
pub(super) struct Controller {
    pub(super) engine: Arc<Engine>,
    pub(super) replicator: Arc<Replicator>,
    pub(super) cluster: Arc<ClusterHandle>,
    pub(super) settings: LocalSettings,
    pub(super) ownership: Consensus,
    pub(super) swim: Swim,
    pub(super) roster: Roster,
    /// What the operator wants of the whole cluster.
    pub(super) wanted: ClusterSettings,
    pub(super) net: PeerNetwork,
    pub(super) links: Arc<ReplicationStreams>,
    pub(super) commands: mpsc::Receiver<ControllerCommand>,
    /// Resolves when the node stops. Not a command, since the queue of those may be full.
    pub(super) stop: oneshot::Receiver<Infallible>,
    pub(super) done: mpsc::Sender<TransferOutcome>,
    pub(super) ended: mpsc::Receiver<TransferOutcome>,
    /// Registers that are written, and not synced yet.
    pub(super) unsynced: Unsynced,
    /// Transfers under way.
    pub(super) tasks: JoinSet<()>,
    /// When the rooms want to be told the time.
    pub(super) wake_at: MonoTime,
    /// When the ownership, too, is told the time although nothing happened.
    pub(super) tick_at: MonoTime,
    /// When peers are told digests of what all should know.
    pub(super) tell_at: MonoTime,
    /// Slots that are coming to this node, as far as they were copied.
    pub(super) staged: StagedSlots,
    /// Slots whose copies are in the store, where they count for nothing yet.
    pub(super) stored: SlotSet,
    /// Slots that are here whole and not yet installed.
    pub(super) whole: Snapshots,
    /// Copies under way.
    pub(super) copying: BTreeMap<TaskId, (NodeId, SlotSet)>,
    /// Slots whose copies are here, by their holder.
    pub(super) copied_from: BTreeMap<NodeId, SlotSet>,
    /// Connections on which slots came, for the next ones; only while slots move.
    pub(super) lines: BTreeMap<NodeId, SnapshotConnection>,
    /// How long slots that leave this node are sealed.
    pub(super) seals: Seals,
    /// Bytes of transfers to this node.
    pub(super) bytes: BTreeMap<TaskId, Arc<AtomicU64>>,
    /// Copies told to peers, who may ask for the rest, and when each was told.
    pub(super) exports: BTreeMap<NodeId, (SlotExport, MonoTime)>,
    /// Copies of served slots that may be told to replicas at once.
    pub(super) copies: Arc<Semaphore>,
    /// How often it is told that slots were not caught up with.
    pub(super) not_caught_up: NodeLogThrottle,
    /// States that wait for commits to be those of another epoch.
    pub(super) becoming: Vec<Becoming>,
    /// Whose states became a reign of this node that is not chosen yet.
    pub(super) became: BTreeMap<Slot, (Epoch, Vec<NodeId>)>,
    /// Peers with a session.
    pub(super) connected: BTreeSet<NodeId>,
    /// Whether there was a session with any peer in this life.
    pub(super) was_let_in: bool,
    /// When a session with any peer has begun last, or the loop has.
    pub(super) met_at: MonoTime,
    /// By what the ownership was told its targets last.
    pub(super) targeted: Targeted,
    /// Nodes that do not answer, and since when.
    pub(super) down_since: BTreeMap<NodeId, MonoTime>,
    /// Of each slot, who should hold it.
    pub(super) targets: Arc<Vec<Replicas>>,
    /// What this node wants to be to the cluster.
    pub(super) standing: MemberStatus,
    /// Whether it leaves once it owns nothing.
    pub(super) leaving: bool,
    /// The policies that were asked for last.
    pub(super) sought: FetchBackoff,
    /// Who waits until this node owns nothing.
    pub(super) waits_drained: Vec<Sender<bool>>,
    /// Why the cluster has shut this node out, if it has: it serves nothing any more.
    pub(super) shut_out: Option<String>,
    /// There is something new to show.
    pub(super) changed: bool,
}

/// What the operator has said of the node's part in the cluster.
#[derive(Debug, Clone)]
pub(super) struct LocalSettings {
    /// Its address, as others reach it.
    pub(super) advertise: Address,
    /// Name in its certificate.
    pub(super) certificate: String,
    /// All else; another weight can be given to it while it runs.
    pub(super) config: ClusterConfig,
}

/// What the loop waits for.
#[expect(clippy::large_enum_variant, reason = "one at a time, moved once")]
enum Input {
    Peer(PeerEvent),
    Command(ControllerCommand),
    Ended(TransferOutcome),
    Link(ConsensusEvent),
    Time,
    /// Registers are to be synced.
    Written,
    /// The disk hangs, see [`super::stand_down`].
    Hang,
    Stop,
}

impl Controller {
    /// Runs until the node stops; the others are then told that it goes.
    pub(super) async fn run(mut self, started: Sender<()>) {
        self.publish_self().await;
        self.ownership(ConsensusEvent::Start).await;
        self.show();
        // Nobody waits any more if the start was given up.
        started.send(()).ok();
        // The start may have written for long, and has met nobody.
        self.met_at = clock::mono_now();
        loop {
            match self.wait().await {
                Input::Peer(event) => self.peer(event).await,
                Input::Command(command) => self.command(command).await,
                Input::Ended(done) => self.transferred(done).await,
                Input::Link(event) => self.ownership(event).await,
                Input::Time => {
                    self.time().await;
                    if self.stands_down() {
                        return;
                    }
                }
                Input::Written => self.sync_registers().await,
                Input::Hang => self.falls_silent(),
                Input::Stop => {
                    self.swim(SwimEvent::Leave);
                    self.net.shut_down();
                    return;
                }
            }
            while self.tasks.try_join_next().is_some() {}
            if std::mem::take(&mut self.changed) {
                self.show();
            }
        }
    }

    async fn wait(&mut self) -> Input {
        let now = clock::mono_now();
        let wake_in = self.wake_at.min(self.tick_at).since(now);
        let speaks = !self.is_to_be_silent();
        let is_written = !self.unsynced.is_empty();
        let is_overdue = self.unsynced.is_overdue(now);
        // All arms are cancel safe.
        tokio::select! {
            biased;
            _dropped = &mut self.stop => Input::Stop,
            () = tokio::time::sleep(TICK), if !speaks => Input::Hang,
            () = std::future::ready(()), if speaks && is_overdue => Input::Written,
            Some(command) = self.commands.recv(), if speaks => Input::Command(command),
            Some(done) = self.ended.recv(), if speaks => Input::Ended(done),
            () = tokio::time::sleep(wake_in), if speaks => Input::Time,
            event = self.links.next_event(), if speaks => Input::Link(event),
            event = self.net.next(), if speaks => Input::Peer(event),
            () = let_others_speak(), if speaks && is_written => Input::Written,
        }
    }

    async fn time(&mut self) {
        let now = clock::mono_now();
        self.wake_at = now.plus(TICK);
        self.swim(SwimEvent::Tick);
        self.tell_heard().await;
        self.ownership(ConsensusEvent::Tick).await;
        self.go_on_becoming().await;
        if now >= self.tick_at {
            self.tick_at = now.plus(TICK);
            self.changed = true;
            // One that has just started alone serves nothing, and may name itself for what others took over.
            let alone = self.note_ownerless(now) && self.connected.is_empty();
            let cut_off = self.replicator.is_partitioned() || alone;
            self.cluster.forwarder.set_partitioned(cut_off);
            if self.ownership.progress().is_empty() {
                self.lines.clear();
            }
            end_abandoned(&mut self.exports, self.engine.table(), now);
            self.note_drained();
            self.note_unseen();
            self.retarget().await;
            self.leave_if_drained().await;
        }
        if now >= self.tell_at {
            self.tell_at = now.plus(super::members::TELL);
            self.tell_digests();
        }
    }
}
