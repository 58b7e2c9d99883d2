//! Parses query strings and bodies, within [`HttpLimits`].

use std::borrow::{Borrow, Cow};
use std::net::IpAddr;
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use futures_util::StreamExt as _;
use http::header::{ACCEPT, CONTENT_TYPE};
use http::{HeaderMap, HeaderName, HeaderValue};
use ratelimit_core::policy::{
    LimitError, LimitKind, Limits, OverrideLayer, RawLimit, refuse_hash_as_text,
};
use ratelimit_core::protocol::client::Namespace;
use ratelimit_core::protocol::object::Object;
use ratelimit_core::types::{BY_HASH, HumanDuration};
use strum::{IntoStaticStr, VariantArray};
use tokio::time::timeout;

use super::problem::{ApiError, Problem};
use crate::admission::per_host::{PerHostQuota, QuotaPermit};

/// The longest request head. Proxies forward their clients' cookies, and nginx accepts 32 KiB of
/// headers, Envoy 60 KiB.
pub(super) const MAX_HEAD_BYTES: usize = 64 * 1024;

/// The longest timeout that a request may specify.
pub(super) const MAX_TIMEOUT: Duration = Duration::from_secs(60);

/// The retry delay for a request that is rejected because too many body bytes are buffered.
const OVERLOADED_RETRY_MS: u64 = 100;

/// Longest part of a parameter that is quoted in an error.
const MAX_QUOTED_CHARS: usize = 64;

/// Reads headers as bytes.
pub(super) trait HeaderLookup {
    /// Returns the value of each header line called `name`, in order.
    fn lines(&self, name: &HeaderName) -> impl DoubleEndedIterator<Item = &[u8]>;

    fn first(&self, name: &HeaderName) -> Option<&[u8]> {
        self.lines(name).next()
    }
}

impl HeaderLookup for HeaderMap {
    fn lines(&self, name: &HeaderName) -> impl DoubleEndedIterator<Item = &[u8]> {
        self.get_all(name).into_iter().map(HeaderValue::as_bytes)
    }
}

/// HTTP-specific limits, in addition to the server's. Only tests change them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct HttpLimits {
    /// For the checks of one request.
    pub(super) max_body_bytes: usize,
    /// For a batch or a policy file: enough for 1,024 checks with the longest keys, and for the
    /// longest file that a cluster accepts.
    pub(super) max_bulk_body_bytes: usize,
    /// Buffered body bytes of all connections. One host may use at most half.
    pub(super) max_total_body_bytes: usize,
    /// The open HTTP/2 requests of all callers with a token, without their bodies. One host may use
    /// at most half, which is about 7,000 ordinary requests.
    pub(super) max_stream_bytes: usize,
    /// Time from the first to the last byte of a body.
    pub(super) body_timeout: Duration,
    /// Time from a response to the end of the next request head. It exceeds the keep-alive timeouts
    /// of nginx (60 s) and Go (90 s), so that they close first and never send a request on a
    /// closing connection.
    pub(super) idle_timeout: Duration,
    /// Time for the TLS handshake.
    pub(super) handshake_timeout: Duration,
    /// HTTP/2 requests that may be cancelled before they start, per `idle_timeout` (the "rapid
    /// reset" attack).
    ///
    /// One host may use at most half, and exceeding that closes its connection. The limit is
    /// generous because Envoy multiplexes all its clients on one connection, lets each cancel about
    /// 500 requests at once, and may fail open if the connection is lost. The default tolerates
    /// forty such clients.
    pub(super) max_cancelled: usize,
}

impl Default for HttpLimits {
    fn default() -> Self {
        Self {
            max_body_bytes: 64 * 1024,
            max_bulk_body_bytes: 1024 * 1024,
            max_total_body_bytes: 64 * 1024 * 1024,
            max_stream_bytes: 128 * 1024 * 1024,
            body_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(120),
            handshake_timeout: Duration::from_secs(10),
            max_cancelled: 40_000,
        }
    }
}

/// The name of a query parameter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(super) enum Param {
    Key,
    KeyHash,
    Literal,
    Cost,
    Limit,
    TimeoutMs,
    WaitMs,
    WaitedMs,
    InSync,
    Canonical,
    Force,
    Layer,
    /// Like `Layer`, but required.
    #[strum(to_string = "layer")]
    DeletedLayer,
    Cursor,
    Policy,
    /// Like `Policy`, but required.
    #[strum(to_string = "policy")]
    UsagePolicy,
    MinShare,
    Type,
}

impl Param {
    pub(super) fn name(self) -> &'static str {
        self.into()
    }
}

/// A parsed query string.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct QueryParams<'a> {
    pub(super) key: Option<Cow<'a, str>>,
    pub(super) key_hash: Option<Cow<'a, str>>,
    pub(super) literal: Option<bool>,
    pub(super) cost: Option<u64>,
    pub(super) limit: Option<Vec<Cow<'a, str>>>,
    pub(super) timeout: Option<Duration>,
    pub(super) wait_ms: Option<u64>,
    pub(super) waited_ms: Option<u64>,
    pub(super) in_sync: bool,
    pub(super) canonical: bool,
    pub(super) force: Option<bool>,
    pub(super) layer: Option<OverrideLayer>,
    pub(super) cursor: Option<Cow<'a, str>>,
    pub(super) policy: Option<Cow<'a, str>>,
    pub(super) min_share: Option<f64>,
    pub(super) kind: Option<LimitKind>,
}

impl<'a> QueryParams<'a> {
    /// Rejects parameters that are not `allowed`, because ignoring a misspelt `cost` would
    /// under-count. Only `limit` may be repeated.
    pub(super) fn parse(query: Option<&'a str>, allowed: &[Param]) -> Result<Self, ApiError> {
        let mut params = Self::default();
        let pairs = query.unwrap_or_default().split('&');
        for pair in pairs.filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let name = decode_query(name)?;
            let value = decode_query(value)?;
            let Some(param) = allowed.iter().find(|param| param.name() == name) else {
                return Err(unknown_param(&name, allowed));
            };
            let is_duplicate = match param {
                Param::Key => params.key.replace(value).is_some(),
                Param::KeyHash => params.key_hash.replace(value).is_some(),
                Param::Literal => params.literal.replace(parse_bool(&name, &value)?).is_some(),
                Param::Force => params.force.replace(parse_bool(&name, &value)?).is_some(),
                Param::Cost => params.cost.replace(parse_u64(&name, &value)?).is_some(),
                Param::Limit => {
                    params.limit.get_or_insert_default().push(value);
                    false
                }
                Param::TimeoutMs => params.timeout.replace(parse_timeout(&value)?).is_some(),
                Param::WaitMs => params.wait_ms.replace(parse_u64(&name, &value)?).is_some(),
                Param::WaitedMs => params
                    .waited_ms
                    .replace(parse_u64(&name, &value)?)
                    .is_some(),
                Param::InSync if value == "1" => std::mem::replace(&mut params.in_sync, true),
                Param::Canonical if value == "1" => std::mem::replace(&mut params.canonical, true),
                Param::InSync | Param::Canonical => {
                    return Err(bad_request(format!("`{name}` must be 1")));
                }
                Param::Layer | Param::DeletedLayer => {
                    let layer = value
                        .parse()
                        .map_err(|error| bad_request(format!("`layer`: {error}")))?;
                    params.layer.replace(layer).is_some()
                }
                Param::Cursor => params.cursor.replace(value).is_some(),
                Param::Policy | Param::UsagePolicy => params.policy.replace(value).is_some(),
                Param::MinShare => params.min_share.replace(parse_share(&value)?).is_some(),
                Param::Type => params.kind.replace(parse_kind(&value)?).is_some(),
            };
            if is_duplicate {
                return Err(bad_request(format!("duplicate parameter `{name}`")));
            }
        }
        Ok(params)
    }

    pub(super) fn inline_limits(&self) -> Result<Option<Vec<RawLimit>>, ApiError> {
        self.limit.as_deref().map(parse_inline_limits).transpose()
    }
}

/// Splits `POLICY/KEY` or `POLICY`, without decoding it.
///
/// A proxy may have decoded the slash in the full name of an inline limit, such as `http%2Flogin`.
/// If the query has the key, that slash therefore belongs to the policy.
pub(super) fn split_policy<'a>(path: &'a str, query: Option<&str>) -> (&'a str, Option<&'a str>) {
    let is_key = |pair: &str| pair.starts_with("key=") || pair.starts_with("key_hash=");
    let is_key_in_query = query.is_some_and(|query| query.split('&').any(is_key));
    match path.split_once('/') {
        Some(_) if is_key_in_query && Namespace::split(path).is_some() => (path, None),
        Some((policy, key)) => (policy, Some(key)),
        None => (path, None),
    }
}

/// Finds the key of a request about one key: in the rest of its path if there is any, and otherwise
/// in its query. `params` are the query parameters that are allowed besides `key`.
///
/// If the key is named by `key_hash`, `policy` gets the prefix [`BY_HASH`].
///
/// If `params` has [`Param::Literal`], a text that looks like a hash needs that parameter. The other
/// operations have `literal` in their body, and leave this to the key's owner.
pub(super) fn parse_key<'a>(
    policy: &mut Cow<'_, str>,
    rest_of_path: Option<&'a str>,
    query: Option<&'a str>,
    params: &[Param],
) -> Result<(Cow<'a, str>, QueryParams<'a>), ApiError> {
    let (key, query) = find_key(policy, rest_of_path, query, params)?;
    // No listing shows an inline key by its hash.
    let is_literal = query.literal == Some(true) || query.limit.is_some();
    if params.contains(&Param::Literal) && !is_literal {
        refuse_hash_as_text(policy, &key)
            .map_err(|reason| Problem::InvalidArgument.with_detail(reason))?;
    }
    Ok((key, query))
}

fn find_key<'a>(
    policy: &mut Cow<'_, str>,
    rest_of_path: Option<&'a str>,
    query: Option<&'a str>,
    params: &[Param],
) -> Result<(Cow<'a, str>, QueryParams<'a>), ApiError> {
    if let Some(key) = rest_of_path {
        let query = QueryParams::parse(query, params)?;
        return Ok((decode_path(key)?, query));
    }
    let params_with_key = [&[Param::Key, Param::KeyHash], params].concat();
    let mut query = QueryParams::parse(query, &params_with_key)?;
    if let Some(hash) = query.key_hash.take() {
        if query.key.is_some() || query.limit.is_some() {
            return Err(bad_request("pass `key_hash` without `key` and `limit`"));
        }
        policy.to_mut().insert_str(0, BY_HASH);
        return Ok((hash, query));
    }
    let key = query.key.take().ok_or_else(|| {
        Problem::KeyEmpty.with_detail("missing key; append it to the path, or pass `key`")
    })?;
    Ok((key, query))
}

fn parse_share(text: &str) -> Result<f64, ApiError> {
    text.parse()
        .map_err(|_| bad_request("`min_share` must be a number, such as 0.8 for 80 %"))
}

fn parse_kind(text: &str) -> Result<LimitKind, ApiError> {
    LimitKind::from_name(text).ok_or_else(|| {
        let names: Vec<&str> = LimitKind::VARIANTS.iter().map(Into::into).collect();
        let names = names.join(", ");
        bad_request(format!("`type` must be one of {names}"))
    })
}

/// Parses the limits in `field`. An error names the entry that is wrong, if there are several.
pub(super) fn parse_limits(field: &str, texts: &[impl Borrow<str>]) -> Result<Limits, ApiError> {
    if let [text] = texts {
        let text: &str = text.borrow();
        return text.parse().map_err(|error| invalid_limit(field, &error));
    }
    let mut all = Vec::new();
    for (index, text) in texts.iter().enumerate() {
        let limits = str::parse(text.borrow())
            .and_then(require_counted)
            .map_err(|error| invalid_limit(&format!("{field}[{index}]"), &error))?;
        all.extend_from_slice(limits.as_slice());
    }
    let count = all.len();
    Limits::new(all).ok_or_else(|| invalid_limit(field, &LimitError::Count { count }))
}

/// Parses the `limit` of a check.
pub(super) fn parse_inline_limits(texts: &[impl Borrow<str>]) -> Result<Vec<RawLimit>, ApiError> {
    let parsed = parse_limits("limit", texts)?;
    let limits = require_counted(parsed).map_err(|error| invalid_limit("limit", &error))?;
    Ok(limits
        .as_slice()
        .iter()
        .map(|&limit| limit.into())
        .collect())
}

/// Rejects `unlimited` and `blocked`.
fn require_counted(limits: Limits) -> Result<Limits, LimitError> {
    if limits.is_counted() {
        return Ok(limits);
    }
    let text = limits.to_string();
    Err(LimitError::NotAlone { text })
}

fn invalid_limit(field: &str, error: &LimitError) -> ApiError {
    // The error quotes the input.
    let error = error.to_string();
    let error = truncate(&error, 4 * MAX_QUOTED_CHARS);
    Problem::InvalidLimit.with_detail(format!("invalid `{field}`: {error}"))
}

fn unknown_param(name: &str, allowed: &[Param]) -> ApiError {
    let name = truncate(name, MAX_QUOTED_CHARS);
    if allowed.is_empty() {
        return bad_request(format!(
            "unknown parameter `{name}`; this operation has none"
        ));
    }
    let allowed: Vec<_> = allowed.iter().map(|param| param.name()).collect();
    let allowed = allowed.join(", ");
    bad_request(format!(
        "unknown parameter `{name}`; expected one of: {allowed}"
    ))
}

fn parse_bool(name: &str, text: &str) -> Result<bool, ApiError> {
    text.parse()
        .map_err(|_| bad_request(format!("`{name}` must be true or false")))
}

pub(super) fn parse_u64(name: &str, text: &str) -> Result<u64, ApiError> {
    match text.parse() {
        Ok(number) if !text.starts_with('+') => Ok(number),
        _ => Err(bad_request(format!(
            "`{name}` must be an unsigned 64-bit integer, not `{}`",
            truncate(text, MAX_QUOTED_CHARS)
        ))),
    }
}

fn parse_timeout(text: &str) -> Result<Duration, ApiError> {
    let timeout = Duration::from_millis(parse_u64("timeout_ms", text)?);
    if timeout.is_zero() || timeout > MAX_TIMEOUT {
        let max = MAX_TIMEOUT.as_millis();
        return Err(bad_request(format!("`timeout_ms` must be from 1 to {max}")));
    }
    Ok(timeout)
}

/// Percent-decodes a path segment.
pub(super) fn decode_path(text: &str) -> Result<Cow<'_, str>, ApiError> {
    percent_decode(text, Plus::Literal)
}

/// Percent-decodes a name or value of a query string, where `+` means a space.
fn decode_query(text: &str) -> Result<Cow<'_, str>, ApiError> {
    percent_decode(text, Plus::Space)
}

/// What a `+` stands for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Plus {
    Literal,
    Space,
}

/// Stricter than the usual crates, which accept `%zz` or replace invalid UTF-8 and would thereby
/// merge keys.
fn percent_decode(text: &str, plus: Plus) -> Result<Cow<'_, str>, ApiError> {
    let plus_is_space = plus == Plus::Space;
    let is_escape = |byte| byte == b'%' || (byte == b'+' && plus_is_space);
    if !text.bytes().any(is_escape) {
        return Ok(Cow::Borrowed(text));
    }

    let hex_digit = |byte: Option<u8>| {
        byte.and_then(|byte| char::from(byte).to_digit(16))
            .and_then(|digit| u8::try_from(digit).ok())
            .ok_or_else(|| {
                bad_request(
                    "`%` must be followed by two hexadecimal digits; encode a literal `%` as %25",
                )
            })
    };

    let mut decoded = Vec::with_capacity(text.len());
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        decoded.push(match byte {
            b'%' => {
                let high = hex_digit(bytes.next())?;
                let low = hex_digit(bytes.next())?;
                high << 4 | low
            }
            b'+' if plus_is_space => b' ',
            byte => byte,
        });
    }
    String::from_utf8(decoded).map(Cow::Owned).map_err(|_| {
        bad_request("percent-encoded text must be UTF-8; send binary keys as hexadecimal digits")
    })
}

/// Buffers request bodies, bounded in size and time, individually and in total.
#[derive(Debug)]
pub(super) struct BodyReader {
    quota: PerHostQuota,
    timeout: Duration,
}

/// A complete body, which counts towards its reader's quota until it is dropped.
#[derive(Debug, Default)]
pub(super) struct BufferedBody {
    bytes: Vec<u8>,
    _permit: Option<QuotaPermit>,
}

impl BufferedBody {
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

impl BodyReader {
    pub(super) fn new(limits: &HttpLimits) -> Self {
        Self {
            quota: PerHostQuota::new(limits.max_total_body_bytes),
            timeout: limits.body_timeout,
        }
    }

    pub(super) async fn read(
        &self,
        body: Body,
        max_bytes: usize,
        from: IpAddr,
    ) -> Result<BufferedBody, ApiError> {
        if body.is_end_stream() {
            return Ok(BufferedBody::default());
        }
        if body.size_hint().lower() > max_bytes as u64 {
            return Err(too_large(max_bytes));
        }
        timeout(self.timeout, self.collect(body, max_bytes, from))
            .await
            .map_err(|_| {
                let timeout = HumanDuration(self.timeout);
                let detail = format!("the body was not received within {timeout}");
                Problem::BodyTimeout.with_detail(detail)
            })?
    }

    async fn collect(
        &self,
        body: Body,
        max_bytes: usize,
        from: IpAddr,
    ) -> Result<BufferedBody, ApiError> {
        let mut bytes = Vec::new();
        let mut permit = self.quota.permit(from);
        let mut chunks = body.into_data_stream();
        while let Some(chunk) = chunks.next().await {
            let chunk =
                chunk.map_err(|error| bad_request(format!("cannot read the body: {error}")))?;
            if bytes.len() + chunk.len() > max_bytes {
                return Err(too_large(max_bytes));
            }
            if !permit.try_grow(chunk.len()) {
                return Err(Problem::Overloaded
                    .with_detail("too many request bodies are being received at once")
                    .with_retry_after(OVERLOADED_RETRY_MS));
            }
            bytes.extend_from_slice(&chunk);
        }

        Ok(BufferedBody {
            bytes,
            _permit: Some(permit),
        })
    }
}

fn too_large(max_bytes: usize) -> ApiError {
    Problem::BodyTooLarge.with_detail(format!("the body exceeds the maximum of {max_bytes} bytes"))
}

/// Fails unless the content type is JSON.
pub(super) fn require_json(headers: &HeaderMap) -> Result<(), ApiError> {
    let media_type = headers
        .first(&CONTENT_TYPE)
        .and_then(|value| value.split(|&byte| byte == b';').next())
        .unwrap_or_default();
    let is = |name: &[u8]| media_type.trim_ascii().eq_ignore_ascii_case(name);
    if is(b"application/json") || is(b"application/merge-patch+json") {
        return Ok(());
    }
    Err(Problem::UnsupportedMediaType
        .with_detail("the body must be JSON, with Content-Type: application/json")
        .with_header(ACCEPT, "application/json"))
}

/// Parses a JSON object. Unlike plain serde, this does not accept an array in place of a struct.
pub(super) fn parse_json<'a, T: serde::Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, ApiError> {
    // One pass over the body costs less than the parser's validation of each string.
    let text = std::str::from_utf8(bytes)
        .map_err(|error| bad_request(format!("invalid body: {error}; JSON must be UTF-8")))?;
    serde_json::from_str(text)
        .map(|Object(value)| value)
        .map_err(|error| {
            let field = error.is_data().then(|| invalid_field::<T>(bytes)).flatten();
            let what = field.map_or_else(|| "body".to_owned(), |field| format!("`{field}`"));
            bad_request(format!("invalid {what}: {error}; see /openapi.json"))
        })
}

/// Returns the path of the field that makes a body invalid, such as `checks[1].cost`. This is a
/// second pass, so that valid bodies do not pay for tracking the path.
#[cold]
fn invalid_field<'a, T: serde::Deserialize<'a>>(bytes: &'a [u8]) -> Option<String> {
    let mut deserializer = serde_json::Deserializer::from_slice(bytes);
    let error = serde_path_to_error::deserialize::<_, Object<T>>(&mut deserializer).err()?;
    let path = error.path().to_string();
    (path != ".").then(|| truncate(&path, MAX_QUOTED_CHARS).to_owned())
}

pub(super) fn bad_request(detail: impl Into<String>) -> ApiError {
    Problem::BadRequest.with_detail(detail)
}

/// Shortens client input before it is quoted in an error.
pub(super) fn truncate(text: &str, max_chars: usize) -> &str {
    let end = text.char_indices().nth(max_chars);
    end.map_or(text, |(index, _)| &text[..index])
}

/// Returns the value of a parameter that may be in the query or in the body, but not in both.
pub(super) fn query_or_body<T>(
    name: &str,
    query: Option<T>,
    body: Option<T>,
) -> Result<Option<T>, ApiError> {
    if query.is_some() && body.is_some() {
        return Err(bad_request(format!(
            "`{name}` is in both the query and the body"
        )));
    }
    Ok(query.or(body))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use axum::response::IntoResponse as _;
    use proptest::prelude::*;

    use super::*;
    use crate::http::bodies::ChecksBody;

    const ALL_PARAMS: &[Param] = &[Param::Key, Param::Cost, Param::TimeoutMs, Param::InSync];

    #[test]
    fn parameters_must_be_known_valid_and_unique() {
        let parse = |query| QueryParams::parse(Some(query), ALL_PARAMS);
        let expected = QueryParams {
            key: Some("a b c+".into()),
            cost: Some(3),
            timeout: Some(Duration::from_millis(50)),
            in_sync: true,
            ..QueryParams::default()
        };
        let query = "cost=3&key=a%20b+c%2B&timeout_ms=50&in_sync=1&";
        assert_eq!(parse(query).unwrap(), expected);
        assert_eq!(parse("key=").unwrap().key.as_deref(), Some(""));
        for (query, expected) in [
            (
                "kost=3",
                "unknown parameter `kost`; expected one of: key, cost, timeout_ms, in_sync",
            ),
            ("key=a&key=b", "duplicate parameter `key`"),
            ("in_sync=1&in_sync=1", "duplicate parameter `in_sync`"),
            ("in_sync=true", "`in_sync` must be 1"),
            ("cost=-1", "`cost` must be an unsigned"),
            ("cost=%2B1", "`cost` must be an unsigned"),
            ("cost=", "`cost` must be an unsigned"),
            ("cost=18446744073709551616", "64-bit integer"),
            ("key=%zz", "two hexadecimal digits"),
            ("key=%f", "two hexadecimal digits"),
            ("key=%ff", "must be UTF-8"),
        ] {
            let error = parse(query).unwrap_err();
            assert!(error.detail().contains(expected), "{query}: {error:?}");
        }
        assert!(QueryParams::parse(Some("key=a"), &[]).is_err());
        assert_eq!(
            QueryParams::parse(None, &[]).unwrap(),
            QueryParams::default()
        );
    }

    #[test]
    fn invalid_limits_are_named_by_their_position() {
        for (texts, expected) in [
            (
                &["5/fortnight"][..],
                "invalid `limit`: `fortnight` is not a unit",
            ),
            (
                &["1/s", "5/month"],
                "invalid `limit[1]`: `month` has no fixed length; write 30day",
            ),
            (
                &["blocked", "1/s"],
                "invalid `limit[0]`: `blocked` must stand alone",
            ),
            (
                &["unlimited"],
                "invalid `limit`: `unlimited` must stand alone",
            ),
            (
                &["1/s; 2/s; 3/s", "4/s; 5/s"],
                "invalid `limit`: expected 1 to 4 limits, not 5",
            ),
            (&[], "invalid `limit`: expected 1 to 4 limits, not 0"),
        ] {
            let error = parse_inline_limits(texts).unwrap_err();
            assert!(error.detail().starts_with(expected), "{error:?}");
        }
    }

    #[test]
    fn invalid_body_is_reported_with_its_field() {
        for (body, expected) in [
            (
                r#"{"checks": [{"policy": "a"}, {"cost": -1}]}"#,
                "invalid `checks[1].cost`: ",
            ),
            (
                r#"{"checks": [{"key": "k"}]}"#,
                "invalid `checks[0]`: missing field `policy`",
            ),
            ("{}", "invalid body: missing field `checks`"),
            (r#"{"checks": ["#, "invalid body: EOF"),
        ] {
            let error = parse_json::<ChecksBody<'_>>(body.as_bytes()).unwrap_err();
            assert!(error.detail().starts_with(expected), "{error:?}");
        }
    }

    proptest! {
        #[test]
        fn percent_encoding_round_trips(text: String) {
            let encoded: Vec<_> = text.bytes().map(|byte| format!("%{byte:02X}")).collect();
            let encoded = encoded.concat();
            prop_assert_eq!(decode_path(&encoded).unwrap(), text.clone());
            prop_assert_eq!(decode_query(&encoded).unwrap(), text);
        }
    }

    #[tokio::test]
    async fn bodies_are_limited_individually_and_per_host() {
        let reader = BodyReader::new(&HttpLimits {
            max_total_body_bytes: 30,
            ..HttpLimits::default()
        });
        let read = async |host: u8, bytes: usize| {
            let body = Body::from(vec![b'a'; bytes]);
            reader
                .read(body, 10, Ipv4Addr::new(10, 0, 0, host).into())
                .await
        };
        let first = read(1, 10).await.unwrap();
        assert_eq!(
            read(1, 11).await.unwrap_err().problem(),
            Problem::BodyTooLarge
        );
        let over_quota = read(1, 6).await.unwrap_err();
        assert_eq!(over_quota.problem(), Problem::Overloaded);
        assert_eq!(over_quota.into_response().headers()["retry-after"], "1");
        let second = read(1, 5).await.unwrap();
        let other_host = read(2, 7).await.unwrap();
        let lengths = [&first, &second, &other_host].map(|body| body.bytes().len());
        assert_eq!(lengths, [10, 5, 7]);
        drop((first, second));
        assert_eq!(read(1, 10).await.unwrap().bytes().len(), 10);
        assert!(read(1, 0).await.unwrap().bytes().is_empty());
    }
}
