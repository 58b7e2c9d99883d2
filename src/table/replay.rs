//! Commits that are read back from the journal, at the start.

use super::commit_record::{SlotGroup, SlotGroups};
use super::load::{ReadRow, TableLoadError, ends_quarantine};
use super::one_bucket::SingleBucketUpdate;
use super::striped::Table;
use crate::algorithm::layout::{LayoutPins, WindowLayout};
use crate::types::{Position, Slot, SlotTime, StateId};

impl Table {
    /// Applies the groups of a commit record that are of `slots`, after the rows. `fetch` reads a state's row
    /// where it found no room; if it cannot, it must see to it that the key is denied. A slot's commits must
    /// come in order; different slots may be replayed at once.
    ///
    /// # Errors
    /// [`TableLoadError`] of the first entry that could not be taken in; all others were, but for what stands
    /// behind damage in its group, and groups behind one that cannot be read.
    pub(crate) fn replay(
        &self,
        groups: SlotGroups<'_>,
        slots: impl Fn(Slot) -> bool,
        mut fetch: impl FnMut(StateId) -> Option<Vec<u8>>,
    ) -> Result<(), TableLoadError> {
        let mut replayed = Ok(());
        for group in groups {
            let group = group?;
            if slots(group.slot) {
                let this = self.replay_group(&group, &mut fetch);
                replayed = replayed.and(this);
            }
        }
        replayed
    }

    fn replay_group(
        &self,
        group: &SlotGroup<'_>,
        mut fetch: impl FnMut(StateId) -> Option<Vec<u8>>,
    ) -> Result<(), TableLoadError> {
        self.note_epoch(group.position.epoch);
        let mut stripe = self.lock_slot(group.slot);
        let stripe = &mut *stripe;
        let is_part = |after: Position| group.position > after;
        if !stripe.slots.replay_after(group.slot).is_some_and(is_part) {
            return Ok(());
        }
        stripe
            .slots
            .replayed(group.slot, group.position, group.clock);
        if let Some(one) = SingleBucketUpdate::of(group)
            && let Some(place) = stripe.records.find(one.id)
        {
            let shape = WindowLayout::from_specs(std::iter::once(one.spec));
            self.take_one(stripe, place, one, self.layouts.intern(shape)?);
            return Ok(());
        }
        let evicted = self.evicted_until(group.slot) > SlotTime::ZERO;
        let mut pins = LayoutPins::default();
        let mut replayed = Ok(());
        for entry in group.entries() {
            let mut entry = entry?;
            let shape = match self.layouts.intern(entry.state.layout) {
                Ok(shape) => shape,
                Err(error) => {
                    replayed = Err(error.into());
                    continue;
                }
            };
            if let Some(&since) = stripe.quarantine.get(&entry.id) {
                if !ends_quarantine(&entry, group.clock, since) {
                    // It would be written over the row that says that counts are lost.
                    continue;
                }
                stripe.quarantine.remove(&entry.id);
            }
            // A row that cannot be used was found when the rows were read: its key will be denied.
            if evicted
                && !entry.is_full
                && stripe.records.get(entry.id).is_none()
                && let Some(row) = fetch(entry.id)
                && let Ok(ReadRow::State(state, decoded, _)) =
                    self.read_row(entry.id, &row, stripe.time_of(entry.id), &mut pins)
            {
                self.put(stripe, entry.id, state, Some(decoded));
            }
            self.take_entry(stripe, &mut entry, shape);
        }
        replayed
    }
}
