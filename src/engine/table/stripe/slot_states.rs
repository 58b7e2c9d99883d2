//! Per-slot state within a stripe: whether the slot is served, its clock, and its log position.
//!
//! ```text
//!            install             serve            freeze
//! (absent) ----------> Installed ------> (served) -------> Frozen <-- restart
//!                          |                               |  ^
//!                          +--- follow --> Following <-----+  | freeze, unfollow
//!                                              +--------------+
//! ```
//!
//! Only a new installation leads back to `Installed`, so a node that has frozen a slot (to promise
//! a higher ballot) never serves that epoch again.

use std::sync::Arc;

use ratelimit_core::runtime::simulation;
use ratelimit_core::runtime::simulation::CommitEvent;
use ratelimit_core::types::{Epoch, Position, SLOT_COUNT, Slot, SlotTime};

use super::tenure::Tenure;
use crate::table::codec::manifest::InstalledSlot;
use crate::table::slot_clocks::SlotClocks;

pub(crate) const SLOTS_PER_STRIPE: usize = 16;

/// 256: enough that threads rarely contend and that one stripe resizes within a millisecond, and
/// few enough that all locks stay in cache.
pub(crate) const STRIPE_COUNT: usize = SLOT_COUNT as usize / SLOTS_PER_STRIPE;

/// An offset so low that a slot's clock stays at its floor. It spares every check a branch.
const CLOCK_STOPPED: i64 = i64::MIN;

/// The slot is not in the state that serving or following `epoch` requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("slot {slot} is not freshly installed at epoch {epoch}; its position is {position:?}")]
pub struct NotInstalled {
    pub(crate) slot: Slot,
    /// The requested epoch.
    pub(crate) epoch: Epoch,
    /// The slot's actual position.
    pub(crate) position: Position,
}

/// The states of one stripe's slots, split into three arrays by how often they are accessed.
///
/// Every change that matters to lock-free readers is also published to [`SlotClocks`].
#[derive(Debug)]
pub(crate) struct SlotStates {
    /// Read by every check.
    gates: [Gate; SLOTS_PER_STRIPE],
    /// Updated by every commit.
    logs: Box<[LogCacheLine; SLOTS_PER_STRIPE]>,
    cold: Box<[ColdState; SLOTS_PER_STRIPE]>,
    published: Arc<SlotClocks>,
    max_epoch_counter: u64,
}

/// Whether a slot is served, and its clock: `max(node time + offset_ms, floor)`.
#[derive(Debug, Clone, Copy)]
struct Gate {
    /// `None` unless the slot is served.
    tenure: Option<Tenure>,
    offset_ms: i64,
    floor: SlotTime,
    /// The commit with the slot's latest journaled change in this epoch, or 0.
    last_change: u64,
}

impl Gate {
    const fn stopped_at(time: SlotTime) -> Self {
        Self {
            tenure: None,
            offset_ms: CLOCK_STOPPED,
            floor: time,
            last_change: 0,
        }
    }

    #[inline]
    fn time(self, node_now: SlotTime) -> SlotTime {
        node_now.shifted(self.offset_ms).max(self.floor)
    }
}

/// `None` if this node does not have the slot.
#[derive(Debug, Default)]
#[repr(align(64))]
struct LogCacheLine(Option<SlotLog>);

const _: () = assert!(size_of::<LogCacheLine>() == 64);

#[derive(Debug, Clone, Copy)]
struct SlotLog {
    /// Includes commits that have not reached the WAL yet.
    position: Position,
    wal: WalProgress,
    phase: SlotPhase,
    /// The slot time of the last local commit since the slot was installed.
    last_commit_time: SlotTime,
}

impl SlotLog {
    const fn installed_at(position: Position) -> Self {
        Self {
            position,
            wal: WalProgress::UpTo(position.index),
            phase: SlotPhase::Installed,
            last_commit_time: SlotTime::ZERO,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SlotPhase {
    /// Installed since the process started. It is served or may be served.
    Installed,
    /// Applies the commits of an owner on another node.
    Following,
    /// Neither served nor following.
    Frozen,
}

/// How much of a slot's log is known to be in the WAL or in stored rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WalProgress {
    /// Everything, once the local commit with this sequence number has been appended.
    AwaitingCommit(u64),
    /// Everything up to this log index.
    UpTo(u64),
}

#[derive(Debug, Default)]
struct ColdState {
    /// See [`InstalledSlot::replay_after`].
    replay_after: Position,
    /// When the last evicted state expires. Until then, a miss must consult the store.
    evicted_until: SlotTime,
    /// The time that the slot's owner has last reported, and the node's clock when that arrived.
    owner_clock: Option<(SlotTime, SlotTime)>,
}

impl SlotStates {
    pub(crate) fn new(published: Arc<SlotClocks>) -> Self {
        Self {
            gates: [Gate::stopped_at(SlotTime::ZERO); SLOTS_PER_STRIPE],
            logs: Box::default(),
            cold: Box::default(),
            published,
            max_epoch_counter: 0,
        }
    }

    /// The address of a slot's log state, for prefetching. It never changes.
    pub(crate) fn log_address(&self, slot: Slot) -> usize {
        std::ptr::from_ref(&self.logs[index(slot)]).addr()
    }

    /// The slot's time when the node's clock shows `node_now`.
    #[inline]
    pub(crate) fn time(&self, slot: Slot, node_now: SlotTime) -> SlotTime {
        self.gates[index(slot)].time(node_now)
    }

    #[inline]
    pub(crate) const fn is_served(&self, slot: Slot) -> bool {
        self.tenure(slot).is_some()
    }

    /// The current tenure, if the slot is served.
    #[inline]
    pub(crate) const fn tenure(&self, slot: Slot) -> Option<Tenure> {
        self.gates[index(slot)].tenure
    }

    pub(crate) fn is_followed(&self, slot: Slot) -> bool {
        self.log(slot)
            .is_some_and(|log| log.phase == SlotPhase::Following)
    }

    /// Whether this node has the slot's data.
    pub(crate) fn contains(&self, slot: Slot) -> bool {
        self.log(slot).is_some()
    }

    /// The slot's log position, or the default if it is absent.
    pub(crate) fn position(&self, slot: Slot) -> Position {
        self.log(slot).map_or_default(|log| log.position)
    }

    /// The position that would survive a crash, given that the local commits up to `appended_seq`
    /// are in the WAL.
    pub(crate) fn durable_position(&self, slot: Slot, appended_seq: u64) -> Option<Position> {
        let log = self.log(slot)?;
        let index = match log.wal {
            WalProgress::AwaitingCommit(seq) if seq <= appended_seq => log.position.index,
            // Commits are appended one at a time, so only the last can be missing.
            WalProgress::AwaitingCommit(_) => log.position.index - 1,
            WalProgress::UpTo(index) => index,
        };
        let epoch = log.position.epoch;
        Some(Position { epoch, index })
    }

    /// See [`InstalledSlot::replay_after`]. `None` if the slot is absent.
    pub(crate) fn replay_after(&self, slot: Slot) -> Option<Position> {
        self.log(slot).map(|_| self.cold[index(slot)].replay_after)
    }

    pub(crate) const fn max_epoch_counter(&self) -> u64 {
        self.max_epoch_counter
    }

    pub(crate) fn observe_epoch(&mut self, epoch: Epoch) {
        self.max_epoch_counter = self.max_epoch_counter.max(epoch.counter);
    }

    // Life cycle

    /// Resets the slot to `installed`, not yet served.
    pub(crate) fn reset_to(&mut self, slot: Slot, installed: &InstalledSlot) {
        self.observe_epoch(installed.position.epoch);
        self.published.close(slot);
        self.gates[index(slot)] = Gate {
            tenure: None,
            offset_ms: installed.offset_ms.unwrap_or(CLOCK_STOPPED),
            floor: installed.clock,
            last_change: 0,
        };
        self.logs[index(slot)].0 = Some(SlotLog::installed_at(installed.position));
        self.cold[index(slot)].replay_after = installed.replay_after;
    }

    /// Like [`Self::reset_to`], for the data already in the table. Within the same epoch, the table
    /// may be ahead of the manifest, and keeps its position.
    pub(crate) fn install_local_state(&mut self, slot: Slot, installed: &InstalledSlot) {
        let previous = self.position(slot);
        self.reset_to(slot, installed);
        if let Some(log) = self.log_mut(slot)
            && log.position.epoch == previous.epoch
        {
            log.position = log.position.max(previous);
        }
    }

    /// Like [`Self::reset_to`], for a manifest from before a restart. The slot cannot be served
    /// until it is installed again, but its clock keeps running.
    pub(crate) fn load_manifest(&mut self, slot: Slot, installed: &InstalledSlot) {
        self.reset_to(slot, installed);
        self.set_phase(slot, SlotPhase::Frozen);
    }

    pub(crate) fn remove(&mut self, slot: Slot) {
        self.published.close(slot);
        self.gates[index(slot)] = Gate::stopped_at(SlotTime::ZERO);
        self.logs[index(slot)].0 = None;
        self.cold[index(slot)] = ColdState::default();
    }

    /// Starts serving a slot that was installed at `epoch` and has not been frozen since.
    pub(crate) fn serve(
        &mut self,
        slot: Slot,
        epoch: Epoch,
        tenure: Tenure,
    ) -> Result<(), NotInstalled> {
        let is_ready =
            |log: &SlotLog| log.position.epoch == epoch && log.phase == SlotPhase::Installed;
        if !self.log(slot).is_some_and(is_ready) {
            return Err(self.not_installed(slot, epoch));
        }
        self.open_gate(slot, tenure);
        Ok(())
    }

    /// Starts serving a present slot at the beginning of `epoch`, without an installation.
    pub(crate) fn serve_standalone(&mut self, slot: Slot, epoch: Epoch, tenure: Tenure) {
        self.observe_epoch(epoch);
        if let Some(log) = self.log_mut(slot) {
            *log = SlotLog::installed_at(Position { epoch, index: 0 });
            self.open_gate(slot, tenure);
        }
    }

    /// Stops serving or following the slot, and stops its clock.
    pub(crate) fn freeze(&mut self, slot: Slot, node_now: SlotTime) {
        self.published.close(slot);
        self.gates[index(slot)] = Gate::stopped_at(self.time(slot, node_now));
        self.set_phase(slot, SlotPhase::Frozen);
    }

    /// Starts following the owner of `epoch`. The slot must be at that epoch, and not served.
    pub(crate) fn follow(&mut self, slot: Slot, epoch: Epoch) -> Result<(), NotInstalled> {
        if self.is_served(slot) || self.log(slot).is_none_or(|log| log.position.epoch != epoch) {
            return Err(self.not_installed(slot, epoch));
        }
        self.set_phase(slot, SlotPhase::Following);
        // From now on, only the owner advances the clock.
        let floor = self.gates[index(slot)].floor;
        self.gates[index(slot)] = Gate::stopped_at(floor);
        self.published.set_replica_time(slot, floor);
        Ok(())
    }

    /// Freezes the slot if it is following.
    pub(crate) fn unfollow(&mut self, slot: Slot) {
        if self.is_followed(slot) {
            // The clock is already stopped, so the node's time is irrelevant.
            self.freeze(slot, SlotTime::ZERO);
        }
    }

    pub(crate) fn not_installed(&self, slot: Slot, epoch: Epoch) -> NotInstalled {
        NotInstalled {
            slot,
            epoch,
            position: self.position(slot),
        }
    }

    // Log

    /// The commit with the slot's latest journaled change in this epoch.
    pub(crate) fn last_change(&self, slot: Slot) -> Option<u64> {
        let seq = self.gates[index(slot)].last_change;
        (seq > 0).then_some(seq)
    }

    pub(crate) const fn set_last_change(&mut self, slot: Slot, seq: u64) {
        self.gates[index(slot)].last_change = seq;
    }

    /// Whether the local commit `seq` already has a group for the slot.
    pub(crate) fn is_in_commit(&self, slot: Slot, seq: u64) -> bool {
        self.log(slot)
            .is_some_and(|log| log.wal == WalProgress::AwaitingCommit(seq))
    }

    /// Allocates the slot's next log position for the local commit `seq`, taken at slot time
    /// `time`.
    pub(crate) fn append_local(&mut self, slot: Slot, seq: u64, time: SlotTime) -> Position {
        let log = self
            .log_mut(slot)
            .expect("only a present slot has dirty keys");
        assert!(
            time >= log.last_commit_time,
            "the clock of slot {slot} went backwards"
        );
        log.last_commit_time = time;
        log.position.index = log.position.index.saturating_add(1);
        log.wal = WalProgress::AwaitingCommit(seq);
        simulation::observe(&CommitEvent::Taken(slot, log.position));
        log.position
    }

    /// Advances the slot to a position and time found in the WAL or a checkpoint.
    pub(crate) fn record_recovered(&mut self, slot: Slot, position: Position, time: SlotTime) {
        self.observe_epoch(position.epoch);
        // A time from an older epoch says nothing about the clock of the current one.
        if let Some(log) = self.log_mut(slot).filter(|log| position >= log.position) {
            log.position = position;
            log.wal = WalProgress::UpTo(position.index);
            self.raise_floor(slot, time);
        }
    }

    /// Advances a followed slot past a replicated commit.
    pub(crate) fn record_applied(&mut self, slot: Slot, position: Position, time: SlotTime) {
        let log = self.log_mut(slot).expect("a followed slot is present");
        assert!(position > log.position, "slot {slot} applied an old commit");
        log.position = position;
        self.advance_replica_clock(slot, position.epoch, time);
    }

    /// Records that the replicated commits up to `position` are in the local WAL.
    pub(crate) fn mark_journaled(&mut self, slot: Slot, position: Position) {
        if let Some(log) = self.log_mut(slot)
            && log.position.epoch == position.epoch
            && let WalProgress::UpTo(index) = &mut log.wal
        {
            let journaled = position.index.min(log.position.index);
            *index = journaled.max(*index);
        }
    }

    /// Advances the clock to the owner's `time`, if the slot is following `epoch`.
    fn advance_replica_clock(&mut self, slot: Slot, epoch: Epoch, time: SlotTime) {
        if self.is_followed(slot) && self.position(slot).epoch == epoch {
            let floor = self.raise_floor(slot, time);
            self.published.set_replica_time(slot, floor);
        }
    }

    /// Advances the clock to a `time` that the owner of `epoch` has reported, and that has arrived when
    /// the node's clock shows `node_now`.
    pub(crate) fn on_owner_clock(
        &mut self,
        slot: Slot,
        epoch: Epoch,
        time: SlotTime,
        node_now: SlotTime,
    ) {
        self.advance_replica_clock(slot, epoch, time);
        if self.is_followed(slot) && self.position(slot).epoch == epoch {
            self.cold[index(slot)].owner_clock = Some((time, node_now));
        }
    }

    /// What the owner's clock probably shows. Unlike a followed slot's own time, it runs on between the
    /// owner's reports, and so may be ahead.
    pub(crate) fn estimated_time(&self, slot: Slot, node_now: SlotTime) -> Option<SlotTime> {
        let certain = self.time(slot, node_now);
        if self.is_served(slot) {
            return Some(certain);
        }
        let (reported, arrived_at) = self.cold[index(slot)].owner_clock?;
        Some(certain.max(reported.plus_ms(node_now.ms_since(arrived_at))))
    }

    // Eviction

    /// Whether the store may have live states of the slot that are not in memory, at slot time
    /// `now`.
    pub(crate) fn has_evicted(&self, slot: Slot, now: SlotTime) -> bool {
        self.cold[index(slot)].evicted_until > now
    }

    /// Records that a state that is live until `expires_at` exists only in the store.
    pub(crate) fn record_evicted(&mut self, slot: Slot, expires_at: SlotTime) {
        let until = &mut self.cold[index(slot)].evicted_until;
        *until = expires_at.max(*until);
    }

    fn open_gate(&mut self, slot: Slot, tenure: Tenure) {
        let gate = &mut self.gates[index(slot)];
        gate.tenure = Some(tenure);
        self.published.open(slot, gate.offset_ms);
    }

    fn raise_floor(&mut self, slot: Slot, time: SlotTime) -> SlotTime {
        let floor = &mut self.gates[index(slot)].floor;
        *floor = time.max(*floor);
        *floor
    }

    fn set_phase(&mut self, slot: Slot, phase: SlotPhase) {
        if let Some(log) = self.log_mut(slot) {
            log.phase = phase;
        }
    }

    fn log(&self, slot: Slot) -> Option<&SlotLog> {
        self.logs[index(slot)].0.as_ref()
    }

    fn log_mut(&mut self, slot: Slot) -> Option<&mut SlotLog> {
        self.logs[index(slot)].0.as_mut()
    }
}

/// The index of a slot within its stripe.
#[inline]
const fn index(slot: Slot) -> usize {
    slot.index() % SLOTS_PER_STRIPE
}
