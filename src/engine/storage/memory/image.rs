//! The contents of a `MemoryStore`, and the writes that change them.

use std::collections::BTreeMap;
use std::ops::Bound;

use ratelimit_core::types::{Slot, SlotSet, StateId};

use crate::storage::meta;
use crate::storage::store::{SlotWrite, StateRow};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Image {
    pub(super) meta: BTreeMap<String, Vec<u8>>,
    pub(super) journal: BTreeMap<u64, Vec<u8>>,
    pub(super) floor: u64,
    pub(super) states: BTreeMap<StateId, Vec<u8>>,
}

/// One atomic write.
#[derive(Debug, Clone)]
pub(super) enum Write {
    Meta(Vec<(String, Vec<u8>)>),
    Commit(u64, Vec<u8>),
    States(Vec<StateRow>),
    Install(Vec<SlotWrite>),
    DropSlots(Box<SlotSet>, Vec<u8>),
    DropJournal(u64),
}

impl Image {
    pub(super) fn apply(&mut self, write: Write) {
        match write {
            Write::Meta(values) => self.meta.extend(values),
            Write::Commit(seq, record) => {
                self.journal.insert(seq, record);
            }
            Write::States(rows) => self.states.extend(rows),
            Write::Install(slots) => slots.into_iter().for_each(|slot| self.install(slot)),
            Write::DropSlots(slots, manifest) => {
                self.states.retain(|id, _| !slots.contains(id.slot()));
                for slot in slots.iter() {
                    let name = meta::slot_name(meta::MANIFEST_PREFIX, slot);
                    self.meta.insert(name, manifest.clone());
                }
            }
            Write::DropJournal(through) => {
                self.floor = self.floor.max(through);
                self.journal = self.journal.split_off(&through.saturating_add(1));
            }
        }
    }

    fn install(&mut self, install: SlotWrite) {
        let slot = install.slot;
        let name = |prefix| meta::slot_name(prefix, slot);
        self.meta
            .insert(name(meta::ACCEPTOR_PREFIX), install.acceptor_state);
        self.meta
            .insert(name(meta::MANIFEST_PREFIX), install.manifest);
        if let Some(rows) = install.rows {
            self.states.retain(|id, _| id.slot() != slot);
            self.states.extend(rows);
        }
    }

    /// The per-slot meta values whose names start with `prefix`.
    pub(super) fn slot_values(&self, prefix: &str) -> Vec<(Slot, Vec<u8>)> {
        let values = self.meta.range(prefix.to_owned()..);
        values
            .map_while(|(name, value)| Some((meta::parse_slot_name(prefix, name)?, value.clone())))
            .collect()
    }

    pub(super) fn slot_rows(
        &self,
        slot: Slot,
        after: Option<StateId>,
        max_bytes: usize,
    ) -> Vec<StateRow> {
        let first = Bound::Included(StateId::first_in_slot(slot));
        let from = after.map_or(first, Bound::Excluded);
        let mut bytes = 0;
        self.states
            .range((from, Bound::Unbounded))
            .take_while(|(id, row)| {
                let row_bytes = size_of::<StateId>() + row.len();
                let fits = bytes == 0 || bytes + row_bytes <= max_bytes;
                bytes += row_bytes;
                fits && id.slot() == slot
            })
            .map(|(id, row)| (*id, row.clone()))
            .collect()
    }
}
