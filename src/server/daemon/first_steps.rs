//! What `start` and `dev` share: the sample policies, tokens, and the parts of their banners.

use std::io::{self, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

const SAMPLE: &str = include_str!("../../../config/limits.toml");

/// The hourly limit of the sample policy `demo`. An hour leaves time to try the banner's commands.
pub(crate) const DEMO_PERMITS: u64 = 10;

/// The sample policies, and `demo`.
pub(crate) fn sample_policies() -> String {
    format!("{SAMPLE}\n[policy.demo]\nlimit = \"{DEMO_PERMITS}/hour\"\n")
}

/// The same with inline limits allowed, so that every feature can be tried. These are not for a
/// durable node, whose disk any caller could then fill with keys that last a year.
pub(crate) fn development_policies() -> String {
    sample_policies().replace(
        "\nallow_inline_limits = false\n",
        "\nallow_inline_limits = true\n",
    )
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
        assert!(!sample_policies().contains("\nallow_inline_limits = true\n"));
        assert!(development_policies().contains("\nallow_inline_limits = true\n"));
    }
}
