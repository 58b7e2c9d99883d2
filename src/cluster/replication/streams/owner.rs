//! The owner's side of all links: one thread, which gives each replica a [`ReplicationSender`] on one of the
//! workers' runtimes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};

use super::events::StreamEvents;
use super::outbox::Outboxes;
use super::sender::ReplicationSender;
use crate::cluster::gossip::identity::MemberId;
use crate::cluster::peer::{LinkDialer, ViolationReporter};
use crate::cluster::replication::ReplicaReport;
use crate::cluster::replication::replicator::Replicator;
use crate::engine::{Engine, clock};
use crate::protocol::frame::encode_within;
use crate::protocol::replication::{MAX_REPLICATION_FRAME_BYTES, OwnerFrame};
use crate::types::NodeId;

/// How often the replication is told that time has passed.
const TICK: Duration = Duration::from_millis(50);

/// Where links are driven.
#[derive(Debug)]
pub(crate) struct StreamRuntime {
    /// Drives the links' tasks.
    pub(crate) handle: Handle,
    /// Dials, on that runtime only.
    pub(crate) dialer: LinkDialer,
}

/// What the owner's ends of all links share.
#[derive(Debug)]
pub(super) struct Owner {
    pub(super) engine: Arc<Engine>,
    pub(super) replicator: Arc<Replicator>,
    /// At least one.
    pub(super) runtimes: Vec<StreamRuntime>,
    pub(super) misconduct: ViolationReporter,
    pub(super) outboxes: Arc<Outboxes>,
    pub(super) events: Arc<StreamEvents>,
    /// Held by whoever takes reports from the replication, until they are told.
    pub(super) telling: Mutex<()>,
}

/// To whom there is to be a link.
#[derive(Debug, Default)]
pub(super) struct Wanted {
    /// Each peer, and which session with it: each has a link of its own.
    pub(super) peers: BTreeMap<NodeId, (u64, MemberId)>,
    /// Sessions so far.
    pub(super) sessions: u64,
    /// The thread is to end.
    pub(super) over: bool,
}

/// A task that keeps a link.
struct Kept {
    session: u64,
    task: AbortHandle,
}

impl Owner {
    /// Keeps the links that are wanted, until all is over.
    pub(super) async fn run(self: Arc<Self>, mut wanted: watch::Receiver<Wanted>) {
        let mut keepers: BTreeMap<NodeId, Kept> = BTreeMap::new();
        let mut tasks = JoinSet::new();
        let mut tick_at = clock::mono_now();
        loop {
            let wait = tick_at.since(clock::mono_now());
            // All arms are cancel safe.
            tokio::select! {
                changed = wanted.changed() => {
                    let wanted = wanted.borrow_and_update();
                    if changed.is_err() || wanted.over {
                        return;
                    }
                    self.keep(&wanted, &mut keepers, &mut tasks);
                }
                () = tokio::time::sleep(wait) => {
                    let now = clock::mono_now();
                    tick_at = now.plus(TICK);
                    let replication = &self.replicator;
                    replication.tick(now);
                    if replication.has_sync_waiters() {
                        let synced_elsewhere = replication.synced_elsewhere();
                        self.engine.committer().record_sync_wait(synced_elsewhere);
                    }
                    self.report();
                }
                Some(ended) = tasks.join_next() => {
                    if let Err(error) = ended && error.is_panic() {
                        tracing::error!(%error, "a link's task failed; please report this");
                    }
                }
            }
        }
    }

    /// Begins and ends keepers, so that there is one for each session that is wanted.
    fn keep(
        self: &Arc<Self>,
        wanted: &Wanted,
        keepers: &mut BTreeMap<NodeId, Kept>,
        tasks: &mut JoinSet<()>,
    ) {
        keepers.retain(|peer, kept| {
            let session = wanted.peers.get(peer).map(|it| it.0);
            let stays = session == Some(kept.session) && !kept.task.is_finished();
            if !stays {
                kept.task.abort();
            }
            stays
        });
        for (node, (session, peer)) in &wanted.peers {
            let session = *session;
            if keepers.contains_key(node) {
                continue;
            }
            // In turn, so that many links are spread over all runtimes.
            let turn = usize::try_from(session).unwrap_or(0);
            let runtime = turn.checked_rem(self.runtimes.len()).unwrap_or(0);
            let Some(StreamRuntime { handle, .. }) = self.runtimes.get(runtime) else {
                continue;
            };
            let keeper = ReplicationSender {
                peer: peer.clone(),
                owner: Arc::clone(self),
                runtime,
            };
            let task = tasks.spawn_on(keeper.keep(), handle);
            keepers.insert(*node, Kept { session, task });
        }
    }

    /// Tells what the replication has to tell: the peers that they are behind, the control loop all
    /// else. The newest word about a slot counts there, so one task after the other tells: what it took
    /// first must not arrive last.
    pub(super) fn report(&self) {
        let _turn = self.telling.lock();
        for report in self.replicator.take_reports() {
            match report {
                ReplicaReport::Behind {
                    peer,
                    stream_id: link,
                    slots,
                } => {
                    let slots = slots.clone();
                    self.push(peer, link, &OwnerFrame::Behind { slots });
                }
                ReplicaReport::InSync { .. }
                | ReplicaReport::OutOfSync { .. }
                | ReplicaReport::StaleEpoch { .. } => {
                    self.events.report(report);
                }
            }
        }
    }

    /// What the clocks show of the slots whose commits go to a peer.
    pub(super) fn clocks(&self, peer: NodeId, link: u64) -> Vec<(u16, u64, u64)> {
        let (engine, now) = (&self.engine, self.engine.now());
        let given = self.replicator.subscribed_slots(peer, link).into_iter();
        let clocks = given.map(|(slot, epoch)| {
            let clock = engine.table().slot_now(slot, now);
            (slot.number(), epoch.counter, clock.as_ms())
        });
        clocks.collect()
    }

    /// Queues a frame for just this link.
    pub(super) fn push(&self, peer: NodeId, link: u64, frame: &OwnerFrame<'_>) {
        let mut bytes = Vec::new();
        match encode_within(MAX_REPLICATION_FRAME_BYTES, frame, &mut bytes) {
            // If it is not taken, the link has ended or ends.
            Ok(()) => drop(self.outboxes.push(peer, link, bytes)),
            Err(error) => {
                tracing::error!(%error, "a frame for a replica is too long; please report this");
            }
        }
    }
}
