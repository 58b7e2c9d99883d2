//! The JSON bodies of the HTTP API. Their field names are public; a test checks them against
//! `/openapi.json`.

use std::borrow::Cow;

use ratelimit_core::policy::{OverrideEntry, OverrideLimits};
use ratelimit_core::protocol::client::{WireDecision, WireUsage};
use ratelimit_core::protocol::object::objects;
use ratelimit_core::types::Source;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

/// A key. Unlike a bare `Cow`, it borrows from the body even inside an `Option`.
#[derive(Debug, Deserialize)]
#[serde(transparent)]
pub(crate) struct KeyField<'a>(#[serde(borrow)] pub(crate) Cow<'a, str>);

/// Inline limits, or those of an override.
#[derive(Debug, Deserialize)]
#[serde(
    untagged,
    expecting = "expected a string such as \"100/min\", or a list of them"
)]
pub(crate) enum LimitField {
    One(String),
    Several(Vec<String>),
}

impl LimitField {
    pub(crate) fn as_slice(&self) -> &[String] {
        match self {
            Self::One(limit) => std::slice::from_ref(limit),
            Self::Several(limits) => limits,
        }
    }
}

/// The body of `POST /v1/check/{policy}`. Missing fields may be given in the query string instead.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SingleCheckBody<'a> {
    #[serde(borrow)]
    pub(crate) key: Option<KeyField<'a>>,
    pub(crate) cost: Option<u64>,
    pub(crate) limit: Option<LimitField>,
}

/// One element of `checks`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct CheckBody<'a> {
    #[serde(borrow)]
    pub(crate) policy: Cow<'a, str>,
    #[serde(borrow)]
    pub(crate) key: Option<KeyField<'a>>,
    pub(crate) cost: Option<u64>,
    pub(crate) limit: Option<LimitField>,
}

/// The body of `POST /v1/check`: checks that are counted all or not at all.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ChecksBody<'a> {
    #[serde(borrow, deserialize_with = "objects")]
    pub(crate) checks: Vec<CheckBody<'a>>,
}

/// The body of `POST /v1/batch`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct BatchBody<'a> {
    /// Each is parsed as a [`ChecksBody`] by itself, so that an invalid one fails alone.
    #[serde(borrow)]
    pub(crate) requests: Vec<&'a RawValue>,
}

/// The body of `POST /v1/reservations`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ReserveBody<'a> {
    #[serde(borrow, deserialize_with = "objects")]
    pub(crate) checks: Vec<CheckBody<'a>>,
    pub(crate) ttl_ms: Option<u64>,
    pub(crate) id: Option<String>,
}

/// The body of `POST /v1/reservations/{token}/settle`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SettleBody {
    pub(crate) costs: Vec<u64>,
}

/// The body of `PUT /v1/keys/{policy}/{key}`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SetUsageBody {
    pub(crate) used: Vec<Option<u64>>,
}

/// The body of `PUT /v1/overrides/{policy}/{key}`. It must have either `limits` or `tier`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SetOverrideBody {
    pub(crate) limits: Option<LimitField>,
    pub(crate) tier: Option<String>,
    pub(crate) expires_in_ms: Option<u64>,
    pub(crate) reset_day: Option<u8>,
}

/// The decision of one check.
#[derive(Debug, Serialize)]
pub(crate) struct DecisionBody<'a> {
    policy: &'a str,
    allowed: bool,
    limit: u64,
    window_ms: u64,
    remaining: u64,
    reset_after_ms: u64,
    retry_after_ms: u64,
    source: Source,
    shadow_denied: bool,
    /// The key's limits if it has several, so that the body holds all that the headers do.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    limits: Vec<NamedLimit>,
}

impl<'a> DecisionBody<'a> {
    pub(crate) fn new(policy: &'a str, decision: &WireDecision, limits: Vec<NamedLimit>) -> Self {
        Self {
            policy,
            allowed: decision.allowed,
            limit: decision.limit,
            window_ms: decision.window_ms,
            remaining: decision.remaining,
            reset_after_ms: decision.reset_after_ms,
            retry_after_ms: decision.retry_after_ms,
            source: decision.source.into(),
            shadow_denied: decision.shadow_denied,
            limits,
        }
    }
}

/// One of a key's several limits.
#[derive(Debug, Serialize)]
pub(crate) struct NamedLimit {
    /// Its name in the `RateLimit` headers.
    pub(crate) name: String,
    pub(crate) limit: u64,
    pub(crate) window_ms: u64,
}

/// The decisions of checks that were counted all or not at all.
#[derive(Debug, Serialize)]
pub(crate) struct DecisionsBody<'a> {
    /// The token, if a reservation was made.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) reservation: Option<&'a str>,
    pub(crate) allowed: bool,
    pub(crate) retry_after_ms: u64,
    pub(crate) decisions: Vec<DecisionBody<'a>>,
}

/// The response to a [`BatchBody`], in request order.
#[derive(Debug, Serialize)]
pub(crate) struct BatchResults<'a> {
    pub(crate) results: Vec<BatchResult<'a>>,
}

#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(crate) enum BatchResult<'a> {
    Decided(DecisionsBody<'a>),
    Failed(ProblemBody<()>),
}

/// The response to `GET /v1/keys/{policy}/{key}`.
#[derive(Debug, Serialize)]
pub(crate) struct UsageBody {
    pub(crate) limits: Vec<WireUsage>,
}

/// A stored override.
#[derive(Debug, Serialize)]
pub(crate) struct OverrideBody {
    policy: String,
    key: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    limits: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    tier: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_in_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reset_day: Option<u8>,
}

impl From<OverrideEntry> for OverrideBody {
    fn from(OverrideEntry { policy, key, value }: OverrideEntry) -> Self {
        let (limits, tier) = match value.limits {
            OverrideLimits::Limits(limits) => (Some(limits.to_strings()), None),
            OverrideLimits::Tier(name) => (None, Some(name)),
        };
        Self {
            policy,
            key,
            limits,
            tier,
            expires_in_ms: value.expires_in_ms,
            reset_day: value.reset_day,
        }
    }
}

/// The response to `GET /v1/overrides`.
#[derive(Debug, Serialize)]
pub(crate) struct OverridesBody {
    pub(crate) overrides: Vec<OverrideBody>,
    pub(crate) next_cursor: Option<String>,
}

/// An RFC 9457 problem details object, with the members of `T` as extensions.
#[derive(Debug, Serialize)]
pub(crate) struct ProblemBody<T> {
    /// A URI that identifies the problem type.
    #[serde(rename = "type")]
    pub(crate) kind: Cow<'static, str>,
    pub(crate) title: &'static str,
    pub(crate) status: u16,
    /// What happened in this instance, and what to do about it.
    pub(crate) detail: String,
    /// The machine-readable name of the problem.
    pub(crate) code: &'static str,
    /// Whether the request may have changed any counts in spite of the problem.
    pub(crate) may_have_counted: bool,
    #[serde(flatten)]
    pub(crate) extensions: T,
}

/// Extends the problem of a denial.
#[derive(Debug, Serialize)]
pub(crate) struct DenialBody<T> {
    /// The limits that denied the request, named as in the `RateLimit` header.
    #[serde(rename = "violated-policies")]
    pub(crate) violated_policies: Vec<String>,
    /// The body that an allowed request would have had.
    #[serde(flatten)]
    pub(crate) decided: T,
}

/// Extends the problem of an invalid policy file.
#[derive(Debug, Serialize)]
pub(crate) struct PolicyErrorsBody<'a> {
    pub(crate) errors: Vec<PolicyErrorBody<'a>>,
}

#[derive(Debug, Serialize)]
pub(crate) struct PolicyErrorBody<'a> {
    pub(crate) line: Option<usize>,
    pub(crate) column: Option<usize>,
    pub(crate) message: &'a str,
    pub(crate) hint: Option<&'a str>,
}
