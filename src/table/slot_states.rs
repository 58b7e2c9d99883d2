//! What a stripe keeps of each of its slots: whether it is served, its clock, how far its state is,
//! and whether a copy of it runs.

use super::copying::Copying;
use super::manifest::{CLOCK_STOPPED, InstalledSlot};
use super::prefetch::prefetch;
use super::striped::STRIPES;
use crate::types::{Epoch, Position, SLOT_COUNT, Slot, SlotTime, StateId};

/// Slots of a stripe.
pub(super) const SLOTS: usize = SLOT_COUNT as usize / STRIPES;

/// The slots of a stripe.
#[derive(Debug)]
pub(super) struct SlotStates {
    /// All that a check reads: four slots to a cache line.
    clocks: [Clock; SLOTS],
    held: Box<[SlotLine; SLOTS]>,
    cold: Box<[Cold; SLOTS]>,
}

/// A slot's clock, as a part of the node's, and its gate.
#[derive(Debug, Clone, Copy)]
struct Clock {
    offset_ms: i64,
    /// It shows no earlier time than this; the highest bit says that the slot is not served.
    floor_ms: u64,
}

const CLOSED: u64 = 1 << 63;

/// What a commit reads of a slot, in one cache line.
#[derive(Debug, Default)]
#[repr(align(64))]
struct SlotLine {
    held: Option<Held>,
}

const _: () = assert!(size_of::<SlotLine>() == 64, "a slot is one cache line");

/// What only moves and upkeep read.
#[derive(Debug, Default)]
pub(super) struct Cold {
    /// Of a slot that is held.
    replay_after: Position,
    pub(super) copy: Option<Copying>,
}

/// Where lies what a stripe's commits read; it stays there.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct StripeSlotsHint(usize);

impl StripeSlotsHint {
    /// Starts to load what commits read of a slot.
    #[inline]
    pub(super) fn prefetch(self, slot: Slot) {
        let offset = place(slot).wrapping_mul(size_of::<SlotLine>());
        prefetch(self.0.wrapping_add(offset));
    }
}

/// A slot's state is here.
#[derive(Debug, Clone, Copy)]
struct Held {
    at: Position,
    stage: Stage,
    written: Written,
}

/// What may be done with a state that is held.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// It is served, or may be: it was installed in this life.
    Installed,
    /// It takes in what another node commits in its reign. It is not served before it is installed
    /// anew.
    Followed,
    /// Neither before it is followed or installed anew.
    Frozen,
}

/// How far the journal is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Written {
    /// It has all but the last commit, which has this number, if that was not appended.
    Own { number: u64 },
    /// Of a reign of another node, up to this one for certain.
    Followed { n: u64 },
}

impl Default for SlotStates {
    fn default() -> Self {
        Self {
            clocks: [Clock::closed(CLOCK_STOPPED, SlotTime::ZERO); SLOTS],
            held: Box::default(),
            cold: Box::default(),
        }
    }
}

impl Clock {
    fn closed(offset_ms: i64, floor: SlotTime) -> Self {
        Self {
            offset_ms,
            floor_ms: floor.as_ms().min(CLOSED.saturating_sub(1)) | CLOSED,
        }
    }

    #[inline]
    const fn is_open(self) -> bool {
        self.floor_ms & CLOSED == 0
    }

    #[inline]
    fn show(self, node_now: SlotTime) -> SlotTime {
        node_now.shifted(self.offset_ms).max(self.floor())
    }

    #[inline]
    const fn floor(self) -> SlotTime {
        SlotTime::from_ms(self.floor_ms & !CLOSED)
    }
}

impl SlotStates {
    /// Where lies what commits read.
    pub(super) fn hint(&self) -> StripeSlotsHint {
        StripeSlotsHint(self.held.as_ptr().addr())
    }

    /// Whether the slot of a state is served, and what its clock shows at `node_now`.
    #[inline]
    pub(super) fn served_at(&self, id: StateId, node_now: SlotTime) -> Option<SlotTime> {
        let clock = self.clock(place_of_id(id));
        clock.is_open().then(|| clock.show(node_now))
    }

    /// What the clock of a state's slot shows at `node_now`.
    #[inline]
    pub(super) fn time_of(&self, id: StateId, node_now: SlotTime) -> SlotTime {
        self.clock(place_of_id(id)).show(node_now)
    }

    /// What a slot's clock shows at `node_now`.
    pub(super) fn time(&self, slot: Slot, node_now: SlotTime) -> SlotTime {
        self.clock(place(slot)).show(node_now)
    }

    pub(super) fn is_served(&self, slot: Slot) -> bool {
        self.clock(place(slot)).is_open()
    }

    /// Whether the slot's state is here.
    pub(super) fn holds(&self, slot: Slot) -> bool {
        self.held(slot).is_some()
    }

    /// How far the slot's state is; of nothing, at no epoch.
    pub(super) fn position(&self, slot: Slot) -> Position {
        self.held(slot)
            .map_or_else(Position::default, |held| held.at)
    }

    /// Behind which position commits are part of the state; `None` if it is not here.
    pub(super) fn replay_after(&self, slot: Slot) -> Option<Position> {
        self.held(slot).map(|_| self.cold(slot).replay_after)
    }

    /// The slot's next commit, which is part of the node's commit `number`.
    pub(super) fn next_commit(&mut self, slot: Slot, number: u64) -> Position {
        let Some(held) = self.held_mut(slot) else {
            return Position::default();
        };
        held.at.index = held.at.index.saturating_add(1);
        held.written = Written::Own { number };
        held.at
    }

    /// A commit of the slot that was read from the journal is part of its state.
    pub(super) fn replayed(&mut self, slot: Slot, at: Position, clock: SlotTime) {
        let Some(held) = self.held_mut(slot) else {
            return;
        };
        // A clock of a lower reign says nothing about that of a higher one.
        if at < held.at {
            return;
        }
        held.at = at;
        held.written = Written::Followed { n: at.index };
        self.raise(slot, clock);
    }

    /// How far the slot's state is for certain in the journal or in rows, when the node's commits up
    /// to `committed` are appended; `None` if it is not here.
    pub(super) fn written(&self, slot: Slot, committed: u64) -> Option<Position> {
        let held = self.held(slot)?;
        let n = match held.written {
            Written::Own { number } if number <= committed => held.at.index,
            // Commits are appended one after the other: the one before it was.
            Written::Own { .. } => held.at.index.saturating_sub(1),
            Written::Followed { n } => n,
        };
        let epoch = held.at.epoch;
        Some(Position { epoch, index: n })
    }

    /// The slot's state is what was installed; its gate is closed and any copy is void.
    pub(super) fn install(&mut self, slot: Slot, installed: &InstalledSlot) {
        *self.clock_mut(slot) = Clock::closed(installed.offset_ms, installed.clock);
        *self.held_mut(slot) = Some(Held {
            at: installed.position,
            stage: Stage::Installed,
            written: Written::Followed {
                n: installed.position.index,
            },
        });
        *self.cold_mut(slot) = Cold {
            replay_after: installed.replay_after,
            copy: None,
        };
    }

    /// The slot's state, as it is here, is what was installed. Of the same reign it may have more, of
    /// which the store is told later.
    pub(super) fn install_own(&mut self, slot: Slot, installed: &InstalledSlot) {
        let before = self.position(slot);
        self.install(slot, installed);
        if let Some(held) = self.held_mut(slot)
            && held.at.epoch == before.epoch
        {
            held.at = held.at.max(before);
        }
    }

    /// The slot's state was installed in an earlier life: it is not served before it is installed
    /// anew, but its clock runs if it did.
    pub(super) fn hold(&mut self, slot: Slot, installed: &InstalledSlot) {
        self.install(slot, installed);
        if let Some(held) = self.held_mut(slot) {
            held.stage = Stage::Frozen;
        }
    }

    /// The slot's state is not here any more.
    pub(super) fn forget(&mut self, slot: Slot) {
        *self.clock_mut(slot) = Clock::closed(CLOCK_STOPPED, SlotTime::ZERO);
        *self.held_mut(slot) = None;
        *self.cold_mut(slot) = Cold::default();
    }

    /// Opens the gate of a slot that was installed at `epoch` and not frozen since; returns its
    /// clock's offset.
    pub(super) fn serve(&mut self, slot: Slot, epoch: Epoch) -> Option<i64> {
        let held = self.held(slot)?;
        if held.at.epoch != epoch || held.stage != Stage::Installed {
            return None;
        }
        let clock = self.clock_mut(slot);
        clock.floor_ms &= !CLOSED;
        Some(clock.offset_ms)
    }

    /// Opens the gate of a slot that is held, at another epoch; returns its clock's offset.
    pub(super) fn serve_own(&mut self, slot: Slot, epoch: Epoch) -> Option<i64> {
        let held = self.held_mut(slot).as_mut()?;
        held.at = Position { epoch, index: 0 };
        held.stage = Stage::Installed;
        held.written = Written::Followed { n: 0 };
        self.serve(slot, epoch)
    }

    /// Closes the gate and stops the clock at what it shows at `node_now`.
    pub(super) fn freeze(&mut self, slot: Slot, node_now: SlotTime) {
        let floor = self.time(slot, node_now);
        *self.clock_mut(slot) = Clock::closed(CLOCK_STOPPED, floor);
        if let Some(held) = self.held_mut(slot) {
            held.stage = Stage::Frozen;
        }
    }

    /// Lets a slot that is held at `epoch` and not served take in commits of others; what its clock
    /// stands at, or `None` if that may not be.
    pub(super) fn follow(&mut self, slot: Slot, epoch: Epoch) -> Option<SlotTime> {
        let clock = self.clock(place(slot));
        let held = self.held_mut(slot).as_mut()?;
        if held.at.epoch != epoch || clock.is_open() {
            return None;
        }
        held.stage = Stage::Followed;
        // Whatever it ran by: from here on it shows what the owner tells.
        let floor = clock.floor();
        *self.clock_mut(slot) = Clock::closed(CLOCK_STOPPED, floor);
        Some(floor)
    }

    /// Whether the slot takes in what another node commits.
    pub(super) fn is_followed(&self, slot: Slot) -> bool {
        let held = self.held(slot);
        held.is_some_and(|held| held.stage == Stage::Followed)
    }

    /// A followed slot's next commit was taken in; what its clock stands at.
    pub(super) fn applied(&mut self, slot: Slot, at: Position, clock: SlotTime) -> SlotTime {
        if let Some(held) = self.held_mut(slot) {
            held.at = held.at.max(at);
        }
        self.raise(slot, clock)
    }

    /// The commits of the slot's reign up to `at` are in the journal.
    pub(super) fn journaled(&mut self, slot: Slot, at: Position) {
        if let Some(held) = self.held_mut(slot)
            && held.at.epoch == at.epoch
            && let Written::Followed { n } = &mut held.written
        {
            *n = at.index.min(held.at.index).max(*n);
        }
    }

    /// The slot's clock shows no earlier time than `clock` any more; what it shows at least.
    pub(super) fn raise(&mut self, slot: Slot, clock: SlotTime) -> SlotTime {
        let place = self.clock_mut(slot);
        let floor = place.floor().max(clock);
        place.floor_ms = floor.as_ms().min(CLOSED.saturating_sub(1)) | place.floor_ms & CLOSED;
        floor
    }

    #[inline]
    const fn clock(&self, n: usize) -> Clock {
        self.clocks[n % SLOTS]
    }

    const fn clock_mut(&mut self, slot: Slot) -> &mut Clock {
        &mut self.clocks[place(slot)]
    }

    const fn held(&self, slot: Slot) -> Option<Held> {
        self.held[place(slot)].held
    }

    const fn held_mut(&mut self, slot: Slot) -> &mut Option<Held> {
        &mut self.held[place(slot)].held
    }

    pub(super) fn cold(&self, slot: Slot) -> &Cold {
        &self.cold[place(slot)]
    }

    pub(super) fn cold_mut(&mut self, slot: Slot) -> &mut Cold {
        &mut self.cold[place(slot)]
    }
}

/// The place of a slot among those of its stripe.
const fn place(slot: Slot) -> usize {
    slot.index() % SLOTS
}

/// The same of a state's slot.
#[inline]
const fn place_of_id(id: StateId) -> usize {
    (id.0 >> 116) as usize % SLOTS
}
