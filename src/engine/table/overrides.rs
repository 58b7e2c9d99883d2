//! Lists the overrides that are stored with the keys of a slot.

use std::collections::BTreeMap;

use ratelimit_core::policy::OverrideEntry;
use ratelimit_core::types::{SlotTime, StateId};

use super::codec::decode_row;
use super::row_store::RowStore;
use super::stripes::Stripes;
use crate::algorithm::ExtendedState;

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
    let mut entries: BTreeMap<_, _> = stripe
        .overridden_from(first)
        .filter_map(|id| {
            let index = stripe.records().find(id)?;
            Some((id, entry_of(stripe.records()[index].state.extended())?))
        })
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
                let stored = |row: &[u8]| entry_of(decode_row(id, row).ok()?.extended.as_deref());
                if entries.contains_key(&id) || stored(&row).is_none() {
                    continue;
                }
                // The row may have an override that has been deleted since. A row is current only
                // if it is read after its key was found not to be in memory.
                let stripe = stripes.lock(slot);
                let index = stripe.records().find(id);
                let in_memory =
                    index.map(|index| entry_of(stripe.records()[index].state.extended()));
                drop(stripe);
                let current = match in_memory {
                    Some(entry) => entry,
                    None => store.row(id)?.and_then(|row| stored(&row)),
                };
                entries.extend(current.map(|entry| (id, entry)));
            }
        }
        // If the slot has been dropped meanwhile, so have its rows.
        if !stripes.lock(slot).slots().is_served(slot) {
            return Ok(None);
        }
    }
    Ok(Some(entries.into_iter().collect()))
}
