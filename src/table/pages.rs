//! Has the system keep a large table in huge pages: a check at a random key otherwise spends more
//! time on finding its page than on the record.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::Ordering;

use super::record_map::RECORD_BYTES;
use super::striped::{STRIPES, Table};

/// Size of a huge page, and what it is aligned to.
const PAGE_BYTES: usize = 2 << 20;

/// So many bytes the table grows or shrinks before its pages are looked at again, or a sixty-fourth of all if
/// that is more: as much comes and goes in a large one all the time.
const CHANGE_BYTES: u64 = PAGE_BYTES as u64;

/// A table of fewer bytes is left alone: the processor finds its pages fast enough.
const TABLE_BYTES_MIN: u64 = 8 << 20;

/// Most pages asked for at once; each is copied, in a few tenths of a millisecond.
const PAGES_MAX: usize = 64;

/// What was asked for.
#[derive(Debug, Default)]
pub(super) struct HugePages {
    /// The pages, by number, and in which look at the table each was found last. One that was not found is
    /// forgotten: its memory may be given back, and lies in small pages when the table comes to it again.
    asked: BTreeMap<usize, u64>,
    /// How often the table was looked at.
    looks: u64,
    /// The table's bytes when it lay in none but these.
    settled_bytes: u64,
    /// Its bytes when it was looked at last.
    seen_bytes: u64,
}

impl Table {
    /// Asks for huge pages under records and buckets that lie in others, a bounded number; to be
    /// called every second or so in the background. Does nothing while the table keeps its size, nor,
    /// unless told to, while it grows: records that were copied would soon move again.
    pub(crate) fn settle_pages(&self, though_it_grows: bool) {
        let bytes = self.bytes.load(Ordering::Relaxed);
        let mut pages = self.huge_pages.lock();
        let is_settled = bytes.abs_diff(pages.settled_bytes) < CHANGE_BYTES.max(bytes / 64);
        let seen_bytes = std::mem::replace(&mut pages.seen_bytes, bytes);
        let grows = bytes.abs_diff(seen_bytes) >= CHANGE_BYTES;
        if bytes < TABLE_BYTES_MIN {
            // When it is large again, it lies in memory that was given back meanwhile.
            pages.asked.clear();
            pages.settled_bytes = 0;
            return;
        }
        if is_settled || (grows && !though_it_grows) {
            return;
        }
        let look = pages.looks.wrapping_add(1);
        pages.looks = look;
        let of_records = (0..STRIPES).flat_map(|n| self.record_pages(n));
        let of_buckets = (0..STRIPES).flat_map(|n| self.bucket_pages(n));
        let all = of_records.chain(of_buckets);
        let new = all.filter(|page| pages.asked.insert(*page, look).is_none());
        let new: Vec<usize> = new.take(PAGES_MAX).collect();
        if new.len() < PAGES_MAX {
            pages.settled_bytes = bytes;
            pages.asked.retain(|_, found| *found == look);
        }
        for page in new {
            ask_for(page.saturating_mul(PAGE_BYTES));
        }
    }

    /// The pages that the records of a stripe lie in.
    fn record_pages(&self, n: usize) -> Range<usize> {
        let (address, places) = self.lock_nth(n).records.place_hint();
        let end = address.saturating_add(places.saturating_mul(RECORD_BYTES));
        address / PAGE_BYTES..end.div_ceil(PAGE_BYTES)
    }

    /// The pages of a stripe's buckets that are not in its records, one for each key that has some. The
    /// records are looked through piece by piece, so that nobody waits long for the stripe.
    fn bucket_pages(&self, n: usize) -> impl Iterator<Item = usize> {
        let of_piece = move |piece| {
            let stripe = self.lock_nth(n);
            let records = stripe.records.piece(piece)?;
            let buckets = records.filter_map(|record| record.state.heap_hint());
            let pages: Vec<usize> = buckets.map(|[first, _]| first / PAGE_BYTES).collect();
            Some(pages)
        };
        (0..).map_while(of_piece).flatten()
    }
}

/// Asks for the huge page at `address`. It is a hint: a system that has none is as before, and
/// memory that was freed meanwhile is no harm.
fn ask_for(address: usize) {
    #[cfg(target_os = "linux")]
    {
        /// Since Linux 6.1; an older one refuses it, and moves pages by itself in time.
        const MADV_COLLAPSE: i32 = 25;
        let pointer = std::ptr::without_provenance_mut(address);
        #[expect(unsafe_code, reason = "advice moves pages and changes no value")]
        // SAFETY: neither advice changes what memory holds or whether it is mapped; addresses that
        // are not mapped are answered by an error.
        unsafe {
            libc::madvise(pointer, PAGE_BYTES, libc::MADV_HUGEPAGE);
            libc::madvise(pointer, PAGE_BYTES, MADV_COLLAPSE);
        }
    }
    #[cfg(not(target_os = "linux"))]
    let _ = address;
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use super::*;
    use crate::algorithm::KeyState;
    use crate::policy::{Limit, Limits};
    use crate::table::TableCapacity;
    use crate::types::{NodeId, SlotTime, SplitMix64, StateId};

    fn table() -> Table {
        let capacity = TableCapacity {
            max_keys: u64::MAX,
            max_bytes: u64::MAX,
            can_evict: true,
        };
        Table::new(capacity, 1, NodeId(1), Arc::default())
    }

    #[test]
    fn a_page_that_the_table_has_left_is_asked_for_again_when_it_comes_back() {
        for bytes in [TABLE_BYTES_MIN * 2, 0] {
            let table = table();
            let id = StateId(1);
            table.lock_nth(0).records.insert(id, KeyState::new());
            let page = table.record_pages(0).start;
            let settle = |bytes| {
                table.bytes.store(bytes, Ordering::Relaxed);
                table.settle_pages(true);
                table.huge_pages.lock().asked.contains_key(&page)
            };
            assert!(settle(TABLE_BYTES_MIN));
            let left = std::mem::take(&mut table.lock_nth(0).records);
            assert!(!settle(bytes));
            table.lock_nth(0).records = left;
            assert!(settle(TABLE_BYTES_MIN));
        }
    }

    #[test]
    fn a_stripe_is_free_while_the_pages_of_its_buckets_are_told_and_all_are_asked_for() {
        let table = table();
        // More buckets than a record has room for.
        let limits = [1000, 2000, 3000, 4000].map(|ms| Limit::from_millis(10, ms).unwrap());
        let limits = Limits::new(limits.to_vec()).unwrap();
        let mut expected = BTreeSet::new();
        for key in 0..5000 {
            let mut state = KeyState::new();
            state.check(&limits, 1, SlotTime::ZERO).unwrap();
            expected.insert(state.heap_hint().unwrap()[0] / PAGE_BYTES);
            let id = StateId(SplitMix64::new(key).next().into());
            table.lock_nth(0).records.insert(id, state);
        }
        let mut told = BTreeSet::new();
        for page in table.bucket_pages(0) {
            // Would wait for ever.
            drop(table.lock_nth(0));
            told.insert(page);
        }
        assert_eq!(told, expected);
        expected.extend(table.record_pages(0));
        table.bytes.store(TABLE_BYTES_MIN, Ordering::Relaxed);
        table.settle_pages(true);
        let pages = table.huge_pages.lock();
        assert!(expected.iter().all(|page| pages.asked.contains_key(page)));
        assert_eq!(pages.settled_bytes, TABLE_BYTES_MIN);
    }
}
