//! What a key's owner says about it, so that the console and `ratelimitctl` need not guess.

use serde::{Deserialize, Serialize};

use super::error::WireError;
use super::usage::KeyUsage;
use super::wire_decision::WireDecision;
use crate::encoding::bounded;
use crate::encoding::extensible::extensible;
use crate::policy::{FileOverride, OtherKeys, OverrideEntry, OverrideLayer};

/// Which key a request has named, what decides its limits, and how its next check would be decided.
/// All of it describes one instant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct KeyExplanation {
    /// The key under which requests are counted. For an IPv6 address, that is its network. For a
    /// secret key, it is its hash.
    pub key: String,
    /// The key's hash, which names it without revealing it.
    pub key_hash: String,
    /// Set if the request's text was evidently meant as something else than one key. The other
    /// fields still describe the key with that very text.
    pub looks_like: Option<OtherKeys>,
    /// The stored overrides, from the top layer down.
    #[serde(deserialize_with = "bounded::at_most::<_, _, { OverrideLayer::ALL.len() }>")]
    pub overrides: Vec<OverrideEntry>,
    /// The layers whose tier the policy no longer has, so that it is skipped.
    #[serde(deserialize_with = "bounded::at_most::<_, _, { OverrideLayer::ALL.len() }>")]
    pub missing_tiers: Vec<OverrideLayer>,
    /// The layer that gives the key its limits beneath any block, unless the policy file does.
    pub limits_from: Option<OverrideLayer>,
    /// The file override that matches the key, even if a layer hides it.
    pub file_override: Option<FileOverride>,
    /// `None` if the counts are unavailable.
    pub usage: Option<KeyUsage>,
    /// What a check with a cost of 1 would get, or why the counts cannot tell.
    pub next_check: Result<WireDecision, WireError>,
}
extensible!(KeyExplanation);
