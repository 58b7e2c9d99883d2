//! What a [listing](super::client::RequestBody::List) selects and returns, and where it stands.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

use super::error::WireError;
use super::usage::{WireBlock, WireUsage};
use crate::encoding::bounded;
use crate::encoding::extensible::extensible;
use crate::policy::{LimitKind, MAX_LIMITS, MAX_POLICY_NAME_BYTES, OverrideEntry, OverrideLayer};
use crate::types::{Slot, SlotSet, StateId};

/// Asks for one page of a listing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListRequest {
    pub filter: ListFilter,
    /// The `next` of the previous page, or `None` for the first.
    pub cursor: Option<Cursor>,
}

impl ListRequest {
    /// The slot whose owner answers.
    pub fn slot(&self) -> Slot {
        self.position().slot()
    }

    /// The lowest id of that slot that has not been listed.
    pub fn position(&self) -> StateId {
        StateId(self.cursor.as_ref().map_or(0, |cursor| cursor.position))
    }

    /// The slots that are left after [`Self::slot`].
    pub fn later_slots(&self) -> SlotSet {
        match &self.cursor {
            Some(cursor) => (*cursor.later).clone(),
            None => Slot::all().skip(1).collect(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ListFilter {
    Overrides(OverrideFilter),
    Usage(UsageFilter),
    /// The blocks that `block_for` has imposed, as overrides. This includes those that are
    /// suspended, or that lie beneath another block.
    DenialBlocks {
        policy: String,
    },
    /// Whether any key has usage under a limit of a day or more. If so, the last page has one
    /// [`ListEntry::Usage`], whose fields are empty. This needs no `store_keys`. Nodes send it to
    /// each other only from cluster version 3 on.
    LongUsage {
        policy: String,
    },
}

impl ListFilter {
    /// Rejects a filter that is invalid whatever the policies are.
    pub fn validate(&self) -> Result<(), WireError> {
        let invalid = |reason| Err(WireError::InvalidArgument { reason });
        let policy = match self {
            Self::Overrides(filter) => filter.policy.as_deref().unwrap_or_default(),
            Self::Usage(filter) => &filter.policy,
            Self::DenialBlocks { policy } | Self::LongUsage { policy } => policy,
        };
        if policy.len() > MAX_POLICY_NAME_BYTES {
            return invalid(format!(
                "a policy's name has at most {MAX_POLICY_NAME_BYTES} bytes, not {}",
                policy.len()
            ));
        }
        if let Self::Usage(UsageFilter { min_share, .. }) = self
            && !(0.0..f64::INFINITY).contains(min_share)
        {
            return invalid(format!(
                "min_share must be a number of at least 0, such as 0.8 for 80 %, not {min_share:?}"
            ));
        }
        Ok(())
    }
}

/// Selects the entries of `Client::list_overrides`. The default selects all.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(not(feature = "internals"), non_exhaustive)]
pub struct OverrideFilter {
    /// Only the overrides of this policy, which need not exist any more.
    pub policy: Option<String>,
    /// Only this layer.
    pub layer: Option<OverrideLayer>,
}

/// Selects the keys of `Client::list_usage`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(not(feature = "internals"), non_exhaustive)]
pub struct UsageFilter {
    /// The policy. It must have `store_keys`.
    pub policy: String,
    /// Only keys that have used at least this share of a limit: 0.8 means 80 %. It must be finite
    /// and at least 0, and may exceed 1.
    pub min_share: f64,
    /// Only keys with a limit of this type. Their other limits do not count towards the share.
    pub kind: Option<LimitKind>,
}

impl UsageFilter {
    /// Selects all keys of `policy`.
    pub fn new(policy: impl Into<String>) -> Self {
        Self {
            policy: policy.into(),
            min_share: 0.0,
            kind: None,
        }
    }

    /// Sets [`min_share`](field@Self::min_share).
    #[must_use]
    pub const fn min_share(mut self, min_share: f64) -> Self {
        self.min_share = min_share;
        self
    }

    /// Sets [`kind`](field@Self::kind).
    #[must_use]
    pub const fn kind(mut self, kind: LimitKind) -> Self {
        self.kind = Some(kind);
        self
    }
}

// Comparing the bits of `min_share` makes this an equivalence, even for NaN.
impl PartialEq for UsageFilter {
    fn eq(&self, other: &Self) -> bool {
        self.policy == other.policy
            && self.min_share.to_bits() == other.min_share.to_bits()
            && self.kind == other.kind
    }
}

impl Eq for UsageFilter {}

/// Whether limits of this type count towards a key's share.
pub fn counts_towards_share(filter: &UsageFilter, kind: LimitKind) -> bool {
    filter.kind.is_none_or(|selected| selected == kind)
}

/// The highest share that a key has used of the limits that count, or 0 if there are none.
#[expect(clippy::cast_precision_loss, reason = "a share needs few digits")]
pub fn highest_share(filter: &UsageFilter, limits: &[WireUsage]) -> f64 {
    limits
        .iter()
        .filter(|usage| counts_towards_share(filter, usage.kind))
        .map(|usage| usage.used as f64 / usage.limit.max(1) as f64)
        .fold(0.0, f64::max)
}

/// An entry of a page. Its variant matches that of the [`ListFilter`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ListEntry {
    Override(OverrideEntry),
    Usage(WireUsageEntry),
}

/// The wire form of a [`UsageEntry`](crate::api::UsageEntry).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct WireUsageEntry {
    pub key: String,
    pub tier: Option<String>,
    #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_LIMITS>")]
    pub limits: Vec<WireUsage>,
    pub block: Option<WireBlock>,
}
extensible!(WireUsageEntry);

/// Where a listing continues. It is valid on every node of its cluster, does not expire, and
/// converts to and from a URL-safe string of less than 1,000 characters.
///
/// It names the slots that are left, and no node. So an owner can list all of its slots at once,
/// and a slot that moves between two pages is neither skipped nor repeated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    position: u128,
    /// The slots that are left after that of `position`.
    later: Box<SlotSet>,
}

/// The cursor that starts at `position`, and continues with the other `slots`.
pub fn cursor_at(position: StateId, slots: &SlotSet) -> Cursor {
    let mut later = Box::new(slots.clone());
    later.remove(position.slot());
    Cursor {
        position: position.0,
        later,
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = postcard::to_vec(self).map_err(|_| fmt::Error)?;
        // A garbled cursor would silently skip slots.
        let checksum = xxhash_rust::xxh3::xxh3_64(&bytes);
        bytes.extend(checksum.to_le_bytes());
        f.write_str(&URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for Cursor {
    type Err = ParseCursorError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| ParseCursorError)?;
        let cursor: Self = postcard::from_bytes(&bytes).map_err(|_| ParseCursorError)?;
        // This verifies the checksum.
        if cursor.to_string() != text {
            return Err(ParseCursorError);
        }
        Ok(cursor)
    }
}

/// The error of parsing a [`Cursor`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid cursor; pass the cursor of the previous page unchanged")]
#[non_exhaustive]
pub struct ParseCursorError;

#[cfg(test)]
mod tests {
    use ratelimit_golden::assert_golden;

    use super::*;

    #[test]
    fn a_cursor_is_parsed_only_from_its_exact_text() {
        let cursor = cursor_at(StateId(u128::MAX), &Slot::all().collect());
        let text = cursor.to_string();
        assert!(text.len() < 1000, "{}", text.len());
        assert_eq!(text.parse(), Ok(cursor));

        for index in (0..text.len()).step_by(7) {
            let (head, tail) = text.split_at(index);
            let other = if tail.starts_with('-') { '_' } else { '-' };
            for altered in [head, &format!("{head}{other}{}", &tail[1..])] {
                assert_eq!(altered.parse::<Cursor>(), Err(ParseCursorError));
            }
        }
    }

    #[test]
    fn cursors_are_stable() {
        let cursor = cursor_at(StateId(300), &Slot::all().take(2).collect());
        assert_golden("derived", "cursor", cursor.to_string().as_bytes());
    }
}
