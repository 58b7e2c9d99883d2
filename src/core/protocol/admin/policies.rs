//! The cluster's policies and their history.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::encoding::extensible::extensible;
use crate::policy::{Durability, OnFailure};

/// The cluster's active policy set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct ActivePolicies {
    /// Starts at 1, and grows by one with each change. It is 0 on a node that has just joined and
    /// has only its own file.
    pub version: u64,
    /// The hash of the set.
    pub hash: u64,
    /// The set as the text of a `limits.toml`.
    pub text: String,
}
extensible!(ActivePolicies);

impl ActivePolicies {
    /// Identifies the set.
    pub const fn tag(&self) -> PolicyTag {
        PolicyTag {
            version: self.version,
            hash: self.hash,
        }
    }
}

/// An entry in the history of the cluster's policies.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct PolicyVersion {
    /// See [`ActivePolicies::version`].
    pub version: u64,
    /// The hash of the set.
    pub hash: u64,
    /// When it was applied, in milliseconds since the Unix epoch.
    pub applied_at_ms: u64,
    /// The name of the admin's certificate or token, or `policy file of ADDRESS`, or `restore`.
    pub applied_by: String,
}
extensible!(PolicyVersion);

impl PolicyVersion {
    /// What [`ActivePolicies::tag`] returns while this version is active.
    pub const fn tag(&self) -> PolicyTag {
        PolicyTag {
            version: self.version,
            hash: self.hash,
        }
    }
}

/// Identifies a policy set in HTTP's `ETag` and in the output of `ratelimitctl policy show`. It is
/// displayed as in `7-00000000000000ab`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyTag {
    /// See [`ActivePolicies::version`].
    pub version: u64,
    /// The hash of the set.
    pub hash: u64,
}

impl PolicyTag {
    /// Reads a tag as it is displayed, or returns `None` if `text` is malformed.
    pub fn parse(text: &str) -> Option<Self> {
        let (version, hash) = text.split_once('-')?;
        Some(Self {
            version: version.parse().ok()?,
            hash: u64::from_str_radix(hash, 16).ok()?,
        })
    }
}

impl fmt::Display for PolicyTag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:016x}", self.version, self.hash)
    }
}

/// A summary of one policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct PolicySummary {
    /// The policy's name.
    pub name: String,
    /// Its enforced limits, in the syntax of `limits.toml`.
    pub limits: Vec<String>,
    /// Its shadow limits, without the word `shadow`.
    pub shadow_limits: Vec<String>,
    /// How a node responds when it cannot reach a key's counts.
    pub on_failure: OnFailure,
    /// Which failures the grants under its own limits survive.
    pub durability: Durability,
    /// Whether the policy is in shadow mode, so that its limits only report what they would deny.
    pub shadow: bool,
    /// The number of file overrides in `limits.toml`.
    pub overrides: u32,
    /// Its tiers, sorted by name.
    pub tiers: Vec<TierSummary>,
    /// The time zone of its calendar quotas.
    pub timezone: String,
    /// How long a denial blocks its key.
    pub block_for_ms: Option<u64>,
    /// The longest pause by a client, if clients may pause keys.
    pub max_pause_ms: Option<u64>,
    /// The longest time to live of a reservation, if the policy sets one.
    pub max_ttl_ms: Option<u64>,
    /// Whether the policy stores its keys, so that their usage can be listed.
    pub store_keys: bool,
    /// How many of its keys a node accepts, if the policy sets a bound.
    pub max_keys: Option<u64>,
    /// Whether its keys are shown and stored as hashes.
    pub secret_keys: bool,
    /// The share of each window that it gives up for answers from memory, as in `3%`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tolerance: Option<String>,
}
extensible!(PolicySummary);

/// One tier of a policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct TierSummary {
    /// The tier's name.
    pub name: String,
    /// Its enforced limits, in the syntax of `limits.toml`.
    pub limits: Vec<String>,
    /// Its shadow limits, without the word `shadow`.
    pub shadow_limits: Vec<String>,
}
extensible!(TierSummary);
