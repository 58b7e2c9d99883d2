//! Reads the rows of a backup on the node that serves them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::protocol::backup::{BackupHeader, BackupPageRequest, BackupRow, SlotPart};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::snapshot::ROW_OVERHEAD_BYTES;
use ratelimit_core::runtime::spawn_blocking;
use ratelimit_core::telemetry::error_chain;
use ratelimit_core::types::{ClusterVersion, SlotSet, StateId};

use super::MARKS_ROW;
use crate::clock;
use crate::engine::Engine;
use crate::error::lost_overrides_hint;
use crate::maintenance::secret_keys::conceal_slot;
use crate::response::{CommitBarrier, CommitStatus, GrantTracker as _};
use crate::storage::store::StoreError;
use crate::table::FuzzySnapshot;

/// The size at which a slot is split into parts. A page ends once it has reached this size too, so
/// it has less than twice as much.
const MAX_PART_BYTES: usize = 2 << 20;

/// Bounds the time that a page of small slots takes.
const MAX_SLOTS_PER_PAGE: usize = 256;

/// A slot that its replicas have not confirmed by then is left for a later page.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);

/// The header of a backup that begins now.
pub fn header(engine: &Engine) -> BackupHeader {
    BackupHeader {
        cluster_version: engine.versions().promised(),
        cluster: engine.info().cluster,
        key_secret: engine.info().key_secret,
        taken_at_ms: clock::wall_now_ms(),
    }
}

/// Reads some of the requested slots. The page is empty if this node cannot provide any right now.
///
/// An owner that is cut off may not know yet that it was replaced. So a slot is returned only if a
/// quorum of its replicas confirms, after the rows were read, that this node still owns it.
///
/// # Errors
/// If this is another cluster, a slot has lost its overrides, or stored rows cannot be read.
pub async fn read_page(
    engine: &Arc<Engine>,
    request: BackupPageRequest,
) -> Result<Vec<SlotPart>, WireError> {
    if request.cluster != engine.info().cluster {
        let reason =
            "the node belongs to another cluster than the backup; check --endpoints".into();
        return Err(WireError::CommandRefused { reason });
    }

    let reader = Arc::clone(engine);
    let read = spawn_blocking(move || read_parts(&reader, &request.cursors)).await;
    let parts = read.map_err(|_| WireError::Unavailable)??;

    let barriers: Vec<_> = parts.iter().filter_map(|part| part.barrier).collect();
    engine
        .wait_durable(&barriers, Some(CONFIRMATION_TIMEOUT))
        .await;
    let is_confirmed = |barrier| engine.commit_status(barrier) == CommitStatus::Durable;
    let confirmed = parts
        .into_iter()
        .filter(|part| part.barrier.is_none_or(is_confirmed));
    Ok(confirmed.map(|unconfirmed| unconfirmed.part).collect())
}

pub(super) struct UnconfirmedPart {
    pub(super) part: SlotPart,
    bytes: usize,
    /// `None` if the slot has no other replica.
    barrier: Option<CommitBarrier>,
}

fn read_parts(engine: &Engine, cursors: &[u128]) -> Result<Vec<UnconfirmedPart>, WireError> {
    let mut parts = Vec::new();
    let mut bytes = 0;
    for &cursor in cursors {
        if let Some(part) = read_part(engine, StateId(cursor), MAX_PART_BYTES)? {
            bytes += part.bytes;
            parts.push(part);
        }
        if bytes >= MAX_PART_BYTES || parts.len() == MAX_SLOTS_PER_PAGE {
            break;
        }
    }
    Ok(parts)
}

/// Reads a slot from `cursor` on. Returns `None` unless it was served here throughout. Blocks.
pub(super) fn read_part(
    engine: &Engine,
    cursor: StateId,
    max_bytes: usize,
) -> Result<Option<UnconfirmedPart>, WireError> {
    let slot = cursor.slot();
    let table = engine.table();
    let epoch = table.slots().position(slot).epoch;
    if engine.commands().keys.check_slot_available(slot).is_err() {
        return Ok(None);
    }
    if table.quarantines().has_lost_overrides(slot) {
        let reason = format!(
            "slot {slot} may have lost overrides, and a backup without them could replace the one \
             that you need; {}",
            lost_overrides_hint()
        );
        return Err(WireError::CommandRefused { reason });
    }

    if conceal_slot(engine, slot).is_err() {
        return Ok(None);
    }
    let range = RowRange::read(engine, cursor, max_bytes);
    if engine.states().damaged().contains(slot) {
        // Another replica is about to take over.
        return Ok(None);
    }
    let range = range.map_err(|error| {
        tracing::error!(%slot, error = error_chain(&error), "cannot read rows for a backup");
        WireError::StorageFailed
    })?;

    let clock_ms = table.slots().time(slot, engine.now()).as_ms();
    let latest_wall_ms = engine.wall_clock().latest_ms();
    let Ok(commit_seq) = table.commits().confirm_epoch(slot, epoch) else {
        return Ok(None);
    };
    let rows = range.rows.into_iter();
    Ok(Some(UnconfirmedPart {
        part: SlotPart {
            slot,
            rows: rows.map(|(id, bytes)| BackupRow { id, bytes }).collect(),
            next: range.next,
            clock_ms,
            latest_wall_ms,
        },
        bytes: range.bytes,
        barrier: commit_seq.map(|seq| CommitBarrier::confirmation(seq, slot)),
    }))
}

/// All rows of a slot from a cursor up to `next`.
#[derive(Default)]
struct RowRange {
    rows: BTreeMap<u128, Vec<u8>>,
    bytes: usize,
    /// The lowest id that did not fit.
    next: Option<u128>,
}

impl RowRange {
    /// A snapshot is unordered, so this reads all of it, and keeps the lowest ids that fit.
    fn read(engine: &Engine, cursor: StateId, max_bytes: usize) -> Result<Self, StoreError> {
        let mut range = Self::default();
        let marks = engine.resolver().credential_marks();
        let is_requested = MARKS_ROW.slot() == cursor.slot() && MARKS_ROW >= cursor;
        if is_requested && !marks.is_empty() && engine.versions().active() >= ClusterVersion::V3 {
            range.insert(MARKS_ROW.0, marks.encode());
        }

        let mut snapshot = FuzzySnapshot::new(SlotSet::from_iter([cursor.slot()]));
        let mut chunk = Vec::new();
        while snapshot.next_chunk(engine.table(), engine.states(), &mut chunk)? {
            for (id, row) in std::mem::take(&mut chunk) {
                // A backup has the policies as text, and a new cluster has its own settings.
                if !id.is_system() && id >= cursor && range.next.is_none_or(|next| id.0 < next) {
                    range.insert(id.0, row);
                }
            }
            range.shrink_to(max_bytes);
        }
        Ok(range)
    }

    fn insert(&mut self, id: u128, row: Vec<u8>) {
        self.bytes += ROW_OVERHEAD_BYTES + row.len();
        if let Some(replaced) = self.rows.insert(id, row) {
            self.bytes -= ROW_OVERHEAD_BYTES + replaced.len();
        }
    }

    /// Keeps at least one row, so that every part makes progress.
    fn shrink_to(&mut self, max_bytes: usize) {
        while self.bytes > max_bytes
            && self.rows.len() > 1
            && let Some((id, row)) = self.rows.pop_last()
        {
            self.bytes -= ROW_OVERHEAD_BYTES + row.len();
            self.next = Some(id);
        }
    }
}
