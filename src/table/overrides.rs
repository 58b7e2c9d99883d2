//! Lists the overrides that are stored with the keys of a slot.

use std::collections::BTreeMap;

use super::codec::decode_row;
use super::row_store::RowStore;
use super::stripes::Stripes;
use crate::algorithm::ExtendedState;
use crate::policy::OverrideEntry;
use crate::types::{SlotTime, StateId};

/// See [`super::Table::list_overrides`].
pub(super) fn list<S: RowStore>(
    stripes: &Stripes,
    store: &S,
    first: StateId,
    node_now: SlotTime,
) -> Result<Option<Vec<(StateId, OverrideEntry)>>, S::Error> {
    let slot = first.slot();
    let mut stripe = stripes.lock(slot);
    let Some(now) = stripe.served_time(slot, node_now) else {
        return Ok(None);
    };
    let entry_of = |state: Option<&ExtendedState>| state?.override_entry(now);
    // Keys without an override get `None`, which hides a deleted override in a stale row.
    let mut entries: BTreeMap<_, _> = (stripe.records().iter())
        .filter(|record| record.id.slot() == slot && record.id >= first)
        .map(|record| (record.id, entry_of(record.state.extended())))
        .collect();
    let has_evicted = stripe.has_evicted(slot);
    drop(stripe);

    let mut after = first.0.checked_sub(1).map(StateId);
    after.take_if(|after| after.slot() != slot);
    if has_evicted {
        while let page = store.rows(slot, after)?
            && let Some(&(last, _)) = page.last()
        {
            after = Some(last);
            for (id, row) in page {
                // A corrupt row is reported when its key is used.
                let stored = || entry_of(decode_row(id, &row).ok()?.extended.as_deref());
                entries.entry(id).or_insert_with(stored);
            }
        }
        // If the slot has been dropped meanwhile, so have its rows.
        if !stripes.lock(slot).slots().is_served(slot) {
            return Ok(None);
        }
    }
    let entries = entries.into_iter();
    Ok(Some(
        entries
            .filter_map(|(id, entry)| Some((id, entry?)))
            .collect(),
    ))
}
