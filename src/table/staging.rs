//! The receiving side of a slot snapshot: collects its rows and verifies that they are complete.
//!
//! Rows are sent in their stored format. A later row replaces an earlier one of the same state, and
//! an empty row is a tombstone. The *digest* covers the last row of each state that is live at the
//! frozen slot's time. So either side may omit expired states, and it does not matter how often or
//! in what order rows were sent.
//!
//! The senders are [`super::SlotExport`] and [`super::FuzzySnapshot`].

use std::collections::{BTreeMap, BTreeSet};

use xxhash_rust::xxh3::xxh3_128_with_seed;

use super::codec::{CodecError, MAX_ROW_BYTES, Row, decode_row, is_live_at};
use crate::types::{Slot, SlotTime, StateId};

/// The approximate maximum size of a chunk of rows.
pub(crate) const MAX_CHUNK_BYTES: usize = 256 << 10;

/// An order-independent checksum of a slot's live rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct SlotDigest {
    /// The number of rows.
    pub(crate) count: u64,
    /// The XOR of their [`row_hash`]es.
    pub(crate) xor: u128,
}

impl SlotDigest {
    pub(crate) const fn add(&mut self, hash: u128) {
        self.count += 1;
        self.xor ^= hash;
    }
}

/// Hashes a row together with its id.
pub(crate) fn row_hash(id: StateId, row: &[u8]) -> u128 {
    #[expect(
        clippy::cast_possible_truncation,
        reason = "the id's halves are folded"
    )]
    let seed = (id.0 >> 64) as u64 ^ id.0 as u64;
    xxh3_128_with_seed(row, seed)
}

/// Why a received snapshot is unusable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum StagingError {
    #[error("state {id} does not belong to slot {slot}")]
    WrongSlot { slot: Slot, id: StateId },
    #[error("the row of state {id} is corrupt")]
    Corrupt { id: StateId, source: CodecError },
    #[error("the snapshot of slot {slot} exceeds {max_bytes} bytes; raise max_memory on this node")]
    TooLarge { slot: Slot, max_bytes: usize },
    #[error("digest mismatch for slot {slot}: received {} states, the sender has {}", got.count, expected.count)]
    DigestMismatch {
        slot: Slot,
        expected: SlotDigest,
        got: SlotDigest,
    },
    #[error("received {got} rows of slot {slot}, but the sender reported {expected}")]
    RowCountMismatch { slot: Slot, expected: u64, got: u64 },
}

/// The rows of one slot received so far.
#[derive(Debug)]
pub(crate) struct StagedSnapshot {
    slot: Slot,
    rows: BTreeMap<StateId, Vec<u8>>,
    /// The states received since [`Self::rows_to_store`], if that was called.
    changed_since_stored: Option<BTreeSet<StateId>>,
    /// The number of rows received, including replaced ones.
    received: u64,
    bytes: usize,
    max_bytes: usize,
}

impl StagedSnapshot {
    pub(crate) const fn new(slot: Slot, max_bytes: usize) -> Self {
        Self {
            slot,
            rows: BTreeMap::new(),
            changed_since_stored: None,
            received: 0,
            bytes: 0,
            max_bytes,
        }
    }

    /// Adds a row, replacing any earlier row of the same state. Changes nothing on error.
    pub(crate) fn insert(&mut self, id: StateId, row: Vec<u8>) -> Result<(), StagingError> {
        let slot = self.slot;
        if id.slot() != slot {
            return Err(StagingError::WrongSlot { slot, id });
        }
        let corrupt = |source| StagingError::Corrupt { id, source };
        if row.len() > MAX_ROW_BYTES {
            return Err(corrupt(CodecError::Malformed));
        }
        if !row.is_empty() {
            decode_row(id, &row).map_err(corrupt)?;
        }
        let replaced_bytes = self.rows.get(&id).map_or(0, Vec::len);
        let (bytes, max_bytes) = (self.bytes - replaced_bytes + row.len(), self.max_bytes);
        if bytes > max_bytes {
            return Err(StagingError::TooLarge { slot, max_bytes });
        }
        self.bytes = bytes;
        self.received += 1;
        if let Some(changed) = &mut self.changed_since_stored {
            changed.insert(id);
        }
        if row.is_empty() {
            self.rows.remove(&id);
        } else {
            self.rows.insert(id, row);
        }
        Ok(())
    }

    /// Returns the rows received so far, for the caller to store ahead of the installation. Later
    /// changes are tracked by [`Self::changed_since_stored`].
    pub(crate) fn rows_to_store(&mut self) -> impl Iterator<Item = Row> + '_ {
        self.changed_since_stored = Some(BTreeSet::new());
        self.rows.iter().map(|(id, row)| (*id, row.clone()))
    }

    /// The states that must be stored again after [`Self::rows_to_store`]. Returns `None` if the
    /// whole slot must be, because nothing was stored or a state has been deleted since.
    pub(crate) fn changed_since_stored(&self) -> Option<BTreeSet<StateId>> {
        let changed = self.changed_since_stored.as_ref()?;
        let none_deleted = changed.iter().all(|id| self.rows.contains_key(id));
        none_deleted.then(|| changed.clone())
    }

    /// Completes a fuzzy snapshot of `expected` rows, and returns those that are live at `clock`.
    ///
    /// A count suffices here: each row has its own checksum, and the commits that follow supply any
    /// newer changes.
    pub(crate) fn finish_fuzzy(
        self,
        clock: SlotTime,
        expected: u64,
    ) -> Result<Vec<Row>, StagingError> {
        let (slot, got) = (self.slot, self.received);
        if got != expected {
            return Err(StagingError::RowCountMismatch {
                slot,
                expected,
                got,
            });
        }
        let rows = self.rows.into_iter();
        let rows = rows.filter(|(_, row)| is_live_at(row, clock));
        Ok(rows.collect())
    }

    /// Completes the snapshot of a slot frozen at `clock`. Returns its live rows if they match the
    /// sender's digest.
    pub(crate) fn finish(
        self,
        clock: SlotTime,
        expected: SlotDigest,
    ) -> Result<Vec<Row>, StagingError> {
        let rows = self.rows.into_iter();
        let rows = rows.filter(|(_, row)| is_live_at(row, clock));
        let rows: Vec<Row> = rows.collect();
        let mut got = SlotDigest::default();
        for (id, row) in &rows {
            got.add(row_hash(*id, row));
        }
        if got != expected {
            return Err(StagingError::DigestMismatch {
                slot: self.slot,
                expected,
                got,
            });
        }
        Ok(rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::algorithm::Quarantine;
    use crate::table::codec::{expires_at, quarantine_row};

    fn slot() -> Slot {
        Slot::new(0xabc).unwrap()
    }

    fn row(n: u128, since_ms: u64) -> Row {
        let id = StateId(StateId::first_in_slot(slot()).0 | n);
        (
            id,
            quarantine_row(id, Quarantine::new(SlotTime::from_ms(since_ms))),
        )
    }

    fn digest(rows: &[Row]) -> SlotDigest {
        let mut digest = SlotDigest::default();
        for (id, row) in rows {
            digest.add(row_hash(*id, row));
        }
        digest
    }

    fn staged(rows: &[Row]) -> StagedSnapshot {
        let mut staging = StagedSnapshot::new(slot(), 1 << 20);
        for (id, row) in rows {
            staging.insert(*id, row.clone()).unwrap();
        }
        staging
    }

    #[test]
    fn later_rows_and_tombstones_replace_earlier_rows() {
        let expected = [row(1, 20), row(3, 5)];
        let tombstone = (row(2, 0).0, Vec::new());
        let staging = staged(&[row(1, 10), row(2, 10), row(3, 5), row(1, 20), tombstone]);
        assert_eq!(
            staging.bytes,
            expected.iter().map(|(_, row)| row.len()).sum::<usize>()
        );
        let rows = staging.finish(SlotTime::ZERO, digest(&expected));
        assert_eq!(rows, Ok(expected.to_vec()));
    }

    #[test]
    fn only_rows_received_after_storing_are_stored_again() {
        let mut staging = staged(&[row(1, 10), row(2, 10)]);
        assert_eq!(staging.changed_since_stored(), None);
        assert_eq!(
            staging.rows_to_store().collect::<Vec<_>>(),
            [row(1, 10), row(2, 10)]
        );
        assert_eq!(staging.changed_since_stored(), Some(BTreeSet::new()));
        for (id, row) in [row(2, 20), row(3, 20)] {
            staging.insert(id, row).unwrap();
        }
        let since = [2, 3].map(|n| row(n, 0).0);
        assert_eq!(staging.changed_since_stored(), Some(since.into()));
        // The store now has a row that must be deleted.
        staging.insert(row(1, 0).0, Vec::new()).unwrap();
        assert_eq!(staging.changed_since_stored(), None);
    }

    #[test]
    fn rows_expired_at_the_frozen_clock_are_omitted() {
        let rows = [row(1, 0), row(2, 100)];
        let clock = expires_at(&rows[0].1).unwrap();
        let finished = staged(&rows).finish(clock, digest(&rows[1..]));
        assert_eq!(finished, Ok(rows[1..].to_vec()));
    }

    #[test]
    fn missing_extra_or_altered_rows_fail_the_digest() {
        let rows = [row(1, 10), row(2, 20)];
        let expected = digest(&rows);
        let [a, b] = rows;
        // The contents are swapped, with valid checksums.
        let swapped = [row(1, 20), row(2, 10)];
        let cases: [&[Row]; 5] = [
            &[],
            std::slice::from_ref(&a),
            &[a.clone(), b.clone(), row(3, 10)],
            &[a.clone(), row(2, 21)],
            &swapped,
        ];
        for case in cases {
            let finished = staged(case).finish(SlotTime::ZERO, expected);
            assert!(matches!(finished, Err(StagingError::DigestMismatch { .. })));
        }
        assert!(staged(&[b, a]).finish(SlotTime::ZERO, expected).is_ok());
    }

    #[test]
    fn corrupt_foreign_or_oversized_rows_are_rejected() {
        let (id, good) = row(1, 10);
        let mut staging = StagedSnapshot::new(slot(), good.len());
        let other = StateId(1);
        assert!(matches!(
            staging.insert(other, good.clone()),
            Err(StagingError::WrongSlot { .. })
        ));
        let mut bad = good.clone();
        bad[9] ^= 1;
        for bad in [bad, vec![0; MAX_ROW_BYTES + 1]] {
            let result = staging.insert(id, bad);
            assert!(matches!(result, Err(StagingError::Corrupt { .. })));
        }
        staging.insert(id, good.clone()).unwrap();
        staging.insert(id, good).unwrap();
        let (second, row) = row(2, 10);
        assert!(matches!(
            staging.insert(second, row),
            Err(StagingError::TooLarge { .. })
        ));
    }
}
