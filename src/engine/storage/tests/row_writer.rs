//! Replacing and dropping slots while checkpoints run concurrently.

use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};

use parking_lot::Mutex;
use ratelimit_core::types::SlotSet;

use super::slots::{install_of, row, slot};
use crate::storage::checkpoint::CheckpointSource;
use crate::storage::fail_stop::FailStop;
use crate::storage::memory::MemoryStore;
use crate::storage::row_writer::{RowLock, RowWriter};
use crate::storage::store::{StateRow, Store};

/// A table with one state per slot, whose value is the number of times the slot was replaced.
#[derive(Default)]
struct GenerationTable(Mutex<[Generation; 4]>);

#[derive(Default, Clone, Copy)]
struct Generation {
    number: u8,
    is_dropped: bool,
}

impl CheckpointSource for GenerationTable {
    type Cursor = u16;

    fn next_unsaved(&self, cursor: &mut u16, rows: &mut Vec<StateRow>) -> bool {
        let slots = *self.0.lock();
        let Some(generation) = slots.get(usize::from(*cursor)) else {
            return false;
        };
        if !generation.is_dropped {
            rows.push(row(*cursor, 1, generation.number));
        }
        *cursor += 1;
        // Give a replacement that ignores the lock time to interleave here.
        for _ in 0..100 {
            std::thread::yield_now();
        }
        true
    }

    fn positions(&self, committed: u64) -> Vec<u8> {
        committed.to_le_bytes().to_vec()
    }

    fn mark_saved(&self, _rows: &[StateRow]) {}
}

/// Stops the checkpoint thread, even if the test fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn no_checkpoint_brings_a_replaced_or_dropped_row_back() {
    let store = MemoryStore::volatile();
    let writer = RowWriter {
        store: &store,
        lock: &RowLock::default(),
        fail_stop: &FailStop::new(),
    };
    let table = GenerationTable::default();
    let done = AtomicBool::new(false);
    let checkpoints = AtomicU16::new(0);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                writer.checkpoint(&table, 0).unwrap();
                checkpoints.fetch_add(1, Ordering::Relaxed);
            }
        });
        let _stop = StopOnDrop(&done);
        for round in 0..400_u16 {
            let index = round % 4;
            let replaced = Generation {
                number: u8::try_from(round / 4).unwrap(),
                is_dropped: round % 3 == 0,
            };
            let update_table = || table.0.lock()[usize::from(index)] = replaced;
            if replaced.is_dropped {
                let slots: SlotSet = [slot(index)].into_iter().collect();
                writer
                    .write_then(|store| store.drop_slots(&slots, b"gone"), update_table)
                    .unwrap();
            } else {
                let rows = vec![row(index, 1, replaced.number)];
                let install = install_of(index, 1, Some(rows));
                writer
                    .write_then(|store| store.install(&[install]), update_table)
                    .unwrap();
            }
            while checkpoints.load(Ordering::Relaxed) < round / 8 {
                std::thread::yield_now();
            }
            let stored = store.slot_rows(slot(index), None, 100).unwrap();
            let expected = (!replaced.is_dropped).then(|| row(index, 1, replaced.number));
            assert_eq!(stored, expected.into_iter().collect::<Vec<_>>(), "{round}");
        }
    });
}
