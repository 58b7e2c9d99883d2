//! Changes to some fields of a [`KeyOverride`].

use std::fmt;

use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;

use super::address::Ipv6Prefix;
use super::key_override::{EMPTY_OVERRIDE, KeyOverride, OverrideLimits};
use super::{Limits, Policy, require_single_key};
use crate::encoding::bounded;
use crate::encoding::extensible::extensible;
use crate::types::KeyHash;

/// The longest list that is read from a patch or a change. No real one comes close.
const MAX_LIST_ITEMS: usize = 1024;

/// A field of a [`KeyOverride`] that a patch can [clear](OverridePatch::clear).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
#[cfg_attr(not(feature = "internals"), non_exhaustive)]
pub enum OverrideField {
    /// The key's own limits.
    Limits,
    /// Its tier.
    Tier,
    /// The day on which its monthly quotas reset.
    ResetDay,
    /// The time zone of its calendar quotas.
    Timezone,
}

impl OverrideField {
    const ALL: [Self; 4] = [Self::Limits, Self::Tier, Self::ResetDay, Self::Timezone];

    /// The name used in JSON.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    const fn is_in(self, value: &KeyOverride) -> bool {
        match self {
            Self::Limits => matches!(value.limits, Some(OverrideLimits::Limits(_))),
            Self::Tier => matches!(value.limits, Some(OverrideLimits::Tier(_))),
            Self::ResetDay => value.reset_day.is_some(),
            Self::Timezone => value.timezone.is_some(),
        }
    }

    /// Whether `upper` hides this field of the layers beneath it. Limits hide a tier, and the other
    /// way round.
    fn is_hidden_by(self, upper: &KeyOverride) -> bool {
        match self {
            Self::Limits | Self::Tier => upper.limits.is_some(),
            Self::ResetDay | Self::Timezone => self.is_in(upper) || upper.is_block(),
        }
    }

    fn remove_from(self, value: &mut KeyOverride) {
        match self {
            Self::Limits | Self::Tier if self.is_in(value) => value.limits = None,
            Self::Limits | Self::Tier => {}
            Self::ResetDay => value.reset_day = None,
            Self::Timezone => value.timezone = None,
        }
    }
}

/// A change to one layer of a key, which keeps the fields that it does not name.
///
/// A [`KeyOverride`] converts to the patch that sets its fields in [its layer](KeyOverride::layer).
/// Limits take the place of a tier, and the other way round. The expiry and the note are never
/// kept: they are always the patch's. Suppose that the permanent layer is `tier pro; reset day 15`:
///
/// | patch | permanent layer afterwards |
/// |---|---|
/// | set the limits `5/s` | `5/s; reset day 15` |
/// | clear the tier | `reset day 15` |
/// | clear the limits | unchanged, because it has a tier instead |
/// | clear the tier and the reset day | lifted, because no field is left |
/// | [replace](Self::replace) it with `tier free` | `tier free` |
/// | set `tier free` for an hour | unchanged, because an expiry selects the temporary layer |
///
/// ```
/// # use ratelimit_core::policy::{KeyOverride, OverrideField, OverridePatch};
/// let upgrade = OverridePatch::from(KeyOverride::tier("pro"));
/// let default_zone = OverridePatch::default().clear(OverrideField::Timezone);
/// let nothing_but_the_tier = OverridePatch::replace(KeyOverride::tier("pro"));
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverridePatch {
    set: KeyOverride,
    #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_LIST_ITEMS>")]
    clear: Vec<OverrideField>,
    literal: bool,
}

/// What an [`OverridePatch`] has done.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
#[cfg_attr(not(feature = "internals"), non_exhaustive)]
pub struct OverrideChange {
    /// The key. For an IPv6 address, this is its network. For a secret key, it is its hash.
    pub key: String,
    /// What the layer held before.
    pub old: Option<KeyOverride>,
    /// What it holds now. Clearing its last field lifts it.
    pub new: Option<KeyOverride>,
    /// The higher layers that hide all or part of the change, from the top down. That part applies
    /// only once they have expired or been lifted.
    #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_LIST_ITEMS>")]
    pub hidden_by: Vec<KeyOverride>,
}
extensible!(OverrideChange);

impl From<KeyOverride> for OverridePatch {
    fn from(set: KeyOverride) -> Self {
        Self {
            set,
            ..Self::default()
        }
    }
}

impl OverridePatch {
    /// Creates a patch that replaces a whole layer: it clears what `value` leaves out.
    pub fn replace(value: KeyOverride) -> Self {
        if value.is_block() {
            return value.into();
        }
        let fields = OverrideField::ALL.into_iter();
        let clear = fields.filter(|field| !field.is_in(&value)).collect();
        Self {
            clear,
            ..value.into()
        }
    }

    /// Like [`Self::replace`], for a `value` that comes from a user.
    ///
    /// # Errors
    /// A message for the user if `value` is empty, which would lift the layer.
    #[cfg(feature = "internals")]
    pub fn try_replace(value: KeyOverride) -> Result<Self, String> {
        if value.is_empty() {
            return Err(EMPTY_OVERRIDE.to_owned());
        }
        Ok(Self::replace(value))
    }

    /// Removes `field` from the layer, so that it comes from the layers beneath again. A patch that
    /// both sets and clears a field is rejected.
    #[must_use]
    pub fn clear(mut self, field: OverrideField) -> Self {
        if !self.clear.contains(&field) {
            self.clear.push(field);
        }
        self
    }

    /// Allows a key that looks like a range or a prefix, such as `10.0.0.0/8` or `trial-*`. It is
    /// still one key, which only checks with that very text use.
    #[must_use]
    pub const fn literal(mut self, literal: bool) -> Self {
        self.literal = literal;
        self
    }

    /// The fields that the patch sets, and the layer's new expiry.
    pub const fn value(&self) -> &KeyOverride {
        &self.set
    }

    /// Whether the layer will hold exactly [`Self::value`], whatever it held before.
    fn replaces_layer(&self) -> bool {
        if self.set.is_block() {
            return self.clear.is_empty();
        }
        let is_named_once =
            |field: &OverrideField| field.is_in(&self.set) != self.clear.contains(field);
        OverrideField::ALL.iter().all(is_named_once)
    }

    /// Returns what a layer that held `old` holds afterwards, or `None` if no field is left.
    fn merge(&self, old: Option<&KeyOverride>) -> Option<KeyOverride> {
        let mut kept = old.cloned().unwrap_or_default();
        for field in &self.clear {
            field.remove_from(&mut kept);
        }

        let mut new = self.set.clone();
        new.limits = new.limits.or(kept.limits);
        new.reset_day = new.reset_day.or(kept.reset_day);
        new.timezone = new.timezone.or(kept.timezone);
        (!new.is_empty()).then_some(new)
    }

    /// Whether the caller expects `field` to change in a layer that held `old`.
    ///
    /// A caller who clears the tier expects the key to lose it, even if only a trial above has one.
    /// A replacement also clears fields, but its caller has not named them, so they count only if
    /// the layer had them.
    fn is_meant_to_change(&self, field: OverrideField, old: Option<&KeyOverride>) -> bool {
        if !self.clear.contains(&field) {
            return field.is_in(&self.set);
        }
        !self.replaces_layer() || old.is_some_and(|old| field.is_in(old))
    }

    /// Returns the higher `layers` that hide a field which is meant to change in `old`.
    fn hidden_by(&self, old: Option<&KeyOverride>, layers: &[KeyOverride]) -> Vec<KeyOverride> {
        let mut changed = OverrideField::ALL.to_vec();
        changed.retain(|&field| self.is_meant_to_change(field, old));
        layers
            .iter()
            .filter(|upper| upper.layer() < self.set.layer())
            .filter(|upper| changed.iter().any(|field| field.is_hidden_by(upper)))
            .cloned()
            .collect()
    }
}

/// A patch that has been validated for one key. Only such a patch can be applied.
#[derive(Debug)]
pub struct ValidPatch<'a> {
    patch: &'a OverridePatch,
    policy: &'a Policy,
    /// The [grouped](Ipv6Prefix::group) key.
    key: String,
    limits: Option<&'a Limits>,
}

impl<'a> ValidPatch<'a> {
    /// Makes the checks that do not depend on the key's layers. Every override that is stored passes
    /// through here. The caller must bound the length of `key`, because an error can quote it.
    ///
    /// # Errors
    /// A message for the user, if the patch is invalid. It does not quote a key that `is_secret`.
    pub fn new(
        patch: &'a OverridePatch,
        policy_name: &str,
        policy: &'a Policy,
        key: &str,
        is_secret: bool,
        ipv6_prefix: Ipv6Prefix,
    ) -> Result<Self, String> {
        if let Some(field) = patch.clear.iter().find(|field| field.is_in(&patch.set)) {
            let name = field.as_str();
            return Err(format!("`{name}` is both set and cleared; do one of them"));
        }
        if patch.set.is_block() && !patch.clear.is_empty() {
            return Err("a block has no fields to clear; clear them separately".to_owned());
        }
        if patch.set == KeyOverride::default() && patch.clear.is_empty() {
            return Err(EMPTY_OVERRIDE.to_owned());
        }
        let limits = policy.override_limits(&patch.set)?;
        patch.set.validate_fields()?;
        // Clearing fields stores nothing, so a range or a prefix will do.
        let needs_single_key = !patch.set.is_empty() || KeyHash::matches(key.trim());
        if !patch.literal && needs_single_key {
            require_single_key(policy_name, key, is_secret, ipv6_prefix, limits)?;
        }
        Ok(Self {
            patch,
            policy,
            key: ipv6_prefix.group(key).to_string(),
            limits,
        })
    }

    /// The limits that the patch sets, or those of its tier.
    pub const fn limits(&self) -> Option<&Limits> {
        self.limits
    }

    /// Returns what the patch does to a key with these `layers`, from the top down.
    ///
    /// # Errors
    /// A message for the user, if no quota would use the reset day or time zone, or if the patch
    /// sets only an expiry and the key is blocked by an admin or has no temporary override.
    pub fn apply(&self, layers: &[KeyOverride]) -> Result<OverrideChange, String> {
        let patch = self.patch;
        let changes_only_expiry = patch.set.is_empty() && patch.clear.is_empty();
        let is_blocked = layers.iter().any(|it| it.is_block() && !it.automatic);
        if changes_only_expiry && is_blocked {
            let reason = "the key is blocked, so it is unclear what is to expire; block it again \
                          with the new expiry, or name the temporary override's limits or tier too";
            return Err(reason.to_owned());
        }

        let layer = patch.set.layer();
        let old = layers.iter().find(|value| value.layer() == layer);
        let new = patch.merge(old);
        if let Some(new) = &new {
            self.require_calendar_quota(new, layers)?;
        } else if changes_only_expiry {
            let reason = "the key has no temporary override whose expiry could change; give it \
                          limits, a tier, a reset_day or a timezone too";
            return Err(reason.to_owned());
        }

        Ok(OverrideChange {
            key: self.key.clone(),
            old: old.cloned(),
            new,
            hidden_by: patch.hidden_by(old, layers),
        })
    }

    /// Fails if the patch sets a reset day or a time zone that no quota of the key would use, once
    /// its layer holds `new`.
    fn require_calendar_quota(
        &self,
        new: &KeyOverride,
        layers: &[KeyOverride],
    ) -> Result<(), String> {
        let Self { patch, policy, .. } = self;
        let limits_of = |value| policy.override_limits(value).ok().flatten();
        let beneath = layers.iter().filter(|value| value.layer() > new.layer());
        let limits = std::iter::once(new).chain(beneath).find_map(limits_of);
        let limits = limits.unwrap_or_else(|| policy.limits_for(&self.key));

        // A permanent time zone, say, also applies to the quota of a trial above it.
        let above = layers.iter().filter(|value| value.layer() < new.layer());
        let applies_above = above
            .filter_map(limits_of)
            .any(|limits| patch.set.require_calendar_quota(limits).is_ok());
        if !applies_above {
            patch.set.require_calendar_quota(limits)?;
        }
        Ok(())
    }
}

/// Describes the patch for a log: `tier pro; no timezone`.
impl fmt::Display for OverridePatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = vec![self.set.to_string()];
        if !self.replaces_layer() {
            let cleared = self.clear.iter();
            parts.extend(cleared.map(|field| format!("no {}", field.as_str())));
        }
        parts.retain(|part| !part.is_empty());
        f.write_str(&parts.join("; "))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_patch_keeps_the_fields_that_it_does_not_name() {
        let old = KeyOverride::tier("pro").reset_day(15);
        let merge = |patch: OverridePatch| patch.merge(Some(&old));
        let clear = |field| OverridePatch::default().clear(field);
        let limits = KeyOverride::limits("5/s".parse().unwrap());
        let free = KeyOverride::tier("free");
        let only_day = KeyOverride::default().reset_day(15);
        let clear_both = clear(OverrideField::Tier).clear(OverrideField::ResetDay);

        assert_eq!(merge(limits.clone().into()), Some(limits.reset_day(15)));
        assert_eq!(merge(clear(OverrideField::Tier)), Some(only_day));
        assert_eq!(merge(clear(OverrideField::Limits)), Some(old.clone()));
        assert_eq!(merge(clear_both), None);
        assert_eq!(merge(OverridePatch::replace(free.clone())), Some(free));
    }

    #[test]
    fn clearing_a_field_that_only_a_trial_has_names_the_trial() {
        let layers = [KeyOverride::tier("pro").expires_in(Duration::from_secs(60))];
        let patch = OverridePatch::default().clear(OverrideField::Tier);
        assert_eq!(patch.hidden_by(None, &layers), layers);
    }
}
