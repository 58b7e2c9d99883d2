//! The names and encoding of meta values.
//!
//! Each value is stored after a CRC-32 (u32 LE) of its name and content.
//!
//! | name | value |
//! |---|---|
//! | `promised_version` | the promised cluster version (u16 LE) |
//! | `identity` | node id (u128 LE), cluster id (u128 LE), key secret (16 bytes), slot count (u16 LE), 1 if the node bootstrapped the cluster (u8) |
//! | `boots` | number of times a node has started on this directory (u64 LE) |
//! | `acceptor/NNNN` | the slot's Paxos acceptor state, encoded by the consensus module |
//! | `manifest/NNNN` | the slot's manifest: which epoch its rows belong to, encoded by the table |
//! | `positions` | every slot's replication position at the last checkpoint, encoded by the table |
//! | `repairing` | 1 while a repair rebuilds the rows from their temporary copy |
//! | `journal_floor` | sequence number up to which the journal was truncated (u64 LE) |

use std::fmt;

use ratelimit_core::types::{ClusterVersion, NodeId, Slot};

pub(super) const PROMISED_VERSION: &str = "promised_version";
pub(super) const IDENTITY: &str = "identity";
pub(super) const BOOTS: &str = "boots";
pub(super) const JOURNAL_FLOOR: &str = "journal_floor";
pub(super) const REPAIR_FLAG: &str = "repairing";
pub(super) const ACCEPTOR_PREFIX: &str = "acceptor/";
pub(super) const MANIFEST_PREFIX: &str = "manifest/";

/// The name of a per-slot value.
pub(super) fn slot_name(prefix: &str, slot: Slot) -> String {
    format!("{prefix}{:04}", slot.number())
}

/// The inverse of [`slot_name`].
pub(super) fn parse_slot_name(prefix: &str, name: &str) -> Option<Slot> {
    Slot::new(name.strip_prefix(prefix)?.parse().ok()?)
}

/// The values that are fixed when a data directory is created.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct NodeIdentity {
    pub node: NodeId,
    pub(crate) cluster: u128,
    /// The secret under which the cluster hashes keys.
    pub(crate) key_secret: [u8; 16],
    pub(crate) slot_count: u16,
    /// Whether this node created the cluster. If so, it owns every slot with no recorded owner.
    pub(crate) bootstrapped: bool,
}

const IDENTITY_BYTES: usize = 51;

impl NodeIdentity {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(IDENTITY_BYTES);
        bytes.extend_from_slice(&self.node.0.to_le_bytes());
        bytes.extend_from_slice(&self.cluster.to_le_bytes());
        bytes.extend_from_slice(&self.key_secret);
        bytes.extend_from_slice(&self.slot_count.to_le_bytes());
        bytes.push(u8::from(self.bootstrapped));
        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; IDENTITY_BYTES] = bytes.try_into().ok()?;
        Some(Self {
            node: NodeId(u128::from_le_bytes(bytes[..16].try_into().ok()?)),
            cluster: u128::from_le_bytes(bytes[16..32].try_into().ok()?),
            key_secret: bytes[32..48].try_into().ok()?,
            slot_count: u16::from_le_bytes(bytes[48..50].try_into().ok()?),
            bootstrapped: match bytes[50] {
                0 => false,
                1 => true,
                _ => return None,
            },
        })
    }
}

impl fmt::Debug for NodeIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omits `key_secret`.
        f.debug_struct("NodeIdentity")
            .field("node", &self.node)
            .field("cluster", &format_args!("{:032x}", self.cluster))
            .field("slot_count", &self.slot_count)
            .finish_non_exhaustive()
    }
}

pub(super) fn decode_version(value: &[u8]) -> Option<ClusterVersion> {
    let bytes = value.try_into().ok()?;
    Some(ClusterVersion(u16::from_le_bytes(bytes)))
}

pub(super) fn decode_u64(value: &[u8]) -> Option<u64> {
    value.try_into().ok().map(u64::from_le_bytes)
}

/// Returns the bytes to store for `value` under `name`.
pub(super) fn add_checksum(name: &str, value: &[u8]) -> Vec<u8> {
    [&checksum(name, value).to_le_bytes(), value].concat()
}

/// Returns the value in the bytes stored under `name`, or `None` if they are damaged.
pub(super) fn verify_checksum(name: &str, stored: &[u8]) -> Option<Vec<u8>> {
    let (crc, value) = stored.split_first_chunk()?;
    (u32::from_le_bytes(*crc) == checksum(name, value)).then(|| value.to_vec())
}

fn checksum(name: &str, value: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(name.as_bytes());
    crc.update(&[0]);
    crc.update(value);
    crc.finalize()
}

#[cfg(test)]
mod tests {
    use ratelimit_golden::assert_golden;

    use super::*;

    #[test]
    fn a_value_verifies_only_undamaged_and_under_its_own_name() {
        let stored = add_checksum("clock", b"12345");
        assert_golden("disk/meta", "checksum and value", &stored);
        assert_eq!(verify_checksum("clock", &stored), Some(b"12345".to_vec()));
        assert_eq!(verify_checksum("clocks", &stored), None);
        for offset in 0..stored.len() {
            let mut damaged = stored.clone();
            damaged[offset] ^= 0x40;
            assert_eq!(verify_checksum("clock", &damaged), None, "byte {offset}");
            let truncated = &stored[..offset];
            assert_eq!(verify_checksum("clock", truncated), None, "{offset} bytes");
        }
    }

    #[test]
    fn an_identity_round_trips_and_debug_hides_its_secret() {
        let identity = NodeIdentity {
            node: NodeId(1 << 100),
            cluster: 77,
            key_secret: *b"sixteen  bytes!!",
            slot_count: 4096,
            bootstrapped: true,
        };
        let bytes = identity.encode();
        assert_golden("disk/meta", "identity", &bytes);
        assert_eq!(NodeIdentity::decode(&bytes), Some(identity));
        assert_eq!(NodeIdentity::decode(&bytes[..50]), None);
        assert!(!format!("{identity:?}").contains("key_secret"));
    }
}
