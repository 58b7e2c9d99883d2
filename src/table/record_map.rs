//! A flat hash table of one-line records, named by hash: open addressing, linear probing, removal
//! by shifting back, so that there are no tombstones (Knuth, volume 3, 6.4, algorithm R).

use crate::algorithm::KeyState;
use crate::types::StateId;

/// A state and its name, in one cache line.
#[derive(Debug, Clone)]
#[repr(align(64))]
pub(super) struct StateRecord {
    pub(super) id: StateId,
    pub(super) state: KeyState,
}

pub(super) const RECORD_BYTES: usize = size_of::<Option<StateRecord>>();

const _: () = assert!(RECORD_BYTES == 64, "a record is one cache line");

/// So many places are left at least where memory is given back.
const SHRUNK_MIN: usize = 32;

/// Where a record is, until records are added or removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RecordIndex(usize);

/// The records of one stripe. At most 3 of 4 places are taken; it grows by a third.
#[derive(Debug, Default)]
pub(super) struct RecordMap {
    places: Vec<Option<StateRecord>>,
    len: usize,
}

impl RecordMap {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) const fn bytes(&self) -> usize {
        self.places.len().saturating_mul(RECORD_BYTES)
    }

    /// Bytes by which the next insertion grows the table.
    pub(super) const fn growth_bytes(&self) -> usize {
        if self.is_full() {
            self.grown_len()
                .saturating_sub(self.places.len())
                .saturating_mul(RECORD_BYTES)
        } else {
            0
        }
    }

    /// Where the places begin and how many there are, for prefetching.
    pub(super) fn place_hint(&self) -> (usize, usize) {
        (self.places.as_ptr().addr(), self.places.len())
    }

    pub(super) fn get(&self, id: StateId) -> Option<&KeyState> {
        let place = self.find(id)?;
        self.state(place)
    }

    /// The state at a place that was found.
    #[inline]
    pub(super) fn state(&self, RecordIndex(at): RecordIndex) -> Option<&KeyState> {
        self.places.get(at)?.as_ref().map(|record| &record.state)
    }

    pub(super) fn get_mut(&mut self, id: StateId) -> Option<&mut KeyState> {
        let place = self.find(id)?;
        self.at(place)
    }

    /// The state at a place that was found; `None` if it has been removed since.
    #[inline]
    pub(super) fn at(&mut self, RecordIndex(at): RecordIndex) -> Option<&mut KeyState> {
        self.places
            .get_mut(at)?
            .as_mut()
            .map(|record| &mut record.state)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &StateRecord> {
        self.places.iter().flatten()
    }

    /// The records at the `n`th thousand of places; `None` behind the last.
    pub(super) fn piece(&self, n: usize) -> Option<impl Iterator<Item = &StateRecord>> {
        const PLACES: usize = 1000;
        let piece = self.places.get(n.saturating_mul(PLACES)..)?;
        let piece = piece.get(..PLACES).unwrap_or(piece);
        (!piece.is_empty()).then(|| piece.iter().flatten())
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut StateRecord> {
        self.places.iter_mut().flatten()
    }

    /// The records from the home of `id` on, as many as `most`, wrapping around.
    pub(super) fn near(
        &mut self,
        id: StateId,
        most: usize,
    ) -> impl Iterator<Item = &mut StateRecord> {
        let home = self.home(id);
        let (before, after) = self.places.split_at_mut(home);
        after.iter_mut().chain(before).take(most).flatten()
    }

    /// Adds a state under a name that is not there yet.
    pub(super) fn insert(&mut self, id: StateId, state: KeyState) -> RecordIndex {
        if self.is_full() {
            self.resize(self.grown_len());
        }
        self.len = self.len.saturating_add(1);
        self.put(StateRecord { id, state })
    }

    /// Puts a record at its home if one of another home is there, which then goes to the next free place.
    /// So 70 of 100 or more are where they are looked for first. If the first to come stayed, it would be 50
    /// in a table that has just grown.
    fn put(&mut self, mut record: StateRecord) -> RecordIndex {
        let home = self.home(record.id);
        let there = self.places.get(home).and_then(Option::as_ref);
        let makes_room = there.is_some_and(|there| self.home(there.id) != home);
        if makes_room && let Some(Some(there)) = self.places.get_mut(home) {
            std::mem::swap(there, &mut record);
        }
        let free = self.first_free(record.id);
        if let Some(place) = self.places.get_mut(free) {
            *place = Some(record);
        }
        RecordIndex(if makes_room { home } else { free })
    }

    pub(super) fn remove(&mut self, id: StateId) -> Option<KeyState> {
        let RecordIndex(mut hole) = self.find(id)?;
        let removed = self.places.get_mut(hole)?.take();
        self.len = self.len.saturating_sub(1);
        let mut at = self.next(hole);
        while let Some(next_id) = self.id_at(at) {
            // Move it into the hole unless its home lies behind the hole.
            if self.distance(self.home(next_id), at) >= self.distance(hole, at) {
                self.places.swap(hole, at);
                hole = at;
            }
            at = self.next(at);
        }
        removed.map(|record| record.state)
    }

    /// Gives memory back when less than a quarter of the places is taken.
    pub(super) fn shrink(&mut self) {
        if self.places.len() > 2 * SHRUNK_MIN && self.len < self.places.len() / 4 {
            self.resize(self.len.saturating_mul(2).max(SHRUNK_MIN));
        }
    }

    /// Gives all memory back but for what is there and an eighth more, so that it does not grow again at
    /// once.
    pub(super) fn shrink_to_fit(&mut self) {
        let places = self.len.saturating_add(self.len / 2).max(SHRUNK_MIN);
        if places < self.places.len() {
            self.resize(places);
        }
    }

    /// Where the state of `id` is.
    #[inline]
    pub(super) fn find(&self, id: StateId) -> Option<RecordIndex> {
        if self.places.is_empty() {
            return None;
        }
        let mut at = self.home(id);
        loop {
            if self.id_at(at)? == id {
                return Some(RecordIndex(at));
            }
            at = self.next(at);
        }
    }

    /// The state of `id`, if it is where it is looked for first.
    #[inline]
    pub(super) fn at_home(&self, id: StateId) -> Option<(RecordIndex, &KeyState)> {
        let home = self.home(id);
        let record = self.places.get(home)?.as_ref()?;
        (record.id == id).then_some((RecordIndex(home), &record.state))
    }

    fn first_free(&self, id: StateId) -> usize {
        let mut at = self.home(id);
        while self.id_at(at).is_some() {
            at = self.next(at);
        }
        at
    }

    const fn is_full(&self) -> bool {
        self.len.saturating_mul(4) >= self.places.len().saturating_mul(3)
    }

    const fn grown_len(&self) -> usize {
        let len = self.places.len();
        let grown = len.saturating_add(len / 3);
        if grown < 16 { 16 } else { grown }
    }

    fn resize(&mut self, places: usize) {
        let mut old = std::mem::take(&mut self.places);
        self.places.resize_with(places, || None);
        for record in old.drain(..).flatten() {
            self.put(record);
        }
    }

    fn id_at(&self, at: usize) -> Option<StateId> {
        self.places.get(at)?.as_ref().map(|record| record.id)
    }

    fn home(&self, id: StateId) -> usize {
        home(id, self.places.len())
    }

    const fn next(&self, at: usize) -> usize {
        let next = at.saturating_add(1);
        if next < self.places.len() { next } else { 0 }
    }

    /// Steps from `from` forward to `to`.
    const fn distance(&self, from: usize, to: usize) -> usize {
        if to >= from {
            to.saturating_sub(from)
        } else {
            to.saturating_add(self.places.len()).saturating_sub(from)
        }
    }
}

/// The first place to look for `id` among `places`: its low 64 bits as a fraction (the high ones
/// choose the stripe), by Lemire's multiplication instead of a division.
pub(super) const fn home(id: StateId, places: usize) -> usize {
    let fraction = id.0 & (u64::MAX as u128);
    let place = fraction.wrapping_mul(places as u128) >> 64;
    #[expect(clippy::cast_possible_truncation, reason = "it is below `places`")]
    {
        place as usize
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::policy::{Limit, Limits};
    use crate::types::{SlotTime, SplitMix64};

    proptest! {
        #[test]
        fn it_holds_what_a_map_holds(steps in prop::collection::vec((any::<bool>(), 0..40u64), 1..400)) {
            let limits = Limits::from(Limit::from_millis(1000, 1000).unwrap());
            let (mut records, mut model) = (RecordMap::default(), BTreeMap::new());
            for (n, (insert, name)) in steps.into_iter().enumerate() {
                // Few homes, so that probes are long and wrap around.
                let id = StateId(u128::from(name) | u128::from(name % 5) << 61);
                if insert && !model.contains_key(&id) {
                    let mut state = KeyState::new();
                    state.check(&limits, n as u64 + 1, SlotTime::ZERO).unwrap();
                    records.insert(id, state);
                    model.insert(id, n as u64 + 1);
                } else if !insert {
                    let removed = records.remove(id).map(|state| state.buckets(0).next().unwrap().permits);
                    prop_assert_eq!(removed, model.remove(&id));
                    if n.is_multiple_of(2) {
                        records.shrink();
                    } else {
                        let before = records.growth_bytes();
                        records.shrink_to_fit();
                        prop_assert!(records.growth_bytes() <= before);
                    }
                }
                prop_assert_eq!(records.len(), model.len());
                for (id, permits) in &model {
                    let found = records.get(*id).and_then(|state| state.buckets(0).next());
                    prop_assert_eq!(found.map(|bucket| bucket.permits), Some(*permits));
                }
                prop_assert_eq!(records.iter().count(), model.len());
            }
        }
    }

    #[test]
    fn seven_of_ten_are_where_they_are_looked_for_first() {
        let mut records = RecordMap::default();
        for n in 1..=5000 {
            let id = StateId(SplitMix64::new(n).next().into());
            records.insert(id, KeyState::new());
            // When it is as full as it gets, which is worst.
            if n > 500 && records.growth_bytes() > 0 {
                let at_home = |record: &&StateRecord| records.at_home(record.id).is_some();
                let share = records.iter().filter(at_home).count() * 100 / records.len();
                assert!(share >= 68, "{share} of 100 when there are {n}");
            }
        }
    }
}
