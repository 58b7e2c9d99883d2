//! Overrides that are set at run time and stored with their key.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strum::{Display, IntoStaticStr};

use super::MAX_POLICY_NAME_BYTES;
use super::calendar::{CalendarPeriod, TimeZone};
use super::limit::{Limit, LimitKind, Limits};
use crate::encoding::extensible::extensible;
use crate::types::HumanDuration;

/// The longest [note](field@KeyOverride::note) of a block, in bytes of UTF-8.
pub const MAX_NOTE_BYTES: usize = 200;

pub(super) const EMPTY_OVERRIDE: &str =
    "the override is empty; give it limits, a tier, a reset_day or a timezone";

/// One of the three places in which a key can have a [`KeyOverride`]. They are ordered from the
/// top down, and the policy file lies beneath all of them.
///
/// A key's limits, its reset day and its time zone each come from the topmost layer that has one.
/// Suppose that a key is permanently in a tier, with reset day 15, and gets a higher quota for a
/// week. Its months still start on the 15th, and after that week it is back in its tier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[derive(Display, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
#[cfg_attr(not(feature = "internals"), non_exhaustive)]
pub enum OverrideLayer {
    /// Denies every request, with or without an expiry.
    Block,
    /// Any other override that expires.
    Temporary,
    /// Any other override that stays until it is deleted.
    Permanent,
}

impl OverrideLayer {
    /// All layers, from the top down.
    pub const ALL: [Self; 3] = [Self::Block, Self::Temporary, Self::Permanent];

    /// The name used in JSON and on the command line.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

impl FromStr for OverrideLayer {
    type Err = ParseLayerError;

    fn from_str(name: &str) -> Result<Self, ParseLayerError> {
        let layer = Self::ALL.into_iter().find(|layer| layer.as_str() == name);
        layer.ok_or(ParseLayerError)
    }
}

/// The error of parsing an [`OverrideLayer`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("unknown layer; expected `block`, `temporary` or `permanent`")]
#[non_exhaustive]
pub struct ParseLayerError;

/// Settings for one key, which take precedence over everything in the policy file.
///
/// It must have limits, a reset day or a time zone. What it leaves out comes from the
/// [layers](OverrideLayer) beneath it.
///
/// ```
/// use std::time::Duration;
/// # use ratelimit_core::policy::KeyOverride;
///
/// let plan = KeyOverride::tier("pro").reset_day(15);
/// let trial = KeyOverride::limits("1000/min".parse()?).expires_in(Duration::from_secs(86_400));
/// let block = KeyOverride::blocked().note("chargeback, ticket 4711");
/// let local_midnight = KeyOverride::default().timezone("Asia/Tokyo");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
#[cfg_attr(not(feature = "internals"), non_exhaustive)]
pub struct KeyOverride {
    /// The limits that replace the policy's.
    pub limits: Option<OverrideLimits>,
    /// The time until the override is removed, at least 1 ms. `None` keeps it until it is deleted.
    pub expires_in_ms: Option<u64>,
    /// The day, 1 to 31, on which the key's `calendar-month` quotas reset. A month that is too
    /// short resets on its last day. If no layer has a reset day, it is the first.
    pub reset_day: Option<u8>,
    /// The IANA name of the zone in which the periods of the key's calendar quotas start.
    pub timezone: Option<String>,
    /// Whether this is a block that the policy's `block_for` or a pause has imposed. Such a block
    /// can be read and lifted, but not set.
    pub automatic: bool,
    /// Why an admin has blocked the key: up to [`MAX_NOTE_BYTES`] without control characters. Only
    /// a block can have one, and blocking the key again replaces it. Callers never see it.
    pub note: Option<String>,
}
extensible!(KeyOverride);

/// Where the limits of a [`KeyOverride`] come from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(not(feature = "internals"), non_exhaustive)]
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

    fn new(limits: OverrideLimits) -> Self {
        Self {
            limits: Some(limits),
            ..Self::default()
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

    /// Sets the [time zone of calendar quotas](field@Self::timezone), such as `Europe/Berlin`.
    #[must_use]
    pub fn timezone(mut self, name: impl Into<String>) -> Self {
        self.timezone = Some(name.into());
        self
    }

    /// Sets the [note of a block](field@Self::note).
    #[must_use]
    pub fn note(mut self, text: impl Into<String>) -> Self {
        self.note = Some(text.into());
        self
    }

    /// Returns whether the override denies every request.
    pub fn is_block(&self) -> bool {
        matches!(&self.limits, Some(OverrideLimits::Limits(limits)) if **limits == Limits::BLOCKED)
    }

    /// Returns the layer that the override belongs to.
    pub fn layer(&self) -> OverrideLayer {
        if self.is_block() {
            OverrideLayer::Block
        } else if self.expires_in_ms.is_some() {
            OverrideLayer::Temporary
        } else {
            OverrideLayer::Permanent
        }
    }

    /// Whether it has no limits, no reset day and no time zone.
    pub const fn is_empty(&self) -> bool {
        self.limits.is_none() && self.reset_day.is_none() && self.timezone.is_none()
    }

    /// Returns why a field is invalid under any policy.
    pub(super) fn validate_fields(&self) -> Result<(), String> {
        if self.automatic {
            return Err("only `block_for` and pauses are automatic; remove `automatic`".to_owned());
        }
        if self.expires_in_ms == Some(0) {
            return Err("expires_in_ms must be at least 1; omit it to never expire".to_owned());
        }
        if !are_names_storable(self.limits.as_ref(), self.timezone.as_deref()) {
            return Err(format!(
                "the name of a tier or time zone must have at most {MAX_POLICY_NAME_BYTES} bytes"
            ));
        }
        if let Some(day) = self.reset_day.filter(|day| !(1..=31).contains(day)) {
            return Err(format!("reset_day must be from 1 to 31, not {day}"));
        }
        if let Some(name) = &self.timezone {
            TimeZone::cached(name).map_err(|error| error.to_string())?;
        }
        if self.is_block() {
            self.require_calendar_quota(&Limits::BLOCKED)?;
        }
        validate_note(self)
    }

    /// Fails if the reset day or the time zone has no effect on `limits`.
    ///
    /// A stored override may have such a field: a key keeps its time zone when it moves to a tier
    /// without a calendar quota, for when it moves back.
    pub(super) fn require_calendar_quota(&self, limits: &Limits) -> Result<(), String> {
        let is_monthly = |limit: &Limit| limit.calendar_period() == Some(CalendarPeriod::Month);
        if self.reset_day.is_some() && !limits.as_slice().iter().any(is_monthly) {
            return Err(format!(
                "reset_day applies only to calendar-month quotas, and `{limits}` has none; \
                 add one or remove reset_day"
            ));
        }
        if self.timezone.is_some() && !limits.contains(LimitKind::CalendarQuota) {
            return Err(format!(
                "timezone applies only to calendar quotas, and `{limits}` has none; \
                 add one or remove timezone"
            ));
        }
        Ok(())
    }
}

/// Checks the [note](field@KeyOverride::note), as a node does before it stores the override.
///
/// # Errors
/// A message for the user, which does not quote the note.
pub fn validate_note(value: &KeyOverride) -> Result<(), String> {
    let Some(note) = &value.note else {
        return Ok(());
    };
    if !value.is_block() {
        let reason = "only a block can have a note; send it together with the limit \
                      `blocked`, or remove it";
        return Err(reason.to_owned());
    }
    if note.len() > MAX_NOTE_BYTES {
        return Err(format!(
            "the note has {} bytes; shorten it to at most {MAX_NOTE_BYTES}",
            note.len()
        ));
    }
    if note.contains(char::is_control) {
        let reason = "the note has a line break or another control character; remove it";
        return Err(reason.to_owned());
    }
    Ok(())
}

/// Whether the names of a tier and a time zone are short enough for a row. A longer one would
/// not be decoded.
pub fn are_names_storable(limits: Option<&OverrideLimits>, timezone: Option<&str>) -> bool {
    let tier = match limits {
        Some(OverrideLimits::Tier(name)) => Some(name.as_str()),
        Some(OverrideLimits::Limits(_)) | None => None,
    };
    let mut names = tier.into_iter().chain(timezone);
    names.all(|name| name.len() <= MAX_POLICY_NAME_BYTES)
}

/// Describes the override for a log: `tier pro; reset day 15; expires in 1 min`.
impl fmt::Display for KeyOverride {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [
            self.limits.as_ref().map(|limits| match limits {
                OverrideLimits::Limits(limits) => limits.to_string(),
                OverrideLimits::Tier(name) => format!("tier {name}"),
            }),
            self.automatic.then(|| "automatic".to_owned()),
            self.reset_day.map(|day| format!("reset day {day}")),
            self.timezone
                .as_ref()
                .map(|name| format!("time zone {name}")),
            self.expires_in_ms
                .map(|ms| format!("expires in {}", HumanDuration::from_ms(ms))),
            self.note.as_ref().map(|note| format!("note: {note}")),
        ];
        let parts: Vec<_> = parts.into_iter().flatten().collect();
        f.write_str(&parts.join("; "))
    }
}

/// A stored override, and the key that it belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
#[cfg_attr(not(feature = "internals"), non_exhaustive)]
pub struct OverrideEntry {
    /// The policy's name.
    pub policy: String,
    /// The key. For an IPv6 address, this is its network.
    pub key: String,
    /// The override. Its `expires_in_ms` is the time that was left when it was read.
    pub value: KeyOverride,
    /// Changes whenever the override does. The HTTP API shows it as the `ETag`. It is `None` if the
    /// key's owner runs a release without conditional requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tag: Option<u64>,
}
extensible!(OverrideEntry);
