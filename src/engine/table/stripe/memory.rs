//! How much memory the stripes use, and where their records are, readable without their locks.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use crossbeam::utils::CachePadded;
use ratelimit_core::types::StateId;

use super::prefetch::prefetch;
use super::record_map::{RECORD_BYTES, RecordMap, cell_hash, home_cell};

/// Table-wide totals. Each stripe reports its changes here.
#[derive(Debug)]
pub(crate) struct TableMemory {
    keys: CachePadded<AtomicU64>,
    bytes: CachePadded<AtomicU64>,
    /// Indexed by stripe. May be stale, which is harmless for prefetching.
    locations: Box<[MapLocation]>,
}

#[derive(Debug, Default)]
struct MapLocation {
    address: AtomicUsize,
    capacity: AtomicUsize,
}

impl TableMemory {
    pub(crate) fn new(stripes: usize) -> Self {
        Self {
            keys: CachePadded::default(),
            bytes: CachePadded::default(),
            locations: (0..stripes).map(|_| MapLocation::default()).collect(),
        }
    }

    /// The number of key states in memory.
    pub(crate) fn keys(&self) -> u64 {
        self.keys.load(Relaxed)
    }

    /// The bytes used by record maps, heap-allocated buckets and reservations.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    /// Runs `change` on a stripe's record map, and accounts for its new size and address.
    pub(crate) fn track_map<R>(
        &self,
        stripe: usize,
        records: &mut RecordMap,
        change: impl FnOnce(&mut RecordMap) -> R,
    ) -> R {
        let len = records.len();
        let capacity = records.capacity();
        let result = change(records);
        adjust(&self.keys, len, records.len());
        if records.capacity() != capacity {
            let new_bytes = records.capacity() * RECORD_BYTES;
            adjust(&self.bytes, capacity * RECORD_BYTES, new_bytes);
            let location = &self.locations[stripe];
            location.address.store(records.base_address(), Relaxed);
            location.capacity.store(records.capacity(), Relaxed);
        }
        result
    }

    /// Accounts for a heap allocation that went from `before` to `after` bytes.
    #[inline]
    pub(crate) fn track_heap(&self, before: usize, after: usize) {
        adjust(&self.bytes, before, after);
    }

    /// Prefetches the cells at the given probe distances from the home of `id`.
    #[inline]
    pub(crate) fn prefetch_cells(
        &self,
        stripe: usize,
        id: StateId,
        probes: std::ops::Range<usize>,
    ) {
        let location = &self.locations[stripe];
        let home = home_cell(cell_hash(id), location.capacity.load(Relaxed));
        let address = location.address.load(Relaxed);
        for probe in probes {
            prefetch(address.wrapping_add((home + probe) * RECORD_BYTES));
        }
    }
}

#[inline]
fn adjust(total: &AtomicU64, before: usize, after: usize) {
    if after > before {
        total.fetch_add((after - before) as u64, Relaxed);
    } else if after < before {
        total.fetch_sub((before - after) as u64, Relaxed);
    }
}
