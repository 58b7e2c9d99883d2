//! The parts of [`RateLimitLayer`](crate::RateLimitLayer): its service, its responses and their
//! headers, and the networks of [trusted proxies](crate::AddressKey::trusted_proxies).

pub(crate) mod address;
pub(crate) mod admitted;
mod body;
mod headers;
pub(crate) mod key;
pub(crate) mod rejection;
pub(crate) mod service;

pub use body::ResponseBody;
pub use ratelimit_core::policy::address::{AddressRange, RangeError};
pub use ratelimit_core::types::HeaderStyle;
pub use service::{RateLimit, RateLimitFuture};
