//! The choice of rate limit headers.

use strum::{Display, IntoStaticStr, VariantArray};

/// Which rate limit headers to include in responses. The HTTP API defaults to `ietf`, and Envoy
/// domains to `none`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Display, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum HeaderStyle {
    /// `RateLimit-Policy` and `RateLimit`, from draft-ietf-httpapi-ratelimit-headers-12.
    Ietf,
    /// `X-RateLimit-Limit`, `X-RateLimit-Remaining` and `X-RateLimit-Reset` (in seconds from now).
    #[strum(to_string = "x-ratelimit")]
    XRateLimit,
    /// Both sets of headers.
    Both,
    /// Neither set. HTTP denials still include `Retry-After`.
    None,
}

impl HeaderStyle {
    pub(crate) const fn has_ietf(self) -> bool {
        matches!(self, Self::Ietf | Self::Both)
    }

    pub(crate) const fn has_x_ratelimit(self) -> bool {
        matches!(self, Self::XRateLimit | Self::Both)
    }
}
