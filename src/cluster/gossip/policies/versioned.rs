//! A policy set with its version, and its encoding.
//!
//! The same bytes are stored in `meta` under [`META_NAME`] and sent to peers:
//!
//! | bytes | meaning |
//! |---|---|
//! | 4 | CRC-32 of the rest (u32 LE) |
//! | 1 | format, 1 |
//! | 8 | version (u64 LE) |
//! | 8 | hash of the set (u64 LE) |
//! | 4 | length of the text in bytes (u32 LE) |
//! | rest | the `limits.toml`, UTF-8 |
//!
//! The hash is xxh3 of the set's canonical rendering, so comments, whitespace and key order do not
//! affect it. Only the node that creates a version computes it. A later release may render the set
//! differently, and nodes of both releases must still agree.

use std::cmp::Ordering;
use std::sync::Arc;

use ratelimit_core::policy::PolicySet;
use ratelimit_core::protocol::admin;
use ratelimit_core::types::{ByteReader, MalformedBytes};
use ratelimit_engine::config::{ConfigError, PolicyFile, render_policies};
use xxhash_rust::xxh3::xxh3_64;

/// The set's key in `meta`.
pub(crate) const META_NAME: &str = "policy_set";

/// The longest text that fits in a 1 MiB frame with its header. A single node may use a longer
/// file.
pub(crate) const MAX_POLICY_TEXT_BYTES: usize = 1024 * 1024 - 1024;

const FORMAT: u8 = 1;

const HEADER_BYTES: usize = 25;

/// A policy set with the version and hash that identify it in the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VersionedPolicies {
    /// A hybrid logical clock (see [`super::selector`]). 0 marks a joining node's own file.
    pub version: u64,
    /// Never 0.
    pub(crate) hash: u64,
    /// The source text of the `limits.toml`.
    pub(crate) text: Arc<str>,
    /// The parsed text.
    pub(crate) set: Arc<PolicySet>,
}

/// Why stored or received bytes could not be decoded as a policy set.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PolicyDecodeError {
    #[error("the stored or received policy set is corrupt: {reason}")]
    Corrupt { reason: &'static str },
    #[error(
        "the policy set has format {found}, but this version reads {FORMAT}; upgrade this node"
    )]
    Format { found: u8 },
    #[error("cannot parse the cluster's policy set; it may use settings from a newer version")]
    Text(#[source] ConfigError),
}

impl From<MalformedBytes> for PolicyDecodeError {
    fn from(_: MalformedBytes) -> Self {
        Self::Corrupt {
            reason: "truncated",
        }
    }
}

impl VersionedPolicies {
    /// Parses `text`. `file` is the name to use in diagnostics.
    ///
    /// # Errors
    /// Returns all errors in the text.
    pub(crate) fn parse(version: u64, file: &str, text: &str) -> Result<Self, ConfigError> {
        let set = PolicyFile::parse(file, text)?.value;
        Ok(Self {
            version,
            hash: hash_of(&set),
            text: text.into(),
            set: Arc::new(set),
        })
    }

    pub(super) fn with_version(&self, version: u64) -> Self {
        Self {
            version,
            ..self.clone()
        }
    }

    /// Encodes the set in the format described in the module documentation.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(HEADER_BYTES + self.text.len());
        bytes.extend_from_slice(&[0; 4]);
        bytes.push(FORMAT);
        bytes.extend_from_slice(&self.version.to_le_bytes());
        bytes.extend_from_slice(&self.hash.to_le_bytes());
        let length = u32::try_from(self.text.len()).unwrap_or(u32::MAX);
        bytes.extend_from_slice(&length.to_le_bytes());
        bytes.extend_from_slice(self.text.as_bytes());

        // Fills in the four bytes that were reserved above.
        let crc = crc32fast::hash(&bytes[4..]);
        bytes[..4].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Decodes the output of [`VersionedPolicies::encode`].
    ///
    /// # Errors
    /// Fails if the bytes are corrupt, or were written by an incompatible version.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, PolicyDecodeError> {
        let corrupt = |reason| PolicyDecodeError::Corrupt { reason };
        let mut reader = ByteReader::new(bytes);
        if reader.u32()? != crc32fast::hash(&bytes[4..]) {
            return Err(corrupt("checksum mismatch"));
        }
        let format = reader.u8()?;
        if format != FORMAT {
            return Err(PolicyDecodeError::Format { found: format });
        }

        let version = reader.u64()?;
        let hash = reader.u64()?;
        let length = reader.u32()?;
        let text = reader.bytes(length as usize)?;
        reader.finish().map_err(|_| corrupt("length mismatch"))?;
        let text = std::str::from_utf8(text).map_err(|_| corrupt("invalid UTF-8"))?;

        // The error is logged, so it must not quote the text.
        let parsed = PolicyFile::parse("the cluster's policy set", text)
            .map_err(|error| PolicyDecodeError::Text(error.without_excerpts()))?;
        Ok(Self {
            version,
            hash,
            text: text.into(),
            set: Arc::new(parsed.value),
        })
    }

    /// Converts the set for the admin API.
    pub(crate) fn to_admin(&self) -> admin::ActivePolicies {
        admin::ActivePolicies {
            version: self.version,
            hash: self.hash,
            text: self.text.as_ref().to_owned(),
        }
    }

    /// A total order in which the greater set wins: by version, then hash, then text.
    pub(crate) fn precedence(&self, other: &Self) -> Ordering {
        let key = |set: &Self| (set.version, set.hash);
        key(self)
            .cmp(&key(other))
            .then_with(|| self.text.cmp(&other.text))
    }
}

fn hash_of(set: &PolicySet) -> u64 {
    // In the roster, 0 means "unknown".
    xxh3_64(render_policies(set).as_bytes()).max(1)
}
