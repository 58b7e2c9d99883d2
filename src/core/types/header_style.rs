//! The choice of rate limit headers.

/// Which rate limit headers to include in responses. The HTTP API defaults to `ietf`, and Envoy
/// domains to `none`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum HeaderStyle {
    /// `RateLimit-Policy` and `RateLimit`, from draft-ietf-httpapi-ratelimit-headers-10.
    Ietf,
    /// `X-RateLimit-Limit`, `X-RateLimit-Remaining` and `X-RateLimit-Reset` (in seconds from now).
    XRateLimit,
    /// Both sets of headers.
    Both,
    /// Neither set. HTTP denials still include `Retry-After`.
    None,
}

impl HeaderStyle {
    /// All variants.
    pub const ALL: [Self; 4] = [Self::Ietf, Self::XRateLimit, Self::Both, Self::None];

    pub(crate) const fn has_ietf(self) -> bool {
        matches!(self, Self::Ietf | Self::Both)
    }

    pub(crate) const fn has_x_ratelimit(self) -> bool {
        matches!(self, Self::XRateLimit | Self::Both)
    }

    /// The name used in `node.toml` and `limits.toml`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Ietf => "ietf",
            Self::XRateLimit => "x-ratelimit",
            Self::Both => "both",
            Self::None => "none",
        }
    }
}
