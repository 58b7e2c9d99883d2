//! One stripe's hash table: open addressing with linear probing and backward-shift deletion (Knuth,
//! *TAOCP* vol. 3, 6.4, algorithm R).
//!
//! It is hand-written because batched checks prefetch a key's record before taking the stripe's
//! lock, which needs the record's address to be computable from the hash alone.

use std::ops::{BitOr, Index, IndexMut, RangeInclusive};

use ratelimit_core::types::StateId;

use ratelimit_algorithm::KeyState;

use super::slot_states::STRIPE_COUNT;

pub(crate) const RECORD_BYTES: usize = size_of::<Option<StateRecord>>();

const _: () = assert!(RECORD_BYTES == 64, "a record must fill one cache line");

const INITIAL_CAPACITY: usize = 16;

/// From this capacity on, the stripes grow at different sizes. See [`RecordMap::staggered`].
const MIN_STAGGERED_CAPACITY: usize = 3 * STRIPE_COUNT;

/// Shrinking never goes below this capacity.
const MIN_SHRUNK_CAPACITY: usize = 32;

/// What has happened to a state since it was last committed or saved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StateFlags(u8);

impl StateFlags {
    pub(crate) const NONE: Self = Self(0);
    /// Changed since the last commit, and on the stripe's dirty list.
    pub(crate) const DIRTY: Self = Self(1);
    /// The next commit must contain all buckets, because a delta cannot express the change.
    pub(crate) const NEEDS_FULL_COMMIT: Self = Self(1 << 1);
    /// Changed since a checkpoint last collected it, so the stored row is stale.
    pub(crate) const UNSAVED: Self = Self(1 << 2);
    /// Collected by a checkpoint that has not written it yet.
    pub(crate) const SAVING: Self = Self(1 << 3);
    /// May count less than the stored row. Dropping it before it is saved would resurrect the row.
    pub(crate) const SHRUNK: Self = Self(1 << 4);
    /// Used since the evictor last looked at it (the second-chance bit).
    pub(crate) const RECENT: Self = Self(1 << 5);
    /// In the stripe's [key index](super::key_index).
    pub(crate) const INDEXED: Self = Self(1 << 6);
}

impl BitOr for StateFlags {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

/// A key's state and its bookkeeping, in one cache line.
#[derive(Debug, Clone)]
#[repr(align(64))]
pub(crate) struct StateRecord {
    pub(crate) id: StateId,
    pub(crate) state: KeyState,
}

impl StateRecord {
    /// Returns `true` if any of `flags` is set.
    #[inline]
    pub(in crate::table) const fn has_any(&self, flags: StateFlags) -> bool {
        self.state.flags() & flags.0 != 0
    }

    #[inline]
    pub(in crate::table) const fn set(&mut self, flags: StateFlags) {
        *self.state.flags_mut() |= flags.0;
    }

    #[inline]
    pub(in crate::table) const fn clear(&mut self, flags: StateFlags) {
        *self.state.flags_mut() &= !flags.0;
    }
}

/// The position of a record. Invalidated by any insertion or removal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RecordIndex(usize);

/// Maps [`StateId`]s to records. Grows by a third when it is three quarters full.
///
/// A record's *home* is the first cell that a lookup probes.
#[derive(Debug)]
pub(crate) struct RecordMap {
    cells: Vec<Option<StateRecord>>,
    len: usize,
    stripe_index: usize,
}

impl RecordMap {
    pub(crate) const fn new(stripe_index: usize) -> Self {
        Self {
            cells: Vec::new(),
            len: 0,
            stripe_index,
        }
    }

    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    pub(crate) const fn capacity(&self) -> usize {
        self.cells.len()
    }

    /// The address of the first cell, for prefetching.
    pub(crate) fn base_address(&self) -> usize {
        self.cells.as_ptr().addr()
    }

    /// The number of bytes by which the next insertion will grow the map.
    pub(crate) fn growth_bytes(&self) -> usize {
        if self.is_full() {
            (self.grown_capacity() - self.capacity()) * RECORD_BYTES
        } else {
            0
        }
    }

    #[inline]
    pub(crate) fn find(&self, id: StateId) -> Option<RecordIndex> {
        count_visit();
        if self.cells.is_empty() {
            return None;
        }
        let mut cell = self.home(id);
        while self.id_at(cell)? != id {
            cell = self.next(cell);
        }
        Some(RecordIndex(cell))
    }

    /// Like [`Self::find`], but probes only the home cell.
    #[inline]
    pub(crate) fn find_at_home(&self, id: StateId) -> Option<RecordIndex> {
        let home = self.home(id);
        let record = self.cells.get(home)?.as_ref()?;
        (record.id == id).then_some(RecordIndex(home))
    }

    pub(crate) fn contains(&self, id: StateId) -> bool {
        self.find(id).is_some()
    }

    pub(crate) fn get(&self, id: StateId) -> Option<&StateRecord> {
        self.find(id).map(|index| &self[index])
    }

    pub(crate) fn get_mut(&mut self, id: StateId) -> Option<&mut StateRecord> {
        self.find(id).map(|index| &mut self[index])
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &StateRecord> {
        self.cells.iter().flatten().inspect(|_| count_visit())
    }

    /// The range of [hashes](cell_hash) that starts at `first` and covers about `cells` cells.
    pub(crate) fn hash_range(&self, first: u64, cells: u64) -> RangeInclusive<u64> {
        let hashes_per_cell = u64::MAX / self.capacity().max(1) as u64;
        first..=first.saturating_add(hashes_per_cell.saturating_mul(cells))
    }

    /// Iterates over exactly the records whose [hash](cell_hash) is in `hashes`.
    pub(crate) fn range(&self, hashes: &RangeInclusive<u64>) -> impl Iterator<Item = &StateRecord> {
        let first_home = home_cell(*hashes.start(), self.capacity());
        let last_home = home_cell(*hashes.end(), self.capacity());
        let homes = &self.cells[first_home..last_home];

        // A record can lie after its home, but never beyond an empty cell.
        let following = self.cells[last_home..]
            .iter()
            .chain(&self.cells[..first_home]);
        let displaced = following.map_while(Option::as_ref);

        let candidates = homes.iter().flatten().chain(displaced);
        candidates
            .inspect(|_| count_visit())
            .filter(|record| hashes.contains(&cell_hash(record.id)))
    }

    /// Iterates over the records in the `cells` cells from the home of `id` on, wrapping around.
    pub(crate) fn near(&self, id: StateId, cells: usize) -> impl Iterator<Item = &StateRecord> {
        let (before, after) = self.cells.split_at(self.home(id));
        after.iter().chain(before).take(cells).flatten()
    }

    pub(crate) fn near_mut(
        &mut self,
        id: StateId,
        cells: usize,
    ) -> impl Iterator<Item = &mut StateRecord> {
        let home = self.home(id);
        let (before, after) = self.cells.split_at_mut(home);
        after.iter_mut().chain(before).take(cells).flatten()
    }

    /// Inserts a record whose id is not in the map.
    pub(crate) fn insert(&mut self, record: StateRecord) -> RecordIndex {
        if self.is_full() {
            self.resize(self.grown_capacity());
        }
        self.len += 1;
        self.store(record)
    }

    pub(crate) fn remove(&mut self, id: StateId) -> Option<StateRecord> {
        let RecordIndex(mut hole) = self.find(id)?;
        let removed = self.cells[hole].take();
        self.len -= 1;

        let mut cell = self.next(hole);
        while let Some(id) = self.id_at(cell) {
            // Shift the record back into the hole, unless that would put it before its home.
            if self.distance(self.home(id), cell) >= self.distance(hole, cell) {
                self.cells.swap(hole, cell);
                hole = cell;
            }
            cell = self.next(cell);
        }
        removed
    }

    /// Releases memory if the map is less than a quarter full.
    pub(crate) fn shrink_if_sparse(&mut self) {
        if self.capacity() > 2 * MIN_SHRUNK_CAPACITY && self.len < self.capacity() / 4 {
            let capacity = (self.len * 2).max(MIN_SHRUNK_CAPACITY);
            self.resize(self.staggered(capacity));
        }
    }

    /// Releases as much memory as possible while leaving space for an eighth more records.
    pub(crate) fn shrink_to_fit(&mut self) {
        let capacity = (self.len + self.len / 2).max(MIN_SHRUNK_CAPACITY);
        if capacity < self.capacity() {
            self.resize(capacity);
        }
    }

    /// Stores a record, displacing the occupant of its home if that is not at home itself. This
    /// keeps about 70 % of the records at home, against 50 % without it. A check finds those
    /// in the cache line that it has prefetched.
    fn store(&mut self, record: StateRecord) -> RecordIndex {
        let home = self.home(record.id);
        let mut free = home;
        while self.cells[free].is_some() {
            free = self.next(free);
        }
        self.cells[free] = Some(record);

        if self.id_at(home).is_some_and(|id| self.home(id) != home) {
            self.cells.swap(home, free);
            return RecordIndex(home);
        }
        RecordIndex(free)
    }

    const fn is_full(&self) -> bool {
        self.len * 4 >= self.capacity() * 3
    }

    fn grown_capacity(&self) -> usize {
        let capacity = self.capacity();
        if capacity < MIN_STAGGERED_CAPACITY {
            return (capacity + capacity / 3).max(INITIAL_CAPACITY);
        }
        // Grow by at least an eighth, to a capacity in this stripe's series. If the present
        // capacity is in the series, that is a third more.
        self.staggered(capacity + capacity / 8)
    }

    /// Rounds a large capacity up to the next one in this stripe's own series.
    ///
    /// All stripes fill at the same rate. With the same capacities, they would all grow at once,
    /// and checks would wait for one after the other. So the first stripe has 768, 1,024, 1,365
    /// cells and so on, the last has 1,023, 1,364, 1,818, and the others lie in between.
    const fn staggered(&self, min_capacity: usize) -> usize {
        if min_capacity < MIN_STAGGERED_CAPACITY {
            return min_capacity;
        }
        let mut capacity = MIN_STAGGERED_CAPACITY + self.stripe_index;
        while capacity < min_capacity {
            capacity += capacity / 3;
        }
        capacity
    }

    fn resize(&mut self, capacity: usize) {
        let old = std::mem::take(&mut self.cells);
        self.cells.resize_with(capacity, || None);
        for record in old.into_iter().flatten() {
            self.store(record);
        }
    }

    #[inline]
    fn id_at(&self, cell: usize) -> Option<StateId> {
        self.cells[cell].as_ref().map(|record| record.id)
    }

    #[inline]
    const fn home(&self, id: StateId) -> usize {
        home_cell(cell_hash(id), self.capacity())
    }

    #[inline]
    const fn next(&self, cell: usize) -> usize {
        if cell + 1 < self.capacity() {
            cell + 1
        } else {
            0
        }
    }

    /// The number of probes from `from` to `to`, wrapping around.
    const fn distance(&self, from: usize, to: usize) -> usize {
        if to >= from {
            to - from
        } else {
            to + self.capacity() - from
        }
    }
}

impl Index<RecordIndex> for RecordMap {
    type Output = StateRecord;

    #[inline]
    fn index(&self, index: RecordIndex) -> &StateRecord {
        self.cells[index.0].as_ref().expect("stale record index")
    }
}

impl IndexMut<RecordIndex> for RecordMap {
    #[inline]
    fn index_mut(&mut self, index: RecordIndex) -> &mut StateRecord {
        self.cells[index.0].as_mut().expect("stale record index")
    }
}

/// Lets tests count the records that are read. It does nothing in other builds.
#[inline]
fn count_visit() {
    #[cfg(test)]
    crate::table::visits::on_visit();
}

/// The bits of `id` that select its cell. (The high bits select the stripe.)
#[inline]
#[expect(clippy::cast_possible_truncation, reason = "selects the low 64 bits")]
pub(crate) const fn cell_hash(id: StateId) -> u64 {
    id.0 as u64
}

/// Maps `hash` to `0..capacity` with Lemire's multiply-shift reduction, which keeps the order of
/// hashes.
#[inline]
#[expect(
    clippy::cast_possible_truncation,
    reason = "the result is below `capacity`"
)]
pub(crate) const fn home_cell(hash: u64, capacity: usize) -> usize {
    ((hash as u128 * capacity as u128) >> 64) as usize
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use ratelimit_core::policy::{Limit, Limits};
    use ratelimit_core::types::{SlotTime, SplitMix64};

    use super::*;

    fn permits(record: &StateRecord) -> u64 {
        record.state.buckets(0)[0].permits
    }

    proptest! {
        #[test]
        fn behaves_like_a_btree_map(steps in prop::collection::vec((any::<bool>(), 0..40u64), 1..400)) {
            let limits = Limits::from(Limit::per_second(1000));
            let mut records = RecordMap::new(0);
            let mut model = BTreeMap::new();
            for (cost, (insert, key)) in (1u64..).zip(steps) {
                // Few distinct homes, so that probe sequences are long and wrap around.
                let id = StateId(u128::from(key) | u128::from(3 + key % 5) << 61);
                if insert && !model.contains_key(&id) {
                    let mut record = StateRecord { id, state: KeyState::new() };
                    record.state.check(&limits, cost, SlotTime::ZERO).unwrap();
                    let index = records.insert(record);
                    prop_assert_eq!(records[index].id, id);
                    model.insert(id, cost);
                } else if !insert {
                    prop_assert_eq!(records.remove(id).as_ref().map(permits), model.remove(&id));
                    if cost.is_multiple_of(2) {
                        records.shrink_if_sparse();
                    } else {
                        let before = records.growth_bytes();
                        records.shrink_to_fit();
                        prop_assert!(records.growth_bytes() <= before);
                    }
                }
                prop_assert_eq!(records.len(), model.len());
                for (id, cost) in &model {
                    prop_assert_eq!(records.get(*id).map(permits), Some(*cost));
                }
                prop_assert_eq!(records.iter().count(), model.len());

                let hashes = records.hash_range((cost % 8) << 61, cost % 50);
                let mut in_range: Vec<_> = records.range(&hashes).map(|record| record.id).collect();
                in_range.sort_unstable();
                let expected = model.keys().filter(|&&id| hashes.contains(&cell_hash(id)));
                prop_assert_eq!(in_range, expected.copied().collect::<Vec<_>>());
            }
        }
    }

    fn random_record(seed: u64) -> StateRecord {
        StateRecord {
            id: StateId(SplitMix64::new(seed).next().into()),
            state: KeyState::new(),
        }
    }

    #[test]
    fn large_stripes_do_not_grow_at_the_same_size() {
        let mut maps: Vec<_> = (0..STRIPE_COUNT).step_by(8).map(RecordMap::new).collect();
        for count in 1..=4000 {
            for records in &mut maps {
                records.insert(random_record(count));
            }
            let about_to_grow = maps.iter().filter(|records| records.growth_bytes() > 0);
            assert!(
                count < 1000 || about_to_grow.count() <= 1,
                "{count} records"
            );
        }
    }

    #[test]
    fn about_70_percent_of_records_are_in_their_home_cell() {
        let mut records = RecordMap::new(0);
        for count in 1..=5000 {
            records.insert(random_record(count));
            // Measure at the maximum load factor, which is the worst case.
            if count > 500 && records.growth_bytes() > 0 {
                let at_home = records.iter().filter_map(|r| records.find_at_home(r.id));
                let percent = at_home.count() * 100 / records.len();
                assert!(percent >= 68, "{percent} % of {count} records");
            }
        }
    }
}
