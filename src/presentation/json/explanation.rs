//! What gives a key its limits, and how its next check would be decided.

use ratelimit_config::{file_override_line, file_override_table};
use ratelimit_core::api::usage_report;
use ratelimit_core::policy::{
    Algorithm, DenialCause, FileOverride, FileOverrideKeys, Limits, OtherKeys, OverrideEntry,
    OverrideLayer,
};
use ratelimit_core::protocol::client::WireDecision;
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::explanation::KeyExplanation;
use schemars::JsonSchema;
use serde::Serialize;

use super::decision::CauseSchema;
use super::overrides::OverrideBody;
use super::usage::UsageBody;

/// The response to `GET /v1/explanations/{policy}/{key}`.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Explanation")]
pub struct ExplanationBody {
    pub policy: String,
    /// The key under which requests are counted. For an IPv6 address, that is its network. For a
    /// secret key, it is its hash.
    pub key: String,
    /// Names the key without revealing it.
    pub key_hash: String,
    /// Set if the text looks like a range, a prefix or another spelling of an address. The other
    /// fields still describe the key with exactly that text.
    pub looks_like: Option<OtherKeysBody>,
    /// `null` if the counts cannot tell.
    pub next_check: Option<NextCheckBody>,
    /// Why `next_check` is `null`.
    pub unknown_because: Option<String>,
    /// `null` if the counts are unavailable.
    pub usage: Option<UsageBody>,
    /// `null` unless the caller is a viewer or an admin.
    pub settings: Option<SettingsBody>,
}

/// How a check with a cost of 1 would be decided now.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "NextCheck")]
pub struct NextCheckBody {
    pub allowed: bool,
    /// The time until it would be allowed, assuming no other traffic. It is 0 if it is allowed now,
    /// and `null` if the key has a block that does not expire.
    pub allowed_in_ms: Option<u64>,
    /// Whether that time only says when to ask again, because the key waits for its reservations, or
    /// its temporary limits end by then.
    pub is_hint: bool,
    /// Why it would be denied. If only shadow mode allows it, why it would otherwise be denied.
    #[schemars(with = "Option<CauseSchema>")]
    pub cause: Option<DenialCause>,
}

/// The overrides that can give a key its limits, and which of them does.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "KeySettings")]
pub struct SettingsBody {
    /// What gives the key its limits. A block may lie on top of them.
    pub limits_from: LimitSource,
    /// The stored overrides, highest first.
    pub overrides: Vec<TaggedOverrideBody>,
    /// The layers whose tier the policy no longer has. Such a tier is skipped.
    #[schemars(with = "Vec<String>")]
    pub missing_tiers: Vec<OverrideLayer>,
    /// The entry of the policy file that matches the key, even if a stored override hides it.
    pub file_override: Option<FileOverrideBody>,
}

#[derive(Debug, Clone, Copy, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum LimitSource {
    Temporary,
    Permanent,
    FileOverride,
    Policy,
    // The key is named by its hash, and the policy file has entries for prefixes.
    Unknown,
}

/// A stored override, and what a conditional request needs to change it.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "TaggedOverride")]
pub struct TaggedOverrideBody {
    #[serde(flatten)]
    pub value: OverrideBody,
    /// The value for `If-Match`. It is absent if the key's owner runs a release without conditional
    /// requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub etag: Option<String>,
}

/// An entry in the table `override` of a policy.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "FileOverride")]
pub struct FileOverrideBody {
    /// The key, the range or the prefix that it is for. A prefix ends in `*`.
    pub keys: String,
    pub limits: Vec<String>,
    /// The header of its table in the policy file.
    pub table: String,
    /// Its line in that table, or `null` if that would reveal a secret key.
    pub line: Option<String>,
}

/// What a text was evidently meant as.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "OtherKeys")]
pub struct OtherKeysBody {
    /// For a range or a prefix, the entry of the policy file that would block its keys.
    pub block_with: Option<FileOverrideBody>,
    /// For an address that checks spell differently, such as one with a port, their spelling.
    pub address: Option<String>,
}

impl ExplanationBody {
    pub fn new(policy: &str, explanation: KeyExplanation) -> Self {
        let KeyExplanation {
            key,
            key_hash,
            looks_like,
            overrides,
            missing_tiers,
            limits_from,
            file_override,
            usage,
            next_check,
        } = explanation;
        let describe_entry = |entry: &FileOverride| {
            let mut body = FileOverrideBody::new(policy, &key, entry);
            let is_secret = key == key_hash && entry.keys == FileOverrideKeys::Key;
            body.line.take_if(|_| is_secret);
            body
        };
        let needs_text = matches!(next_check, Err(WireError::InvalidArgument { .. }));
        let next_check = next_check.map(|it| NextCheckBody::new(&it, &overrides, limits_from));
        let limits_from = match (limits_from, &file_override) {
            (Some(OverrideLayer::Temporary), _) => LimitSource::Temporary,
            (Some(_), _) => LimitSource::Permanent,
            (None, Some(_)) => LimitSource::FileOverride,
            (None, None) if needs_text => LimitSource::Unknown,
            (None, None) => LimitSource::Policy,
        };
        let settings = SettingsBody {
            limits_from,
            overrides: overrides.into_iter().map(Into::into).collect(),
            missing_tiers,
            file_override: file_override.as_ref().map(describe_entry),
        };
        Self {
            policy: policy.to_owned(),
            looks_like: looks_like.map(|other| OtherKeysBody::new(policy, &key, other)),
            unknown_because: next_check.as_ref().err().map(ToString::to_string),
            next_check: next_check.ok(),
            usage: usage.map(|usage| usage_report(usage).into()),
            settings: Some(settings),
            key,
            key_hash,
        }
    }
}

impl NextCheckBody {
    fn new(
        decision: &WireDecision,
        overrides: &[OverrideEntry],
        limits_from: Option<OverrideLayer>,
    ) -> Self {
        let expiry_ms = |layer| {
            let mut values = overrides.iter().map(|entry| &entry.value);
            values.find(|value| value.layer() == layer)?.expires_in_ms
        };
        let cause = decision.cause();
        let has_endless_block = decision.permanent_block && !decision.allowed;
        let wait_ms = (!has_endless_block).then_some(decision.retry_after_ms);

        // The wait was computed under the present limits, so it says nothing beyond their end.
        let limits_end_ms = limits_from.and_then(expiry_ms);
        let is_outlasted = limits_end_ms
            .zip(wait_ms)
            .is_some_and(|(end, wait)| end <= wait);
        let waits_for_work = match cause {
            Some(DenialCause::Limit(limit)) => limit.algorithm() == Algorithm::Concurrency,
            other => other.is_some_and(DenialCause::is_reserved),
        };
        Self {
            allowed: decision.allowed,
            allowed_in_ms: if is_outlasted {
                limits_end_ms.max(expiry_ms(OverrideLayer::Block))
            } else {
                wait_ms
            },
            is_hint: !decision.allowed && (is_outlasted || waits_for_work),
            cause,
        }
    }
}

impl From<OverrideEntry> for TaggedOverrideBody {
    fn from(entry: OverrideEntry) -> Self {
        Self {
            etag: entry.tag.map(|tag| format!("\"{tag:016x}\"")),
            value: entry.into(),
        }
    }
}

impl FileOverrideBody {
    fn new(policy: &str, key: &str, entry: &FileOverride) -> Self {
        let keys = match &entry.keys {
            FileOverrideKeys::Key => key.to_owned(),
            FileOverrideKeys::Range(range) => range.clone(),
            FileOverrideKeys::Prefix(prefix) => format!("{prefix}*"),
        };
        Self {
            keys,
            limits: entry.limits.to_strings(),
            table: file_override_table(policy),
            line: Some(file_override_line(key, entry)),
        }
    }
}

impl OtherKeysBody {
    fn new(policy: &str, key: &str, other: OtherKeys) -> Self {
        let (keys, address) = match other {
            OtherKeys::Pattern(keys) => (Some(keys), None),
            OtherKeys::Address(address) => (None, Some(address)),
            OtherKeys::Unclear => (None, None),
        };
        let limits = Limits::BLOCKED;
        let block = keys.map(|keys| FileOverride { keys, limits });
        Self {
            block_with: block.map(|block| FileOverrideBody::new(policy, key, &block)),
            address,
        }
    }
}
