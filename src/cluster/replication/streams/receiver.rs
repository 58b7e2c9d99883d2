//! The task of one link at the replica: reads what the owner sends, has it taken in, and answers.

use std::sync::Arc;
use std::time::Duration;

use quinn::{RecvStream, SendStream};
use tokio::time::timeout;

use super::events::StreamEvents;
use super::inbound::{Appending, InboundStream, NotTaken, Replaced};
use super::replica::Replica;
use super::syncs::{Synced, Syncs};
use crate::cluster::gossip::identity::MemberId;
use crate::cluster::peer::InboundLink;
use crate::engine::Engine;
use crate::protocol::frame::{FrameBuffer, decode, encode_within};
use crate::protocol::replication::{MAX_REPLICATION_FRAME_BYTES, OwnerFrame, ReplicaFrame};
use crate::transport::CloseCode;
use crate::types::{Epoch, NodeId, Slot, SlotTime};

/// Most bytes that one read takes.
const READ_BYTES_MAX: usize = 256 << 10;

/// About how many bytes one turn takes in.
const TURN_BYTES: usize = 256 << 10;

/// How long the owner may take to read what is acknowledged.
const WRITE_WAIT_MAX: Duration = Duration::from_secs(10);

/// See the module.
pub(super) struct ReplicationReceiver<'a> {
    replica: &'a Replica,
    visit: &'a Arc<InboundStream>,
    peer: MemberId,
    send: SendStream,
    stream: RecvStream,
    arrived: Arrived,
    /// Frames to be written.
    out: Vec<u8>,
    syncs: Syncs,
}

/// What has come of the owner.
#[derive(Debug, Default)]
struct Arrived {
    buffer: FrameBuffer,
    commits: Commits,
    /// The owner wants the commits up to this one synced.
    sync: Option<u64>,
}

/// Why the link ends.
pub(super) enum End {
    /// It is lost.
    Lost,
    /// It is closed from this side.
    Close(CloseCode),
    /// The owner sent what no owner sends.
    Malformed(&'static str),
}

impl From<Replaced> for End {
    fn from(_: Replaced) -> Self {
        Self::Close(CloseCode::Replaced)
    }
}

impl From<NotTaken> for End {
    fn from(why: NotTaken) -> Self {
        match why {
            NotTaken::Malformed => Self::Malformed("groups that cannot be read"),
            NotTaken::Replaced => Replaced.into(),
        }
    }
}

impl<'a> ReplicationReceiver<'a> {
    pub(super) fn new(
        replica: &'a Replica,
        visit: &'a Arc<InboundStream>,
        link: InboundLink,
    ) -> Self {
        Self {
            replica,
            visit,
            peer: link.peer,
            send: link.send,
            stream: link.stream,
            arrived: Arrived {
                buffer: link.buffer.with_limit(MAX_REPLICATION_FRAME_BYTES),
                ..Arrived::default()
            },
            out: Vec::new(),
            syncs: Syncs::default(),
        }
    }

    /// Serves the link to its end.
    pub(super) async fn serve(mut self) -> Option<CloseCode> {
        match self.run().await {
            Err(End::Lost) => None,
            Err(End::Close(code)) => Some(code),
            Err(End::Malformed(reason)) => {
                self.replica.misconduct.malformed(&self.peer, reason);
                Some(CloseCode::BadFrame)
            }
            Ok(never) => match never {},
        }
    }

    async fn run(&mut self) -> Result<std::convert::Infallible, End> {
        loop {
            let more = self.turn().await?;
            if more {
                tokio::task::yield_now().await;
                continue;
            }
            // All arms are cancel safe.
            tokio::select! {
                piece = self.stream.read_chunk(READ_BYTES_MAX, true) => {
                    let piece = piece.ok().flatten().ok_or(End::Lost)?;
                    self.arrived.buffer.push(&piece.bytes);
                    self.replica.heard.record(self.peer.node);
                }
                synced = self.syncs.ended() => self.synced(synced)?,
                () = self.visit.wake.notified() => {}
            }
        }
    }

    /// Takes in what is there, has it appended, and answers; whether more is there.
    async fn turn(&mut self) -> Result<bool, End> {
        let replica = self.replica;
        let acknowledged = self.arrived.commits.through;
        let may_wait = replica.engine.table().may_need_store() && self.arrived.has_frame();
        let more = if may_wait {
            self.take_in_aside().await?
        } else {
            self.take_in().await?
        };
        if let Some(through) = self.arrived.sync.take() {
            self.syncs.ask(through);
        }
        let through = self.arrived.commits.through;
        if through != acknowledged {
            let (refused, is_on_its_way) = self.visit.refused()?;
            if is_on_its_way {
                // Taken in by the control loop, which waits for nothing.
                let appended = replica.engine.committer().commit_all().await;
                appended.map_err(|_fenced| End::Close(CloseCode::Interrupted))?;
            }
            let refused = refused.clone();
            self.say(&ReplicaFrame::Applied {
                through,
                rejected: refused,
            });
        }
        let to_say = self.visit.to_say()?;
        if let Some(behind) = &to_say.behind {
            self.syncs.forget(behind);
            let slots = behind.clone();
            self.say(&ReplicaFrame::OutOfSync { slots });
            replica.events.behind(self.visit.owner, behind);
        }
        if !to_say.deaf.is_empty() {
            let slots = to_say.deaf.iter();
            let slots = slots.map(|(slot, epoch)| (slot.number(), *epoch));
            let slots = slots.collect();
            self.say(&ReplicaFrame::StaleEpoch { slots });
        }
        self.syncs.followed(to_say.followed);
        self.syncs.begin(&replica.engine);
        self.write().await?;
        Ok(more)
    }

    /// Takes in what is there and has it appended; whether more is there.
    async fn take_in(&mut self) -> Result<bool, End> {
        let Replica { engine, events, .. } = self.replica;
        let (appending, more) = self.arrived.take_in(self.visit, engine, events)?;
        for appended in appending {
            // By itself, and not among other things to wait for: it may be the one that commits.
            appended
                .await
                .map_err(|_fenced| End::Close(CloseCode::Interrupted))?;
        }
        Ok(more)
    }

    /// The same on a thread that may wait for the store: here all else that the worker serves would wait
    /// too. If this is dropped meanwhile, the thread takes nothing more in once [`InboundStream::end`] has returned.
    async fn take_in_aside(&mut self) -> Result<bool, End> {
        let Replica { engine, events, .. } = self.replica;
        let (of_thread, events) = (Arc::clone(engine), Arc::clone(events));
        let (visit, mut arrived) = (Arc::clone(self.visit), std::mem::take(&mut self.arrived));
        let taken = tokio::task::spawn_blocking(move || {
            let taken = arrived.take_in(&visit, &of_thread, &events);
            // It is in the queue of the journal, also if nobody waits for it there.
            let taken = taken.map(|(appending, more)| (!appending.is_empty(), more));
            (arrived, taken)
        });
        let (arrived, taken) = taken
            .await
            .map_err(|_panicked| End::Close(CloseCode::Interrupted))?;
        self.arrived = arrived;
        let (is_on_its_way, more) = taken?;
        if is_on_its_way {
            let appended = engine.committer().commit_all().await;
            appended.map_err(|_fenced| End::Close(CloseCode::Interrupted))?;
        }
        Ok(more)
    }

    /// What was waited for is synced.
    fn synced(&mut self, synced: Option<Synced>) -> Result<(), End> {
        let mut synced = synced.ok_or(End::Close(CloseCode::Interrupted))?;
        if let Some(through) = synced.through {
            self.say(&ReplicaFrame::Synced { through });
        }
        // What has fallen behind or was sealed meanwhile is not in sync.
        self.visit.still_follow(&mut synced.followed);
        if !synced.followed.is_empty() {
            let slots = synced.followed.iter();
            let slots = slots.map(|(slot, at)| (slot.number(), *at));
            let slots = slots.collect();
            self.say(&ReplicaFrame::InSync { slots });
        }
        Ok(())
    }

    fn say(&mut self, frame: &ReplicaFrame) {
        if let Err(error) = encode_within(MAX_REPLICATION_FRAME_BYTES, frame, &mut self.out) {
            tracing::error!(%error, "an answer to an owner is too long; please report this");
        }
    }

    /// Writes what was said.
    async fn write(&mut self) -> Result<(), End> {
        if self.out.is_empty() {
            return Ok(());
        }
        let written = timeout(WRITE_WAIT_MAX, self.send.write_all(&self.out)).await;
        self.out.clear();
        match written {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_gone)) => Err(End::Lost),
            Err(_late) => Err(End::Close(CloseCode::SlowReader)),
        }
    }
}

impl Arrived {
    /// Whether a whole frame is there.
    fn has_frame(&self) -> bool {
        self.buffer.frames().next().is_some()
    }

    /// Takes in the frames that are there, up to a bound; what is to be appended, and whether more
    /// are there.
    fn take_in<'e>(
        &mut self,
        visit: &InboundStream,
        engine: &'e Engine,
        events: &StreamEvents,
    ) -> Result<(Vec<impl Appending + use<'e>>, bool), End> {
        let (mut appending, mut more) = (Vec::new(), false);
        let mut frames = self.buffer.frames();
        while let Some(body) = frames.next() {
            let frame = body.and_then(decode::<OwnerFrame<'_>>);
            let frame = frame.map_err(|_bad| End::Malformed("a frame that cannot be read"))?;
            match frame {
                OwnerFrame::Commit {
                    number,
                    last,
                    groups,
                    stamp_ms: _,
                } => {
                    self.commits.take(number, last)?;
                    appending.extend(visit.take(engine, groups)?);
                }
                OwnerFrame::Sync { through } => {
                    self.sync = self.sync.max(Some(through.min(self.commits.through)));
                }
                OwnerFrame::Clocks { slots } => note_clocks(visit.owner, engine, &slots)?,
                OwnerFrame::Behind { slots } => {
                    let slots = slots;
                    // Else a newer link has begun with all slots behind, and may have caught up since.
                    if visit.restart(&slots) {
                        events.behind(visit.owner, &slots);
                    }
                }
            }
            if frames.bytes_read() >= TURN_BYTES {
                more = true;
                break;
            }
        }
        let seen = frames.bytes_read();
        self.buffer.consume(seen);
        Ok((appending, more))
    }
}

/// Raises the clocks of slots that follow.
fn note_clocks(owner: NodeId, engine: &Engine, slots: &[(u16, u64, u64)]) -> Result<(), End> {
    for &(number, counter, clock_ms) in slots {
        let slot = Slot::new(number).ok_or(End::Malformed("there is no such slot"))?;
        let epoch = Epoch {
            counter,
            node: owner,
        };
        let clock = SlotTime::from_ms(clock_ms);
        engine.table().advance_replica_clock(slot, epoch, clock);
    }
    Ok(())
}

/// The numbers of commits as they come.
#[derive(Debug, Default)]
struct Commits {
    /// The one that came last as a whole.
    through: u64,
    /// The one of which another part is to come.
    open: Option<u64>,
}

impl Commits {
    /// A part of a commit has come: they rise, and each is whole before the next begins.
    fn take(&mut self, number: u64, last: bool) -> Result<(), End> {
        if number <= self.through || self.open.is_some_and(|open| open != number) {
            return Err(End::Malformed("a commit out of order"));
        }
        if last {
            (self.through, self.open) = (number, None);
        } else {
            self.open = Some(number);
        }
        Ok(())
    }
}
