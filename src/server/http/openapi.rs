//! Serves `/openapi.json`. It also has what the descriptions of the REST operations share.

use axum::body::Bytes;
use axum::routing::get;
use http::Method;
use http::header::CONTENT_TYPE;
use ratelimit_core::policy::{LimitKind, MAX_LIMITS, OverrideLayer};
use ratelimit_core::protocol::client::MAX_WAIT_MS;
use ratelimit_core::types::MAX_KEY_BYTES;
use schemars::JsonSchema;
use serde_json::{Map, Value, json};
use strum::VariantArray;

use super::bodies::{DEFAULT_COST, DenialBody, ProblemBody};
use super::problem::{PROBLEM_JSON, Problem};
use super::request::{MAX_TIMEOUT, Param};
use super::routes::Route;
use crate::frontend::openapi::{Document, JSON, Operation};

pub(super) const PATH: &str = "/openapi.json";

const API_DESCRIPTION: &str = "\
    The HTTP API of the rate limiter. Times in headers are rounded up to whole seconds. A \
    malformed request, or one whose head exceeds 64 KiB or 100 headers, gets 400, 414 or 431 \
    without a body. An unknown path gets 404 (not-found) and an unsupported method gets 405 \
    (method-not-allowed), both as application/problem+json.";

const TOKEN_DESCRIPTION: &str = "\
    An access token from the [http] section of node.toml. Checks, peeks, reservations, charges, \
    pauses, reading a key's usage and resetting an inline key need a token only if the node has \
    client tokens. The other operations on keys and on the policy file need an admin token, or a \
    viewer token if they only read.";

pub(super) const ATOMIC_DENIAL: &str =
    "At least one check was denied, and the others were refunded";

/// What can be wrong with a request that names a policy and a key.
pub(super) const INVALID_CHECK: &[Problem] = &[
    Problem::BadRequest,
    Problem::KeyEmpty,
    Problem::KeyTooLong,
    Problem::CostAboveLimit,
    Problem::InlineLimitsDisabled,
    Problem::InvalidLimit,
    Problem::InvalidArgument,
    Problem::ReservationRequired,
    Problem::BatchTooLarge,
    Problem::UnknownPolicy,
];

/// How a valid request to a key's owner can fail.
pub(super) const OUTAGE: &[Problem] = &[
    Problem::Overloaded,
    Problem::Unavailable,
    Problem::CountsUnavailable,
    Problem::StorageFailed,
    Problem::ResponseLost,
    Problem::DeadlineExceeded,
];

/// Returns the route that serves `document`.
pub(super) fn route(document: &Value) -> Route {
    let json = Bytes::from(document.to_string());
    Route::file(get(|| async { ([(CONTENT_TYPE, JSON)], json) }))
}

/// Completes the document with what belongs to no route.
pub(super) fn finish(mut document: Document) -> Value {
    document
        .operation(&Method::GET, PATH)
        .id("openapi")
        .summary("This document")
        .json_response::<Map<String, Value>>(200, "The OpenAPI document");
    document.add_head(PATH);

    let mut document = document.into_json();
    document["info"] = json!({
        "title": "distributed-rate-limiter",
        "version": env!("CARGO_PKG_VERSION"),
        "license": {"name": env!("CARGO_PKG_LICENSE"), "identifier": env!("CARGO_PKG_LICENSE")},
        "description": API_DESCRIPTION,
    });
    document["servers"] = json!([{"url": "/"}]);
    document["components"]["securitySchemes"]["bearer"] =
        json!({"type": "http", "scheme": "bearer", "description": TOKEN_DESCRIPTION});
    document["x-problems"] = Problem::ALL
        .into_iter()
        .map(|problem| (problem.info().code, describe_problem(problem)))
        .collect();

    require_key(&mut document);
    document
}

fn describe_problem(problem: Problem) -> Value {
    let info = problem.info();
    json!({"title": info.title, "status": info.status.as_u16(), "type": problem.type_uri()})
}

/// Makes the key of a check required. `POST /v1/check/{policy}` is left alone, because OpenAPI
/// cannot express "in the query or in the body".
fn require_key(document: &mut Value) {
    for (method, path) in [
        ("get", "/v1/check/{policy}"),
        ("head", "/v1/check/{policy}"),
        ("get", "/v1/peek/{policy}"),
    ] {
        let parameters = &mut document["paths"][path][method]["parameters"];
        for parameter in parameters.as_array_mut().expect("a check has parameters") {
            if parameter["name"] == "key" {
                parameter["required"] = json!(true);
            }
        }
    }

    let check = &mut document["components"]["schemas"]["Check"];
    check["required"] = json!(["policy", "key"]);
    check["properties"]["key"]["type"] = json!("string");
}

/// Where a request about one key has that key. The two forms are separate operations.
#[derive(Debug, Clone, Copy)]
pub(super) enum KeyLocation {
    Path,
    Query,
}

impl KeyLocation {
    /// Returns the route of this form. `prefix` ends in a slash.
    pub(super) fn path(self, prefix: &str) -> String {
        let parameters = match self {
            Self::Path => "{policy}/{*key}",
            Self::Query => "{policy}",
        };
        format!("{prefix}{parameters}")
    }
}

/// Describes an [`Operation`] in the terms of the REST API.
pub(super) trait RestOperation {
    /// A token is needed only if the node has client tokens.
    fn optional_token(&mut self) -> &mut Self;

    /// Like [`Self::optional_token`], and the request fails unless the token covers its policies.
    fn client_token(&mut self) -> &mut Self;

    fn required_token(&mut self) -> &mut Self;

    fn policy_in_path(&mut self) -> &mut Self;

    /// Adds the policy and the key. Call it after setting the ID and the summary.
    fn key_in(&mut self, location: KeyLocation) -> &mut Self;

    fn query(&mut self, params: &[Param]) -> &mut Self;

    /// Adds a request body, and the problems of receiving it.
    fn json_body<T: JsonSchema>(&mut self) -> &mut Self;

    /// Adds the rate limit headers to the current response.
    fn quota_headers(&mut self) -> &mut Self;

    /// Adds the response to a denied request, whose body would otherwise have been `T`.
    fn denial<T: JsonSchema>(&mut self, description: &str) -> &mut Self;

    /// Lists each problem under its status.
    fn problems(&mut self, problems: &[Problem]) -> &mut Self;
}

impl RestOperation for Operation<'_> {
    fn optional_token(&mut self) -> &mut Self {
        self.security(json!({})).security(json!({"bearer": []}))
    }

    fn client_token(&mut self) -> &mut Self {
        self.optional_token().problems(&[
            Problem::Unauthorized,
            Problem::Forbidden,
            Problem::NoToken,
        ])
    }

    fn required_token(&mut self) -> &mut Self {
        self.security(json!({"bearer": []})).problems(&[
            Problem::Unauthorized,
            Problem::Forbidden,
            Problem::NoToken,
        ])
    }

    fn policy_in_path(&mut self) -> &mut Self {
        self.path_parameter("policy", "Name of a policy.")
    }

    fn key_in(&mut self, location: KeyLocation) -> &mut Self {
        self.policy_in_path();
        match location {
            KeyLocation::Path => {
                self.path_parameter("key", "The key: 1 to 256 bytes of UTF-8, percent-encoded.")
            }
            KeyLocation::Query => {
                let key = key_parameter(
                    "The key. Unlike a path segment, it can be . or .. with every HTTP client.",
                );
                self.variant("ByQuery", "; the key is in the query")
                    .parameter(key)
                    .query(&[Param::KeyHash])
            }
        }
    }

    fn query(&mut self, params: &[Param]) -> &mut Self {
        for &param in params {
            self.parameter(query_parameter(param, param_description(param)));
        }
        self
    }

    fn json_body<T: JsonSchema>(&mut self) -> &mut Self {
        self.body::<T>(JSON).problems(&[
            Problem::BodyTimeout,
            Problem::BodyTooLarge,
            Problem::UnsupportedMediaType,
        ])
    }

    fn quota_headers(&mut self) -> &mut Self {
        self.header::<String>(
            "RateLimit-Policy",
            "Each limit as \"name\";q=permits;w=seconds, or for a concurrency limit \
             \"name\";q=permits;qu=\"concurrent-requests\"",
        )
        .header::<String>(
            "RateLimit",
            "The permits that are left under each policy: \"name\";a=permits;w=seconds. For older \
             clients, r and t have the same values.",
        )
        .header::<i64>("X-RateLimit-Limit", "The permits of the tightest limit.")
        .header::<i64>("X-RateLimit-Remaining", "Permits remaining.")
        .header::<i64>(
            "X-RateLimit-Reset",
            "When the limit resets, in seconds from now.",
        )
    }

    fn denial<T: JsonSchema>(&mut self, description: &str) -> &mut Self {
        self.response(429, description)
            .content::<ProblemBody<()>>(PROBLEM_JSON)
            .extend_content::<DenialBody<T>>(PROBLEM_JSON)
            .quota_headers()
            .header::<i64>("Retry-After", "The seconds until a retry can succeed.")
    }

    fn problems(&mut self, problems: &[Problem]) -> &mut Self {
        for problem in problems {
            let info = problem.info();
            self.error_code(info.status.as_u16(), info.code)
                .content::<ProblemBody<()>>(PROBLEM_JSON);
        }
        self
    }
}

/// The query parameter `key`, for an operation where its usual description does not fit.
pub(super) fn key_parameter(description: &str) -> Value {
    query_parameter(Param::Key, description)
}

/// Likewise, the query parameter `policy`.
pub(super) fn policy_parameter(description: &str) -> Value {
    query_parameter(Param::Policy, description)
}

fn query_parameter(param: Param, description: &str) -> Value {
    let schema = match param {
        Param::Key => json!({"type": "string", "minLength": 1, "maxLength": MAX_KEY_BYTES}),
        Param::KeyHash => json!({"type": "string", "pattern": "^hash:[0-9a-f]{32}-[0-9a-f]{8}$"}),
        Param::Literal | Param::Force => json!({"type": "boolean"}),
        Param::Cost => json!({
            "type": "integer",
            "format": "int64",
            "minimum": 0,
            "maximum": u64::MAX,
            "default": DEFAULT_COST,
        }),
        Param::Limit => json!({
            "type": "array",
            "maxItems": MAX_LIMITS,
            "items": {"type": "string", "minLength": 1},
        }),
        Param::TimeoutMs => json!({
            "type": "integer",
            "format": "int64",
            "minimum": 1,
            "maximum": MAX_TIMEOUT.as_millis(),
        }),
        Param::WaitMs | Param::WaitedMs => json!({
            "type": "integer",
            "format": "int64",
            "minimum": 0,
            "maximum": MAX_WAIT_MS,
        }),
        Param::Layer | Param::DeletedLayer => json!({"type": "string", "enum": OverrideLayer::ALL}),
        Param::InSync | Param::Canonical => {
            json!({"type": "integer", "format": "int32", "enum": [1]})
        }
        Param::Cursor | Param::Policy | Param::UsagePolicy => json!({"type": "string"}),
        Param::MinShare => json!({"type": "number", "format": "double", "minimum": 0}),
        Param::Type => json!({"type": "string", "enum": LimitKind::VARIANTS}),
    };
    json!({
        "name": param.name(),
        "in": "query",
        "required": matches!(param, Param::UsagePolicy | Param::DeletedLayer),
        "schema": schema,
        "description": description,
    })
}

const fn param_description(param: Param) -> &'static str {
    match param {
        Param::Key => "The key to limit: 1 to 256 bytes of UTF-8, percent-encoded.",
        Param::KeyHash => "The hash of a secret key, as listings show it. Pass either this or key.",
        Param::Literal => "Accept a key whose text looks like a hash, and treat it as a text.",
        Param::Cost => "Permits to consume; 0 consumes nothing.",
        Param::Limit => {
            "An inline limit such as 100/min, 10/s burst 50, 1000/calendar-day or 8 concurrent. \
             Repeat the parameter for several limits. The policy file must set \
             allow_inline_limits. The counts are separate from those of a configured policy with \
             the same name."
        }
        Param::TimeoutMs => "How long to wait for the decision, in milliseconds.",
        Param::WaitMs => {
            "The longest time that the request may wait for its permits, in milliseconds. The \
             response can take this long plus the timeout."
        }
        Param::WaitedMs => {
            "When you send a waiting request again, the milliseconds that it has already waited. \
             It then keeps its place in the queue. This parameter requires `wait_ms`."
        }
        Param::Layer => "Return only overrides in this layer, even if a higher layer has one.",
        Param::DeletedLayer => "The layer whose override to delete.",
        Param::InSync => "Also require all of the node's replicas to be in sync.",
        Param::Canonical => "Remove comments and standardize the text, for comparing versions.",
        Param::Force => {
            "Apply the file even if overrides stop applying, or keys get a fresh budget."
        }
        Param::UsagePolicy => "The policy whose keys to list. It must have store_keys.",
        Param::MinShare => "List only keys that have used at least this fraction of a limit.",
        Param::Type => {
            "List only keys with a limit of this type, and compute share from such limits alone."
        }
        Param::Cursor => "The next_cursor of the previous page. It is valid at any node.",
        Param::Policy => "List only the overrides of this policy.",
    }
}
