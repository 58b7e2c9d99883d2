//! The REST API: checks, and the token-protected endpoints that peek at or reset a key.

use std::borrow::Cow;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::Response;
use http::header::{AUTHORIZATION, WWW_AUTHENTICATE};
use http::request::Parts;
use http::{HeaderMap, HeaderName, Method, StatusCode};

use super::request::{
    BodyReader, BufferedBody, HttpLimits, Param, QueryParams, bad_request, decode_path, parse_json,
    require_json,
};
use super::response::{ApiError, BufferedResponse, DecisionView, Problem, ResponseRenderer};
use crate::engine::CheckMode;
use crate::protocol::client::{CheckRequest, MAX_BATCH_SIZE, PolicyKey, RequestBody, ResponseBody};
use crate::protocol::error::WireError;
use crate::protocol::http::{BatchBody, SingleCheckBody};
use crate::server::dispatch::Dispatcher;
use crate::server::per_host::address_key;
use crate::server::secret::Secret;
use crate::server::tcp::RemoteAddress;
use crate::types::{BearerToken, MAX_KEY_BYTES};

const DEFAULT_COST: u64 = 1;

const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// The state of the REST API's handlers.
#[derive(Debug)]
pub(super) struct CheckApi {
    dispatcher: Dispatcher,
    renderer: ResponseRenderer,
    key_source: KeySource,
    auth: BearerAuth,
    /// Only the query string can override this. A header must not, because proxies forward their
    /// clients' headers, and a client could use a tiny timeout to make the node give up on the
    /// key's owner.
    default_timeout: Duration,
    bodies: BodyReader,
}

impl CheckApi {
    pub(super) fn new(
        dispatcher: Dispatcher,
        renderer: ResponseRenderer,
        key_source: KeySource,
        auth: BearerAuth,
        default_timeout: Duration,
        limits: &HttpLimits,
    ) -> Self {
        Self {
            dispatcher,
            renderer,
            key_source,
            auth,
            default_timeout,
            bodies: BodyReader::new(limits),
        }
    }

    pub(super) const fn dispatcher(&self) -> &Dispatcher {
        &self.dispatcher
    }

    /// Decides one check or peek and renders the response. The fast path calls this too.
    pub(super) async fn decide(
        &self,
        policy: &str,
        key: &str,
        cost: Option<u64>,
        mode: CheckMode,
        timeout: Option<Duration>,
    ) -> Result<BufferedResponse, ApiError> {
        let check = CheckRequest::named(policy, key, cost.unwrap_or(DEFAULT_COST));
        let timeout = timeout.unwrap_or(self.default_timeout);
        let decision = self.dispatcher.decide_one(check, mode, timeout).await?;
        // Skip the second policy lookup if the response does not mention the limits.
        let limits = if self.renderer.lists_limits() || !decision.allowed {
            self.dispatcher.backend().limits(policy, key).ok()
        } else {
            None
        };
        let view = DecisionView {
            policy,
            decision: &decision,
            limits: limits.as_ref(),
        };
        Ok(match mode {
            CheckMode::Consume => self.renderer.check(view),
            CheckMode::Peek => self.renderer.peek(view),
        })
    }

    /// Returns the key of a request that does not specify one.
    fn extract_key(&self, headers: &HeaderMap, remote: IpAddr) -> Result<String, ApiError> {
        let key = self.key_source.extract(headers, remote);
        // A missing or invalid key header is the fault of the proxy's client. With a custom deny
        // status, reject it with that status: nginx's `auth_request` treats any other as a failure
        // of the node.
        let deny_status = self.renderer.deny_status();
        if matches!(self.key_source, KeySource::Header(_))
            && deny_status != StatusCode::TOO_MANY_REQUESTS
        {
            return key.map_err(|error| error.with_status(deny_status));
        }
        key
    }
}

/// `GET`, `HEAD` and `POST /v1/check/{policy}`.
pub(super) async fn check(
    State(api): State<Arc<CheckApi>>,
    Extension(RemoteAddress(remote)): Extension<RemoteAddress>,
    request: Request,
) -> Result<Response, ApiError> {
    let (head, body) = request.into_parts();
    let query = QueryParams::parse(
        head.uri.query(),
        &[Param::Key, Param::Cost, Param::TimeoutMs],
    )?;
    let policy = decode_path(
        head.uri
            .path()
            .strip_prefix("/v1/check/")
            .unwrap_or_default(),
    )?;
    // Do not wait for the body of a `GET`: a proxy may forward `Content-Length` without the body.
    let body = if head.method == Method::POST {
        api.bodies.read(body, remote).await?
    } else {
        BufferedBody::default()
    };
    let fields = if body.bytes().is_empty() {
        SingleCheckBody::default()
    } else {
        require_json(&head.headers)?;
        parse_json(body.bytes())?
    };
    let key = query_or_body("key", query.key, fields.key)?;
    let cost = query_or_body("cost", query.cost, fields.cost)?;
    let key = match key {
        Some(key) => key,
        None => api.extract_key(&head.headers, remote)?.into(),
    };
    let response = api.decide(&policy, &key, cost, CheckMode::Consume, query.timeout);
    Ok(response.await?.map(Body::from))
}

/// `POST /v1/check`. Each check is decided independently.
pub(super) async fn check_batch(
    State(api): State<Arc<CheckApi>>,
    Extension(RemoteAddress(remote)): Extension<RemoteAddress>,
    request: Request,
) -> Result<Response, ApiError> {
    let (head, body) = request.into_parts();
    let query = QueryParams::parse(head.uri.query(), &[Param::TimeoutMs])?;
    require_json(&head.headers)?;
    let body = api.bodies.read(body, remote).await?;
    let BatchBody { checks: items } = parse_json(body.bytes())?;
    validate_batch_size(items.len())?;
    let default_key = if items.iter().any(|item| item.key.is_none()) {
        api.extract_key(&head.headers, remote)?
    } else {
        String::new()
    };
    let checks: Vec<_> = items
        .iter()
        .map(|item| {
            let key = item.key.as_deref().unwrap_or(&default_key);
            CheckRequest::named(&item.policy, key, item.cost.unwrap_or(DEFAULT_COST))
        })
        .collect();
    let timeout = query.timeout.unwrap_or(api.default_timeout);
    let results = api
        .dispatcher
        .decide(&checks, CheckMode::Consume, timeout)
        .await;
    let results: Vec<_> = items
        .iter()
        .map(|item| &*item.policy)
        .zip(results)
        .collect();
    Ok(api.renderer.batch(&results).map(Body::from))
}

/// `GET /v1/keys/{policy}/{key}`.
pub(super) async fn peek(
    State(api): State<Arc<CheckApi>>,
    head: Parts,
) -> Result<Response, ApiError> {
    api.auth.authorize(&head.headers)?;
    let (policy, key) = parse_key_path(head.uri.path())?;
    let query = QueryParams::parse(head.uri.query(), &[Param::Cost, Param::TimeoutMs])?;
    let response = api.decide(&policy, &key, query.cost, CheckMode::Peek, query.timeout);
    Ok(response.await?.map(Body::from))
}

/// `DELETE /v1/keys/{policy}/{key}`.
pub(super) async fn reset(
    State(api): State<Arc<CheckApi>>,
    head: Parts,
) -> Result<StatusCode, ApiError> {
    api.auth.authorize(&head.headers)?;
    let (policy, key) = parse_key_path(head.uri.path())?;
    let query = QueryParams::parse(head.uri.query(), &[Param::TimeoutMs])?;
    let timeout = query.timeout.unwrap_or(api.default_timeout);
    let target = PolicyKey::named(&policy, &key);
    match api
        .dispatcher
        .command(&RequestBody::Reset { target }, timeout)
        .await
    {
        ResponseBody::Refunded { .. } => Ok(StatusCode::NO_CONTENT),
        ResponseBody::Failed(error) => Err(error.into()),
        _ => Err(Problem::Internal.with_detail("unexpected response to a reset")),
    }
}

fn parse_key_path(path: &str) -> Result<(Cow<'_, str>, Cow<'_, str>), ApiError> {
    let segments = path.strip_prefix("/v1/keys/").unwrap_or_default();
    let (policy, key) = segments.split_once('/').unwrap_or((segments, ""));
    Ok((decode_path(policy)?, decode_path(key)?))
}

fn query_or_body<T>(name: &str, query: Option<T>, body: Option<T>) -> Result<Option<T>, ApiError> {
    if query.is_some() && body.is_some() {
        return Err(bad_request(format!(
            "`{name}` is in both the query and the body"
        )));
    }
    Ok(query.or(body))
}

fn validate_batch_size(size: usize) -> Result<(), ApiError> {
    match size {
        0 => Err(bad_request("`checks` must not be empty")),
        1..=MAX_BATCH_SIZE => Ok(()),
        _ => Err(ApiError::from(WireError::BatchTooLarge {
            items: saturate_u32(size),
            max: saturate_u32(MAX_BATCH_SIZE),
        })),
    }
}

fn saturate_u32(value: usize) -> u32 {
    u32::try_from(value).unwrap_or(u32::MAX)
}

/// Derives the key of a request that does not specify one (the `key_from` setting).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum KeySource {
    /// Requests must specify their key.
    None,
    Header(HeaderName),
    /// The client's address, as recorded in `X-Forwarded-For` by the outermost trusted proxy, or
    /// the address of the TCP peer if there are no trusted proxies.
    Address {
        trusted_proxies: usize,
    },
}

impl KeySource {
    fn extract(&self, headers: &HeaderMap, remote: IpAddr) -> Result<String, ApiError> {
        match self {
            Self::None => Err(Problem::KeyEmpty.with_detail(
                "missing key; pass `key` in the query or the body, or set key_from in [http] of \
                 node.toml",
            )),
            Self::Header(name) => header_key(headers, name),
            Self::Address { trusted_proxies: 0 } => Ok(address_key(remote)),
            Self::Address { trusted_proxies } => {
                forwarded_address(headers, *trusted_proxies).map(address_key)
            }
        }
    }
}

fn header_key(headers: &HeaderMap, name: &HeaderName) -> Result<String, ApiError> {
    let mut values = headers.get_all(name).iter();
    let value = values.next().map(|value| value.as_bytes().trim_ascii());
    if values.next().is_some() {
        return Err(bad_request(format!("duplicate key header {name}")));
    }
    let value = value
        .filter(|value| !value.is_empty())
        .ok_or_else(|| Problem::KeyEmpty.with_detail(format!("missing key header {name}")))?;
    let key = std::str::from_utf8(value)
        .map_err(|_| bad_request(format!("the key header {name} must be UTF-8")))?;
    if key.len() > MAX_KEY_BYTES {
        let bytes = saturate_u32(key.len());
        return Err(WireError::KeyTooLong { bytes }.into());
    }
    Ok(key.to_owned())
}

/// Returns the `X-Forwarded-For` entry that the outermost of `trusted_proxies` (at least one)
/// appended. Entries to its left come from the client and may be forged.
fn forwarded_address(headers: &HeaderMap, trusted_proxies: usize) -> Result<IpAddr, ApiError> {
    headers
        .get_all(X_FORWARDED_FOR)
        .iter()
        .rev()
        .flat_map(|value| value.as_bytes().rsplit(|&byte| byte == b','))
        .nth(trusted_proxies - 1)
        .and_then(|entry| parse_address(std::str::from_utf8(entry).ok()?.trim()))
        .ok_or_else(|| {
            bad_request(format!(
                "X-Forwarded-For has no valid client address from the outermost of \
                 {trusted_proxies} trusted proxies"
            ))
        })
}

/// Parses an IP address and discards any port or zone (`fe80::1%eth0`).
fn parse_address(text: &str) -> Option<IpAddr> {
    if let Some((address, _zone)) = text.split_once('%') {
        return address.strip_prefix('[').unwrap_or(address).parse().ok();
    }
    let unbracketed = text
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    let address = unbracketed.unwrap_or(text).parse().ok();
    address.or_else(|| text.parse::<SocketAddr>().ok().map(|socket| socket.ip()))
}

/// Guards `/v1/keys` with the node's bearer token. Clones share the token.
#[derive(Debug, Clone)]
pub(super) struct BearerAuth(Option<Secret>);

impl BearerAuth {
    pub(super) fn new(token: Option<&BearerToken>) -> Self {
        Self(token.map(|token| Secret::new(token.as_bytes())))
    }

    /// Replaces the token. Has no effect if none was configured.
    pub(super) fn set_token(&self, token: &BearerToken) {
        if let Some(secret) = &self.0 {
            secret.replace(token.as_bytes());
        }
    }

    /// Rejects every request if no token is configured.
    fn authorize(&self, headers: &HeaderMap) -> Result<(), ApiError> {
        let Some(secret) = &self.0 else {
            return Err(Problem::NoToken.with_detail(
                "this node has no bearer token; set token_file in [http] of node.toml",
            ));
        };
        let presented = headers
            .get(AUTHORIZATION)
            .and_then(|value| value.as_bytes().split_at_checked("bearer ".len()))
            .filter(|(scheme, _)| scheme.eq_ignore_ascii_case(b"bearer "))
            .map(|(_, token)| token.trim_ascii());
        if secret.matches(presented.unwrap_or_default()) {
            return Ok(());
        }
        Err(Problem::Unauthorized
            .with_detail("missing or invalid token; send Authorization: Bearer TOKEN")
            .with_header(WWW_AUTHENTICATE, "Bearer"))
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    type Expected = Result<&'static str, Problem>;

    /// Extracts the key from a request that has the header `name` once for each of `values`.
    fn extract(
        source: &KeySource,
        remote: &str,
        name: &'static str,
        values: &[impl AsRef<[u8]>],
    ) -> Result<String, Problem> {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(name, HeaderValue::from_bytes(value.as_ref()).unwrap());
        }
        let key = source.extract(&headers, remote.parse().unwrap());
        key.map_err(|error| error.problem())
    }

    #[test]
    fn client_address_comes_from_the_outermost_trusted_proxy() {
        #[rustfmt::skip]
        let cases: &[(usize, &str, &[&str], Expected)] = &[
            (0, "192.0.2.1", &["203.0.113.9"], Ok("192.0.2.1")),
            (0, "::ffff:192.0.2.1", &[], Ok("192.0.2.1")),
            (0, "2001:db8:1:2:3:4:5:6", &[], Ok("2001:db8:1:2::/64")),
            (1, "10.0.0.1", &["203.0.113.9"], Ok("203.0.113.9")),
            (1, "10.0.0.1", &["6.6.6.6, 203.0.113.9"], Ok("203.0.113.9")),
            (1, "10.0.0.1", &["6.6.6.6", "203.0.113.9:4711"], Ok("203.0.113.9")),
            (2, "10.0.0.1", &["6.6.6.6, 203.0.113.9", "10.0.0.2"], Ok("203.0.113.9")),
            (1, "10.0.0.1", &["[2001:db8::1]:443"], Ok("2001:db8::/64")),
            (1, "10.0.0.1", &["[2001:db8::1]"], Ok("2001:db8::/64")),
            (1, "10.0.0.1", &["fe80::1%eth0"], Ok("fe80::/64")),
            (1, "10.0.0.1", &["[fe80::1%eth0]"], Ok("fe80::/64")),
            (1, "10.0.0.1", &["[fe80::1%eth0]:443"], Ok("fe80::/64")),
            (1, "10.0.0.1", &[], Err(Problem::BadRequest)),
            (2, "10.0.0.1", &["203.0.113.9"], Err(Problem::BadRequest)),
            (1, "10.0.0.1", &["6.6.6.6, unknown"], Err(Problem::BadRequest)),
        ];
        for &(trusted_proxies, remote, values, expected) in cases {
            let source = KeySource::Address { trusted_proxies };
            let key = extract(&source, remote, "x-forwarded-for", values);
            assert_eq!(
                key,
                expected.map(str::to_owned),
                "{trusted_proxies} {values:?}"
            );
        }
    }

    #[test]
    fn key_header_must_be_present_unique_and_valid() {
        let name = "x-api-key";
        let source = KeySource::Header(HeaderName::from_static(name));
        let cases: &[(&[&[u8]], Expected)] = &[
            (&[b"k-1"], Ok("k-1")),
            (&[b" \xc3\xbc "], Ok("ü")),
            (&[], Err(Problem::KeyEmpty)),
            (&[b""], Err(Problem::KeyEmpty)),
            (&[b"a", b"b"], Err(Problem::BadRequest)),
            (&[b"\xff"], Err(Problem::BadRequest)),
            (&[&[b'k'; 257]], Err(Problem::KeyTooLong)),
        ];
        for &(values, expected) in cases {
            let key = extract(&source, "10.0.0.1", name, values);
            assert_eq!(key, expected.map(str::to_owned), "{values:?}");
        }
        let key = extract(&KeySource::None, "10.0.0.1", name, &["k"]);
        assert_eq!(key, Err(Problem::KeyEmpty));
    }

    #[test]
    fn only_the_exact_token_is_authorized() {
        let token = BearerToken::parse("0123456789abcdef").unwrap();
        let (enabled, disabled) = (BearerAuth::new(Some(&token)), BearerAuth::new(None));
        for (value, authorized) in [
            ("Bearer 0123456789abcdef", true),
            ("bearer  0123456789abcdef", true),
            ("Bearer 0123456789abcdeF", false),
            ("Bearer 0123456789abcde", false),
            ("Bearer 0123456789abcdef0", false),
            ("Bearer 0123456789abcdef 0", false),
            ("Bearer ", false),
            ("Bearer", false),
            ("Basic 0123456789abcdef", false),
            ("0123456789abcdef", false),
            ("", false),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(AUTHORIZATION, HeaderValue::from_static(value));
            assert_eq!(enabled.authorize(&headers).is_ok(), authorized, "{value:?}");
            let error = disabled.authorize(&headers).unwrap_err();
            assert_eq!(error.problem(), Problem::NoToken);
        }
        let error = enabled.authorize(&HeaderMap::new()).unwrap_err();
        assert_eq!(error.problem(), Problem::Unauthorized);
    }
}
