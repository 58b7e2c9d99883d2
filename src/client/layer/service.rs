//! Tower middleware that checks each HTTP request before it is served.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::request::Parts;
use http::{Method, Request, Response};
use http_body::Body;
use ratelimit_core::api::{Admission, BoxFuture, Check, Error, RateLimiter, logs_failures};
use ratelimit_core::decision::Decision;
use ratelimit_core::policy::Limits;
use ratelimit_core::types::HeaderStyle;
use tower_layer::Layer;
use tower_service::Service;

use super::admitted::{Admitted, Target};
use super::body::{BoxError, RejectionBody, ResponseBody, box_body};
use super::headers::{
    BlockedRequest, MIN_RETRY_AFTER, add_quota_headers, add_retry_after, forbid_caching,
    retry_after,
};
use super::key::KeyExtractor;
use super::rejection::{Protocol, Rejection, RejectionCause};
use crate::reporter::FailureLog;

/// A tower layer that rate limits the requests of an HTTP or gRPC service (axum, tonic, hyper).
///
/// An allowed request is passed to the inner service, and its response gets the headers `RateLimit`
/// and `RateLimit-Policy` (IETF draft 12), in addition to those of other layers. Its handler
/// finds an [`Admitted`] in the request's extensions. The layer responds to other requests itself:
///
/// | result | response | with [`grpc`](Self::grpc) |
/// |---|---|---|
/// | denied | 429, with a [message](Rejection), the same headers and `Retry-After` | `RESOURCE_EXHAUSTED` |
/// | the key is missing, empty or longer than 256 bytes | 400 | `INVALID_ARGUMENT` |
/// | the cost exceeds the limit | 400 | `INVALID_ARGUMENT` |
/// | an outage, or the nodes have no room for the key | 503, with `Retry-After` | `UNAVAILABLE` |
/// | the policy is unknown, or a certificate is rejected | 500 | `INTERNAL` |
///
/// To send other responses, use [`on_rejection`](Self::on_rejection).
///
/// **To fail open**, set both the policy's `on_failure` and the client's
/// [`on_unavailable`](crate::ClientBuilder::on_unavailable) to allow. Degraded decisions get no
/// `RateLimit` headers. Failed checks are logged, as a warning at most once a minute.
///
/// The layer is ready when the inner service is, whose capacity then stays reserved during the check.
/// A request that is dropped during the check may have been counted.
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
/// To limit each IP address, use [`AddressKey`](crate::AddressKey).
///
/// # Concurrency limits
/// If a key has a limit such as `2 concurrent`, the layer takes a permit for each of its requests.
/// It renews the permit until the response's body ends or is dropped, or until the handler fails or
/// is cancelled. The request stays counted under the policy's other limits, while one that is denied
/// counts under none. A caller that stops reading keeps its permit for as long as it stays connected.
///
/// Work that can outlive the response, such as a spawned task or a WebSocket, holds the permit only
/// if you give it the request's [`Admitted`]. If an outage outlasts the permit, the work continues
/// without it. To stop the work instead, make a [reservation](crate::Client::reserve) in the handler.
#[derive(Clone)]
pub struct RateLimitLayer {
    config: Arc<LayerConfig>,
}

type RejectionFn = Arc<dyn Fn(&Rejection<'_>) -> Response<RejectionBody> + Send + Sync>;

type RequestFn<T> = Arc<dyn Fn(&Parts) -> T + Send + Sync>;

#[derive(Clone)]
struct LayerConfig {
    limiter: Arc<dyn RateLimiter>,
    key: Arc<dyn KeyExtractor>,
    default_policy: String,
    policy: RequestFn<Option<String>>,
    /// The policy and key of each further check.
    also: Vec<(String, Arc<dyn KeyExtractor>)>,
    cost: RequestFn<u64>,
    skip: RequestFn<bool>,
    limits: RequestFn<Option<Limits>>,
    is_refundable: bool,
    header_style: HeaderStyle,
    protocol: Protocol,
    on_rejection: RejectionFn,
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
        let has_own_log = limiter.backend().as_ref().is_some_and(logs_failures);
        let log = (!has_own_log).then(|| Arc::new(FailureLog::new()));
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
                is_refundable: true,
                header_style: HeaderStyle::Ietf,
                protocol: Protocol::Http,
                on_rejection: Arc::new(|rejection| rejection.response().map(box_body)),
                log,
            }),
        }
    }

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
    ///
    /// Derive the name from something that the end user cannot choose, such as a verified plan.
    #[must_use]
    pub fn policy<P: Into<String>>(
        mut self,
        policy: impl Fn(&Parts) -> Option<P> + Send + Sync + 'static,
    ) -> Self {
        let policy = move |request: &Parts| policy(request).map(Into::into);
        Arc::make_mut(&mut self.config).policy = Arc::new(policy);
        self
    }

    /// Computes the limits of each request, as an [inline policy](crate::Check::limits) under the name
    /// of its policy. If `limits` returns `None`, the configured policy of that name applies. The two
    /// are counted separately.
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

    /// Sets whether a handler can [refund](Admitted::refund) its request under a policy with a
    /// `tolerance`, as it can by default. Only checks that are not refundable are answered from memory.
    #[must_use]
    pub fn refundable(mut self, enabled: bool) -> Self {
        Arc::make_mut(&mut self.config).is_refundable = enabled;
        self
    }

    /// Sets whether responses get the `RateLimit` and `RateLimit-Policy` headers, as they do by
    /// default. A denial always gets `Retry-After`.
    #[must_use]
    pub fn headers(self, enabled: bool) -> Self {
        self.header_style(if enabled {
            HeaderStyle::Ietf
        } else {
            HeaderStyle::None
        })
    }

    /// Chooses between the IETF's headers, which are the default, and the `X-RateLimit` headers, as
    /// a node's setting `headers` does. This replaces an earlier call of [`headers`](Self::headers).
    #[must_use]
    pub fn header_style(mut self, style: HeaderStyle) -> Self {
        Arc::make_mut(&mut self.config).header_style = style;
        self
    }

    /// Lets the matching requests through without checking or counting them, so they need no key. A
    /// later call replaces this one.
    #[must_use]
    pub fn skip_if(mut self, skip: impl Fn(&Parts) -> bool + Send + Sync + 'static) -> Self {
        Arc::make_mut(&mut self.config).skip = Arc::new(skip);
        self
    }

    /// Makes the default responses gRPC statuses, for a tonic server. Without this, a gRPC client
    /// reports a denial as `UNAVAILABLE`.
    ///
    /// gRPC reports errors in headers, so every rejection then has the HTTP status 200. Do not use
    /// this behind nginx's `auth_request`, which would take that for permission.
    #[must_use]
    pub fn grpc(mut self) -> Self {
        Arc::make_mut(&mut self.config).protocol = Protocol::Grpc;
        self
    }

    /// Builds the response to every rejected request, including its status. To keep the default for
    /// some [causes](RejectionCause), return [`Rejection::response`].
    ///
    /// The layer then adds the `RateLimit` headers to a denial. It adds `Retry-After` to a denial or
    /// an outage, unless the response has that header. Every rejection gets `Cache-Control:
    /// no-store`, in place of any other header for caches.
    ///
    /// ```
    /// use axum::Json;
    /// use axum::http::{StatusCode, header::AUTHORIZATION};
    /// use axum::response::IntoResponse;
    /// use ratelimit_client::{Client, HeaderKey, RateLimitLayer, RejectionCause};
    ///
    /// # fn example(client: Client) {
    /// // The policy has `secret_keys = true`.
    /// let layer = RateLimitLayer::new(client, "api", HeaderKey::new(AUTHORIZATION))
    ///     .on_rejection(|rejection| match rejection.cause {
    ///         RejectionCause::MissingKey { .. } => StatusCode::UNAUTHORIZED.into_response(),
    ///         RejectionCause::Denied { .. } => {
    ///             (rejection.status(), Json(rejection.to_string())).into_response()
    ///         }
    ///         _ => rejection.response().into_response(),
    ///     });
    /// # }
    /// ```
    #[must_use]
    pub fn on_rejection<B>(
        mut self,
        respond: impl Fn(&Rejection<'_>) -> Response<B> + Send + Sync + 'static,
    ) -> Self
    where
        B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        let respond = move |rejection: &Rejection<'_>| respond(rejection).map(box_body);
        Arc::make_mut(&mut self.config).on_rejection = Arc::new(respond);
        self
    }
}

impl fmt::Debug for RateLimitLayer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RateLimitLayer")
            .field("policy", &self.config.default_policy)
            .finish_non_exhaustive()
    }
}

impl<S> Layer<S> for RateLimitLayer {
    type Service = RateLimit<S>;

    fn layer(&self, inner: S) -> Self::Service {
        let layer = self.clone();
        RateLimit { inner, layer }
    }
}

impl LayerConfig {
    /// Checks the request. If it may not go ahead, returns the response to it.
    async fn admit(&self, request: &Parts) -> Result<Admitted, Response<RejectionBody>> {
        let targets = match self.targets(request) {
            Ok(targets) => targets,
            Err(policy) => {
                let cause = RejectionCause::MissingKey { policy: &policy };
                return Err(self.reject(request, cause));
            }
        };

        let cost = (self.cost)(request);
        let checks = targets.iter().map(|target| target.check(cost));
        let checks = if self.is_refundable {
            checks.map(Check::refundable).collect()
        } else {
            checks.collect()
        };
        let result = self.limiter.admit(checks).await;
        self.log(&result);
        match result {
            Ok(admission) if admission.decision.allowed => {
                let limiter = Arc::clone(&self.limiter);
                let outer = request.extensions.get().cloned();
                Ok(Admitted::new(admission, targets, limiter, outer))
            }
            Ok(denied) => Err(self.deny(request, &targets, &denied.decision.decisions)),
            Err(error) => Err(self.reject(request, RejectionCause::of_error(&error))),
        }
    }

    /// The request's policies and keys. The error is the first policy whose key is missing.
    fn targets(&self, request: &Parts) -> Result<Vec<Target>, String> {
        let target = |policy: String, source: &dyn KeyExtractor| match source.extract(request) {
            Some(key) if !key.is_empty() => Ok(Target {
                policy,
                key: key.into_owned(),
                is_credential: source.is_credential(),
                limits: None,
            }),
            _ => Err(policy),
        };

        let policy = (self.policy)(request).unwrap_or_else(|| self.default_policy.clone());
        let mut targets = vec![target(policy, &*self.key)?];
        for (policy, key) in &self.also {
            targets.push(target(policy.clone(), &**key)?);
        }
        targets[0].limits = (self.limits)(request);
        Ok(targets)
    }

    fn log(&self, result: &Result<Admission, Error>) {
        match (&self.log, result) {
            (Some(log), Ok(admission)) => log.record(&admission.decision.decisions, None),
            (Some(log), Err(error)) => log.record(&[], Some(error)),
            (None, _) => {}
        }
    }

    fn deny(
        &self,
        request: &Parts,
        targets: &[Target],
        decisions: &[Decision],
    ) -> Response<RejectionBody> {
        // A degraded denial is an outage, and must not look like an exceeded limit.
        let denial = strictest(decisions).filter(|(_, decision)| !decision.is_degraded());
        let denial = denial.and_then(|(index, decision)| Some((targets.get(index)?, decision)));
        let Some((target, decision)) = denial else {
            let retry_after = MIN_RETRY_AFTER;
            return self.reject(request, RejectionCause::Unavailable { retry_after });
        };

        let cause = RejectionCause::Denied {
            policy: &target.policy,
            key: &target.key,
            decision: &decision,
        };
        let mut response = self.reject(request, cause);
        self.add_headers(&mut response, targets, decisions);
        response
    }

    fn reject(&self, request: &Parts, cause: RejectionCause<'_>) -> Response<RejectionBody> {
        let mut response = (self.on_rejection)(&Rejection {
            request,
            cause,
            protocol: self.protocol,
        });
        forbid_caching(response.headers_mut());
        if let RejectionCause::Unavailable { retry_after } = cause {
            add_retry_after(response.headers_mut(), retry_after);
        }
        response
    }

    fn add_headers<B>(
        &self,
        response: &mut Response<B>,
        targets: &[Target],
        decisions: &[Decision],
    ) {
        if decisions.iter().any(Decision::is_blocked) {
            response.extensions_mut().insert(BlockedRequest);
        }
        if let Some(longest) = decisions.iter().filter_map(retry_after).max() {
            add_retry_after(response.headers_mut(), longest);
        }
        if self.header_style != HeaderStyle::None {
            let policies = targets.iter().map(|target| target.policy.as_str());
            add_quota_headers(response, self.header_style, policies, decisions);
        }
    }
}

/// A rate limited service, created by [`RateLimitLayer`].
#[derive(Debug, Clone)]
pub struct RateLimit<S> {
    inner: S,
    layer: RateLimitLayer,
}

impl<S, ReqBody, ResBody> Service<Request<ReqBody>> for RateLimit<S>
where
    S: Service<Request<ReqBody>, Response = Response<ResBody>> + Clone + Send + 'static,
    S::Future: Send,
    ReqBody: Send + 'static,
    ResBody: Body + Send,
{
    type Response = Response<ResponseBody<ResBody>>;
    type Error = S::Error;
    type Future = RateLimitFuture<Self::Response, S::Error>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<ReqBody>) -> Self::Future {
        let config = Arc::clone(&self.layer.config);
        // Take the instance that reported readiness, and leave a clone in its place.
        let clone = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, clone);
        RateLimitFuture(Box::pin(async move {
            let (mut head, body) = request.into_parts();
            if (config.skip)(&head) {
                let response = inner.call(Request::from_parts(head, body)).await?;
                return Ok(response.map(ResponseBody::new));
            }

            let admitted = match config.admit(&head).await {
                Ok(admitted) => admitted,
                Err(rejection) => return Ok(rejection.map(ResponseBody::of_rejection)),
            };
            head.extensions.insert(admitted.clone());

            let is_head_request = head.method == Method::HEAD;
            let mut response = inner.call(Request::from_parts(head, body)).await?;
            let decisions = &admitted.decision().decisions;
            config.add_headers(&mut response, admitted.targets(), decisions);
            Ok(ResponseBody::hold(response, admitted, is_head_request).await)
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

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
}
