//! A key's overrides, and the result of changing one.

use ratelimit_core::policy::{
    KeyOverride, OverrideChange, OverrideEntry, OverrideLayer, OverrideLimits,
};
use schemars::JsonSchema;
use serde::Serialize;

/// The override in one layer of a key.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "KeyOverride")]
pub struct OverrideBody {
    pub policy: String,
    /// The key. For an IPv6 address, this is its network. For a secret key, it is its hash.
    pub key: String,
    #[schemars(with = "String", extend("enum" = OverrideLayer::ALL))]
    pub layer: OverrideLayer,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Vec<String>")]
    pub limits: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub tier: Option<String>,
    /// The time until the override expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64", range(min = 1))]
    pub expires_in_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u8", range(min = 1, max = 31))]
    pub reset_day: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub timezone: Option<String>,
    /// Present, and true, for a block that the policy's `block_for` or a pause has imposed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub automatic: bool,
    /// Why an admin has blocked the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub note: Option<String>,
}

impl OverrideBody {
    pub fn new(policy: &str, key: &str, value: KeyOverride) -> Self {
        Self::from(OverrideEntry {
            policy: policy.to_owned(),
            key: key.to_owned(),
            value,
            tag: None,
        })
    }
}

impl From<OverrideEntry> for OverrideBody {
    fn from(
        OverrideEntry {
            policy, key, value, ..
        }: OverrideEntry,
    ) -> Self {
        let layer = value.layer();
        let (limits, tier) = match value.limits {
            Some(OverrideLimits::Limits(limits)) => (Some(limits.to_strings()), None),
            Some(OverrideLimits::Tier(name)) => (None, Some(name)),
            None => (None, None),
        };
        Self {
            policy,
            key,
            layer,
            limits,
            tier,
            expires_in_ms: value.expires_in_ms,
            reset_day: value.reset_day,
            timezone: value.timezone,
            automatic: value.automatic,
            note: value.note,
        }
    }
}

/// The response to a change of an override.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "OverrideChange")]
pub struct OverrideChangeBody {
    /// The override after the change. It is absent if the change cleared its last field.
    #[serde(rename = "override", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "OverrideBody")]
    pub new: Option<OverrideBody>,
    /// The overrides in higher layers that keep all or part of the change from taking effect,
    /// highest first. The change applies fully once they have expired or been deleted.
    pub hidden_by: Vec<OverrideBody>,
}

impl OverrideChangeBody {
    pub fn new(policy: &str, change: OverrideChange) -> Self {
        let to_body = |value| OverrideBody::new(policy, &change.key, value);
        Self {
            new: change.new.map(to_body),
            hidden_by: change.hidden_by.into_iter().map(to_body).collect(),
        }
    }
}
