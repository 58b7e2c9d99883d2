//! Lists the overrides that are stored with the keys of a slot.

use std::collections::BTreeMap;

use ratelimit_core::policy::OverrideEntry;
use ratelimit_core::types::{SlotTime, StateId};

use super::Table;
use super::codec::decode_row;
use super::record_map::StateRecord;
use super::row_store::RowStore;

type KeyOverrides = (StateId, Vec<OverrideEntry>);

/// Lists the overrides from `first` to the end of its slot, in id order. Returns `None` if the slot
/// is not served. Blocks on the store if the slot has evicted states.
pub(crate) fn list<S: RowStore>(
    table: &Table,
    node_now: SlotTime,
    first: StateId,
    store: &S,
) -> Result<Option<Vec<KeyOverrides>>, S::Error> {
    let slot = first.slot();
    let mut stripe = table.stripes().lock(slot);
    let Some(now) = stripe.served_time(slot, node_now) else {
        return Ok(None);
    };
    let mut entries = BTreeMap::new();
    for id in stripe.overridden_from(first) {
        if let Some(record) = stripe.records().get(id)
            && let Some(entry) = override_in_record(record, now)
        {
            entries.insert(id, entry);
        }
    }
    let has_evicted = stripe.has_evicted(slot);
    drop(stripe);

    if has_evicted {
        add_evicted(table, now, first, store, &mut entries)?;
        // If the slot has been dropped meanwhile, so have its rows.
        if !table.stripes().lock(slot).slots().is_served(slot) {
            return Ok(None);
        }
    }
    Ok(Some(entries.into_iter().collect()))
}

/// Adds the overrides of the keys that were not in memory. `now` is the slot's time.
fn add_evicted<S: RowStore>(
    table: &Table,
    now: SlotTime,
    first: StateId,
    store: &S,
    entries: &mut BTreeMap<StateId, Vec<OverrideEntry>>,
) -> Result<(), S::Error> {
    let slot = first.slot();
    // A page starts after an id, or with `None` at the beginning of the slot.
    let mut after = (first != StateId::first_in_slot(slot)).then(|| StateId(first.0 - 1));
    loop {
        let page = store.rows(slot, after)?;
        let Some(&(last, _)) = page.last() else {
            return Ok(());
        };
        after = Some(last);

        for (id, row) in page {
            if entries.contains_key(&id) || override_in_row(id, &row, now).is_none() {
                continue;
            }
            // The row may have an override that has been deleted since.
            if let Some(entry) = current_override(table, now, id, store)? {
                entries.insert(id, entry);
            }
        }
    }
}

/// A row is current only if it is read after its key was found not to be in memory.
fn current_override<S: RowStore>(
    table: &Table,
    now: SlotTime,
    id: StateId,
    store: &S,
) -> Result<Option<Vec<OverrideEntry>>, S::Error> {
    let stripe = table.stripes().lock(id.slot());
    if let Some(record) = stripe.records().get(id) {
        return Ok(override_in_record(record, now));
    }
    drop(stripe);

    let row = store.row(id)?;
    Ok(row.and_then(|row| override_in_row(id, &row, now)))
}

fn override_in_record(record: &StateRecord, now: SlotTime) -> Option<Vec<OverrideEntry>> {
    Some(record.state.extended()?.override_entries(now)).filter(|entries| !entries.is_empty())
}

/// Ignores a corrupt row, which is reported when its key is used.
fn override_in_row(id: StateId, row: &[u8], now: SlotTime) -> Option<Vec<OverrideEntry>> {
    let state = decode_row(id, row).ok()?;
    Some(state.extended?.override_entries(now)).filter(|entries| !entries.is_empty())
}
