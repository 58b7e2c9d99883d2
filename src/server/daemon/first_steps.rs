//! What `start` and `dev` share: the sample policies, tokens, and the parts of their banners.

use std::io::{self, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

/// The hourly limit of the sample policy `demo`. An hour leaves time to try the banner's commands.
pub(crate) const DEMO_PERMITS: u64 = 10;

const SAMPLE_HEADER: &str = "\
# Rate limit policies. Changes apply as soon as you save this file.
# The full example, with every setting, is config/limits.toml in the project's repository.
";

const INLINE_LIMITS: &str = "
# A check may also bring its own limit.
allow_inline_limits = true
";

const SAMPLE_POLICIES: &str = r#"
# Each key, such as a user, gets at most 100 requests in any minute.
[policy.api]
limit = "100/min"

[policy.demo]
limit = "10/hour"

# A policy can have several limits, of different types:
# [policy.llm]
# limits = ["1000/s burst 20_000", "2_000_000/calendar-month", "4 concurrent"]
"#;

/// The policy file that a new node starts with.
pub(crate) fn sample_policies() -> String {
    [SAMPLE_HEADER, SAMPLE_POLICIES].concat()
}

/// The same with inline limits allowed, so that every feature can be tried. These are not for a
/// durable node, whose disk any caller could then fill with keys that last a year.
pub(crate) fn development_policies() -> String {
    [SAMPLE_HEADER, INLINE_LIMITS, SAMPLE_POLICIES].concat()
}

/// A new bearer token with 128 random bits.
pub(crate) fn new_token() -> String {
    format!("{:032x}", rand::random::<u128>())
}

/// Replaces a wildcard listen address with loopback.
pub(crate) fn connect_address(address: SocketAddr) -> SocketAddr {
    match address.ip() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => (Ipv4Addr::LOCALHOST, address.port()).into(),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => (Ipv6Addr::LOCALHOST, address.port()).into(),
        _ => address,
    }
}

/// Quotes a path for a POSIX shell.
pub(crate) fn quote(path: &Path) -> String {
    format!("'{}'", path.display().to_string().replace('\'', r"'\''"))
}

/// Makes a path absolute, so that a printed command works in any directory.
pub(crate) fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// Ignores errors, because a closed pipe, as with `| head`, must not stop a node.
pub(crate) fn print(text: &str) {
    writeln!(io::stdout(), "{text}").ok();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_addresses_are_replaced_with_loopback() {
        for (bound, expected) in [
            ("0.0.0.0:7400", "127.0.0.1:7400"),
            ("[::]:7400", "[::1]:7400"),
            ("10.0.0.1:7400", "10.0.0.1:7400"),
        ] {
            let actual = connect_address(bound.parse().unwrap());
            assert_eq!(actual.to_string(), expected);
        }
    }

    #[test]
    fn only_the_development_policies_allow_inline_limits() {
        assert!(!sample_policies().contains("allow_inline_limits"));
        assert!(development_policies().contains("\nallow_inline_limits = true\n"));
    }
}
