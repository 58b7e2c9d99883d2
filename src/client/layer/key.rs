//! Where the layer finds the key of a request.

use std::borrow::Cow;

use http::header::HeaderName;
use http::request::Parts;
use ratelimit_core::types::{header_key, names_credential};

/// Finds the rate limit key of a request.
///
/// It is implemented by [`AddressKey`](crate::AddressKey), [`HeaderKey`], [`GlobalKey`] and closures
/// of the form `|request: &Parts| -> Option<String>`. Implement it yourself to borrow the key
/// from the request.
pub trait KeyExtractor: Send + Sync + 'static {
    /// Returns the key, or `None` to reject the request with 400. To exempt requests from the
    /// limit, use [`skip_if`](crate::RateLimitLayer::skip_if).
    fn extract<'r>(&self, request: &'r Parts) -> Option<Cow<'r, str>>;

    /// Returns whether the keys are [credentials](crate::Check::credential). By default, they are not.
    fn is_credential(&self) -> bool {
        false
    }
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
/// An empty header, or an authorization that is only a scheme, counts as missing.
///
/// This does not authenticate. Any scheme is accepted, as is a single word without one, and each
/// invented token gets a limit of its own. So authenticate first, or limit the caller's address too
/// with [`also`](crate::RateLimitLayer::also).
///
/// Give the policy `secret_keys = true`, so that operators do not see the tokens. Without that, they
/// are secret only from the first request on, and only if the header's name means a credential, as
/// `Authorization` and `X-Api-Key` do.
///
/// A key of more than 256 bytes is rejected with 400. If your tokens can be longer, as JWTs often
/// are, use a closure that returns the authenticated user instead.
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
        let key = header_key(self.0.as_str(), value).ok()?;
        (!key.is_empty()).then_some(Cow::Borrowed(key))
    }

    fn is_credential(&self) -> bool {
        names_credential(self.0.as_str())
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
