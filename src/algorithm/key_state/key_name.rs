//! The name of a key. A state is found by a hash, so it can be listed only if it stores its name.

use std::borrow::Cow;

use ratelimit_core::policy::address::{Ipv6Prefix, is_address};
use ratelimit_core::policy::{KeyOverride, MAX_POLICY_NAME_BYTES, OverrideEntry, override_tag};
use ratelimit_core::types::{KeyHash, MAX_KEY_BYTES, SlotTime};
use serde::{Deserialize, Serialize};

/// About what a named key takes in its stripe's key index: two entries of 32 bytes, in B-tree nodes
/// that are two thirds full.
const INDEX_BYTES: usize = 96;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyName {
    pub policy: String,
    /// For an IPv6 address, its network. For a secret key, its hash.
    pub key: String,
}

impl KeyName {
    pub fn is_hash(&self) -> bool {
        KeyHash::matches(&self.key)
    }

    pub fn is_address(&self) -> bool {
        is_address(&self.key)
    }

    /// `value` was read at `now`.
    pub fn entry(&self, value: KeyOverride, now: SlotTime) -> OverrideEntry {
        OverrideEntry {
            policy: self.policy.clone(),
            key: self.key.clone(),
            tag: Some(override_tag(&value, now)),
            value,
        }
    }

    /// Whether it is short enough for a row. A longer one would not be decoded.
    pub fn is_storable(&self) -> bool {
        self.policy.len() <= MAX_POLICY_NAME_BYTES && self.key.len() <= MAX_KEY_BYTES
    }

    /// The approximate memory of the name, including this struct and the key's index entries.
    pub(crate) fn heap_bytes(&self) -> usize {
        size_of::<Self>() + INDEX_BYTES + self.policy.len() + self.key.len()
    }
}

/// A key's name as a request gives it. Few requests need the [`KeyName`], which allocates.
#[derive(Debug, Clone, Copy, Default)]
pub struct KeyNameRef<'a> {
    pub policy: &'a str,
    pub key: &'a str,
    pub ipv6_prefix: Ipv6Prefix,
    /// If set, it is shown and stored instead of `key`.
    pub hash: Option<KeyHash>,
}

impl<'a> KeyNameRef<'a> {
    /// The only form in which the key may be shown, logged or stored.
    pub fn shown_key(&self) -> Cow<'a, str> {
        match self.hash {
            Some(hash) => hash.to_string().into(),
            None => self.ipv6_prefix.group(self.key),
        }
    }

    /// Whether the request has named the key by its hash, so that its text is unknown.
    pub fn is_by_hash(&self) -> bool {
        self.hash.is_some_and(|hash| self.key.parse() == Ok(hash))
    }

    pub fn to_name(self) -> KeyName {
        KeyName {
            policy: self.policy.to_owned(),
            key: self.shown_key().into_owned(),
        }
    }
}
