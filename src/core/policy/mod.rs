//! Limits and policies.
//!
//! A [`Limit`] is a sliding window, a token bucket, a calendar quota or a concurrency limit. A
//! [`Policy`] combines up to four of them with tiers, file overrides and failure behaviour, and
//! a [`PolicySet`] is the validated content of `limits.toml`.

pub mod address;
mod calendar;
mod denial_cause;
pub mod descriptors;
mod file_override;
mod key_override;
mod limit;
mod limit_list;
pub mod longest_prefix;
mod override_patch;
mod precondition;
mod single_key;
mod tolerance;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use address::{AddressRange, Ipv6Prefix, longest_range, longest_range_entry};
pub use calendar::{CalendarPeriod, TimeZone, UnknownTimeZone, zone_rules};
pub use denial_cause::DenialCause;
use descriptors::DescriptorRules;
pub use file_override::{FileOverride, FileOverrideKeys};
pub use key_override::{
    KeyOverride, MAX_NOTE_BYTES, OverrideEntry, OverrideLayer, OverrideLimits, ParseLayerError,
    are_names_storable, validate_note,
};
pub use limit::{
    Algorithm, BUCKETS_PER_WINDOW, Limit, LimitError, LimitKind, Limits, MAX_CONCURRENT,
    MAX_LEASE_MS, MAX_LIMITS, MAX_RESERVATION_TTL, MAX_WINDOW_MS, RawLimit, RefillRate, UNITS,
};
pub use limit_list::{LimitList, ListedLimit};
use longest_prefix::{longest_prefix, longest_prefix_entry};
pub use override_patch::{OverrideChange, OverrideField, OverridePatch, ValidPatch};
pub use precondition::{Precondition, override_tag};
use serde::{Deserialize, Serialize};
pub use single_key::{
    OtherKeys, looks_like_other_keys, other_keys, refuse_hash_as_text, require_single_key,
};
use strum::{Display, IntoStaticStr, VariantArray};
pub use tolerance::{ALLOWANCES, InvalidTolerance, Tolerance};

use crate::types::DurabilityLevel;

/// The default for [`PolicySet::max_policies`]: enough for any hand-written file, and about 1 MB of
/// memory.
pub const DEFAULT_MAX_POLICIES: usize = 1024;

/// Maximum length of a policy name, in bytes.
pub const MAX_POLICY_NAME_BYTES: usize = 64;

/// The longest window or refill whose grants are not synced by default.
pub const MAX_UNSYNCED_WINDOW_MS: u64 = 60_000;

/// How a node responds when it cannot reach a key's counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[derive(Display, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum OnFailure {
    /// Report the outage as an error, so that nothing passes uncounted. This is the default.
    #[default]
    Deny,
    /// Allow the request without counting it, and mark the decision as degraded.
    Allow,
}

/// Which failures a grant survives once it has been acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[derive(Display, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Durability {
    /// Counts are kept only in memory. In a replicated cluster this behaves like
    /// [`Durability::Process`], because replicas are fed from the WAL.
    None,
    /// Survives a crash of the process. A power loss can lose up to the last second.
    Process,
    /// Survives a power loss.
    Fsync,
}

/// The level to wait for, if a response waits for a commit at all.
impl From<Durability> for DurabilityLevel {
    #[inline]
    fn from(durability: Durability) -> Self {
        match durability {
            Durability::None | Durability::Process => Self::Appended,
            Durability::Fsync => Self::Synced,
        }
    }
}

/// Returns `true` if `name` consists of 1 to [`MAX_POLICY_NAME_BYTES`] ASCII letters, digits, `-`,
/// `_`, `.` or `:`.
pub fn is_policy_name(name: &str) -> bool {
    (1..=MAX_POLICY_NAME_BYTES).contains(&name.len())
        && name
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"-_.:".contains(&b))
}

/// The limits for a class of requests, and how they are enforced. Any combination of field values
/// is valid.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Policy {
    /// The limits for keys without an override.
    pub limits: Limits,
    /// Limits on trial beside [`Self::limits`], for the same keys. They are counted apart, in
    /// memory only, and mark a grant that they would have denied as `shadow_denied`. Concurrency
    /// limits among them have no effect.
    pub shadow_limits: Option<Limits>,
    /// How to respond when a key's counts are unavailable.
    pub on_failure: OnFailure,
    /// Which failures a grant survives. By default, that [depends on the key's
    /// limits](Self::durability_for).
    pub durability: Option<Durability>,
    /// Count and report as usual, but allow requests that are over a limit, or that
    /// [`Self::block_for`] would block. Other blocks, and pauses, still deny.
    pub shadow: bool,
    /// File overrides for individual keys, which must be [grouped](Ipv6Prefix::group) already.
    pub exact: BTreeMap<String, Limits>,
    /// File overrides for keys that are IP addresses. An IPv6 range must not be narrower than
    /// [`PolicySet::ipv6_prefix`].
    pub ranges: BTreeMap<AddressRange, Limits>,
    /// File overrides by key prefix.
    pub prefixes: BTreeMap<String, Limits>,
    /// The file overrides that have `literal = true`, by their names in the file. An edit may add
    /// them although they look like other keys than they match.
    pub literal_overrides: BTreeSet<String>,
    /// Named sets of limits, which a [`KeyOverride`] can refer to.
    pub tiers: BTreeMap<String, Limits>,
    /// Like [`Self::shadow_limits`], for the keys in the tier of each name.
    pub tier_shadow_limits: BTreeMap<String, Limits>,
    /// The zone in which the periods of calendar quotas start, unless a key has its own.
    pub timezone: TimeZone,
    /// If set, a denial blocks its key for this long. Further denials do not extend the block.
    pub block_for: Option<Duration>,
    /// If set, clients may pause a key, for at most this long at a time. Admins need no such
    /// permission.
    pub max_pause: Option<Duration>,
    /// If set, reservations with a longer time to live are rejected. This bounds how long a
    /// concurrency limit is quarantined after a loss of counts; the default is
    /// [`MAX_RESERVATION_TTL`].
    pub max_ttl: Option<Duration>,
    /// If set, a node that owns about this many live keys of the policy refuses new ones with
    /// [`NewKeyRefused`](crate::protocol::error::WireError::NewKeyRefused).
    pub max_keys: Option<u64>,
    /// Whether each key is stored in plain text beside its counts, so that the policy's usage can
    /// be listed. A change applies to an existing key when that is next used or read.
    pub store_keys: bool,
    /// Whether the keys are secrets, such as API keys. A key's hash then replaces its text wherever
    /// that would be shown, logged or stored, unless the key is an IP address.
    ///
    /// By default, all keys become secret once one has been taken from a header or an Envoy entry whose
    /// name means a credential.
    pub secret_keys: Option<bool>,
    /// If set, each sliding window gives up this share of its permits, and the replicas of a key
    /// answer most checks from memory in return. With one replica, it has no effect.
    pub tolerance: Option<Tolerance>,
}

impl Policy {
    /// Creates a policy with these limits and default settings.
    pub fn new(limits: impl Into<Limits>) -> Self {
        Self {
            limits: limits.into(),
            shadow_limits: None,
            on_failure: OnFailure::default(),
            durability: None,
            shadow: false,
            exact: BTreeMap::new(),
            ranges: BTreeMap::new(),
            prefixes: BTreeMap::new(),
            literal_overrides: BTreeSet::new(),
            tiers: BTreeMap::new(),
            tier_shadow_limits: BTreeMap::new(),
            timezone: TimeZone::UTC,
            block_for: None,
            max_pause: None,
            max_ttl: None,
            max_keys: None,
            store_keys: false,
            secret_keys: None,
            tolerance: None,
        }
    }

    /// Whether requests are allowed when the counts are unavailable.
    pub fn fails_open(&self) -> bool {
        self.shadow || self.on_failure == OnFailure::Allow
    }

    /// The durability of the grants of a key that has `limits`.
    ///
    /// Unless the policy names a level, a grant is synced if it counts towards a calendar quota, or
    /// towards a window or a refill of more than a minute. A key with shorter limits is cheaper to
    /// refuse for that minute after a power loss, than to sync all the time.
    #[inline]
    pub fn durability_for(&self, limits: &Limits) -> Durability {
        let is_long = |limit: &Limit| {
            limit.kind() == LimitKind::CalendarQuota || limit.window_ms() > MAX_UNSYNCED_WINDOW_MS
        };
        match self.durability {
            Some(named) => named,
            None if limits.as_slice().iter().any(is_long) => Durability::Fsync,
            None => Durability::Process,
        }
    }

    /// Whether `cause` denies a request. In shadow mode, limits and `block_for` only report.
    pub const fn enforces(&self, cause: DenialCause) -> bool {
        !self.shadow || (cause.is_block() && !matches!(cause, DenialCause::BlockFor))
    }

    /// Whether the text of `key` must not be shown, logged or stored, wherever it has come from.
    #[inline]
    pub fn is_secret(&self, key: &str) -> bool {
        self.secret_keys == Some(true) && !address::is_address(key)
    }

    /// Like [`Self::is_secret`], for a key that is known or suspected to be a credential.
    #[inline]
    pub fn hides_credential(&self, key: &str) -> bool {
        self.secret_keys != Some(false) && !address::is_address(key)
    }

    /// The limits of all file overrides.
    pub fn overrides(&self) -> impl Iterator<Item = &Limits> {
        let by_pattern = self.ranges.values().chain(self.prefixes.values());
        self.exact.values().chain(by_pattern)
    }

    /// The policy's own limits, with their shadow limits.
    pub fn limit_list(&self) -> LimitList {
        LimitList {
            enforced: self.limits.clone(),
            shadow: self.shadow_limits.clone(),
        }
    }

    /// The limits of each tier, with their shadow limits.
    pub fn tier_lists(&self) -> BTreeMap<&str, LimitList> {
        let lists = self.tiers.iter().map(|(name, limits)| {
            let list = LimitList {
                enforced: limits.clone(),
                shadow: self.tier_shadow_limits.get(name).cloned(),
            };
            (name.as_str(), list)
        });
        lists.collect()
    }

    /// The policy's own enforced limits, and those of its file overrides and tiers.
    pub fn all_limits(&self) -> impl Iterator<Item = &Limits> {
        let others = self.overrides().chain(self.tiers.values());
        std::iter::once(&self.limits).chain(others)
    }

    /// Returns the limits of `value` or of its tier.
    ///
    /// # Errors
    /// A message for the user, if the policy has no such tier.
    pub fn override_limits<'a>(
        &'a self,
        value: &'a KeyOverride,
    ) -> Result<Option<&'a Limits>, String> {
        match &value.limits {
            Some(OverrideLimits::Limits(limits)) => Ok(Some(limits)),
            Some(OverrideLimits::Tier(name)) => match self.tiers.get(name) {
                Some(limits) => Ok(Some(limits)),
                None => Err(self.unknown_tier_message(name)),
            },
            None => Ok(None),
        }
    }

    fn unknown_tier_message(&self, name: &str) -> String {
        const MAX_LISTED: usize = 20;
        let name: String = name.chars().take(MAX_POLICY_NAME_BYTES).collect();
        let tiers = self.tiers.keys().take(MAX_LISTED);
        let hint = match tiers.map(String::as_str).collect::<Vec<_>>().as_slice() {
            [] => "define it in the policy's `tier` table in limits.toml".to_owned(),
            names => format!("its tiers are {}", names.join(", ")),
        };
        format!("the policy has no tier named `{name}`; {hint}")
    }

    /// Returns the limits for a [grouped](Ipv6Prefix::group) `key`: its exact file override, else
    /// that of its longest range, else that of its longest prefix, else the policy's own.
    pub fn limits_for(&self, key: &str) -> &Limits {
        self.file_override_for(key).unwrap_or(&self.limits)
    }

    /// Returns the policy's own shadow limits, unless a file override replaces the limits of the
    /// [grouped](Ipv6Prefix::group) `key`.
    pub fn shadow_limits_for(&self, key: &str) -> Option<&Limits> {
        let limits = self.shadow_limits.as_ref()?;
        self.file_override_for(key).is_none().then_some(limits)
    }

    /// Describes the file override from which [`Self::limits_for`] takes its result, if any.
    pub fn matching_file_override(&self, key: &str) -> Option<FileOverride> {
        let (keys, limits) = if let Some(limits) = self.exact.get(key) {
            (FileOverrideKeys::Key, limits)
        } else if let Some((range, limits)) = longest_range_entry(&self.ranges, key) {
            (FileOverrideKeys::Range(range.to_string()), limits)
        } else {
            let (prefix, limits) = longest_prefix_entry(&self.prefixes, key)?;
            (FileOverrideKeys::Prefix(prefix.to_owned()), limits)
        };
        let limits = limits.clone();
        Some(FileOverride { keys, limits })
    }

    fn file_override_for(&self, key: &str) -> Option<&Limits> {
        self.exact
            .get(key)
            .or_else(|| longest_range(&self.ranges, key))
            .or_else(|| longest_prefix(&self.prefixes, key))
    }
}

/// All policies and related settings of a node: the content of `limits.toml`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicySet {
    /// The policies by name; at most `max_policies`.
    pub policies: BTreeMap<String, Policy>,
    /// Maximum number of entries in `policies`.
    pub max_policies: usize,
    /// Whether a request may define an inline policy by specifying its own limits.
    pub allow_inline_limits: bool,
    /// Like [`Policy::max_pause`], for all inline policies.
    pub max_inline_pause: Option<Duration>,
    /// How keys that are IPv6 addresses are grouped, under all policies.
    pub ipv6_prefix: Ipv6Prefix,
    /// The rules that map Envoy's descriptors to policies.
    pub descriptors: DescriptorRules,
}

impl PolicySet {
    /// Returns `true` if it has no policies and no Envoy domains, and does not allow inline
    /// policies.
    pub fn is_empty(&self) -> bool {
        let has_domains = self.descriptors.domains().len() > 0;
        self.policies.is_empty() && !has_domains && !self.allow_inline_limits
    }

    /// Returns the name of a policy with a file override that can never match.
    ///
    /// With a prefix of 64, the key `2001:db8::1` is looked up as `2001:db8::/64`. So an entry for
    /// that one address is never found, and neither is one that is spelled `2001:DB8::/64`.
    pub fn find_unreachable_override(&self) -> Option<&str> {
        let prefix = self.ipv6_prefix;
        let (name, _) = self.policies.iter().find(|(_, policy)| {
            let has_ungrouped_key = policy.exact.keys().any(|key| prefix.group(key) != **key);
            let has_narrow_range = policy
                .ranges
                .keys()
                .any(|&range| prefix.widen(range) != range);
            has_ungrouped_key || has_narrow_range
        })?;
        Some(name)
    }
}

impl Default for PolicySet {
    fn default() -> Self {
        Self {
            policies: BTreeMap::new(),
            max_policies: DEFAULT_MAX_POLICIES,
            allow_inline_limits: false,
            max_inline_pause: None,
            ipv6_prefix: Ipv6Prefix::default(),
            descriptors: DescriptorRules::default(),
        }
    }
}

#[cfg(test)]
mod tests;
