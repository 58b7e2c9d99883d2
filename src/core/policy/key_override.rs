//! Overrides that are set at run time and stored with their key.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::limit::Limits;

/// Limits for one key, which take precedence over everything in the policy file.
///
/// ```
/// use std::time::Duration;
/// # use ratelimit_core::policy::KeyOverride;
///
/// let plan = KeyOverride::tier("pro").reset_day(15);
/// let trial = KeyOverride::limits("1000/min".parse()?).expires_in(Duration::from_secs(86_400));
/// let block = KeyOverride::blocked();
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyOverride {
    /// The limits that replace the policy's.
    pub limits: OverrideLimits,
    /// The time until the override is removed, at least 1 ms. `None` keeps it until it is deleted.
    pub expires_in_ms: Option<u64>,
    /// The day, 1 to 31, on which the key's `calendar-month` quotas reset. A month that is too
    /// short resets on its last day. `None` is the first.
    pub reset_day: Option<u8>,
}

/// Where the limits of a [`KeyOverride`] come from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OverrideLimits {
    /// These limits.
    Limits(Box<Limits>),
    /// The limits of one of the policy's [tiers](super::Policy::tiers). If the tier is later
    /// removed from the policy, the key has the limits that it would have without the override.
    Tier(String),
}

impl KeyOverride {
    /// Creates an override with its own limits.
    pub fn limits(limits: Limits) -> Self {
        Self::new(OverrideLimits::Limits(Box::new(limits)))
    }

    /// Creates an override that puts the key in one of its policy's tiers.
    pub fn tier(name: impl Into<String>) -> Self {
        Self::new(OverrideLimits::Tier(name.into()))
    }

    /// Creates an override that denies every request.
    pub fn blocked() -> Self {
        Self::limits(Limits::BLOCKED)
    }

    const fn new(limits: OverrideLimits) -> Self {
        Self {
            limits,
            expires_in_ms: None,
            reset_day: None,
        }
    }

    /// Removes the override after `duration`, rounded up to a millisecond.
    #[must_use]
    pub fn expires_in(mut self, duration: Duration) -> Self {
        let ms = duration.as_nanos().div_ceil(1_000_000);
        self.expires_in_ms = Some(u64::try_from(ms).unwrap_or(u64::MAX));
        self
    }

    /// Sets the [day on which monthly quotas reset](field@Self::reset_day).
    #[must_use]
    pub const fn reset_day(mut self, day: u8) -> Self {
        self.reset_day = Some(day);
        self
    }

    /// Returns whether the override denies every request.
    pub fn is_block(&self) -> bool {
        matches!(&self.limits, OverrideLimits::Limits(limits) if **limits == Limits::BLOCKED)
    }
}

/// A stored override, and the key that it belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverrideEntry {
    /// The policy's name.
    pub policy: String,
    /// The key. For an IPv6 address, this is its network.
    pub key: String,
    /// The override. Its `expires_in_ms` is the time that was left when it was read.
    pub value: KeyOverride,
}

impl OverrideEntry {
    /// Whether its key and names are short enough for a row. A longer one would not be decoded.
    #[doc(hidden)]
    pub fn is_storable(&self) -> bool {
        let tier = match &self.value.limits {
            OverrideLimits::Tier(name) => name.as_str(),
            OverrideLimits::Limits(_) => "",
        };
        self.key.len() <= crate::types::MAX_KEY_BYTES
            && self.policy.len().max(tier.len()) <= super::MAX_POLICY_NAME_BYTES
    }
}
