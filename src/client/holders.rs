//! Whom to ask about a slot: the places of its owner and of the other nodes that hold it, in one word
//! that calls read without a lock.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use super::batch::Whom;
use super::core::Core;
use super::seats::{NODES_MAX, SEEDS};
use crate::types::{MAX_ADVERTISED_REPLICAS, SLOT_COUNT, Slot};

/// Stands for a node that has no place.
const ANYWHERE: u8 = u8::MAX;

const _: () = assert!(NODES_MAX < ANYWHERE as usize && MAX_ADVERTISED_REPLICAS <= size_of::<u32>());

/// See the module.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Holders([u8; MAX_ADVERTISED_REPLICAS]);

impl Holders {
    /// Nobody is known.
    pub(super) const NONE: Self = Self([ANYWHERE; MAX_ADVERTISED_REPLICAS]);

    /// The owner's place and the others', the next to take over first; `None` for who has none.
    pub(super) fn new(places: [Option<usize>; MAX_ADVERTISED_REPLICAS]) -> Self {
        let byte = |place: usize| u8::try_from(place).ok();
        Self(places.map(|place| place.and_then(byte).unwrap_or(ANYWHERE)))
    }

    /// The place to ask first: the owner's, or that of the seeds if it has none.
    pub(super) fn owner(self) -> usize {
        let [owner, ..] = self.0;
        place(owner).unwrap_or(SEEDS)
    }

    /// Whom that place leads to.
    pub(super) fn whom(self) -> Whom {
        let [owner, ..] = self.0;
        if owner == ANYWHERE {
            Whom::Proxy
        } else {
            Whom::Owner
        }
    }

    /// The places of those who would take over, the next one first.
    pub(super) fn others(self) -> impl Iterator<Item = usize> {
        self.0.into_iter().skip(1).filter_map(place)
    }
}

fn place(byte: u8) -> Option<usize> {
    (byte != ANYWHERE).then(|| usize::from(byte))
}

/// The holders of each slot. An old value costs a round trip.
#[derive(Debug)]
pub(super) struct HoldersBySlot {
    slots: Box<[SharedHolders]>,
    /// Whether the first slot's are those of all, as with a single node. In a program with many clients the
    /// others are hardly ever in the processor's cache, and to fetch one took a tenth of a client's CPU.
    all_alike: AtomicBool,
}

impl HoldersBySlot {
    /// Nobody is known yet.
    pub(super) fn none() -> Self {
        Self {
            slots: (0..SLOT_COUNT).map(|_| SharedHolders::none()).collect(),
            all_alike: AtomicBool::new(true),
        }
    }

    /// Those of one slot are these from now on.
    pub(super) fn set(&self, slot: Slot, holders: Holders) {
        if let Some(shared) = self.slots.get(slot.index()) {
            shared.set(holders);
            self.all_alike.store(false, Ordering::Relaxed);
        }
    }

    /// Those of the slots, in order, are these from now on.
    pub(super) fn set_all(&self, holders: impl Iterator<Item = Holders>) {
        for (shared, holders) in self.slots.iter().zip(holders) {
            shared.set(holders);
        }
        let all = || self.slots.iter().map(SharedHolders::get);
        let all_alike = all().zip(all().skip(1)).all(|(one, next)| one == next);
        self.all_alike.store(all_alike, Ordering::Relaxed);
    }

    fn get(&self, slot: Slot) -> Holders {
        let index = if self.all_alike.load(Ordering::Relaxed) {
            0
        } else {
            slot.index()
        };
        let shared = self.slots.get(index);
        shared.map_or(Holders::NONE, SharedHolders::get)
    }
}

#[derive(Debug)]
struct SharedHolders(AtomicU32);

impl SharedHolders {
    fn none() -> Self {
        let shared = Self(AtomicU32::new(0));
        shared.set(Holders::NONE);
        shared
    }

    fn set(&self, holders: Holders) {
        let [owner, next, last] = holders.0;
        let word = u32::from_le_bytes([owner, next, last, 0]);
        self.0.store(word, Ordering::Relaxed);
    }

    fn get(&self) -> Holders {
        let [owner, next, last, _] = self.0.load(Ordering::Relaxed).to_le_bytes();
        Holders([owner, next, last])
    }
}

impl Core {
    /// Whom to ask about a slot.
    pub(super) fn holders(&self, slot: Option<Slot>) -> Holders {
        slot.map_or(Holders::NONE, |slot| self.slots.get(slot))
    }

    /// The place that is asked about a slot at present: the owner's, or that of the next replica while
    /// the owner is silent.
    pub(super) fn nearest(&self, slot: Slot) -> usize {
        let holders = self.holders(Some(slot));
        let owner = holders.owner();
        if self.place(owner).is_up() {
            return owner;
        }
        let mut others = holders.others();
        others.find(|it| self.place(*it).is_up()).unwrap_or(owner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_slot_has_its_own_holders_also_after_all_had_the_same() {
        let of = |owner| Holders::new([Some(owner), None, None]);
        let [first, second, last] = [0, 1, SLOT_COUNT - 1].map(|it| Slot::new(it).unwrap());
        let by_slot = HoldersBySlot::none();
        assert_eq!(by_slot.get(last), Holders::NONE);
        by_slot.set_all((0..SLOT_COUNT).map(|_| of(1)));
        assert_eq!([first, second, last].map(|it| by_slot.get(it)), [of(1); 3]);
        by_slot.set(second, of(2));
        assert_eq!(by_slot.get(second), of(2));
        assert_eq!([first, last].map(|it| by_slot.get(it)), [of(1); 2]);
        by_slot.set_all((0..SLOT_COUNT).map(|it| of(usize::from(it == last.number()))));
        assert_eq!([first, last].map(|it| by_slot.get(it)), [of(0), of(1)]);
    }

    #[test]
    fn holders_come_out_of_their_word_as_they_went_in() {
        use Whom::{Owner, Proxy};
        let shared = SharedHolders::none();
        assert_eq!(shared.get(), Holders::NONE);
        for (places, owner, others) in [
            ([Some(0), Some(64), Some(3)], (0, Owner), vec![64, 3]),
            ([Some(9), None, Some(7)], (9, Owner), vec![7]),
            ([None, Some(5), None], (SEEDS, Proxy), vec![5]),
            ([Some(255), Some(1000), None], (SEEDS, Proxy), vec![]),
        ] {
            shared.set(Holders::new(places));
            let holders = shared.get();
            assert_eq!((holders.owner(), holders.whom()), owner);
            assert_eq!(holders.others().collect::<Vec<_>>(), others);
        }
    }
}
