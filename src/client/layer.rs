//! Tower middleware that checks each HTTP request before it is served.

use std::borrow::Cow;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::header::{CONTENT_TYPE, HeaderName, HeaderValue, RETRY_AFTER};
use http::request::Parts;
use http::{HeaderMap, Request, Response, StatusCode};
use ratelimit_core::api::{BoxFuture, Check, CheckOptions, Error, RateLimiter};
use ratelimit_core::decision::Decision;
use ratelimit_core::policy::{DenialCause, Limits};
use ratelimit_core::types::{
    HeaderStyle, KeyError, Quota, QuotaUsage, Source, ceil_seconds, header_key, render_quotas,
};
use tower_layer::Layer;
use tower_service::Service;

use crate::reporter::FailureLog;

/// The shortest `Retry-After`, which is also used when no retry time is known.
const MIN_RETRY_AFTER: Duration = Duration::from_secs(1);

const GRPC_STATUS: &str = "grpc-status";

const INVALID_INPUT_MESSAGE: &str = "The rate limit key or cost is missing or invalid. \
    Send the API key or other identifier that this service expects, or a smaller request.";

/// Finds the rate limit key of a request.
///
/// It is implemented by [`HeaderKey`], [`GlobalKey`] and closures of the form
/// `|request: &Parts| -> Option<String>`. Implement it yourself to borrow the key from the request.
pub trait KeyExtractor: Send + Sync + 'static {
    /// Returns the key, or `None` to reject the request with 400. To exempt requests from the
    /// limit, use [`RateLimitLayer::skip_if`].
    fn extract<'r>(&self, request: &'r Parts) -> Option<Cow<'r, str>>;
}

impl<F: Fn(&Parts) -> Option<String> + Send + Sync + 'static> KeyExtractor for F {
    fn extract<'r>(&self, request: &'r Parts) -> Option<Cow<'r, str>> {
        self(request).map(Cow::Owned)
    }
}

/// Uses the value of a request header as the key.
///
/// The key from `Authorization` is the credential alone, so `Bearer abc` and `bearer  abc` both
/// give `abc`. A request has no key if it repeats the header or its credential is ambiguous, as in
/// `Bearer abc def`, because the service might then use another value than the one that is counted.
#[derive(Debug, Clone)]
pub struct HeaderKey(HeaderName);

impl HeaderKey {
    /// Creates an extractor for the header `name`.
    pub const fn new(name: HeaderName) -> Self {
        Self(name)
    }
}

impl KeyExtractor for HeaderKey {
    fn extract<'r>(&self, request: &'r Parts) -> Option<Cow<'r, str>> {
        let mut values = request.headers.get_all(&self.0).iter();
        let value = values.next()?.to_str().ok()?;
        if values.next().is_some() {
            return None;
        }
        header_key(self.0.as_str(), value).ok().map(Cow::Borrowed)
    }
}

/// Uses the key `all` for every request, so that they share one limit.
#[derive(Debug, Clone, Copy, Default)]
pub struct GlobalKey;

impl KeyExtractor for GlobalKey {
    fn extract<'r>(&self, _request: &'r Parts) -> Option<Cow<'r, str>> {
        Some("all".into())
    }
}

/// A denied request, as [`RateLimitLayer::on_denied`] gets it.
///
/// It displays as the message for the caller, which never has the key: `Rate limit exceeded:
/// 100/min. Retry in 30 seconds.`, `Access is blocked. Retry in 5 minutes.` or `Access is paused.
/// Retry in 1 second.`
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Denial<'a> {
    /// The request that was denied.
    pub request: &'a Parts,
    /// The policy that has denied it. Of several, this is the one with the longest wait.
    pub policy: &'a str,
    /// The request's key under that policy.
    pub key: &'a str,
    /// The decision of that policy.
    pub decision: &'a Decision,
}

impl Denial<'_> {
    /// Builds the default response: 429 with the message as plain text. A gRPC request gets it as
    /// the message of its status.
    pub fn response<B: Default + From<String>>(&self) -> Response<B> {
        Rejection::Denied.explain(self.request, self.to_string(), |text| Some(text.into()))
    }

    /// Like [`Self::response`], for a type of body that cannot be made from a string, such as
    /// tonic's. Only a gRPC request then gets the message.
    pub fn empty_response<B: Default>(&self) -> Response<B> {
        Rejection::Denied.explain(self.request, self.to_string(), |_| None)
    }
}

impl fmt::Display for Denial<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let message = self.decision.cause.map(DenialCause::message_for_caller);
        let mut message = message.unwrap_or_else(|| "rate limit exceeded".to_owned());
        message[..1].make_ascii_uppercase();
        if self.decision.permanent_block {
            return write!(f, "{message}.");
        }
        let wait = describe_wait(self.decision.retry_after.max(MIN_RETRY_AFTER));
        write!(f, "{message}. Retry in {wait}.")
    }
}

/// Rounds up to the largest unit of which `wait` has at least two: 90 s stay 90 seconds, and 130 s
/// become 3 minutes.
///
/// A sliding window can hold a permit for 1/120 longer than its length, and `1000/day` should not
/// say "25 hours". So a wait that is up to 1 % above the nearest whole number is "about 24 hours".
fn describe_wait(wait: Duration) -> String {
    const UNITS: [(u64, &str); 3] = [(86_400, "day"), (3600, "hour"), (60, "minute")];
    let seconds = ceil_seconds(ceil_millis(wait));
    let largest = UNITS.into_iter().find(|(length, _)| seconds >= 2 * length);
    let (length, unit) = largest.unwrap_or((1, "second"));

    let excess = seconds % length;
    if excess > 0 && excess <= (seconds / 100).min(length / 2) {
        return format!("about {} {unit}s", seconds / length);
    }
    match seconds.div_ceil(length) {
        1 => format!("1 {unit}"),
        count => format!("{count} {unit}s"),
    }
}

/// Builds the response to a denied request, with body type `B`. It is implemented by closures of
/// the form `|denial: &Denial| -> Response<B>`. See [`RateLimitLayer::on_denied`].
pub trait DenialResponse<B>: Send + Sync + 'static {
    /// Returns the response.
    fn respond(&self, denial: &Denial<'_>) -> Response<B>;

    /// Makes the body of a 400 from its message. The default, which closures use, leaves the body
    /// empty, because not every type of body can be made from a string.
    fn text_body(&self, _message: String) -> Option<B> {
        None
    }
}

impl<B, F: Fn(&Denial<'_>) -> Response<B> + Send + Sync + 'static> DenialResponse<B> for F {
    fn respond(&self, denial: &Denial<'_>) -> Response<B> {
        self(denial)
    }
}

/// The default [`DenialResponse`], which is [`Denial::response`].
#[derive(Debug, Clone, Copy, Default)]
pub struct DefaultDenial;

impl<B: Default + From<String>> DenialResponse<B> for DefaultDenial {
    fn respond(&self, denial: &Denial<'_>) -> Response<B> {
        denial.response()
    }

    fn text_body(&self, message: String) -> Option<B> {
        Some(message.into())
    }
}

/// Marks the response to a blocked request, so that outer layers show no permits either.
#[derive(Debug, Clone, Copy)]
struct BlockedRequest;

/// A tower layer that rate limits the requests of an HTTP or gRPC service (axum, tonic, hyper).
///
/// An allowed request is passed to the inner service, and its response gets the headers `RateLimit`
/// and `RateLimit-Policy` (IETF draft 10), in addition to those of other layers. The layer responds
/// to other requests itself:
///
/// | result | HTTP | gRPC |
/// |---|---|---|
/// | denied | 429, with a [message](Denial), the same headers and `Retry-After` | `RESOURCE_EXHAUSTED` |
/// | the key is missing, empty or longer than 256 bytes | 400 | `INVALID_ARGUMENT` |
/// | the cost exceeds the limit | 400 | `INVALID_ARGUMENT` |
/// | an outage, or any other error such as an unknown policy | 503, with `Retry-After` | `UNAVAILABLE` |
///
/// The default 429 needs a type of body that can be made from a string, as axum's can. With another,
/// such as tonic's, add `.on_denied(|denial| denial.empty_response())`.
///
/// **To fail open**, set both the policy's `on_failure` and the client's
/// [`on_unavailable`](crate::ClientBuilder::on_unavailable) to allow. Degraded decisions get no
/// `RateLimit` headers. Failed checks are logged, as a warning at most once a minute.
///
/// The layer is ready when the inner service is, and holds that readiness during the check. A
/// request that is dropped during the check may have been counted.
///
/// The layer makes plain checks, so a key with a concurrency limit always gets 503. Use
/// [`Client::reserve`](crate::Client::reserve) in the handler instead.
///
/// ```no_run
/// use ratelimit_client::{Client, HeaderKey, RateLimitLayer};
/// use http::{HeaderName, Method};
///
/// # fn example(client: Client) {
/// // Set `secret_keys = true` in the policy, so that the nodes show and store only hashes.
/// let api_key = HeaderKey::new(HeaderName::from_static("x-api-key"));
/// let layer = RateLimitLayer::new(client, "api", api_key)
///     .cost(|request| if request.method == Method::POST { 5 } else { 1 })
///     .skip_if(|request| request.uri.path() == "/health");
/// # }
/// ```
///
/// This example limits by client address in axum. The cluster groups IPv6 addresses by their
/// prefix:
///
/// ```no_run
/// use std::net::SocketAddr;
///
/// use axum::extract::ConnectInfo;
/// use ratelimit_client::{Client, RateLimitLayer};
/// use http::request::Parts;
///
/// fn client_address(request: &Parts) -> Option<String> {
///     let peer = request.extensions.get::<ConnectInfo<SocketAddr>>()?;
///     Some(peer.0.ip().to_string())
/// }
///
/// # async fn example(client: Client, app: axum::Router, listener: tokio::net::TcpListener)
/// # -> std::io::Result<()> {
/// let app = app.layer(RateLimitLayer::new(client, "per-address", client_address));
/// axum::serve(listener, app.into_make_service_with_connect_info::<SocketAddr>()).await
/// # }
/// ```
///
/// Behind a reverse proxy, that address is the proxy's. Use the last entry of `X-Forwarded-For`
/// instead, which the proxy has added; the earlier ones can be forged.
pub struct RateLimitLayer<D = DefaultDenial> {
    config: Arc<LayerConfig>,
    on_denied: Arc<D>,
}

type RequestFn<T> = Arc<dyn Fn(&Parts) -> T + Send + Sync>;

#[derive(Clone)]
struct LayerConfig {
    limiter: Arc<dyn RateLimiter>,
    key: Arc<dyn KeyExtractor>,
    default_policy: String,
    policy: RequestFn<Option<&'static str>>,
    /// The policy and key of each further check.
    also: Vec<(String, Arc<dyn KeyExtractor>)>,
    cost: RequestFn<u64>,
    skip: RequestFn<bool>,
    limits: RequestFn<Option<Limits>>,
    sends_headers: bool,
    /// `None` if the limiter has a log of its own.
    log: Option<Arc<FailureLog>>,
}

impl RateLimitLayer {
    /// Creates a layer that checks each request's key under `policy`, with a cost of 1.
    pub fn new(
        limiter: impl RateLimiter + 'static,
        policy: impl Into<String>,
        key: impl KeyExtractor,
    ) -> Self {
        let log = (!limiter.logs_failures()).then(|| Arc::new(FailureLog::new()));
        Self {
            config: Arc::new(LayerConfig {
                limiter: Arc::new(limiter),
                key: Arc::new(key),
                default_policy: policy.into(),
                policy: Arc::new(|_| None),
                also: Vec::new(),
                cost: Arc::new(|_| 1),
                skip: Arc::new(|_| false),
                limits: Arc::new(|_| None),
                sends_headers: true,
                log,
            }),
            on_denied: Arc::new(DefaultDenial),
        }
    }
}

impl<D> RateLimitLayer<D> {
    /// Also checks each request's `key` under `policy`. A request is counted under all of the
    /// layer's policies or none, as by [`Client::check_all`](crate::Client::check_all), and needs
    /// all of their keys.
    #[must_use]
    pub fn also(mut self, policy: impl Into<String>, key: impl KeyExtractor) -> Self {
        let config = Arc::make_mut(&mut self.config);
        config.also.push((policy.into(), Arc::new(key)));
        self
    }

    /// Computes the cost of each request, which is the same under all of the layer's policies.
    #[must_use]
    pub fn cost(mut self, cost: impl Fn(&Parts) -> u64 + Send + Sync + 'static) -> Self {
        Arc::make_mut(&mut self.config).cost = Arc::new(cost);
        self
    }

    /// Chooses the policy of each request. `None` selects the one given to [`RateLimitLayer::new`].
    /// Policies added with [`RateLimitLayer::also`] are not affected.
    #[must_use]
    pub fn policy(
        mut self,
        policy: impl Fn(&Parts) -> Option<&'static str> + Send + Sync + 'static,
    ) -> Self {
        Arc::make_mut(&mut self.config).policy = Arc::new(policy);
        self
    }

    /// Computes the limits of each request, as an [inline policy](Check::limits) under the name of
    /// its policy. `None` selects the configured policy of that name, which has its own counts.
    /// Policies added with [`RateLimitLayer::also`] are not affected.
    ///
    /// Derive the limits from something that the end user cannot choose, such as a verified plan.
    #[must_use]
    pub fn limits(
        mut self,
        limits: impl Fn(&Parts) -> Option<Limits> + Send + Sync + 'static,
    ) -> Self {
        Arc::make_mut(&mut self.config).limits = Arc::new(limits);
        self
    }

    /// Sets whether responses get the `RateLimit` and `RateLimit-Policy` headers, as they do by
    /// default. A denial always gets `Retry-After`.
    #[must_use]
    pub fn headers(mut self, enabled: bool) -> Self {
        Arc::make_mut(&mut self.config).sends_headers = enabled;
        self
    }

    /// Lets the matching requests through without checking or counting them.
    #[must_use]
    pub fn skip_if(mut self, skip: impl Fn(&Parts) -> bool + Send + Sync + 'static) -> Self {
        Arc::make_mut(&mut self.config).skip = Arc::new(skip);
        self
    }

    /// Builds the response to a denied request, including its status. The layer adds the
    /// `RateLimit` headers, and `Retry-After` unless the response has one. To only log a denial,
    /// return [`Denial::response`].
    #[must_use]
    pub fn on_denied<B, F>(self, respond: F) -> RateLimitLayer<F>
    where
        F: Fn(&Denial<'_>) -> Response<B> + Send + Sync + 'static,
    {
        RateLimitLayer {
            config: self.config,
            on_denied: Arc::new(respond),
        }
    }
}

impl<D> Clone for RateLimitLayer<D> {
    fn clone(&self) -> Self {
        Self {
            config: Arc::clone(&self.config),
            on_denied: Arc::clone(&self.on_denied),
        }
    }
}

impl<D> fmt::Debug for RateLimitLayer<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RateLimitLayer")
            .field("policy", &self.config.default_policy)
            .finish_non_exhaustive()
    }
}

impl<S, D> Layer<S> for RateLimitLayer<D> {
    type Service = RateLimit<S, D>;

    fn layer(&self, inner: S) -> Self::Service {
        let layer = self.clone();
        RateLimit { inner, layer }
    }
}

impl LayerConfig {
    /// Returns the decision of `policy`, followed by those of the further checks.
    async fn check(&self, policy: &str, request: &Parts) -> Result<Vec<Decision>, Error> {
        let key = self.key.extract(request).ok_or(KeyError::Empty)?;
        let cost = (self.cost)(request);
        let mut first = Check::new(policy, &key).cost(cost);
        if let Some(limits) = (self.limits)(request) {
            first = first.limits(limits);
        }
        if self.also.is_empty() {
            let decision = self.limiter.decide(first, CheckOptions::default()).await?;
            return Ok(vec![decision]);
        }

        let mut targets = Vec::new();
        for (policy, key) in &self.also {
            targets.push((policy, key.extract(request).ok_or(KeyError::Empty)?));
        }
        let others = targets
            .iter()
            .map(|(policy, key)| Check::new(policy, key).cost(cost));
        let checks = std::iter::once(first).chain(others).collect();
        Ok(self.limiter.check_all(checks).await?.decisions)
    }

    /// The policy and the key of the decision that [`Self::check`] has returned at `index`.
    fn target<'a>(
        &'a self,
        index: usize,
        first_policy: &'a str,
        request: &'a Parts,
    ) -> (&'a str, Cow<'a, str>) {
        let further = index.checked_sub(1).and_then(|index| self.also.get(index));
        let (policy, key) = match further {
            Some((policy, key)) => (policy.as_str(), key),
            None => (first_policy, &self.key),
        };
        (policy, key.extract(request).unwrap_or_default())
    }
}

/// A rate limited service, created by [`RateLimitLayer`].
pub struct RateLimit<S, D = DefaultDenial> {
    inner: S,
    layer: RateLimitLayer<D>,
}

impl<S: Clone, D> Clone for RateLimit<S, D> {
    fn clone(&self) -> Self {
        self.layer.layer(self.inner.clone())
    }
}

impl<S: fmt::Debug, D> fmt::Debug for RateLimit<S, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RateLimit")
            .field("inner", &self.inner)
            .field("layer", &self.layer)
            .finish()
    }
}

impl<S, D, ReqBody, ResBody> Service<Request<ReqBody>> for RateLimit<S, D>
where
    S: Service<Request<ReqBody>, Response = Response<ResBody>> + Clone + Send + 'static,
    S::Future: Send,
    D: DenialResponse<ResBody>,
    ReqBody: Send + 'static,
    ResBody: Default,
{
    type Response = Response<ResBody>;
    type Error = S::Error;
    type Future = RateLimitFuture<Response<ResBody>, S::Error>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<ReqBody>) -> Self::Future {
        let RateLimitLayer { config, on_denied } = self.layer.clone();
        // Take the instance that reported readiness, and leave a clone in its place.
        let clone = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, clone);
        RateLimitFuture(Box::pin(async move {
            let (head, body) = request.into_parts();
            if (config.skip)(&head) {
                return inner.call(Request::from_parts(head, body)).await;
            }
            let policy = (config.policy)(&head).unwrap_or(&config.default_policy);
            let (result, decisions) = match config.check(policy, &head).await {
                Ok(decisions) => (
                    strictest(&decisions).ok_or(Error::UnexpectedResponse),
                    decisions,
                ),
                Err(error) => (Err(error), Vec::new()),
            };
            if let Some(log) = &config.log {
                log.record(&decisions, result.as_ref().err());
            }

            // A degraded denial is an outage, and must not look like an exceeded limit.
            let (index, decision) = match result {
                Ok((index, decision)) if decision.allowed || !decision.is_degraded() => {
                    (index, decision)
                }
                Err(error) if error.is_invalid_input() => {
                    let message = INVALID_INPUT_MESSAGE.to_owned();
                    let text_body = |text| on_denied.text_body(text);
                    return Ok(Rejection::InvalidInput.explain(&head, message, text_body));
                }
                unavailable => {
                    let hint = unavailable
                        .err()
                        .and_then(|e| e.refusal()?.retry_after_ms());
                    let retry_after = Duration::from_millis(hint.unwrap_or(0));
                    let mut response = Rejection::Unavailable.respond(&head);
                    add_retry_after(response.headers_mut(), retry_after.max(MIN_RETRY_AFTER));
                    return Ok(response);
                }
            };
            let mut response = if decision.allowed {
                inner.call(Request::from_parts(head, body)).await?
            } else {
                let (policy, key) = config.target(index, policy, &head);
                on_denied.respond(&Denial {
                    request: &head,
                    policy,
                    key: &key,
                    decision: &decision,
                })
            };
            if decisions.iter().any(Decision::is_blocked) {
                response.extensions_mut().insert(BlockedRequest);
            }
            if config.sends_headers {
                let also = config.also.iter().map(|(policy, _)| policy.as_str());
                let policies = std::iter::once(policy).chain(also);
                add_decision_headers(&mut response, policies, &decisions);
            } else if !decision.allowed {
                let retry_after = decision.retry_after.max(MIN_RETRY_AFTER);
                add_retry_after(response.headers_mut(), retry_after);
            }
            Ok(response)
        }))
    }
}

/// The response future of [`RateLimit`].
#[must_use = "futures do nothing unless polled"]
pub struct RateLimitFuture<T, E>(BoxFuture<'static, Result<T, E>>);

impl<T, E> Future for RateLimitFuture<T, E> {
    type Output = Result<T, E>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.as_mut().poll(cx)
    }
}

impl<T, E> fmt::Debug for RateLimitFuture<T, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RateLimitFuture").finish_non_exhaustive()
    }
}

#[derive(Debug, Clone, Copy)]
enum Rejection {
    Denied,
    InvalidInput,
    Unavailable,
}

impl Rejection {
    /// Builds a response that carries `message`, in its gRPC status or else in its body.
    fn explain<B: Default>(
        self,
        request: &Parts,
        message: String,
        text_body: impl FnOnce(String) -> Option<B>,
    ) -> Response<B> {
        let mut response = self.respond(request);
        if response.headers().contains_key(GRPC_STATUS) {
            // The message is printable ASCII without `%`, so it needs no percent-encoding.
            if let Ok(message) = HeaderValue::try_from(message) {
                response.headers_mut().insert("grpc-message", message);
            }
        } else if let Some(body) = text_body(message) {
            let plain_text = HeaderValue::from_static("text/plain; charset=utf-8");
            response.headers_mut().insert(CONTENT_TYPE, plain_text);
            *response.body_mut() = body;
        }
        response
    }

    /// Builds an empty response in the protocol of `request`.
    fn respond<B: Default>(self, request: &Parts) -> Response<B> {
        let (http_status, grpc_status) = match self {
            Self::Denied => (StatusCode::TOO_MANY_REQUESTS, 8), // RESOURCE_EXHAUSTED
            Self::InvalidInput => (StatusCode::BAD_REQUEST, 3), // INVALID_ARGUMENT
            Self::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, 14), // UNAVAILABLE
        };
        let mut response = Response::new(B::default());
        let content_type = request.headers.get(CONTENT_TYPE);
        match content_type.filter(|value| value.as_bytes().starts_with(b"application/grpc")) {
            // A trailers-only response. gRPC clients would report a plain 429 as UNAVAILABLE.
            Some(content_type) => {
                let headers = response.headers_mut();
                headers.insert(CONTENT_TYPE, content_type.clone());
                headers.insert(GRPC_STATUS, HeaderValue::from(grpc_status));
            }
            None => *response.status_mut() = http_status,
        }
        response
    }
}

/// Returns the decision that determines the response, and its index: a denial if there is one,
/// preferably one that was not caused by an outage, and of those the first with the longest wait.
fn strictest(decisions: &[Decision]) -> Option<(usize, Decision)> {
    let rank = |(_, decision): &(usize, Decision)| {
        (
            !decision.allowed,
            !decision.is_degraded(),
            decision.permanent_block,
            decision.retry_after,
        )
    };
    decisions.iter().copied().enumerate().rev().max_by_key(rank)
}

/// Adds `Retry-After` for a denial, and the `RateLimit` headers of the decisions that have a quota.
fn add_decision_headers<'a, B>(
    response: &mut Response<B>,
    policies: impl IntoIterator<Item = &'a str>,
    decisions: &[Decision],
) {
    let is_blocked = response.extensions().get::<BlockedRequest>().is_some();
    let headers = response.headers_mut();
    let retry_after = |d: &Decision| (!d.allowed).then(|| d.retry_after.max(MIN_RETRY_AFTER));
    if let Some(longest) = decisions.iter().filter_map(retry_after).max() {
        add_retry_after(headers, longest);
    }

    let quotas: Vec<_> = policies
        .into_iter()
        .zip(decisions)
        .filter(|(_, decision)| has_quota(decision))
        .map(|(name, decision)| Quota {
            name,
            permits: decision.limit,
            window_ms: ceil_millis(decision.window),
            // The layer makes no reservations, so it cannot pass a concurrency limit.
            is_concurrency: false,
            usage: (decision.is_blocked() || !is_blocked).then(|| QuotaUsage {
                remaining: decision.remaining,
                reset_after_ms: ceil_millis(decision.reset_after),
                replenish_after_ms: ceil_millis(decision.replenish_after),
                retry_after_ms: retry_after(decision).map(ceil_millis),
                is_blocked: decision.is_blocked(),
            }),
        })
        .collect();
    render_quotas(&quotas, HeaderStyle::Ietf, |name, value| {
        // Both headers are lists, to which an inner layer may already have added its own limit.
        if let Ok(value) = HeaderValue::try_from(value) {
            headers.append(name, value);
        }
    });
}

const fn has_quota(decision: &Decision) -> bool {
    match decision.source {
        Source::Degraded | Source::Unlimited => false,
        Source::Blocked => !decision.allowed,
        _ => true,
    }
}

fn add_retry_after(headers: &mut HeaderMap, retry_after: Duration) {
    let seconds = ceil_seconds(ceil_millis(retry_after));
    headers.entry(RETRY_AFTER).or_insert_with(|| seconds.into());
}

fn ceil_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use ratelimit_core::types::Source;

    use super::*;

    #[test]
    fn a_real_denial_takes_precedence_over_an_outage() {
        let denied = |seconds| Decision::deny(1, Duration::from_secs(seconds));
        let mut outage = denied(60);
        outage.source = Source::Degraded;
        let decisions = [denied(1), denied(9), outage, Decision::allow(1, 0)];
        assert_eq!(strictest(&decisions), Some((1, denied(9))));
        assert_eq!(strictest(&decisions[2..]), Some((0, outage)));
    }

    #[test]
    fn the_message_gives_the_cause_and_the_wait_rounded_up() {
        let limit = DenialCause::Limit("100/min".parse().unwrap());
        let (request, ()) = Request::new(()).into_parts();
        for (cause, wait_ms, expected) in [
            (
                limit,
                29_001,
                "Rate limit exceeded: 100/min. Retry in 30 seconds.",
            ),
            (
                DenialCause::Pause,
                0,
                "Access is paused. Retry in 1 second.",
            ),
            (
                DenialCause::Pause,
                119_000,
                "Access is paused. Retry in 119 seconds.",
            ),
            (
                DenialCause::BlockFor,
                120_000,
                "Access is blocked. Retry in 2 minutes.",
            ),
            (
                DenialCause::AdminBlock,
                7_300_000,
                "Access is blocked. Retry in 3 hours.",
            ),
            (
                DenialCause::PolicyBlock,
                172_800_000,
                "Access is blocked. Retry in 2 days.",
            ),
        ] {
            let mut decision = Decision::deny(100, Duration::from_millis(wait_ms));
            decision.cause = Some(cause);
            let denial = Denial {
                request: &request,
                policy: "api",
                key: "secret",
                decision: &decision,
            };
            assert_eq!(denial.response::<String>().body(), expected);
        }
    }

    #[test]
    fn the_rounding_of_a_window_does_not_add_a_whole_unit() {
        for (seconds, expected) in [
            (3630, "about 60 minutes"),
            (7199, "120 minutes"),
            (87_120, "about 24 hours"),
            (87_300, "25 hours"),
        ] {
            assert_eq!(describe_wait(Duration::from_secs(seconds)), expected);
        }
    }

    #[test]
    fn both_headers_of_a_denial_give_the_same_retry_time_rounded_up() {
        for (retry_after_ms, expected) in [(0, "1"), (1000, "1"), (1001, "2"), (13_500, "14")] {
            let mut decision = Decision::deny(100, Duration::from_millis(retry_after_ms));
            decision.reset_after = Duration::from_secs(60);
            let mut response = Response::new(());
            add_decision_headers(&mut response, ["api"], &[decision]);
            let headers = response.headers();
            assert_eq!(headers["ratelimit"], format!("\"api\";r=0;t={expected}"));
            assert_eq!(headers["retry-after"], expected);
        }
    }
}
