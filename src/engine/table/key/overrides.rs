//! Setting and lifting a key's overrides and pauses.

use ratelimit_algorithm::Layers;
use ratelimit_core::policy::KeyOverride;

use super::effective_limits::EffectiveLimits;
use super::locked::LockedKey;
use super::names::{self, Access};
use super::{blocks, quarantine, records};
use crate::table::query::{LayerChange, UpdateError};
use crate::table::stripe::record_map::RecordIndex;

/// The overrides that are in force, from the top layer down.
pub(crate) fn overrides_in_force(key: &LockedKey<'_>) -> Result<Vec<KeyOverride>, UpdateError> {
    let layers = key.layers(key.find()?);
    let layers = layers.in_force(key.query.policy, key.query.limits, key.now);
    Ok(layers.all(key.now).collect())
}

/// Sets or lifts one layer. Returns what it held, and the commit to wait for. There is a commit
/// even if nothing changes, because an earlier attempt may not be durable yet.
pub(crate) fn change_override(
    key: &mut LockedKey<'_>,
    change: LayerChange<'_>,
) -> Result<(Option<KeyOverride>, Option<u64>), UpdateError> {
    let found = key.find()?;
    let effective = EffectiveLimits::of(key, found);
    quarantine::expire_or_refuse_write(key, found, &effective)?;

    let index = if let Some(index) = found {
        index
    } else {
        records::make_room(key)?;
        records::insert(key, &effective)
    };
    let now = key.now;
    let before = overrides_in_force(key)?;
    let layer = match change {
        LayerChange::Set(value) => value.layer(),
        LayerChange::Lift(layer) => layer,
    };
    change_layers(key, index, |layers| match change {
        LayerChange::Set(value) => layers.set(value.clone(), now),
        LayerChange::Lift(layer) => layers.lift(layer),
    });

    let changed = EffectiveLimits::beneath_block(key, Some(index));
    let is_enforced = !key.query.policy.shadow;
    key.stripe.modify(index, |state| {
        state.follow_calendar(is_enforced, &changed.context);
    });
    // Convert now, even beneath a block: by the next check, the counts may have expired under
    // the old limits.
    records::refresh(key, index, &changed, Access::NotCounting);
    let replaced = before.into_iter().find(|old| old.layer() == layer);
    // An admin's block does not replace an automatic one, but lies on top of it.
    let keeps_automatic = key.layers(Some(index)).has_several_blocks();
    let replaced = replaced.filter(|old| !(old.automatic && keeps_automatic));
    Ok((replaced, key.record_rewrite(index)))
}

/// Pauses the key, unless it is `unlimited`. Returns how long this pause lasts, and the commit
/// to wait for.
pub(crate) fn pause(
    key: &mut LockedKey<'_>,
    duration_ms: u64,
) -> Result<(u64, Option<u64>), UpdateError> {
    let found = key.find()?;
    if duration_ms == 0 || blocks::is_unlimited(key, found) {
        return Ok((0, key.confirm_ownership()));
    }
    let effective = EffectiveLimits::of(key, found);
    quarantine::expire_or_refuse_write(key, found, &effective)?;

    let index = if let Some(index) = found {
        records::refresh_unless_inline(key, found, &effective);
        index
    } else {
        // Clients can pause, so a new key is admitted like that of a check.
        records::admit(key)?;
        records::insert(key, &effective)
    };

    let now = key.now;
    change_layers(key, index, |layers| layers.pause(duration_ms, now));
    Ok((duration_ms, key.record_rewrite(index)))
}

/// Like [`change_override`], to lift the pause of an inline key. The query need not know
/// the key's limits, so this touches neither its counts nor its quarantine.
pub(crate) fn lift_inline_pause(
    key: &mut LockedKey<'_>,
) -> Result<(Option<KeyOverride>, Option<u64>), UpdateError> {
    let pause = overrides_in_force(key)?.pop();
    let commit_seq = match key.find()? {
        Some(index) if pause.is_some() => {
            change_layers(key, index, Layers::lift_pause);
            key.record_rewrite(index)
        }
        _ => key.confirm_ownership(),
    };
    Ok((pause, commit_seq))
}

/// Like [`change_override`], to lift only the block that `block_for` has imposed. The query need
/// not know the key's limits.
pub(crate) fn lift_denial_block(
    key: &mut LockedKey<'_>,
) -> Result<(Option<KeyOverride>, Option<u64>), UpdateError> {
    let found = key.find()?;
    let block = key.layers(found).denial_block(key.now);
    let Some(index) = found.filter(|_| block.is_some()) else {
        return Ok((None, key.confirm_ownership()));
    };
    quarantine::refuse_write(key)?;

    change_layers(key, index, Layers::lift_denial_block);
    Ok((block, key.record_rewrite(index)))
}

pub(super) fn change_layers(
    key: &mut LockedKey<'_>,
    index: RecordIndex,
    change: impl FnOnce(&mut Layers),
) {
    let now = key.now;
    key.stripe
        .modify_and_reindex(index, |state| state.change_layers(now, change));
    names::update_name(key, index, Access::NotCounting);
}
