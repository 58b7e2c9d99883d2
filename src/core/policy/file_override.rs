//! Describes an entry in the table `override` of a policy.

use serde::{Deserialize, Serialize};

use super::Limits;

/// The file override that [matches](super::Policy::matching_file_override) a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileOverride {
    /// The left side of the entry.
    pub keys: FileOverrideKeys,
    /// The limits that it gives them.
    pub limits: Limits,
}

/// The keys that a [`FileOverride`] is for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileOverrideKeys {
    /// Only the key that it has matched. Its text is left out, because it may be secret.
    Key,
    /// The addresses in this range, such as `192.0.2.0/24`.
    Range(String),
    /// The keys that start with this text.
    Prefix(String),
}
