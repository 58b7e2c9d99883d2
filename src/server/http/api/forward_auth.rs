//! `/v1/forward-auth/{settings}`: the check that a reverse proxy makes for a client's request.
//!
//! Each proxy brings its own settings. They are in one segment of the path, because proxies pass on
//! their client's headers, and some append its path or its query. Everything after that segment is
//! ignored, except that a setting which has slipped behind a `?` is refused.

use std::borrow::Cow;
use std::iter::zip;
use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use http::{Method, StatusCode};
use ratelimit_core::api::MAX_ATOMIC_CHECKS;
use ratelimit_core::protocol::client::{CheckRequest, PolicyKey, PolicyRef};
use ratelimit_presentation::json::DecisionsBody;

use super::waiter::{WaitParams, Waiter};
use super::{ApiRequest, ApiResult, RestApi, atomic};
use crate::http::bodies::DEFAULT_COST;
use crate::http::key_source::{CheckKey, KeyFrom, KeySource};
use crate::http::openapi::{ATOMIC_DENIAL, INVALID_CHECK, OUTAGE, RestOperation as _};
use crate::http::problem::{ApiError, Problem};
use crate::http::request::{bad_request, decode_path, parse_u64, truncate};
use crate::http::routes::Routes;

pub(in crate::http) const PREFIX: &str = "/v1/forward-auth/";

const MAX_TRUSTED_PROXIES: u64 = 16;

const EXPECTED: &str = "expected `policy=NAME&key_from=SOURCE` for each limit, and at most one each \
                        of trusted_proxies, wait_ms, deny_status and retry_status";

const SETTING_NAMES: [&str; 6] = [
    "policy",
    "key_from",
    "trusted_proxies",
    "wait_ms",
    "deny_status",
    "retry_status",
];

/// What a proxy has written into the URL.
#[derive(Debug)]
struct Settings<'a> {
    limits: Vec<Limit<'a>>,
    wait: Option<WaitParams>,
    deny_status: StatusCode,
    /// Replaces 503 where another node may do better. nginx takes a node that has answered 503 out of
    /// service, although the error may concern one key. After a 404, it only tries the next node.
    retry_status: Option<StatusCode>,
}

#[derive(Debug)]
struct Limit<'a> {
    policy: Cow<'a, str>,
    key_source: KeySource,
}

impl<'a> Settings<'a> {
    fn parse(segment: &'a str, requires_token: bool) -> Result<Self, ApiError> {
        let mut policies = Vec::new();
        let mut sources = Vec::new();
        let mut trusted_proxies = None;
        let mut wait_ms = None;
        let mut deny_status = None;
        let mut retry_status = None;
        for pair in segment.split('&') {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let value = decode_path(value)?;
            let awaits_source = policies.len() > sources.len();
            match name {
                "policy" if !awaits_source => policies.push(value),
                "key_from" if awaits_source => sources.push(parse_sources(&value, requires_token)?),
                "trusted_proxies" if trusted_proxies.is_none() => {
                    trusted_proxies = Some(parse_in(name, &value, 0, MAX_TRUSTED_PROXIES)?);
                }
                "wait_ms" if wait_ms.is_none() => wait_ms = Some(parse_u64(name, &value)?),
                "deny_status" if deny_status.is_none() => {
                    deny_status = Some(parse_status(name, &value)?);
                }
                "retry_status" if retry_status.is_none() => {
                    retry_status = Some(parse_status(name, &value)?);
                }
                _ => {
                    let name = truncate(name, 64);
                    return Err(bad_request(format!("unexpected `{name}`; {EXPECTED}")));
                }
            }
        }
        if policies.is_empty() || policies.len() > sources.len() {
            return Err(bad_request(EXPECTED));
        }
        if policies.len() > MAX_ATOMIC_CHECKS {
            let detail = format!("at most {MAX_ATOMIC_CHECKS} policies can be checked together");
            return Err(Problem::BatchTooLarge.with_detail(detail));
        }

        // The caller is itself a proxy.
        let trusted_proxies = usize::from(trusted_proxies.unwrap_or(1));
        let deny_status = deny_status.unwrap_or(StatusCode::TOO_MANY_REQUESTS);
        let limits = zip(policies, sources).map(|(policy, sources)| Limit {
            policy,
            key_source: KeySource::new(sources, trusted_proxies, deny_status),
        });
        Ok(Self {
            limits: limits.collect(),
            wait: WaitParams::new(wait_ms, None)?,
            deny_status,
            retry_status,
        })
    }
}

/// Returns the segment with the settings, given the `path` after the prefix.
///
/// Caddy's URL ends in a `?`, so a second limit that is appended to it lands in the query, where it
/// would have no effect. It cannot apply from there, because the query may be a client's. A query
/// that follows a client's path is certainly the client's.
fn settings_segment<'a>(path: &'a str, query: Option<&str>) -> Result<&'a str, ApiError> {
    if let Some((segment, _client_path)) = path.split_once('/') {
        return Ok(segment);
    }
    let pairs = query.unwrap_or_default().split('&');
    let mut names = pairs.filter_map(|pair| Some(pair.split_once('=')?.0));
    match names.find(|name| SETTING_NAMES.contains(name)) {
        Some(name) => Err(bad_request(format!(
            "`{name}` is behind the `?`; move it in front of the `?`, or end the settings with a \
             `/` if the proxy passes on its client's query"
        ))),
        None => Ok(path),
    }
}

fn parse_sources(list: &str, requires_token: bool) -> Result<Vec<KeyFrom>, ApiError> {
    let parse = |text| {
        let reason = match KeyFrom::parse(text) {
            Some(KeyFrom::Header(name)) if name == "authorization" && requires_token => {
                "`Authorization` carries the proxy's token; have the proxy copy its client's \
                 header to another, and use header:x-client-authorization"
            }
            Some(KeyFrom::Header(name)) if name == "x-forwarded-for" || name == "forwarded" => {
                "clients could choose their own key with this header; use client-address or \
                 forwarded"
            }
            Some(source) => return Ok(source),
            None => {
                "expected client-address, forwarded, header:NAME or address:NAME, or several of \
                 them with commas in between"
            }
        };
        Err(bad_request(format!("invalid `key_from`: {reason}")))
    };
    list.split(',').map(parse).collect()
}

fn parse_in(name: &str, text: &str, min: u64, max: u64) -> Result<u16, ApiError> {
    let number = parse_u64(name, text)?;
    u16::try_from(number)
        .ok()
        .filter(|_| (min..=max).contains(&number))
        .ok_or_else(|| bad_request(format!("`{name}` must be from {min} to {max}")))
}

/// Accepts only errors, because a proxy lets a request pass after a success.
fn parse_status(name: &str, text: &str) -> Result<StatusCode, ApiError> {
    let status = parse_in(name, text, 400, 599)?;
    Ok(StatusCode::from_u16(status).expect("it has three digits"))
}

/// `GET` and `HEAD /v1/forward-auth/{settings}`.
pub(super) async fn check(request: ApiRequest) -> ApiResult {
    let segment = settings_segment(request.path_after(PREFIX), request.uri.query())?;
    let settings = Settings::parse(segment, request.api.auth.requires_token())?;
    let Settings {
        deny_status,
        retry_status,
        ..
    } = settings;

    let keys = settings
        .limits
        .iter()
        .map(|limit| find_key(&request, limit));
    let keys = keys.collect::<Result<Vec<_>, _>>()?;
    let checks: Vec<_> = zip(&settings.limits, &keys)
        .map(|(limit, key)| CheckRequest {
            target: PolicyKey {
                policy: PolicyRef::Named(&limit.policy),
                key: &key.text,
            },
            cost: DEFAULT_COST,
            is_credential: key.is_credential,
            needs_receipt: false,
        })
        .collect();

    let timeout = request.api.default_timeout;
    let result = if let Some(wait) = settings.wait {
        let waiter = Waiter::new(&request, &checks, wait, timeout)?;
        drop(request);
        Box::pin(waiter.check_all()).await
    } else {
        for check in &checks {
            request.dispatcher.gate().validate(check)?;
        }
        let atomic = atomic::prepare(&request.dispatcher, &checks, None);
        let mut results = atomic::decide(&request, &[atomic], timeout).await;
        let (outcome, _) = results.swap_remove(0);
        let renderer = request.api.renderer;
        let render = |decision| renderer.atomic(&checks, &decision, None, StatusCode::OK);
        outcome.into_result().map(render).map_err(ApiError::from)
    };
    match (result, retry_status) {
        (Ok(response), _) => Ok(with_deny_status(response, deny_status)),
        (Err(error), Some(status)) if is_worth_a_retry(error.problem()) => {
            Err(error.with_status(status))
        }
        (Err(error), _) => Err(error),
    }
}

fn find_key<'a>(request: &'a ApiRequest, limit: &Limit<'_>) -> Result<CheckKey<'a>, ApiError> {
    request.authorize_check(&limit.policy, false)?;
    let policy = PolicyRef::Named(&limit.policy);
    let is_shadow = || request.dispatcher.policies(|it| it.is_enforced(&policy)) == Ok(false);
    limit
        .key_source
        .extract(&request.headers, request.remote, is_shadow)
}

/// Retries must not multiply an overload.
fn is_worth_a_retry(problem: Problem) -> bool {
    problem != Problem::Overloaded && OUTAGE.contains(&problem)
}

/// A denial with another status loses its body, which names the status 429.
fn with_deny_status(mut response: Response, deny_status: StatusCode) -> Response {
    if response.status() != StatusCode::OK && response.status() != deny_status {
        *response.status_mut() = deny_status;
        *response.body_mut() = Body::empty();
        response.headers_mut().remove(CONTENT_TYPE);
        response.headers_mut().insert(CONTENT_LENGTH, 0.into());
    }
    response
}

/// Declares this module's operations.
pub(in crate::http) fn add_routes(routes: &mut Routes, api: &Arc<RestApi>) {
    const PATH: &str = "/v1/forward-auth/{settings}";
    routes
        .add(Method::GET, PATH, check, api)
        .id("forwardAuth")
        .summary("Check a request that a reverse proxy has received")
        .client_token()
        .path_parameter(
            "settings",
            "Such as policy=api&key_from=client-address. Repeat the pair for several limits. You \
             can add trusted_proxies, wait_ms, deny_status and retry_status.",
        )
        .json_response::<DecisionsBody<'_>>(200, "All checks were allowed")
        .quota_headers()
        .denial::<DecisionsBody<'_>>(ATOMIC_DENIAL)
        .problems(INVALID_CHECK)
        .problems(OUTAGE)
        .problems(&[
            Problem::KeyOverloaded,
            Problem::NewKeyRefused,
            Problem::QueueFull,
        ]);
    routes.add_head(PATH);
}
