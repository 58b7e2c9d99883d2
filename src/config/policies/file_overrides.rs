//! The keys that a file override applies to, and whether they are those that it means.

use ratelimit_core::policy::address::{
    AddressRange, Ipv6Prefix, ends_with_range, is_address, is_range_syntax, looks_like_ipv6,
};
use ratelimit_core::policy::{PolicySet, looks_like_other_keys};
use ratelimit_core::types::KeyHash;

use super::pattern::KeyPattern;
use crate::source::{Reporter, Span};

const LITERAL_ADVICE: &str =
    "if your checks send this very text, write the value as `{ limits = …, literal = true }`";

/// The left side of an entry in `[policy.NAME.override]`, in canonical form.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FileOverrideTarget {
    Key(String),
    Range(AddressRange),
    Prefix(String),
}

impl FileOverrideTarget {
    /// Parses `text`, and reports at `span` if it is invalid or may miss some keys.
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
        if matches!(&target, Self::Prefix(prefix) if looks_like_ipv6(prefix)) {
            reporter.warn(
                span,
                "a prefix is compared with the text of a grouped IPv6 address, and may miss it",
                Some("write a range, such as \"2001:db8::/32\""),
            );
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

    /// Its name in a rendered file.
    pub(super) fn name(&self) -> String {
        match self {
            Self::Key(key) => KeyPattern::Exact(key.clone()).to_string(),
            Self::Range(range) => range.to_string(),
            Self::Prefix(prefix) => KeyPattern::Prefix(prefix.clone()).to_string(),
        }
    }

    /// Returns a message and its hint, if it would not match the keys that it evidently means.
    ///
    /// For a key, this is the rule by which commands refuse one. A final `*` has been escaped, and
    /// so is meant.
    pub(super) fn mistake(&self, ipv6_prefix: Ipv6Prefix) -> Option<(&'static str, String)> {
        let (text, is_mistake) = match self {
            Self::Key(key) => {
                let is_mistake = !key.ends_with('*') && looks_like_other_keys(key, ipv6_prefix);
                (key, is_mistake)
            }
            Self::Prefix(prefix) => {
                let is_mistake = prefix.contains('*') || prefix.starts_with(char::is_whitespace);
                (prefix, is_mistake)
            }
            Self::Range(_) => return None,
        };
        if !is_mistake {
            return None;
        }

        let (message, advice) = if text.trim() != text {
            (
                "the white space around this name is a part of the key",
                "remove it",
            )
        } else if text.contains('*') {
            (
                "a `*` inside a pattern matches only a literal `*`",
                "only a final `*` is a wildcard",
            )
        } else if KeyHash::matches(text) {
            (
                "this matches only a key with this very text, and not the key that has this hash",
                "pass the hash to `ratelimitctl block` or `override set`, with --key-hash",
            )
        } else if ends_with_range(text, ipv6_prefix) {
            (
                "a range after other text matches only that literal key",
                "use the bare address as the key, and the bare range here",
            )
        } else {
            (
                "this matches only a key with this very text, and not the addresses that it names",
                "give each bare address, or each range such as \"192.0.2.0/24\", an entry of its own",
            )
        };
        Some((message, format!("{advice}; {LITERAL_ADVICE}")))
    }
}

/// Refuses the first file override that `new` adds or changes, and that would not match the keys
/// that it evidently means. Those that are the same in `old` pass, since earlier releases took them.
///
/// # Errors
/// A message for the user, with advice. It has the entry's name only if it `may_quote` keys.
pub fn check_file_overrides(
    old: &PolicySet,
    new: &PolicySet,
    may_quote: bool,
) -> Result<(), String> {
    for (policy_name, policy) in &new.policies {
        let before = old.policies.get(policy_name);
        let keys = policy.exact.iter().map(|(key, limits)| {
            let is_same = before.and_then(|it| it.exact.get(key)) == Some(limits);
            (FileOverrideTarget::Key(key.clone()), is_same)
        });
        let prefixes = policy.prefixes.iter().map(|(prefix, limits)| {
            let is_same = before.and_then(|it| it.prefixes.get(prefix)) == Some(limits);
            (FileOverrideTarget::Prefix(prefix.clone()), is_same)
        });

        for (target, is_same) in keys.chain(prefixes) {
            let Some((message, hint)) = target.mistake(new.ipv6_prefix) else {
                continue;
            };
            let name = target.name();
            let was_literal = before.is_some_and(|it| it.literal_overrides.contains(&name));
            if policy.literal_overrides.contains(&name) || (is_same && !was_literal) {
                continue;
            }
            let entry = if may_quote {
                format!("the file override {name:?}")
            } else {
                "a file override".to_owned()
            };
            return Err(format!(
                "{entry} of policy `{policy_name}` cannot do what it says: {message} ({hint}).\n\
                 `ratelimitctl config validate FILE` shows the lines of all such entries"
            ));
        }
    }
    Ok(())
}

/// Whether `text` is an IPv6 address that grouping can rewrite, such as `2001:db8::1`.
fn is_groupable(text: &str) -> bool {
    Ipv6Prefix::MIN.group(text) != text
}
