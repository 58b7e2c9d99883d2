//! Recognises keys for which a command would not do what was meant.
//!
//! A stored override, a pause and a usage belong to one key, so a block of `198.51.100.0/24` would
//! block nobody. Only the policy file matches ranges and prefixes.

use core::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::address::{AddressRange, Ipv6Prefix, ends_with_range, is_range_syntax, parse_address};
use super::{FileOverrideKeys, Limits};
use crate::types::{BY_HASH, KeyHash, escape_key, quote_for_toml};

const HASH_ADVICE: &str = "looks like the hash of a key; pass it as `key_hash` over HTTP, with \
    `--key-hash`, as a `KeyHash` in Rust, Python and TypeScript, or with `ByHash()` in Go";

const LITERAL_ADVICE: &str =
    "If your checks send this very text as their key, set the option `literal`";

/// What a key was evidently meant as.
#[derive(Debug, PartialEq, Eq)]
enum Meaning {
    /// The keys that this file override matches.
    Pattern(String),
    /// Several keys, written in a way that the policy file does not match either.
    InvalidPattern,
    AllKeys,
    /// One address, which checks spell differently.
    Address(IpAddr),
    /// The key that has this hash.
    Hash,
    /// The same text without the white space around it.
    Trimmed,
}

/// What a text was evidently meant as, if not as the key that has this very text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OtherKeys {
    /// The keys of a range or a prefix, which only the policy file can match.
    Pattern(FileOverrideKeys),
    /// One address, which checks spell like this.
    Address(String),
    /// Several keys that no file override could match, or something that is secret.
    Unclear,
}

/// Returns `None` for an ordinary key, also with white space around it, and for a hash. It quotes
/// nothing of a key that `is_secret`.
pub fn other_keys(key: &str, is_secret: bool, ipv6_prefix: Ipv6Prefix) -> Option<OtherKeys> {
    Some(match meaning(key, ipv6_prefix)? {
        Meaning::Hash | Meaning::Trimmed => return None,
        _ if is_secret => OtherKeys::Unclear,
        Meaning::Pattern(text) => OtherKeys::Pattern(match text.strip_suffix('*') {
            Some(prefix) => FileOverrideKeys::Prefix(prefix.to_owned()),
            None => FileOverrideKeys::Range(text),
        }),
        Meaning::Address(address) => OtherKeys::Address(address.to_string()),
        Meaning::InvalidPattern | Meaning::AllKeys => OtherKeys::Unclear,
    })
}

/// Whether `key` is evidently meant as other keys than itself: it is a range, a pattern, a hash,
/// an address in a spelling that checks do not use, or a key with white space around it.
pub fn looks_like_other_keys(key: &str, ipv6_prefix: Ipv6Prefix) -> bool {
    meaning(key, ipv6_prefix).is_some()
}

/// Refuses the text of a key if it looks like a hash. It was probably copied from a listing, and a
/// command would succeed on another key than was meant. It cannot be taken for that hash either,
/// because end users choose the text of their keys.
///
/// # Errors
/// A message for the user, with advice.
pub fn refuse_hash_as_text(policy: &str, key: &str) -> Result<(), String> {
    if policy.starts_with(BY_HASH) || !KeyHash::matches(key.trim()) {
        return Ok(());
    }
    Err(format!(
        "the key {HASH_ADVICE}. {LITERAL_ADVICE} (`literal=true` in the query, or `--literal` on \
         the command line)"
    ))
}

/// Accepts only an ordinary key. `limits` are those that it was to get, if any.
///
/// # Errors
/// A message for the user, with advice. It does not quote a key that `is_secret`.
pub fn require_single_key(
    policy: &str,
    key: &str,
    is_secret: bool,
    ipv6_prefix: Ipv6Prefix,
    limits: Option<&Limits>,
) -> Result<(), String> {
    const SEVERAL: &str = "stands for several keys, but this change applies to one";

    let Some(meaning) = meaning(key, ipv6_prefix) else {
        return Ok(());
    };
    let table = if policy.contains(['.', ':']) {
        format!("[policy.{policy:?}.override]")
    } else {
        format!("[policy.{policy}.override]")
    };
    let advice = match (meaning, limits) {
        (Meaning::Hash, _) => HASH_ADVICE.to_owned(),
        (Meaning::Trimmed, _) => "starts or ends with white space; remove that".to_owned(),
        _ if is_secret => "looks like several keys, or a misspelt address; name one key".to_owned(),
        (Meaning::Pattern(pattern), Some(limits)) => {
            let limits = limits.to_string();
            let pattern = quote_for_toml(&pattern);
            format!("{SEVERAL}; add `{pattern} = {limits:?}` to `{table}` in limits.toml")
        }
        (Meaning::InvalidPattern, Some(_)) => format!(
            "{SEVERAL}; add a range such as \"192.0.2.0/24\" or a prefix such as \"trial-*\" to \
             `{table}` in limits.toml"
        ),
        (Meaning::Pattern(_) | Meaning::InvalidPattern, None) => {
            format!("{SEVERAL}; repeat it for each key")
        }
        (Meaning::AllKeys, _) => format!("{SEVERAL}; change the policy itself in limits.toml"),
        (Meaning::Address(address), _) => {
            format!("is not the key under which that address is counted; write `{address}`")
        }
    };
    let subject = if is_secret {
        "the key".to_owned()
    } else {
        format!("`{}`", escape_key(key))
    };
    Err(format!(
        "{subject} {advice}. {LITERAL_ADVICE} (`\"literal\": true` in JSON, or `--literal` on the \
         command line)"
    ))
}

/// Returns `None` for an ordinary key.
fn meaning(key: &str, ipv6_prefix: Ipv6Prefix) -> Option<Meaning> {
    let text = key.trim();
    if KeyHash::matches(text) {
        return Some(Meaning::Hash);
    }
    if let Some(range) = AddressRange::of_key(text) {
        let Some(address) = ipv6_prefix.address_of_only_key(range) else {
            return Some(Meaning::Pattern(range.to_string()));
        };
        let is_bare = text == key && !key.contains('/');
        let is_same_key = ipv6_prefix.group(key) == ipv6_prefix.group(&address.to_string());
        return (!is_bare && !is_same_key).then_some(Meaning::Address(address));
    }
    // This one has a port.
    if let Some(address) = parse_address(text) {
        return Some(Meaning::Address(address));
    }
    if text == "*" {
        return Some(Meaning::AllKeys);
    }
    // Only a final `*` is a wildcard in the policy file, and a backslash escapes it.
    if let Some(prefix) = text.strip_suffix('*')
        && !prefix.contains(['*', '\\'])
    {
        return Some(Meaning::Pattern(text.to_owned()));
    }

    let is_range = is_range_syntax(text) || ends_with_range(text, ipv6_prefix);
    let is_address = |part: &str| AddressRange::of_key(part.trim()).is_some();
    let is_span_or_list = text.split(['-', ',']).all(is_address);
    if text.contains('*') || is_range || is_span_or_list {
        return Some(Meaning::InvalidPattern);
    }
    (text != key).then_some(Meaning::Trimmed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_told_from_patterns_and_misspelt_addresses() {
        let pattern = |text: &str| Some(Meaning::Pattern(text.to_owned()));
        let address = |text: &str| Some(Meaning::Address(text.parse().unwrap()));
        for (key, expected) in [
            ("user-7", None),
            ("a/b", None),
            ("a b", None),
            ("42::7", None),
            ("CAFE::1", None),
            ("192.0.2.1", None),
            ("::ffff:192.0.2.1", None),
            ("[2001:DB8::1]", None),
            ("2001:db8::/64", None),
            ("2001:db8::1/128", None),
            ("ip:2001:db8::/64", None),
            ("192.0.2.9/24", pattern("192.0.2.0/24")),
            ("::ffff:192.0.2.0/120", pattern("192.0.2.0/24")),
            ("2001:DB8::/48", pattern("2001:db8::/48")),
            ("::/0", pattern("::/0")),
            ("trial-*", pattern("trial-*")),
            ("*", Some(Meaning::AllKeys)),
            ("scraper ", Some(Meaning::Trimmed)),
            ("\u{a0}scraper", Some(Meaning::Trimmed)),
            ("bot-*@example.com", Some(Meaning::InvalidPattern)),
            ("10.*.*.*", Some(Meaning::InvalidPattern)),
            ("*@example.com", Some(Meaning::InvalidPattern)),
            ("10.0.0.0/255.0.0.0", Some(Meaning::InvalidPattern)),
            ("ip:10.0.0.0/8", Some(Meaning::InvalidPattern)),
            ("10.0.0.1-10.0.0.9", Some(Meaning::InvalidPattern)),
            ("192.0.2.1/32", address("192.0.2.1")),
            ("192.0.2.1\r", address("192.0.2.1")),
            ("192.0.2.1:443", address("192.0.2.1")),
            ("[2001:db8::1]:443", address("2001:db8::1")),
        ] {
            assert_eq!(meaning(key, Ipv6Prefix::default()), expected, "{key}");
        }
    }

    #[test]
    fn the_ipv6_prefix_decides_whether_a_network_is_one_key() {
        assert_eq!(meaning("2001:db8::/32", Ipv6Prefix::MIN), None);
        assert!(meaning("2001:db8::/64", Ipv6Prefix::MAX).is_some());
    }
}
