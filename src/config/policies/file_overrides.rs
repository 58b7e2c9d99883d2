//! The keys that a file override applies to.

use ratelimit_core::policy::address::{
    AddressRange, Ipv6Prefix, ends_with_range, is_address, is_range_syntax, looks_like_ipv6,
};
use ratelimit_core::policy::looks_like_other_keys;

use super::pattern::KeyPattern;
use crate::source::{Reporter, Span};

/// The left side of an entry in `[policy.NAME.override]`, in canonical form.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FileOverrideTarget {
    Key(String),
    Range(AddressRange),
    Prefix(String),
}

impl FileOverrideTarget {
    /// Parses `text`, and reports at `span` if it is invalid or unlikely to match what it means to.
    /// Diagnostics are logged, so they do not quote the text.
    pub(super) fn read(
        text: &str,
        ipv6_prefix: Ipv6Prefix,
        span: &Span,
        reporter: &Reporter<'_>,
    ) -> Option<Self> {
        let target = Self::parse(text, ipv6_prefix)
            .inspect_err(|error| {
                reporter.error(span, format!("invalid file override: {error}"), None);
            })
            .ok()?;
        if let Some((message, hint)) = target.likely_mistake(ipv6_prefix) {
            reporter.warn(span, message, Some(hint));
        }
        Some(target)
    }

    fn parse(text: &str, ipv6_prefix: Ipv6Prefix) -> Result<Self, String> {
        // An IPv6 address has many spellings, so it is parsed like a range to get the canonical
        // one. For an IPv4-mapped address, that is the plain IPv4 address, an ordinary key.
        if is_range_syntax(text) || is_groupable(text) {
            let range: AddressRange = text.parse().map_err(|error| format!("{error}"))?;
            if ipv6_prefix.widen(range) != range {
                return Err(format!(
                    "it can never match, because IPv6 addresses are grouped by /{ipv6_prefix}; \
                     write the whole /{ipv6_prefix} network, or raise `ipv6_prefix`"
                ));
            }
            let key = range.to_string();
            let is_ipv4_address = !key.contains([':', '/']);
            return Ok(if is_ipv4_address {
                Self::Key(key)
            } else {
                Self::Range(range)
            });
        }
        match KeyPattern::parse(text).map_err(|error| error.to_string())? {
            KeyPattern::Exact(key) => Ok(Self::Key(key)),
            KeyPattern::Prefix(prefix) => Ok(Self::Prefix(prefix)),
        }
    }

    /// Whether it matches only IP addresses.
    pub(super) fn is_address(&self) -> bool {
        match self {
            Self::Key(key) => is_address(key),
            Self::Range(_) => true,
            Self::Prefix(_) => false,
        }
    }

    /// Returns a warning and its hint.
    fn likely_mistake(&self, ipv6_prefix: Ipv6Prefix) -> Option<(&'static str, &'static str)> {
        match self {
            Self::Key(key) | Self::Prefix(key) if key.trim_end_matches('*').contains('*') => {
                Some((
                    "a `*` inside a pattern matches only a literal `*`",
                    "only a final `*` is a wildcard",
                ))
            }
            Self::Key(key) if ends_with_range(key, ipv6_prefix) => Some((
                "a range after other text matches only that literal key",
                "use the bare address as the key, and the bare range here",
            )),
            // The rule by which commands refuse a key. A final `*` was escaped, and so is meant.
            Self::Key(key) if !key.ends_with('*') && looks_like_other_keys(key, ipv6_prefix) => {
                Some((
                    "this matches only a key with this very text, and not the addresses that it names",
                    "give each bare address, or each range such as \"192.0.2.0/24\", an entry of its own",
                ))
            }
            Self::Prefix(prefix) if looks_like_ipv6(prefix) => Some((
                "a prefix is compared with the text of a grouped IPv6 address, and may miss it",
                "write a range, such as \"2001:db8::/32\"",
            )),
            _ => None,
        }
    }
}

/// Whether `text` is an IPv6 address that grouping can rewrite, such as `2001:db8::1`.
fn is_groupable(text: &str) -> bool {
    Ipv6Prefix::MIN.group(text) != text
}
