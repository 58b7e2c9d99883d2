//! Why a check was denied.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::Limit;

/// What has denied a check, or would have if it were enforced.
///
/// In JSON it is `{"type": "limit", "limit": "100/min"}`, or for example `{"type": "pause"}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum DenialCause {
    /// The cost did not fit into this limit.
    Limit(Limit),
    /// An admin has blocked the key.
    AdminBlock,
    /// The policy file blocks the key, or the key's tier.
    PolicyBlock,
    /// The key has exceeded a limit earlier, and the policy's `block_for` blocks it for a while.
    BlockFor,
    /// The key is paused.
    Pause,
    /// The cost would fit into this limit without the estimates of the key's open reservations.
    /// They can be settled for less at any moment, so the retry time is only a short hint.
    ///
    /// In JSON it is a cause of the type `limit`, with `"reserved": true`.
    Reserved(Limit),
    /// The cost would fit into this limit without the share that the policy's `tolerance` gives up.
    ///
    /// In JSON it is a cause of the type `limit`, with `"tolerance": true`.
    Tolerance(Limit),
}

impl DenialCause {
    /// Whether this is a block or a pause, which denies every check however many permits remain.
    pub const fn is_block(self) -> bool {
        !matches!(
            self,
            Self::Limit(_) | Self::Reserved(_) | Self::Tolerance(_)
        )
    }

    /// Whether this is [`Self::Reserved`], so that the check may pass at any moment.
    pub const fn is_reserved(self) -> bool {
        matches!(self, Self::Reserved(_))
    }

    /// What the denied caller is told, in lower case. It does not say who has blocked the key.
    pub fn message_for_caller(self) -> String {
        match self {
            Self::Limit(limit) | Self::Reserved(limit) => format!("rate limit exceeded: {limit}"),
            Self::Tolerance(limit) => format!("rate limit nearly reached: {limit}"),
            Self::AdminBlock | Self::PolicyBlock | Self::BlockFor => "access is blocked".to_owned(),
            Self::Pause => "access is paused".to_owned(),
        }
    }
}

/// Describes the cause to an operator in the console's words, as in `over the limit 100/min`.
impl fmt::Display for DenialCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Limit(limit) => write!(f, "over the limit {limit}"),
            Self::Reserved(limit) => write!(f, "open reservations fill the limit {limit}"),
            Self::Tolerance(limit) => write!(f, "within the tolerance of the limit {limit}"),
            Self::AdminBlock => f.write_str("blocked by an admin"),
            Self::PolicyBlock => f.write_str("blocked by the policy file"),
            Self::BlockFor => f.write_str("blocked automatically after exceeding a limit"),
            Self::Pause => f.write_str("paused"),
        }
    }
}

/// The form of a cause in JSON.
#[derive(Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
enum Readable {
    Limit {
        limit: Limit,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        reserved: bool,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        tolerance: bool,
    },
    AdminBlock,
    PolicyBlock,
    BlockFor,
    Pause,
}

impl From<DenialCause> for Readable {
    fn from(cause: DenialCause) -> Self {
        match cause {
            DenialCause::Limit(limit)
            | DenialCause::Reserved(limit)
            | DenialCause::Tolerance(limit) => Self::Limit {
                limit,
                reserved: cause.is_reserved(),
                tolerance: matches!(cause, DenialCause::Tolerance(_)),
            },
            DenialCause::AdminBlock => Self::AdminBlock,
            DenialCause::PolicyBlock => Self::PolicyBlock,
            DenialCause::BlockFor => Self::BlockFor,
            DenialCause::Pause => Self::Pause,
        }
    }
}

impl From<Readable> for DenialCause {
    fn from(cause: Readable) -> Self {
        match cause {
            Readable::Limit {
                limit, reserved, ..
            } if reserved => Self::Reserved(limit),
            Readable::Limit {
                limit, tolerance, ..
            } if tolerance => Self::Tolerance(limit),
            Readable::Limit { limit, .. } => Self::Limit(limit),
            Readable::AdminBlock => Self::AdminBlock,
            Readable::PolicyBlock => Self::PolicyBlock,
            Readable::BlockFor => Self::BlockFor,
            Readable::Pause => Self::Pause,
        }
    }
}

/// The form of a cause on the wire. A limit's text is too slow to write and parse for every denial.
#[derive(Serialize, Deserialize)]
#[serde(remote = "DenialCause", rename = "DenialCause")]
enum Compact {
    Limit(#[serde(with = "as_numbers")] Limit),
    AdminBlock,
    PolicyBlock,
    BlockFor,
    Pause,
    Reserved(#[serde(with = "as_numbers")] Limit),
    Tolerance(#[serde(with = "as_numbers")] Limit),
}

impl Serialize for DenialCause {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            Readable::from(*self).serialize(serializer)
        } else {
            Compact::serialize(self, serializer)
        }
    }
}

impl<'de> Deserialize<'de> for DenialCause {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            Readable::deserialize(deserializer).map(Self::from)
        } else {
            Compact::deserialize(deserializer)
        }
    }
}

mod as_numbers {
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer, de};

    use crate::policy::{Limit, RawLimit};

    pub(super) fn serialize<S: Serializer>(limit: &Limit, to: S) -> Result<S::Ok, S::Error> {
        RawLimit::from(*limit).serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Limit, D::Error> {
        Limit::try_from(RawLimit::deserialize(from)?).map_err(de::Error::custom)
    }
}
