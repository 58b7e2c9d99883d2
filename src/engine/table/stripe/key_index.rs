//! The index through which listings find their keys without looking at the others.
//!
//! A key in memory is indexed by its id. Doing that for evicted keys would let the index grow with
//! the disk, so an evicted key only sets the bit of its [`IdRange`], as in a lossy bitmap index. A
//! listing then reads the rows of the marked ranges. There are about a million ranges, so even
//! with ten million keys in the cluster, a range has only about ten rows.
//!
//! The index is not stored. Every row passes through the table at start-up and when its slot is
//! installed, and is indexed then.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use ratelimit_core::policy::OverrideLayer;
use ratelimit_core::types::{Slot, StateId};

use ratelimit_algorithm::{KeyName, KeyState};

/// A reason to index a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Property {
    /// The key's text is stored as its name, and `secret_keys` would hide it.
    Text,
    /// The key is an IP address, which is stored as its name.
    Address,
    /// The key's hash is stored as its name.
    Hash,
    /// This layer is stored. It may have expired.
    Layer(OverrideLayer),
}

impl Property {
    fn all() -> impl Iterator<Item = Self> {
        let layers = OverrideLayer::ALL.map(Self::Layer);
        [Self::Text, Self::Address, Self::Hash]
            .into_iter()
            .chain(layers)
    }

    fn holds_for(self, state: &KeyState) -> bool {
        match self {
            Self::Text => state
                .name()
                .is_some_and(|name| !name.is_hash() && !name.is_address()),
            Self::Address => state.name().is_some_and(KeyName::is_address),
            Self::Hash => state.name().is_some_and(KeyName::is_hash),
            Self::Layer(layer) => state.layers().stores(layer),
        }
    }
}

/// Selects the keys that have any of `properties`.
#[derive(Debug)]
pub(crate) struct IndexQuery {
    pub(crate) properties: Vec<Property>,
    /// The [tag](ratelimit_core::types::policy_tag) of their policy, or `None` for all policies.
    pub(crate) policy_tag: Option<u32>,
}

impl IndexQuery {
    pub(crate) fn selects(&self, id: StateId, state: &KeyState) -> bool {
        self.policy_tag.is_none_or(|tag| tag == id.policy_tag())
            && self
                .properties
                .iter()
                .any(|property| property.holds_for(state))
    }

    fn terms(&self, slot: Slot) -> impl Iterator<Item = RangeInclusive<Term>> {
        let first_tag = self.policy_tag.unwrap_or(u32::MIN);
        let last_tag = self.policy_tag.unwrap_or(u32::MAX);
        self.properties.iter().map(move |&property| {
            let term = |policy_tag| Term {
                slot,
                property,
                policy_tag,
            };
            term(first_tag)..=term(last_tag)
        })
    }
}

/// One of the 256 equal parts of a slot's ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct IdRange(u8);

impl IdRange {
    /// The bits of an id that follow the 12 of its slot and the 8 of its range.
    const LOW_BITS: u32 = 108;

    const fn of(id: StateId) -> Self {
        Self(((id.0 >> Self::LOW_BITS) & 0xff) as u8)
    }

    pub(crate) fn ids(self, slot: Slot) -> RangeInclusive<StateId> {
        let first = StateId::first_in_slot(slot).0 | (u128::from(self.0) << Self::LOW_BITS);
        let last = first | ((1 << Self::LOW_BITS) - 1);
        StateId(first)..=StateId(last)
    }
}

/// A set of [`IdRange`]s, as a bitmap.
#[derive(Debug, Default)]
struct RangeSet([u64; 4]);

impl RangeSet {
    fn insert(&mut self, IdRange(index): IdRange) {
        self.0[usize::from(index / 64)] |= 1 << (index % 64);
    }

    fn remove(&mut self, IdRange(index): IdRange) {
        self.0[usize::from(index / 64)] &= !(1 << (index % 64));
    }

    fn iter_from(&self, IdRange(first): IdRange) -> impl Iterator<Item = IdRange> {
        (first..=u8::MAX)
            .filter(|index| self.0[usize::from(index / 64)] & (1 << (index % 64)) != 0)
            .map(IdRange)
    }
}

/// What the index is ordered by.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Term {
    slot: Slot,
    property: Property,
    policy_tag: u32,
}

impl Term {
    const fn of(id: StateId, property: Property) -> Self {
        Self {
            slot: id.slot(),
            property,
            policy_tag: id.policy_tag(),
        }
    }
}

/// The keys of one [`IdRange`] that a query may select.
#[derive(Debug, Default)]
pub(crate) struct Candidates {
    pub(crate) in_memory: BTreeSet<StateId>,
    /// Whether the store may have more.
    pub(crate) has_evicted: bool,
}

/// One stripe's index. It finds every key that a query selects, and possibly others.
#[derive(Debug, Default)]
pub(crate) struct KeyIndex {
    in_memory: BTreeSet<(Term, StateId)>,
    evicted: BTreeMap<Term, RangeSet>,
}

impl KeyIndex {
    /// Indexes a key by the state that it has in memory. `None` removes it.
    pub(crate) fn update(&mut self, id: StateId, state: Option<&KeyState>) {
        for property in Property::all() {
            let entry = (Term::of(id, property), id);
            if state.is_some_and(|state| property.holds_for(state)) {
                self.in_memory.insert(entry);
            } else {
                self.in_memory.remove(&entry);
            }
        }
    }

    /// Indexes a key whose state exists only in the store.
    pub(crate) fn mark_evicted(&mut self, id: StateId, state: &KeyState) {
        for property in Property::all().filter(|property| property.holds_for(state)) {
            let ranges = self.evicted.entry(Term::of(id, property)).or_default();
            ranges.insert(IdRange::of(id));
        }
    }

    /// Records that the store has nothing for `query` in a range of `slot`.
    pub(crate) fn clear_evicted(&mut self, query: &IndexQuery, slot: Slot, range: IdRange) {
        for terms in query.terms(slot) {
            for (_, ranges) in self.evicted.range_mut(terms) {
                ranges.remove(range);
            }
        }
    }

    /// Forgets the evicted keys of a slot whose rows are gone.
    pub(crate) fn clear_slot(&mut self, slot: Slot) {
        self.evicted.retain(|term, _| term.slot != slot);
    }

    /// Returns the candidates from `first` to the end of its slot.
    pub(crate) fn find(&self, query: &IndexQuery, first: StateId) -> BTreeMap<IdRange, Candidates> {
        let mut found = BTreeMap::<IdRange, Candidates>::new();
        for terms in query.terms(first.slot()) {
            let entries = (*terms.start(), first)..=(*terms.end(), StateId(u128::MAX));
            for &(_, id) in self.in_memory.range(entries).filter(|(_, id)| *id >= first) {
                found
                    .entry(IdRange::of(id))
                    .or_default()
                    .in_memory
                    .insert(id);
            }
            for (_, ranges) in self.evicted.range(terms) {
                for range in ranges.iter_from(IdRange::of(first)) {
                    found.entry(range).or_default().has_evicted = true;
                }
            }
        }
        found
    }
}
