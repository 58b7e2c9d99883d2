//! IP addresses as keys: their canonical form, the grouping of IPv6 addresses, and CIDR ranges.

use core::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};

/// The IPv6 networks whose last 32 bits are an IPv4 address: IPv4-mapped addresses (RFC 4291) and
/// the well-known prefix of NAT64 (RFC 6052).
const IPV4_IN_IPV6: [Ipv6Net; 2] = [
    Ipv6Net::new_assert(Ipv6Addr::new(0, 0, 0, 0, 0, 0xffff, 0, 0), 96),
    Ipv6Net::new_assert(Ipv6Addr::new(0x64, 0xff9b, 0, 0, 0, 0, 0, 0), 96),
];

/// The IPv6 networks that clients are in: global unicast, unique local and link-local. A key such
/// as `42::7` is a valid address outside of them, but is more likely a pair of ids.
const CLIENT_NETWORKS: [Ipv6Net; 3] = [
    Ipv6Net::new_assert(Ipv6Addr::new(0x2000, 0, 0, 0, 0, 0, 0, 0), 3),
    Ipv6Net::new_assert(Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, 0), 7),
    Ipv6Net::new_assert(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0), 10),
];

/// The number of leading bits that identify an IPv6 client: from 32 to 128, and 64 by default.
///
/// A client usually controls a whole network, and could otherwise use a new address for every
/// request.
///
/// ```
/// # use ratelimit_core::policy::address::Ipv6Prefix;
/// let prefix = Ipv6Prefix::default();
/// assert_eq!(prefix.group("2001:DB8::1"), "2001:db8::/64");
/// assert_eq!(prefix.group("::ffff:192.0.2.1"), "192.0.2.1");
/// assert_eq!(prefix.group("user-7"), "user-7");
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "u8", into = "u8")]
pub struct Ipv6Prefix(u8);

/// A number is not a valid [`Ipv6Prefix`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("an IPv6 prefix length must be from {} to {}", Ipv6Prefix::MIN.0, Ipv6Prefix::MAX.0)]
#[non_exhaustive]
pub struct InvalidIpv6Prefix;

impl Ipv6Prefix {
    /// The shortest prefix, which is the usual allocation of a whole provider.
    pub const MIN: Self = Self(32);
    /// The longest prefix, with which every address is a key of its own.
    pub const MAX: Self = Self(128);

    /// Returns `None` unless `bits` is from 32 to 128.
    pub const fn new(bits: u8) -> Option<Self> {
        if Self::MIN.0 <= bits && bits <= Self::MAX.0 {
            Some(Self(bits))
        } else {
            None
        }
    }

    /// The length of the prefix.
    pub const fn bits(self) -> u8 {
        self.0
    }

    /// Returns the key under which `key` is counted.
    ///
    /// If the whole key is an IPv6 address or network in `2000::/3`, `fc00::/7` or `fe80::/10`,
    /// that is the network of at most this length that contains it, written as in RFC 5952. An
    /// IPv4-mapped or NAT64 address becomes its IPv4 address. Any other key is returned as it is.
    /// Grouping a key twice has no further effect.
    #[inline]
    pub fn group(self, key: &str) -> Cow<'_, str> {
        if may_be_grouped(key)
            && let Some(grouped) = self.group_address(key)
        {
            return Cow::Owned(grouped);
        }
        Cow::Borrowed(key)
    }

    #[inline(never)]
    fn group_address(self, key: &str) -> Option<String> {
        let range = AddressRange::of_key(key)?;
        let is_grouped = range.0.addr().is_ipv4() || range.is_of_ipv6_clients();
        is_grouped.then(|| self.widen(range).to_string())
    }

    /// Returns the first address of `range`, if all of its addresses are counted under one key.
    pub(super) fn address_of_only_key(self, range: AddressRange) -> Option<IpAddr> {
        let first = range.0.addr();
        let group = self.widen(AddressRange(first.into()));
        group.0.contains(&range.0).then_some(first)
    }

    /// Returns the smallest range that contains `range` and does not split a group of addresses.
    pub fn widen(self, range: AddressRange) -> AddressRange {
        if range.is_of_ipv6_clients() && range.prefix_len() > self.0 {
            AddressRange(IpNet::new_assert(range.0.addr(), self.0).trunc())
        } else {
            range
        }
    }
}

/// A quick test for keys that start like an IPv6 address which grouping could change. An IPv4
/// address fails the test, because it has only one spelling.
#[inline]
const fn may_be_grouped(key: &str) -> bool {
    matches!(
        key.as_bytes(),
        [b'2' | b'3' | b'f' | b'F', _, _, _, b':', ..]
            | [b'6', b'4', b':', ..]
            | [b'0', b'0' | b'6' | b':', ..]
            | [b':' | b'[', ..]
    )
}

impl Default for Ipv6Prefix {
    fn default() -> Self {
        Self(64)
    }
}

impl TryFrom<u8> for Ipv6Prefix {
    type Error = InvalidIpv6Prefix;

    fn try_from(bits: u8) -> Result<Self, InvalidIpv6Prefix> {
        Self::new(bits).ok_or(InvalidIpv6Prefix)
    }
}

impl From<Ipv6Prefix> for u8 {
    fn from(prefix: Ipv6Prefix) -> Self {
        prefix.0
    }
}

impl FromStr for Ipv6Prefix {
    type Err = InvalidIpv6Prefix;

    fn from_str(text: &str) -> Result<Self, InvalidIpv6Prefix> {
        Self::try_from(text.parse::<u8>().map_err(|_| InvalidIpv6Prefix)?)
    }
}

impl fmt::Display for Ipv6Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Parses a client's address as proxies and logs write it, ignoring a port, brackets and a zone
/// (`[fe80::1%eth0]:443`). IPv4-mapped and NAT64 addresses are returned as IPv4.
pub fn parse_address(text: &str) -> Option<IpAddr> {
    let address = parse_host(text).or_else(|| match text.split_once("]:") {
        Some((host, port)) if port.parse::<u16>().is_ok() => parse_host(&text[..=host.len()]),
        _ => Some(text.parse::<SocketAddr>().ok()?.ip()),
    })?;
    Some(AddressRange::new(address.into()).0.addr())
}

/// Parses an address without a port. An IPv6 address may have brackets and a zone.
fn parse_host(text: &str) -> Option<IpAddr> {
    if let Ok(address) = text.parse() {
        return Some(address);
    }
    let text = match text.strip_prefix('[') {
        Some(rest) => rest.strip_suffix(']')?,
        None => text,
    };
    let (address, zone) = text.split_once('%').unwrap_or((text, ""));
    let is_zone = |b: u8| b.is_ascii_alphanumeric() || b"-_.".contains(&b);
    let address = address.parse::<Ipv6Addr>().ok()?;
    zone.bytes().all(is_zone).then_some(address.into())
}

/// A range of IP addresses in CIDR notation (RFC 4632), such as `172.16.0.0/12`, or one address.
///
/// A range of IPv4-mapped or NAT64 addresses is the same as the IPv4 range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AddressRange(IpNet);

/// Why a text is not an [`AddressRange`]. The messages do not quote it, because addresses are keys,
/// which must not be logged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RangeError {
    /// The address or the prefix length is invalid.
    #[error(
        "not an address range; write a complete address and a prefix length of at most 32 for IPv4 \
         or 128 for IPv6, as in \"172.16.0.0/12\" or \"2001:db8::/32\""
    )]
    Syntax,
    /// The address has bits set beyond the prefix, so either of them may be a mistake.
    #[error(
        "the address has bits set beyond its first {prefix_len}; write the first address of the range, or a \
         longer prefix length"
    )]
    #[non_exhaustive]
    HostBits {
        /// The length of the prefix, as it was written.
        prefix_len: u8,
    },
}

/// Whether `text` is evidently meant as a range, even if it is not a valid one: something like
/// an address, a slash, and something like a prefix length or a netmask.
pub fn is_range_syntax(text: &str) -> bool {
    let Some((address, length)) = text.split_once('/') else {
        return false;
    };
    let is_dotted = |text: &str| text.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    let like_ipv4 = address.contains('.') && is_dotted(address);
    (like_ipv4 || looks_like_ipv6(address)) && is_dotted(length.trim())
}

impl AddressRange {
    fn new(network: IpNet) -> Self {
        if let IpNet::V6(v6) = network
            && IPV4_IN_IPV6.iter().any(|outer| outer.contains(&v6))
        {
            let [.., a, b, c, d] = v6.addr().octets();
            let v4 = Ipv4Net::new_assert(Ipv4Addr::new(a, b, c, d), v6.prefix_len() - 96);
            return Self(v4.trunc().into());
        }
        Self(network.trunc())
    }

    /// The addresses that a key stands for, if it is an address or a network.
    pub(super) fn of_key(key: &str) -> Option<Self> {
        parse_network(key).map(Self::new)
    }

    /// Whether `value` is an address in this range, or a [grouped](Ipv6Prefix::group) key whose
    /// addresses all are.
    pub fn contains(self, value: &str) -> bool {
        Self::of_key(value).is_some_and(|inner| self.0.contains(&inner.0))
    }

    /// The number of leading bits that all addresses of the range share.
    pub fn prefix_len(self) -> u8 {
        self.0.prefix_len()
    }

    /// Whether the range consists of IPv6 addresses that [`Ipv6Prefix::group`] groups.
    fn is_of_ipv6_clients(self) -> bool {
        matches!(self.0, IpNet::V6(v6) if CLIENT_NETWORKS.iter().any(|outer| outer.contains(&v6)))
    }
}

/// Whether `key` is an IP address or a network, so that a range can match it.
pub fn is_address(key: &str) -> bool {
    parse_network(key).is_some()
}

/// Whether `text` resembles an IPv6 address or the start of one.
pub fn looks_like_ipv6(text: &str) -> bool {
    let is_allowed = |b: u8| b.is_ascii_hexdigit() || b == b':' || b == b'.';
    text.matches(':').count() >= 2 && text.bytes().all(is_allowed)
}

/// Whether `key` is some text followed by an address range, such as `ip:10.0.0.0/8`.
///
/// A range whose length is `ipv6_prefix`, such as `ip:2001:db8::/64`, does not count. It is a
/// grouped address, and Envoy rules do compose keys that end with one.
pub fn ends_with_range(key: &str, ipv6_prefix: Ipv6Prefix) -> bool {
    let tails = key.match_indices([':', '=', '-', '_', '|']);
    let mut tails = tails.map(|(at, _)| &key[at + 1..]);
    let is_range = |tail: &str| tail.contains('/') && tail.parse::<AddressRange>().is_ok();
    tails.any(is_range) && !key.ends_with(&format!("/{ipv6_prefix}"))
}

/// Parses an address with an optional prefix length. Not `IpNet::from_str`, whose grammar of
/// addresses differs from the standard library's.
fn parse_network(text: &str) -> Option<IpNet> {
    match text.split_once('/') {
        Some((address, length)) => IpNet::new(parse_host(address)?, length.parse().ok()?).ok(),
        None => parse_host(text).map(IpNet::from),
    }
}

impl FromStr for AddressRange {
    type Err = RangeError;

    fn from_str(text: &str) -> Result<Self, RangeError> {
        let network = parse_network(text).ok_or(RangeError::Syntax)?;
        if network != network.trunc() {
            let prefix_len = network.prefix_len();
            return Err(RangeError::HostBits { prefix_len });
        }
        Ok(Self::new(network))
    }
}

/// Omits the prefix length of a single address.
impl fmt::Display for AddressRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.prefix_len() == self.0.max_prefix_len() {
            self.0.addr().fmt(f)
        } else {
            self.0.fmt(f)
        }
    }
}

/// Returns the value of the longest range in `by_range` that [contains](AddressRange::contains)
/// `value`.
///
/// Ranges sort by their first address, and then from wide to narrow. So the last entry up to
/// `value` is either the answer, or else every match also contains that entry, and the search can
/// continue with the smallest network that contains both.
///
/// Suppose that the ranges are `10.0.0.0/8` and `10.1.0.0/16`, and the value is `10.2.0.1`. The
/// last entry is the `/16`, which does not match. The search continues with `10.0.0.0/14`, and
/// finds the `/8`.
pub fn longest_range<'a, T>(by_range: &'a BTreeMap<AddressRange, T>, value: &str) -> Option<&'a T> {
    longest_range_entry(by_range, value).map(|(_, found)| found)
}

/// Like [`longest_range`], and also returns the range.
#[inline]
pub(super) fn longest_range_entry<'a, T>(
    by_range: &'a BTreeMap<AddressRange, T>,
    value: &str,
) -> Option<(AddressRange, &'a T)> {
    if by_range.is_empty() {
        return None;
    }
    let mut network = AddressRange::of_key(value)?.0;
    loop {
        let (last, found) = by_range.range(..=AddressRange(network)).next_back()?;
        if last.0.contains(&network) {
            return Some((*last, found));
        }
        while !network.contains(&last.0) {
            network = network.supernet()?;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::btree_map;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn every_spelling_of_an_address_gives_the_same_key() {
        #[rustfmt::skip]
        let cases: &[(u8, &str, &[&str])] = &[
            (64, "2001:db8::/64", &[
                "2001:db8::1", "2001:DB8::2", "2001:0db8:0000:0000:1:2:3:4", "[2001:db8::3]",
                "2001:db8::1.2.3.4", "2001:db8::/64", "2001:db8::5/64", "2001:db8::1/128",
            ]),
            (64, "fe80::/64", &["FE80::1%eth0", "[fe80::2%25en1]"]),
            (64, "fd12:0:0:1::/64", &["fd12:0:0:1:a::"]),
            (64, "2001:db8::/48", &["2001:DB8::/48"]),
            (56, "2001:db8:0:100::/56", &["2001:db8:0:1ff::1", "2001:db8:0:1aa::/64"]),
            (128, "2001:db8::1", &["2001:db8:0::1", "2001:db8::1/128"]),
            (64, "192.0.2.1", &[
                "192.0.2.1", "::ffff:192.0.2.1", "::FFFF:c000:201", "0:0:0:0:0:ffff:c000:0201",
                "0000::ffff:192.0.2.1", "[::ffff:192.0.2.1]", "64:ff9b::192.0.2.1",
                "064:ff9b::c000:201", "0064:FF9B::c000:201",
            ]),
        ];
        for (bits, expected, keys) in cases {
            for key in *keys {
                assert_eq!(Ipv6Prefix(*bits).group(key), *expected, "{key} at /{bits}");
            }
        }
    }

    #[test]
    fn other_keys_are_left_alone() {
        #[rustfmt::skip]
        let keys = [
            "", "user:7", "42::7", "cafe::1", "face::1", "::1", "0::1", "ip:2001:db8::1", "2024:12",
            "2001:db8::1|login", "2001:db8::1/login", "2001:db8::1%eth0|login", "2001:db8::/129",
            "[2001:db8::1]:443", "10.0.0.1:80", "10.0.0.1/8", "[10.0.0.1]", "fc:00:11:22:33:44",
        ];
        for key in keys {
            assert_eq!(Ipv6Prefix::default().group(key), key);
        }
    }

    #[test]
    fn addresses_in_headers_may_have_ports_and_zones() {
        for (text, expected) in [
            ("192.0.2.1:4711", Some("192.0.2.1")),
            ("[2001:db8::1]:443", Some("2001:db8::1")),
            ("[fe80::1%eth0]:443", Some("fe80::1")),
            ("[::ffff:192.0.2.1]:80", Some("192.0.2.1")),
            ("64:ff9b::192.0.2.1", Some("192.0.2.1")),
            ("::1", Some("::1")),
            ("[2001:db8::1]:http", None),
            ("[2001:db8::1", None),
            ("unknown", None),
        ] {
            let expected = expected.map(|address| address.parse().unwrap());
            assert_eq!(parse_address(text), expected, "{text}");
        }
    }

    #[test]
    fn ranges_are_validated_and_canonical() {
        for (text, expected) in [
            ("172.16.0.0/12", Ok("172.16.0.0/12")),
            ("10.0.0.1/32", Ok("10.0.0.1")),
            ("2001:0DB8::/32", Ok("2001:db8::/32")),
            ("::ffff:10.0.0.0/104", Ok("10.0.0.0/8")),
            (
                "172.16.0.1/12",
                Err(RangeError::HostBits { prefix_len: 12 }),
            ),
            ("172.16/12", Err(RangeError::Syntax)),
            ("10.0.0.0/33", Err(RangeError::Syntax)),
            ("10.0.0.0/255.0.0.0", Err(RangeError::Syntax)),
            ("2001:db8:/32", Err(RangeError::Syntax)),
        ] {
            assert!(is_range_syntax(text), "{text}");
            let range = text.parse::<AddressRange>().map(|range| range.to_string());
            assert_eq!(range, expected.map(String::from), "{text}");
        }
        for text in ["10.0.0.1", "10.0.0.1/login", "/v1.2/3", "12/7", "a:b/1"] {
            assert!(!is_range_syntax(text), "{text}");
        }
    }

    /// Addresses that differ in few bits, so that ranges of them nest.
    fn any_address() -> impl Strategy<Value = IpAddr> {
        prop_oneof![
            any::<u8>().prop_map(|n| IpAddr::from([n & 0xcf, 0, 0, 0])),
            any::<u16>().prop_map(|n| IpAddr::from([n & 0xcf00, 0, 0, 0, 0, 0, 0, 0])),
        ]
    }

    proptest! {
        #[test]
        fn longest_range_matches_a_linear_scan(
            by_range in btree_map(
                (any_address(), 0..=9_u8).prop_map(|(address, length)| {
                    AddressRange::new(IpNet::new_assert(address, length))
                }),
                any::<u32>(),
                0..16,
            ),
            address in any_address(),
        ) {
            let key = address.to_string();
            let matching = by_range.iter().filter(|(range, _)| range.contains(&key));
            let longest = matching.max_by_key(|(range, _)| range.prefix_len());
            prop_assert_eq!(longest_range(&by_range, &key), longest.map(|(_, value)| value));
        }

        #[test]
        fn grouping_is_idempotent_and_the_quick_test_misses_nothing(
            address: Ipv6Addr,
            bits in 32..=128_u8,
        ) {
            let key = address.to_string();
            let prefix = Ipv6Prefix(bits);
            let grouped = prefix.group(&key);
            prop_assert_eq!(&prefix.group(&grouped), &grouped);
            prop_assert_eq!(prefix.group_address(&key).unwrap_or_else(|| key.clone()), grouped);
        }
    }
}
