//! The JSON bodies of the HTTP API. Their field names are public; a test checks them against
//! `/openapi.json`.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::client::{WireDecision, WireSource};
use super::object::objects;

/// The body of a single check. Missing fields may be given in the query string instead.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SingleCheckBody<'a> {
    #[serde(borrow, default)]
    pub(crate) key: Option<Cow<'a, str>>,
    #[serde(default)]
    pub(crate) cost: Option<u64>,
}

/// The body of a batch of checks, which are decided independently.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct BatchBody<'a> {
    #[serde(borrow, deserialize_with = "objects")]
    pub(crate) checks: Vec<BatchItem<'a>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct BatchItem<'a> {
    #[serde(borrow)]
    pub(crate) policy: Cow<'a, str>,
    #[serde(borrow, default)]
    pub(crate) key: Option<Cow<'a, str>>,
    /// Defaults to 1.
    #[serde(default)]
    pub(crate) cost: Option<u64>,
}

/// The response body for a decided check.
#[derive(Debug, Serialize)]
pub(crate) struct DecisionBody<'a> {
    policy: &'a str,
    allowed: bool,
    limit: u64,
    remaining: u64,
    reset_after_ms: u64,
    retry_after_ms: u64,
    source: &'static str,
    shadow_denied: bool,
}

impl<'a> DecisionBody<'a> {
    pub(crate) const fn new(policy: &'a str, decision: &WireDecision) -> Self {
        Self {
            policy,
            allowed: decision.allowed,
            limit: decision.limit,
            remaining: decision.remaining,
            reset_after_ms: decision.reset_after_ms,
            retry_after_ms: decision.retry_after_ms,
            source: source(decision.source),
            shadow_denied: decision.shadow_denied,
        }
    }
}

/// The name of a decision's source in responses.
pub(crate) const fn source(source: WireSource) -> &'static str {
    match source {
        WireSource::Owner => "owner",
        WireSource::Proxied => "proxied",
        WireSource::Cached => "cached",
        WireSource::Degraded => "degraded",
        WireSource::Unlimited => "unlimited",
        WireSource::Blocked => "blocked",
    }
}

/// The result of one check in a batch.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(crate) enum BatchItemResult<'a> {
    Decided(DecisionBody<'a>),
    Failed { policy: &'a str, error: ErrorBody },
}

/// Why one check in a batch failed.
#[derive(Debug, Serialize)]
pub(crate) struct ErrorBody {
    /// The machine-readable name of the problem.
    pub(crate) code: &'static str,
    /// The HTTP status that the check would have had on its own.
    pub(crate) status: u16,
    pub(crate) detail: String,
}

/// The results of a batch, in request order.
#[derive(Debug, Serialize)]
pub(crate) struct BatchResults<'a> {
    pub(crate) answers: Vec<BatchItemResult<'a>>,
}

/// An RFC 9457 problem details object.
#[derive(Debug, Serialize)]
pub(crate) struct ProblemBody<'a> {
    /// A URI that identifies the problem type.
    #[serde(rename = "type")]
    pub(crate) kind: &'a str,
    pub(crate) title: &'a str,
    pub(crate) status: u16,
    /// What happened in this instance, and what to do about it.
    pub(crate) detail: &'a str,
    /// The machine-readable name of the problem.
    pub(crate) code: &'a str,
    /// For a denial: the policies that denied it.
    #[serde(rename = "violated-policies", skip_serializing_if = "<[_]>::is_empty")]
    pub(crate) violated_policies: &'a [&'a str],
    /// For a denied single check: the decision.
    #[serde(flatten, skip_serializing_if = "Option::is_none")]
    pub(crate) decision: Option<DecisionBody<'a>>,
    /// For a batch: all results.
    #[serde(flatten, skip_serializing_if = "Option::is_none")]
    pub(crate) answers: Option<BatchResults<'a>>,
}
