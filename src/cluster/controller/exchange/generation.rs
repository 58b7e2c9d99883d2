//! Advances this node's [generation](crate::gossip::generations), and stores those of its
//! peers. The synced write runs on another thread, so that a slow disk does not hold up consensus.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use ratelimit_core::protocol::peer::Generation;
use ratelimit_core::runtime::spawn_blocking;
use ratelimit_core::types::{MonoTime, NodeId};
use ratelimit_engine::Engine;
use ratelimit_engine::storage::fail_stop::StorageFailed;
use tokio::task::JoinHandle;

use crate::controller::coordinator::Coordinator;
use crate::controller::startup::GENERATIONS_KEY;
use crate::gossip::generations::Generations;
use crate::peer::frame::{MAX_GENERATIONS, PeerFrame};

/// The shortest time between two writes. A snapshot that lacks less than this can go unnoticed.
const WRITE_INTERVAL: Duration = Duration::from_millis(500);

/// Writes the generations to disk whenever this node or a peer has made progress.
#[derive(Debug)]
pub(in crate::controller) struct GenerationWriter {
    /// This node's generation, which is not synced while a write is `running`.
    own: Generation,
    /// The number of writes by this process that `own` covers. `None` until it first advances.
    covered_writes: Option<u64>,
    stored: Generations,
    running: Option<JoinHandle<Result<(), StorageFailed>>>,
    next_write: MonoTime,
}

impl GenerationWriter {
    pub(in crate::controller) fn new(start: Generation, stored: Generations) -> Self {
        Self {
            own: start,
            covered_writes: None,
            stored,
            running: None,
            next_write: MonoTime::default(),
        }
    }

    /// Announces the generation that was synced last, and starts to write the next one.
    pub(in crate::controller) fn advance(
        &mut self,
        engine: &Arc<Engine>,
        coordinator: &Coordinator,
        now: MonoTime,
    ) {
        let local = coordinator.members().local_node();
        if let Some(synced) = self.take_synced() {
            let is_new = coordinator.generations().merge(local, synced);
            // To all peers, because any of them may be the only one that checks this node after a
            // restart.
            if is_new {
                coordinator.broadcast(&PeerFrame::Generations(vec![(local, synced)]));
            }
        }

        if self.is_due(now) && !coordinator.members().connected().is_empty() {
            let known = coordinator.generations().clone();
            let writes = engine.committer().commits() + coordinator.driver().writes();
            self.write(engine, known, writes, now);
        }
    }

    /// Returns this node's generation if a write has just synced it. It may then be announced.
    fn take_synced(&mut self) -> Option<Generation> {
        let result = self.running.as_mut()?.now_or_never()?;
        self.running = None;
        // A failed write has tripped the fail-stop latch, which logs the cause.
        matches!(result, Ok(Ok(()))).then_some(self.own)
    }

    fn is_due(&self, now: MonoTime) -> bool {
        self.running.is_none() && now >= self.next_write
    }

    /// Starts a write if anything has changed. `writes` counts this process's commits and changes
    /// of acceptor state. Call this only while a peer is connected, and so has checked this node.
    fn write(&mut self, engine: &Arc<Engine>, mut known: Generations, writes: u64, now: MonoTime) {
        if self.covered_writes != Some(writes) {
            self.covered_writes = Some(writes);
            self.own.counter = self.own.counter.saturating_add(1);
        }
        known.merge(engine.info().node, self.own);
        if known == self.stored {
            return;
        }

        let bytes = known.to_bytes();
        let engine = Arc::clone(engine);
        let write = move || engine.put_meta(GENERATIONS_KEY, &bytes);
        self.running = Some(spawn_blocking(write));
        self.stored = known;
        self.next_write = now.plus(WRITE_INTERVAL);
    }
}

/// Sends all known generations to a peer that has just connected.
pub(in crate::controller) fn send_all(peer: NodeId, coordinator: &Coordinator) {
    let generations = coordinator.generations().entries();
    for entries in generations.chunks(MAX_GENERATIONS) {
        coordinator.send(peer, &PeerFrame::Generations(entries.to_vec()));
    }
}

/// Records the generations that a peer has sent. The next write stores them.
pub(in crate::controller) fn merge_received(
    entries: Vec<(NodeId, Generation)>,
    coordinator: &Coordinator,
) {
    let members = coordinator.members();
    let mut known = coordinator.generations();
    for (node, generation) in entries {
        // The roster bounds the number of entries.
        if node != members.local_node() && members.roster().get(node).is_some() {
            known.merge(node, generation);
        }
    }
}
