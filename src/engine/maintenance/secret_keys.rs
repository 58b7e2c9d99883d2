//! Replaces the text that was stored before all keys of a policy became secret.
//!
//! Using a key does that too, but a key with an override may never be used again.

use ratelimit_core::protocol::error::WireError;
use ratelimit_core::types::{Slot, StateId, policy_tag};

use crate::engine::Engine;
use crate::policy::credentials::CredentialMarks;
use crate::policy::registry::ActivePolicy;
use crate::request::check::OnEvicted;
use crate::request::key_access::NotExecuted;
use crate::request::listing::stored_ids;
use crate::table::{IndexQuery, Property, RowStore as _, SlotReader, key};

/// Stores the hash instead of the text of each secret key in `slot`. Blocks if there are any.
pub(crate) fn conceal_slot(engine: &Engine, slot: Slot) -> Result<(), NotExecuted> {
    let policies = engine.policies().current();
    let version = engine.versions().active();
    for policy in policies.all() {
        if policy.policy.secret_keys == Some(true) && version >= policy.conceals_from {
            conceal_keys(engine, slot, policy)?;
        }
    }
    Ok(())
}

fn conceal_keys(engine: &Engine, slot: Slot, policy: &ActivePolicy) -> Result<(), NotExecuted> {
    let states = engine.states();
    let keys = engine.keys();
    let hasher = engine.policies().hasher();
    keys.check_slot_available(slot)?;
    let with_text = IndexQuery {
        properties: vec![Property::Text],
        policy_tag: Some(policy_tag(policy.hash)),
    };
    let reader = SlotReader::open(engine.table(), &with_text, slot, engine.now())
        .ok_or(NotExecuted::Deferred)?;

    for (range, candidates) in reader.candidates(StateId::first_in_slot(slot)) {
        let mut ids = candidates.in_memory;
        if candidates.has_evicted {
            ids.extend(stored_ids(states, &reader, slot, range)?);
        }
        for id in ids {
            let copy = reader.copy(id, || states.row(id).map_err(|_| WireError::StorageFailed))?;
            let name = copy.as_ref().and_then(|copy| copy.state.name());
            // Two policies can have the same tag.
            let Some(name) = name.filter(|name| name.policy == policy.name) else {
                continue;
            };
            if policy.is_secret_by_default {
                engine.resolver().add_credential_marks(&CredentialMarks {
                    exposed: [policy.name.clone()].into(),
                    ..CredentialMarks::default()
                });
            }
            let mut query = engine.resolver().key_query(policy, &name.key, 0)?;
            // The key may have been grouped under another `ipv6_prefix`.
            query.id = id;
            query.name.hash = Some(hasher.show(hasher.key(&name.key)));
            keys.with_loaded_key(query, OnEvicted::Load, key::refresh_name)?;
        }
    }
    Ok(())
}
