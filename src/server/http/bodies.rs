//! The JSON bodies of the HTTP API. Their field names and doc comments are public, because the
//! schemas in `/openapi.json` are derived from them.
//!
//! Those that `ratelimitctl` prints too are in [`ratelimit_presentation::json`].

use std::borrow::Cow;

use ratelimit_core::api::{MAX_ATOMIC_CHECKS, ReservationHandle, TokenKey};
use ratelimit_core::policy::{MAX_LIMITS, MAX_NOTE_BYTES};
use ratelimit_core::protocol::client::{MAX_BATCH_SIZE, MAX_WAIT_MS};
use ratelimit_core::protocol::object::objects;
use ratelimit_core::types::MAX_KEY_BYTES;
use ratelimit_presentation::json::{DecisionsBody, KeyUsageBody, TaggedOverrideBody};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::frontend::openapi::exclusive_variants;

pub(super) const DEFAULT_COST: u64 = 1;

/// The owner would silently shorten a longer time to live.
pub(super) const MAX_TTL_MS: u64 = 24 * 3_600_000;

/// The highest usage that can be set. Generated clients read it back as a signed 64-bit number.
pub(super) const MAX_USAGE: u64 = i64::MAX.cast_unsigned();

/// The longest `id` of a reservation.
pub(super) const MAX_ID_BYTES: usize = 256;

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

/// Describes only the list. Generated Java clients cannot write a union of a string and a list.
impl JsonSchema for LimitField {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "Limits".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "type": "array",
            "minItems": 1,
            "maxItems": MAX_LIMITS,
            "items": {"type": "string", "minLength": 1},
        })
    }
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
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "SingleCheck")]
pub(crate) struct SingleCheckBody<'a> {
    #[serde(borrow)]
    #[schemars(with = "Option<String>", length(min = 1, max = MAX_KEY_BYTES))]
    pub(crate) key: Option<KeyField<'a>>,
    #[schemars(extend("default" = DEFAULT_COST))]
    pub(crate) cost: Option<u64>,
    /// Inline limits to apply instead of a configured policy, such as 100/min, 10/s burst 50,
    /// 1000/calendar-day (in UTC) or 8 concurrent. The policy file must set `allow_inline_limits`.
    pub(crate) limit: Option<LimitField>,
    /// The longest time that the request may wait in the key's queue for its permits.
    #[schemars(range(max = MAX_WAIT_MS))]
    pub(crate) wait_ms: Option<u64>,
    /// When you send a waiting request again, the time that it has already waited. It then keeps
    /// its place in the queue. This field requires `wait_ms`.
    #[schemars(range(max = MAX_WAIT_MS))]
    pub(crate) waited_ms: Option<u64>,
}

/// The body of `POST /v1/peek/{policy}`. Missing fields may be given in the query string instead.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Peek")]
pub(crate) struct PeekBody<'a> {
    #[serde(borrow)]
    #[schemars(with = "Option<String>", length(min = 1, max = MAX_KEY_BYTES))]
    key: Option<KeyField<'a>>,
    #[schemars(extend("default" = DEFAULT_COST))]
    cost: Option<u64>,
    /// Inline limits to apply instead of a configured policy, as in a check.
    limit: Option<LimitField>,
}

impl<'a> From<PeekBody<'a>> for SingleCheckBody<'a> {
    fn from(PeekBody { key, cost, limit }: PeekBody<'a>) -> Self {
        Self {
            key,
            cost,
            limit,
            ..Self::default()
        }
    }
}

/// One element of `checks`.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Check")]
pub(crate) struct CheckBody<'a> {
    #[serde(borrow)]
    pub(crate) policy: Cow<'a, str>,
    #[serde(borrow)]
    #[schemars(with = "Option<String>", length(min = 1, max = MAX_KEY_BYTES))]
    pub(crate) key: Option<KeyField<'a>>,
    #[schemars(extend("default" = DEFAULT_COST))]
    pub(crate) cost: Option<u64>,
    /// Inline limits to apply instead of a configured policy, such as 100/min, 10/s burst 50,
    /// 1000/calendar-day (in UTC) or 8 concurrent. The policy file must set `allow_inline_limits`.
    pub(crate) limit: Option<LimitField>,
}

/// The body of `POST /v1/check`. Either all of its checks are counted, or none is.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Checks", example = example_checks())]
pub(crate) struct ChecksBody<'a> {
    #[serde(borrow, deserialize_with = "objects")]
    #[schemars(length(min = 1, max = MAX_ATOMIC_CHECKS))]
    pub(crate) checks: Vec<CheckBody<'a>>,
    /// Asks for a reservation of the keys that have a concurrency limit, instead of an error. Choose
    /// the id at random, and keep it if you resend the request. It cannot be used with `wait_ms`.
    #[schemars(length(min = 1, max = MAX_ID_BYTES))]
    pub(crate) reservation_id: Option<String>,
    /// The longest time that the request may wait until all of its checks can be allowed. A request
    /// in a batch cannot wait.
    #[schemars(range(max = MAX_WAIT_MS))]
    pub(crate) wait_ms: Option<u64>,
    /// When you send a waiting request again, the time that it has already waited. It then keeps
    /// its place in the queue. This field requires `wait_ms`.
    #[schemars(range(max = MAX_WAIT_MS))]
    pub(crate) waited_ms: Option<u64>,
}

fn example_checks() -> Value {
    json!({"checks": [
        {"policy": "api", "key": "user-42"},
        {"policy": "api", "key": "team-3", "cost": 2},
    ]})
}

/// The body of `POST /v1/batch`. An invalid request does not affect the other requests.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Batch")]
pub(crate) struct BatchBody<'a> {
    /// At most 1,024 checks in total.
    #[serde(borrow)]
    #[schemars(with = "Vec<ChecksBody<'a>>", length(min = 1, max = MAX_BATCH_SIZE))]
    pub(crate) requests: Vec<&'a RawValue>,
}

/// A [`BatchBody`] all of whose requests can be parsed.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct WellFormedBatch<'a> {
    #[serde(borrow, deserialize_with = "objects")]
    pub(crate) requests: Vec<ChecksBody<'a>>,
}

/// The body of `POST /v1/reservations`.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Reserve", example = example_checks())]
pub(crate) struct ReserveBody<'a> {
    #[serde(borrow, deserialize_with = "objects")]
    #[schemars(length(min = 1, max = MAX_ATOMIC_CHECKS))]
    pub(crate) checks: Vec<CheckBody<'a>>,
    /// How long the reservation stays open. If it expires, its estimates stay counted. This time
    /// must not exceed the `max_ttl` of any of the reservation's policies. The default is one
    /// minute, or `max_ttl` if that is shorter.
    #[schemars(range(min = 1, max = MAX_TTL_MS))]
    pub(crate) ttl_ms: Option<u64>,
    /// Makes the request idempotent: while the reservation is open, a request with the same id and
    /// checks returns it again and counts nothing more.
    #[schemars(length(min = 1, max = MAX_ID_BYTES))]
    pub(crate) id: Option<String>,
    /// The longest time that the request may wait until all of its checks can be allowed.
    #[schemars(range(max = MAX_WAIT_MS))]
    pub(crate) wait_ms: Option<u64>,
    /// When you send a waiting request again, the time that it has already waited. It then keeps
    /// its place in the queue. This field requires `wait_ms`.
    #[schemars(range(max = MAX_WAIT_MS))]
    pub(crate) waited_ms: Option<u64>,
}

/// The body of `POST /v1/reservations/{token}/settle`.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Settle")]
pub(crate) struct SettleBody {
    /// The real cost of each check, in order. A cost above the estimate is counted even if it
    /// exceeds the limit.
    #[schemars(length(min = 1, max = MAX_ATOMIC_CHECKS))]
    pub(crate) costs: Vec<u64>,
}

/// The body of `POST /v1/settlements`. A settlement that fails does not affect the others.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Settlements")]
pub(crate) struct SettlementsBody<'a> {
    /// At most 1,024 costs in total.
    #[serde(borrow)]
    #[schemars(with = "Vec<SettlementBody<'a>>", length(min = 1, max = MAX_BATCH_SIZE))]
    pub(crate) requests: Vec<&'a RawValue>,
}

/// One request of `POST /v1/settlements`.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Settlement")]
pub(crate) struct SettlementBody<'a> {
    /// The reservation's token.
    #[serde(borrow)]
    pub(crate) reservation: Cow<'a, str>,
    /// The real cost of each check, in order.
    #[schemars(length(min = 1, max = MAX_ATOMIC_CHECKS))]
    pub(crate) costs: Vec<u64>,
}

/// The response to `POST /v1/settlements`, in request order.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct SettlementResults {
    /// A result is `null` if its reservation was settled.
    pub(crate) results: Vec<Option<ProblemBody<()>>>,
}

/// The body of `POST /v1/charge`.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "ChargeRequest", example = example_checks())]
pub(crate) struct ChargeRequestBody<'a> {
    /// If one charge fails, the others are still counted.
    #[serde(borrow, deserialize_with = "objects")]
    #[schemars(length(min = 1, max = MAX_ATOMIC_CHECKS))]
    pub(crate) checks: Vec<CheckBody<'a>>,
}

/// The body of `PUT /v1/keys/{policy}/{key}`.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "SetUsage", example = json!({"used": [40]}))]
pub(crate) struct SetUsageBody {
    /// The new usage of each of the key's limits, in order. `null` leaves a limit as it is, and
    /// does not end its quarantine. The entry for a concurrency limit must be `null`.
    #[schemars(length(min = 1, max = MAX_LIMITS), inner(range(max = MAX_USAGE)))]
    pub(crate) used: Vec<Option<u64>>,
    /// Set this if the key only looks like an address range, a prefix or a hash. The request still
    /// applies to that one key.
    pub(crate) literal: Option<bool>,
}

/// The body of `POST /v1/keys/{policy}/{key}/pause`.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Pause", example = json!({"duration_ms": 2000}))]
pub(crate) struct PauseBody {
    /// How long to pause the key. A client's pause is shortened to the policy's `max_pause` or to
    /// `max_inline_pause`, and an admin's to 366 days. A duration of 0 or less does nothing.
    pub(crate) duration_ms: i64,
    /// Set this if the key only looks like an address range, a prefix or a hash. The request still
    /// applies to that one key.
    pub(crate) literal: Option<bool>,
}

/// The response to a pause.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Paused")]
pub(crate) struct PausedBody {
    /// How long this pause lasts, or 0 if the key was not paused, for example because it is
    /// unlimited. An earlier pause or block may last longer.
    pub(crate) paused_for_ms: u64,
}

/// The body of `PATCH` and `PUT /v1/overrides/{policy}/{key}`. `null` clears a field, whose value
/// then comes from a lower layer or from the policy file. `PATCH` keeps the fields that you leave
/// out, and `PUT` clears them.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "SetOverride")]
#[schemars(example = json!({"limits": ["600/min", "100000/calendar-month"], "reset_day": 15}))]
pub(crate) struct SetOverrideBody {
    /// The key's own limits, or the single value `unlimited` or `blocked`. Setting this field
    /// removes the override's tier.
    #[serde(default)]
    #[schemars(with = "Option<LimitField>")]
    pub(crate) limits: PatchField<LimitField>,
    /// The name of one of the policy's tiers. Setting this field removes the override's `limits`.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(crate) tier: PatchField<String>,
    /// The time until the whole override expires. Without this field, the request changes the
    /// permanent override, or sets a block that stays until it is deleted.
    #[schemars(range(min = 1))]
    pub(crate) expires_in_ms: Option<u64>,
    /// The day of the month on which calendar-month quotas reset. In a month that is too short,
    /// they reset on the last day.
    #[serde(default)]
    #[schemars(with = "Option<u8>", range(min = 1, max = 31))]
    pub(crate) reset_day: PatchField<u8>,
    /// The IANA name of the zone in which the periods of calendar quotas start.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(crate) timezone: PatchField<String>,
    /// The reason for a block, in up to 200 bytes without control characters. Callers never see it.
    /// Only a block can have a note, and blocking the key again replaces the note.
    #[schemars(length(max = MAX_NOTE_BYTES))]
    pub(crate) note: Option<String>,
    /// Set this if the key only looks like an address range, a prefix or a hash. The request still
    /// applies to that one key.
    pub(crate) literal: Option<bool>,
}

/// A field of a JSON merge patch (RFC 7396), in which `null` differs from a missing field.
#[derive(Debug, Default, Deserialize)]
#[serde(from = "Option<T>")]
pub(crate) enum PatchField<T> {
    #[default]
    Missing,
    Null,
    Value(T),
}

impl<T> From<Option<T>> for PatchField<T> {
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Null, Self::Value)
    }
}

impl<T> PatchField<T> {
    pub(crate) const fn value(&self) -> Option<&T> {
        match self {
            Self::Value(value) => Some(value),
            Self::Missing | Self::Null => None,
        }
    }

    pub(crate) const fn is_null(&self) -> bool {
        matches!(self, Self::Null)
    }
}

/// A reservation that was made.
#[derive(Debug)]
pub(crate) struct OpenReservation {
    pub(crate) token: String,
    pub(crate) ttl_ms: u64,
}

impl OpenReservation {
    pub(crate) fn new(key: &TokenKey, handle: &ReservationHandle) -> Self {
        Self {
            token: key.seal(handle),
            ttl_ms: u64::try_from(handle.ttl().as_millis()).unwrap_or(MAX_TTL_MS),
        }
    }
}

/// The response to `POST /v1/batch`, in request order.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct BatchResults<'a> {
    pub(crate) results: Vec<BatchResult<'a>>,
}

#[derive(Debug, Serialize, JsonSchema)]
#[serde(untagged)]
#[schemars(transform = exclusive_variants)]
pub(crate) enum BatchResult<'a> {
    Decided(DecisionsBody<'a>),
    Failed(ProblemBody<()>),
}

/// The response to `GET /v1/overrides`.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Overrides")]
pub(crate) struct OverridesBody {
    pub(crate) overrides: Vec<TaggedOverrideBody>,
    /// `null` after the last page.
    pub(crate) next_cursor: Option<String>,
}

/// The response to `GET /v1/usage`.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "UsagePage")]
pub(crate) struct UsagePageBody {
    /// In no particular order.
    pub(crate) keys: Vec<KeyUsageBody>,
    /// `null` after the last page.
    pub(crate) next_cursor: Option<String>,
}

/// RFC 9457 problem details.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Problem")]
pub(crate) struct ProblemBody<T> {
    /// A URI that identifies the problem type.
    #[serde(rename = "type")]
    pub(crate) kind: Cow<'static, str>,
    pub(crate) title: &'static str,
    pub(crate) status: u16,
    /// What happened in this instance, and what to do about it.
    pub(crate) detail: String,
    /// The kind of error. `x-problems` in this document lists all codes.
    pub(crate) code: &'static str,
    /// Whether the request may have changed counts in spite of the problem.
    pub(crate) may_have_counted: bool,
    /// How long to wait before retrying, if the node can say. More precise than `Retry-After`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64")]
    pub(crate) retry_after_ms: Option<u64>,
    /// Set if the node expects no failover to end this outage. Do not wait to retry, but try each
    /// other node once, because this one may be cut off.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) lasting: bool,
    /// Further members, which depend on the problem.
    #[serde(flatten)]
    #[schemars(skip)]
    pub(crate) extensions: T,
}

/// Extends the problem of a denial.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Denied{T}")]
pub(crate) struct DenialBody<T> {
    /// The limits that denied the request, named as in the `RateLimit` header.
    #[serde(rename = "violated-policies")]
    pub(crate) violated_policies: Vec<String>,
    // The body that an allowed request would have had.
    #[serde(flatten)]
    pub(crate) decided: T,
}

/// The versions of the policy file that the cluster keeps.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "PolicyHistory")]
pub(crate) struct PolicyHistoryBody {
    /// Up to 20 versions, newest first.
    pub(crate) versions: Vec<PolicyVersionBody>,
}

#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "PolicyVersion")]
pub(crate) struct PolicyVersionBody {
    pub(crate) version: u64,
    /// The `ETag` header while this version is active, including its quotes.
    pub(crate) etag: String,
    /// In milliseconds since the Unix epoch.
    pub(crate) applied_at_ms: u64,
    /// Who applied this version: the name of an admin's token or certificate, `restore`, or
    /// `policy file of ADDRESS` with the address of a node.
    pub(crate) applied_by: String,
}

/// Extends the problem of an invalid policy file.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "PolicyErrors")]
pub(crate) struct PolicyErrorsBody<'a> {
    /// Up to 100 errors, in file order.
    pub(crate) errors: Vec<PolicyErrorBody<'a>>,
}

#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "PolicyError")]
pub(crate) struct PolicyErrorBody<'a> {
    #[schemars(range(min = 1))]
    pub(crate) line: Option<usize>,
    #[schemars(range(min = 1))]
    pub(crate) column: Option<usize>,
    pub(crate) message: &'a str,
    pub(crate) hint: Option<&'a str>,
}
