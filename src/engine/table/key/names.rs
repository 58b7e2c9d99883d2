//! Whether a key's record stores its name, which only listings need.

use super::locked::LockedKey;
use crate::table::query::UpdateError;
use crate::table::stripe::record_map::RecordIndex;

/// Whether a request is about to add to its key's usage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Counting,
    /// For example, a peek. It must not bring back a name that a reset has erased.
    NotCounting,
}

/// Makes the key's stored name follow its policy, and changes nothing else.
pub(crate) fn refresh_name(key: &mut LockedKey<'_>) -> Result<(), UpdateError> {
    if let Some(index) = key.find()?
        && update_name(key, index, Access::NotCounting)
    {
        key.record_rewrite(index);
    }
    Ok(())
}

/// Replaces the stored text of a key that a check shows to be secret. An admin may have stored it
/// before this node could know that.
#[inline]
pub(super) fn conceal(key: &mut LockedKey<'_>, found: Option<RecordIndex>) {
    if key.query.name.hash.is_some()
        && let Some(index) = found
        && key.state(index).name().is_some_and(|name| !name.is_hash())
    {
        let name = key.query.name.to_name();
        key.stripe
            .modify_and_reindex(index, |state| state.set_name(Some(name)));
        key.record_rewrite(index);
    }
}

/// Stores the key's name exactly if a listing needs it: if the key has layers, or has usage under
/// a policy with `store_keys`. Returns whether the state has changed.
#[inline]
pub(super) fn update_name(key: &mut LockedKey<'_>, index: RecordIndex, access: Access) -> bool {
    let policy = key.query.policy;
    let state = key.state(index);
    let needs_name = state.has_layers()
        || (policy.store_keys && (access == Access::Counting || key.has_usage(index)));
    // A stored name must also have the right form: a hash if the key is secret, and else its text.
    // A hash may stand for a credential even if this request does not say so, and therefore stays.
    let is_current = match state.name() {
        None => !needs_name,
        Some(name) if name.is_hash() => {
            let asked = key.query.name;
            needs_name && (asked.hash.is_some() || policy.hides_credential(asked.key))
        }
        Some(name) => needs_name && !policy.is_secret(&name.key),
    };
    // Inline keys are not listed, even while they are paused.
    if is_current || (needs_name && key.query.is_inline) {
        return false;
    }
    let name = needs_name.then(|| key.query.name.to_name());
    key.stripe
        .modify_and_reindex(index, |state| state.set_name(name));
    true
}
