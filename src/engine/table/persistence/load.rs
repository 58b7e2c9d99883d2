//! Loads rows into the table: at startup, after an eviction, and when a slot is installed.

use ratelimit_algorithm::Quarantine;
use ratelimit_algorithm::reservation::Reservations;
use ratelimit_core::types::{Slot, SlotTime, StateId};

use crate::table::Table;
use crate::table::codec::manifest::InstalledSlot;
use crate::table::codec::{CodecError, Row, decode_row, is_live_at};
use crate::table::evictor::Evictor;
use crate::table::stripe::record_map::{StateFlags, StateRecord};
use crate::table::stripe::{MAX_ROWS_PER_LOCK, Stripe};

/// Why a row or a commit entry could not be loaded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TableLoadError {
    #[error(transparent)]
    Corrupt(#[from] CodecError),
    /// A delta cannot be applied, because this node has lost the counts that it builds on.
    #[error("cannot apply a delta to state {0}: its earlier counts were lost on this node")]
    Quarantined(StateId),
    #[error("cannot read the stored row of state {0}")]
    Unreadable(StateId),
}

/// The result of [`reload_evicted`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReloadOutcome {
    /// Retry the query.
    Retry,
    /// The store has no live row. Retry with [`crate::table::KeyQuery::absent_at`] set.
    Absent,
    /// The row is live, but the table is full and nothing can be evicted right now.
    TableFull,
}

/// A decoded row.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "most rows are live, and boxing would cost an allocation for each"
)]
pub(crate) enum LoadedRow {
    Expired,
    Quarantined(Quarantine),
    System(Vec<u8>),
    Live(LoadedState),
}

#[derive(Debug)]
pub(crate) struct LoadedState {
    record: StateRecord,
    reservations: Reservations,
    expires_at: SlotTime,
}

impl LoadedRow {
    /// Decodes a row at slot time `now`.
    pub(crate) fn decode(id: StateId, row: &[u8], now: SlotTime) -> Result<Self, TableLoadError> {
        let decoded = decode_row(id, row)?;
        if let Some(value) = decoded.system {
            return Ok(Self::System(value));
        }
        match decoded.quarantine {
            Some(_) if !is_live_at(row, now) => return Ok(Self::Expired),
            Some(quarantine) => return Ok(Self::Quarantined(quarantine)),
            None => {}
        }
        let state = decoded.key;
        let expires_at = state.expires_at().max(decoded.reservations.expires_at());
        if expires_at <= now {
            return Ok(Self::Expired);
        }
        let mut record = StateRecord { id, state };
        // The WAL or a replica may know the key only under older limits.
        record.set(StateFlags::NEEDS_FULL_COMMIT);
        Ok(Self::Live(LoadedState {
            record,
            reservations: decoded.reservations,
            expires_at,
        }))
    }
}

impl LoadedState {
    pub(in crate::table) fn insert_into(self, stripe: &mut Stripe) {
        stripe.record_loaded_window(self.record.state.longest_window_ms());
        stripe.insert(self.record, self.reservations);
    }

    /// Leaves the state in the store, to be reloaded when its key is next used.
    fn leave_in_store(self, stripe: &mut Stripe, evictor: &Evictor) {
        stripe.record_loaded_window(self.record.state.longest_window_ms());
        evictor.record_evicted(stripe, self.record.id.slot(), self.expires_at);
        stripe
            .key_index_mut()
            .mark_evicted(self.record.id, &self.record.state);
    }
}

/// Loads a stored row, unless it has expired or its slot is not local. If the table is full,
/// the state stays in the store until its key is used.
pub(crate) fn load_at_startup(
    table: &Table,
    id: StateId,
    row: &[u8],
    node_now: SlotTime,
) -> Result<(), TableLoadError> {
    let evictor = table.evictor();
    let stripe = &mut *table.stripes().lock(id.slot());
    if !stripe.slots().contains(id.slot()) {
        return Ok(());
    }
    let now = stripe.slots().time(id.slot(), node_now);
    match LoadedRow::decode(id, row, now)? {
        LoadedRow::Expired => {}
        LoadedRow::Quarantined(quarantine) => {
            stripe.quarantine_mut().insert(id, quarantine);
        }
        LoadedRow::System(value) => stripe.system_rows_mut().load(id, value),
        LoadedRow::Live(state) if evictor.is_full(stripe) => state.leave_in_store(stripe, evictor),
        LoadedRow::Live(state) => state.insert_into(stripe),
    }
    Ok(())
}

/// What [`reload_evicted`] does if it finds no state to evict.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfFull {
    Refuse,
    /// For a caller that has just made room, which other threads may have taken since.
    Overshoot,
}

/// Loads an evicted state after [`crate::table::KeyUnavailable::NotLoaded`]. `row` is `None` if the
/// store has none.
///
/// The row is ignored if the state is in memory by now. It is also ignored if the key may have
/// been evicted again since `generation` was returned, because the row could then be stale.
pub(crate) fn reload_evicted(
    table: &Table,
    id: StateId,
    row: Option<&[u8]>,
    generation: u64,
    node_now: SlotTime,
    if_full: IfFull,
) -> Result<ReloadOutcome, TableLoadError> {
    let stripes = table.stripes();
    // Returns the slot's time if the row is still needed and cannot be stale.
    let time_if_wanted = |stripe: &mut Stripe| {
        let now = stripe.served_time(id.slot(), node_now)?;
        let wanted = stripe.eviction_generation(id) == generation && !stripe.records().contains(id);
        wanted.then_some(now)
    };
    let Some(now) = time_if_wanted(&mut stripes.lock(id.slot())) else {
        return Ok(ReloadOutcome::Retry);
    };

    // Decode without the lock, since a long row would block the stripe's other keys.
    let loaded = row.map(|row| LoadedRow::decode(id, row, now));

    let mut stripe = stripes.lock(id.slot());
    if time_if_wanted(&mut stripe).is_none() {
        return Ok(ReloadOutcome::Retry);
    }
    // Active quarantines are always in memory, so a quarantine row here has ended.
    let Some(LoadedRow::Live(state)) = loaded.transpose()? else {
        return Ok(ReloadOutcome::Absent);
    };

    let evictor = table.evictor();
    let may_overshoot = if_full == IfFull::Overshoot && !evictor.would_overshoot(1);
    if !evictor.ensure_capacity(&mut stripe, id) && !may_overshoot {
        return Ok(ReloadOutcome::TableFull);
    }
    state.insert_into(&mut stripe);
    Ok(ReloadOutcome::Retry)
}

/// A slot's decoded rows, ready to be installed.
///
/// Decoding can fail and installing cannot, so the caller decodes before it writes the rows to the
/// store.
#[derive(Debug)]
pub(crate) struct PreparedSlot {
    slot: Slot,
    states: Vec<LoadedState>,
    quarantined: Vec<(StateId, Quarantine)>,
    system: Vec<(StateId, Vec<u8>)>,
}

impl PreparedSlot {
    /// Decodes the rows that belong to `slot`.
    pub(crate) fn decode(slot: Slot, rows: &[Row]) -> Result<Self, TableLoadError> {
        let mut prepared = Self {
            slot,
            states: Vec::with_capacity(rows.len()),
            quarantined: Vec::new(),
            system: Vec::new(),
        };
        for (id, row) in rows.iter().filter(|(id, _)| id.slot() == slot) {
            match LoadedRow::decode(*id, row, SlotTime::ZERO)? {
                LoadedRow::Expired => {}
                LoadedRow::Quarantined(quarantine) => prepared.quarantined.push((*id, quarantine)),
                LoadedRow::System(value) => prepared.system.push((*id, value)),
                LoadedRow::Live(state) => prepared.states.push(state),
            }
        }
        Ok(prepared)
    }

    /// The longest window of any of the slot's keys.
    pub(crate) fn longest_window_ms(&self) -> u64 {
        let windows = self
            .states
            .iter()
            .map(|loaded| loaded.record.state.longest_window_ms());
        windows.max().unwrap_or(0)
    }

    /// Replaces all that `table` has of this slot. The store must already have the rows, so they
    /// need neither a commit nor a checkpoint. No checkpoint may run concurrently.
    pub(crate) fn load_into(self, table: &Table, installed: &InstalledSlot) {
        table.slots().remove(self.slot);

        let stripes = table.stripes();
        let evictor = table.evictor();
        let mut stripe = stripes.lock(self.slot);
        stripe.slots_mut().reset_to(self.slot, installed);
        for (id, value) in self.system {
            stripe.system_rows_mut().load(id, value);
        }
        for (id, quarantine) in self.quarantined {
            stripe.quarantine_mut().insert(id, quarantine);
        }
        drop(stripe);

        let mut states = self.states.into_iter();
        while states.len() > 0 {
            let mut stripe = stripes.lock(self.slot);
            for state in states.by_ref().take(MAX_ROWS_PER_LOCK) {
                // Without a store, the table must keep every state, even above its capacity.
                if evictor.capacity().has_store && evictor.is_full(&stripe) {
                    state.leave_in_store(&mut stripe, evictor);
                } else {
                    state.insert_into(&mut stripe);
                }
            }
        }
    }
}
