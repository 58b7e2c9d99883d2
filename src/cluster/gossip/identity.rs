//! Member identities and advertised addresses.
//!
//! Members are keyed by node id, not by address. A restarted node supersedes its earlier identity
//! with a higher boot counter, even at a new address. If a new node takes over an address, the old
//! one is still detected as down, because packets travel over connections that are bound to a node
//! id.

use std::fmt;

use ratelimit_core::types::{BootCounter, NodeId, parse_host_port};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};

/// A DNS name of 253 bytes, a colon and a port.
pub(crate) const MAX_ADDRESS_BYTES: usize = 259;

/// A node's advertised address: `host:port`, where the host is a DNS name, an IPv4 address or a
/// bracketed IPv6 address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct Address(Box<str>);

impl Address {
    /// Returns `None` unless `text` is of the form `host:port`.
    pub fn new(text: &str) -> Option<Self> {
        let is_valid = text.len() <= MAX_ADDRESS_BYTES
            && text.bytes().all(|byte| byte.is_ascii_graphic())
            && parse_host_port(text).is_some();
        is_valid.then(|| Self(text.into()))
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    /// The host, without brackets, and the port.
    pub fn host_and_port(&self) -> (&str, u16) {
        parse_host_port(&self.0).expect("validated by `Address::new`")
    }
}

impl<'de> Deserialize<'de> for Address {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::new(&String::deserialize(deserializer)?)
            .ok_or_else(|| D::Error::custom("address is not of the form host:port"))
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A node's identity in SWIM. The field order is part of the wire format.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct MemberId {
    pub(crate) node: NodeId,
    pub(crate) address: Address,
    pub(crate) boot_counter: BootCounter,
    /// How often the node has rejoined after being declared down, since it started.
    pub(crate) renewal: u32,
}

impl MemberId {
    /// The identity of a node that has just started.
    pub(crate) const fn new(node: NodeId, address: Address, boot_counter: BootCounter) -> Self {
        Self {
            node,
            address,
            boot_counter,
            renewal: 0,
        }
    }

    const fn incarnation(&self) -> (u64, u32) {
        (self.boot_counter.0, self.renewal)
    }
}

impl foca::Identity for MemberId {
    type Addr = NodeId;

    fn renew(&self) -> Option<Self> {
        let renewal = self.renewal.checked_add(1)?;
        Some(Self {
            renewal,
            ..self.clone()
        })
    }

    fn addr(&self) -> NodeId {
        self.node
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        // The address breaks ties, so that all nodes pick the same winner.
        (self.incarnation(), &self.address) > (adversary.incarnation(), &adversary.address)
    }
}

#[cfg(test)]
mod tests {
    use foca::Identity as _;

    use super::*;

    fn identity(address: &str, boot_counter: u64, renewal: u32) -> MemberId {
        MemberId {
            node: NodeId(300),
            address: Address::new(address).unwrap(),
            boot_counter: BootCounter(boot_counter),
            renewal,
        }
    }

    #[test]
    fn an_address_is_a_short_printable_host_and_port() {
        let cases = [
            ("limits.example:7400", Some(("limits.example", 7400))),
            ("127.0.0.1:1", Some(("127.0.0.1", 1))),
            ("[::1]:7400", Some(("::1", 7400))),
            ("limits.example", None),
            ("a host:7400", None),
            ("h\u{f6}st:7400", None),
            ("host\n:7400", None),
        ];
        for (text, expected) in cases {
            let address = Address::new(text);
            let parts = address.as_ref().map(Address::host_and_port);
            assert_eq!(parts, expected, "{text:?}");
        }
        let long = format!("{}:7400", "h".repeat(MAX_ADDRESS_BYTES - 5));
        assert!(Address::new(&long).is_some());
        assert!(Address::new(&format!("h{long}")).is_none());
    }

    #[test]
    fn the_later_incarnation_wins() {
        let ascending = [
            identity("a:1", 1, 0),
            identity("b:1", 1, 0),
            identity("a:1", 1, 1),
            identity("z:1", 1, 2),
            identity("a:1", 2, 0),
        ];
        for (n, earlier) in ascending.iter().enumerate() {
            assert!(!earlier.win_addr_conflict(earlier));
            for later in &ascending[n + 1..] {
                assert!(later.win_addr_conflict(earlier), "{later:?} {earlier:?}");
                assert!(!earlier.win_addr_conflict(later), "{earlier:?} {later:?}");
            }
        }
        let renewed = ascending[4].renew().unwrap();
        assert!(renewed.win_addr_conflict(&ascending[4]));
        assert_eq!(identity("a:1", 1, u32::MAX).renew(), None);
    }

    #[test]
    fn identities_match_the_golden_vector_and_invalid_addresses_are_rejected() {
        let bytes = postcard::to_vec(&identity("a:1", 2, 3)).unwrap();
        assert_eq!(bytes, [0xac, 0x02, 3, b'a', b':', b'1', 2, 3]);
        let decoded: MemberId = postcard::from_bytes(&bytes).unwrap();
        assert_eq!(decoded, identity("a:1", 2, 3));
        let invalid = [0xac, 0x02, 3, b'a', b':', b'0', 2, 3];
        assert!(postcard::from_bytes::<MemberId>(&invalid).is_err());
    }
}
