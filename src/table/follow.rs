//! A slot that another node owns: its commits are taken in here as they come, group by group (R1).
//!
//! A group is taken in whole under its stripe's lock, and only if it is the very next one of the reign
//! that the slot is held at. What is taken in is to be saved by the next checkpoint, but is not dirty:
//! the group is journaled as it is. It must be taken in *first* and journaled *then*: a checkpoint
//! notes the last commit that is appended, then reads the states, and drops the journal up to the
//! commit it noted. Were a group appended before it is taken in, a checkpoint in between would drop
//! it unseen.
//!
//! A followed slot's clock stands at the highest time that was told of it. What has expired by it goes
//! as in a slot that is served.

use std::collections::BTreeMap;

use super::commit_record::{CommitEntry, SlotGroup};
use super::load::{ReadRow, TableLoadError, lost};
use super::manifest::InstalledSlot;
use super::one_bucket::SingleBucketUpdate;
use super::row_store::RowStore;
use super::slots::NotInstalled;
use super::stripe::Stripe;
use super::striped::Table;
use crate::algorithm::layout::{LayoutId, LayoutPins};
use crate::types::{Epoch, Position, Slot, SlotPosition, SlotTime, StateId};

/// What became of a group. Unless it is [`GroupOutcome::Applied`], nothing has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GroupOutcome {
    /// It is part of the state now.
    Applied,
    /// It was already.
    Duplicate,
    /// Some before it are missing.
    Gap {
        /// How far the state is.
        position: Position,
    },
    /// The slot is not held, or does not follow this reign.
    NotFollowing {
        /// How far the state is.
        position: Position,
    },
    /// There is no room for its states before some are saved and evicted. Normal when the table is
    /// full; the group may be told again later.
    Full,
}

/// So many groups are read before the first of them is taken in, so that their states are on their way
/// from memory meanwhile.
const AHEAD: usize = 64;

/// What a group says.
enum Said {
    /// Nothing but this, of a state of this shape.
    OneBucket(SingleBucketUpdate, LayoutId),
    /// So many entries.
    Entries(Result<usize, TableLoadError>),
}

impl Said {
    /// The state of the only bucket.
    const fn one(&self) -> Option<StateId> {
        match self {
            Self::OneBucket(one, _) => Some(one.id),
            Self::Entries(_) => None,
        }
    }
}

/// An entry with the name of its shape.
type Named = (CommitEntry, LayoutId);

/// Rows that the store was found to have of states that are not in memory.
type Fetched = BTreeMap<StateId, Option<ReadRow>>;

impl Table {
    /// Has a slot that is held at `epoch`, another node's reign, take in that node's commits. It is
    /// not served before it is installed anew.
    ///
    /// # Errors
    /// [`NotInstalled`] if it is not held at that epoch, or is served; nothing has changed.
    pub(crate) fn follow(&self, slot: Slot, epoch: Epoch) -> Result<(), NotInstalled> {
        let mut stripe = self.lock_slot(slot);
        let at = stripe.slots.position(slot);
        let is_own = epoch.node == self.node;
        let Some(reached) = (!is_own)
            .then(|| stripe.slots.follow(slot, epoch))
            .flatten()
        else {
            return Err(NotInstalled {
                slot,
                epoch,
                position: at,
            });
        };
        self.clocks.set_replica_time(slot, reached);
        Ok(())
    }

    /// Whether the slot takes in what another node commits.
    pub(crate) fn is_followed(&self, slot: Slot) -> bool {
        let stripe = self.lock_slot(slot);
        stripe.slots.is_followed(slot)
    }

    /// Stops to take in commits of a slot, if it did: its state is about to be replaced.
    pub(crate) fn unfollow(&self, slot: Slot) {
        let mut stripe = self.lock_slot(slot);
        self.unfollow_in(&mut stripe, slot);
    }

    fn unfollow_in(&self, stripe: &mut Stripe, slot: Slot) {
        if stripe.slots.is_followed(slot) {
            self.clocks.close(slot);
            let now = stripe.latest;
            stripe.slots.freeze(slot, now);
        }
    }

    /// R1: takes in groups of followed slots, in order, each if it is the next one of its slot, with
    /// `stored` behind the table; tells of each what became of it. Each slot's groups come from one
    /// caller at a time.
    ///
    /// Told with [`TableLoadError`], a group has changed nothing, and its slot cannot follow any more before
    /// its state is copied anew.
    pub(crate) fn apply_groups<'g, 'b: 'g, S: RowStore>(
        &self,
        groups: &'g [SlotGroup<'b>],
        stored: &S,
        mut tell: impl FnMut(&'g SlotGroup<'b>, Result<GroupOutcome, TableLoadError>),
    ) {
        let ahead = groups.len().min(AHEAD);
        let (mut named, mut pins) = (Vec::with_capacity(ahead), LayoutPins::default());
        for some in groups.chunks(AHEAD) {
            let mut read: Vec<(&SlotGroup<'b>, Said)> = Vec::with_capacity(ahead);
            for group in some {
                read.push((group, self.read_group(group, &mut pins, &mut named)));
            }
            for (group, said) in &read {
                self.prefetch_slot(group.slot);
                if let Some(id) = said.one() {
                    self.prefetch(id);
                }
            }
            let ones = read.iter().filter_map(|(_, said)| said.one());
            let ids = ones.chain(named.iter().map(|(entry, _)| entry.id));
            ids.for_each(|id| self.prefetch_far(id));
            let mut left = &mut named[..];
            for (group, said) in read {
                let applied = match said {
                    Said::OneBucket(one, shape) => self.apply_one(group, (one, shape), stored),
                    Said::Entries(entries) => {
                        let own = *entries.as_ref().unwrap_or(&0);
                        let (entries_of, later) = left.split_at_mut(own.min(left.len()));
                        left = later;
                        self.apply_named(group, entries.map(|_| entries_of), stored)
                    }
                };
                tell(group, applied);
            }
            named.clear();
        }
    }

    /// [`Table::apply_all`] of one group.
    #[cfg(test)]
    pub(super) fn apply<S: RowStore>(
        &self,
        group: &SlotGroup<'_>,
        stored: &S,
    ) -> Result<GroupOutcome, TableLoadError> {
        let mut told = None;
        self.apply_groups(std::slice::from_ref(group), stored, |_, applied| {
            told = Some(applied);
        });
        told.unwrap()
    }

    /// Takes in a group that sets one bucket: what is looked at for others is looked at only if the state
    /// is not there yet.
    fn apply_one<S: RowStore>(
        &self,
        group: &SlotGroup<'_>,
        (one, shape): (SingleBucketUpdate, LayoutId),
        stored: &S,
    ) -> Result<GroupOutcome, TableLoadError> {
        let mut stripe = self.lock(one.id);
        let Some(place) = stripe.records.find(one.id) else {
            drop(stripe);
            return self.apply_named(group, Ok(&mut [(one.into(), shape)]), stored);
        };
        if let Some(refused) = refusal(&stripe, group) {
            return Ok(refused);
        }
        self.note_applied(&mut stripe, group);
        self.take_one(&mut stripe, place, one, shape);
        Ok(GroupOutcome::Applied)
    }

    fn apply_named<S: RowStore>(
        &self,
        group: &SlotGroup<'_>,
        entries: Result<&mut [Named], TableLoadError>,
        stored: &S,
    ) -> Result<GroupOutcome, TableLoadError> {
        let mut stripe = self.lock_slot(group.slot);
        if let Some(refused) = refusal(&stripe, group) {
            return Ok(refused);
        }
        let entries = entries?;
        if let Some(id) = lost(&stripe, group, entries) {
            return Err(TableLoadError::Quarantined(id));
        }
        let (mut fetched, mut pins) = (Fetched::new(), LayoutPins::default());
        if lacking(&stripe, entries) > 0 {
            let mut may_save = true;
            loop {
                let full = self.evict_for(&mut stripe, entries);
                let full = full.filter(|_| std::mem::take(&mut may_save));
                let missing = self.missing(&stripe, group.slot, entries, &fetched);
                if full.is_none() && missing.is_empty() {
                    break;
                }
                let now = stripe.slots.time(group.slot, stripe.latest);
                // Nobody but this caller changes a followed slot's states. So a row that is read after
                // its state was seen not to be in memory stays the newest, and each round reads more.
                drop(stripe);
                if let Some(id) = full {
                    stored.make_room_for(id);
                }
                for id in missing {
                    let row = stored.row(id).map_err(|_| TableLoadError::Unreadable(id))?;
                    let row = row
                        .map(|row| self.read_row(id, &row, now, &mut pins))
                        .transpose()?;
                    fetched.insert(id, row);
                }
                stripe = self.lock_slot(group.slot);
                if let Some(refused) = refusal(&stripe, group) {
                    return Ok(refused);
                }
            }
            if self.is_overfull(lacking(&stripe, entries)) {
                return Ok(GroupOutcome::Full);
            }
        }
        self.take_group(&mut stripe, group, entries, fetched);
        Ok(GroupOutcome::Applied)
    }

    fn take_group(
        &self,
        stripe: &mut Stripe,
        group: &SlotGroup<'_>,
        entries: &mut [Named],
        fetched: Fetched,
    ) {
        self.note_applied(stripe, group);
        for (id, row) in fetched {
            // It may have been named once with its buckets and once whole. A quarantine that only the
            // store knows has ended.
            if let Some(ReadRow::State(state, decoded, _)) = row
                && stripe.records.get(id).is_none()
            {
                self.put(stripe, id, state, Some(decoded));
            }
        }
        for (entry, shape) in entries {
            stripe.quarantine.remove(&entry.id);
            self.take_entry(stripe, entry, *shape);
        }
    }

    /// Reads what a group says.
    fn read_group(
        &self,
        group: &SlotGroup<'_>,
        pins: &mut LayoutPins,
        named: &mut Vec<Named>,
    ) -> Said {
        if let Some(one) = SingleBucketUpdate::of(group)
            && let Some((shape, id)) = pins.last()
            && shape.specs() == [one.spec]
        {
            return Said::OneBucket(one, id);
        }
        Said::Entries(self.name(group, pins, named))
    }

    /// Reads all entries of a group, names their shapes and has their states on their way from memory;
    /// how many they are. The names hold as long as `pins`.
    fn name(
        &self,
        group: &SlotGroup<'_>,
        pins: &mut LayoutPins,
        named: &mut Vec<Named>,
    ) -> Result<usize, TableLoadError> {
        let before = named.len();
        for entry in group.entries() {
            let named_one = entry.map_err(TableLoadError::from).and_then(|entry| {
                let shape = self.layouts.intern_pinned(entry.state.layout, pins)?;
                Ok((entry, shape))
            });
            match named_one {
                Ok(one) => {
                    self.prefetch(one.0.id);
                    named.push(one);
                }
                Err(error) => {
                    named.truncate(before);
                    return Err(error);
                }
            }
        }
        Ok(named.len().saturating_sub(before))
    }

    /// The states of entries that set some of their buckets only, and whose others the store alone may
    /// have.
    fn missing(
        &self,
        stripe: &Stripe,
        slot: Slot,
        entries: &[Named],
        fetched: &Fetched,
    ) -> Vec<StateId> {
        if self.evicted_until(slot) <= stripe.slots.time(slot, stripe.latest) {
            return Vec::new();
        }
        let ids = entries.iter().filter(|(entry, _)| !entry.is_full);
        let ids = ids.map(|(entry, _)| entry.id);
        ids.filter(|id| stripe.records.get(*id).is_none() && !fetched.contains_key(id))
            .collect()
    }

    /// Makes room for the states of entries; the first for which none may be evicted now.
    fn evict_for(&self, stripe: &mut Stripe, entries: &[Named]) -> Option<StateId> {
        let mut ids = entries.iter().map(|(entry, _)| entry.id);
        ids.find(|id| {
            let lacks = stripe.records.get(*id).is_none() && self.lacks_room(stripe);
            lacks && !self.evict_one(stripe, *id)
        })
    }

    /// A followed slot's clock has reached `clock` at its owner, in this reign of the owner's.
    pub(crate) fn advance_replica_clock(&self, slot: Slot, epoch: Epoch, clock: SlotTime) {
        let mut stripe = self.lock_slot(slot);
        if stripe.slots.is_followed(slot) && stripe.slots.position(slot).epoch == epoch {
            let reached = stripe.slots.raise(slot, clock);
            self.clocks.set_replica_time(slot, reached);
        }
    }

    /// The groups of a followed slot up to `at` are appended to the journal.
    pub(crate) fn mark_journaled(&self, slot: Slot, at: Position) {
        let mut stripe = self.lock_slot(slot);
        stripe.slots.journaled(slot, at);
    }

    /// R2 where nothing need be copied: if the state is exactly at `at`, all of it in the journal, and
    /// not served, it takes in nothing any more, and this is the mark that makes it the state of
    /// `epoch` with no commits. `committed` is the last commit that is appended. See [`Table::mark`]
    /// for the times.
    pub(crate) fn try_adopt_epoch(
        &self,
        SlotPosition {
            slot,
            position: at,
            clock,
        }: SlotPosition,
        epoch: Epoch,
        now: SlotTime,
        committed: u64,
    ) -> Option<InstalledSlot> {
        let mut stripe = self.lock_slot(slot);
        let is_at = stripe.slots.position(slot) == at
            && stripe.slots.written(slot, committed) == Some(at)
            && !stripe.slots.is_served(slot)
            && at.epoch <= epoch;
        let replay_after = stripe.slots.replay_after(slot).filter(|_| is_at)?;
        self.unfollow_in(&mut stripe, slot);
        drop(stripe);
        Some(self.manifest(Position { epoch, index: 0 }, replay_after, clock, now))
    }
}

/// How many of the entries' states are not in memory.
fn lacking(stripe: &Stripe, entries: &[Named]) -> u64 {
    let lacks = |(entry, _): &&Named| stripe.records.find(entry.id).is_none();
    u64::try_from(entries.iter().filter(lacks).count()).unwrap_or(u64::MAX)
}

/// Why a group cannot be the next one.
fn refusal(stripe: &Stripe, group: &SlotGroup<'_>) -> Option<GroupOutcome> {
    let at = stripe.slots.position(group.slot);
    if !stripe.slots.is_followed(group.slot) || at.epoch != group.position.epoch {
        return Some(GroupOutcome::NotFollowing { position: at });
    }
    if group.position.index <= at.index {
        return Some(GroupOutcome::Duplicate);
    }
    (at.index.checked_add(1) != Some(group.position.index))
        .then_some(GroupOutcome::Gap { position: at })
}
