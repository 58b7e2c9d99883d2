//! The arguments that the commands about one key share.

use std::time::Duration;

use ratelimit_config::parse_duration;
use ratelimit_core::api::Key;
use ratelimit_core::policy::refuse_hash_as_text;
use ratelimit_core::types::KeyHash;
use serde::Serialize;

use crate::connect::Connector;
use crate::error::{CliError, Exit};
use crate::format::escape_key;
use crate::pattern_key::Removal;

#[derive(Debug, clap::Args)]
pub(crate) struct KeyHashArgs {
    /// Hash of a secret key, as listings show it, instead of KEY
    #[arg(long, value_name = "HASH", conflicts_with = "key")]
    pub(crate) key_hash: Option<KeyHash>,
    /// Treat KEY as the text of one key, even if it looks like a hash, an address range or a prefix
    #[arg(long)]
    pub(crate) literal: bool,
}

impl KeyHashArgs {
    /// Returns the policy and the key as a request names them.
    pub(crate) fn target(&self, policy: &str, key: Option<&str>) -> Target {
        match self.key_hash {
            Some(hash) => Target {
                hash: Some(hash),
                ..Target::new(policy, &hash.to_string())
            },
            None => Target::new(policy, key.unwrap_or_default()),
        }
    }
}

// The arguments that name a key.
#[derive(Debug, clap::Args)]
pub(crate) struct TargetArgs {
    /// Name of the policy
    policy: String,
    /// Key, such as a user ID
    #[arg(required_unless_present = "key_hash")]
    key: Option<String>,
    #[command(flatten)]
    hash: KeyHashArgs,
}

impl TargetArgs {
    /// Returns the policy and the key as a request names them.
    pub(crate) fn get(&self) -> Target {
        self.hash.target(&self.policy, self.key.as_deref())
    }

    pub(crate) const fn is_literal(&self) -> bool {
        self.hash.literal
    }

    /// Returns the policy with the key as a response has it.
    pub(crate) fn with_key(&self, key: &str) -> Target {
        Target::new(&self.policy, key)
    }

    pub(crate) fn removal(&self, has_removed: bool) -> Removal {
        self.key
            .as_ref()
            .filter(|_| !self.is_literal())
            .map_or(Removal::Done, |key| Removal::of(key, has_removed))
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct Target {
    pub(crate) policy: String,
    /// The key's text, or that of its hash.
    pub(crate) key: String,
    /// Set if the user has named the key by its hash.
    #[serde(skip)]
    hash: Option<KeyHash>,
}

impl Target {
    pub(crate) fn new(policy: &str, key: &str) -> Self {
        Self {
            policy: policy.to_owned(),
            key: key.to_owned(),
            hash: None,
        }
    }

    /// Returns the policy and the key, as the client takes them.
    pub(crate) fn parts(&self) -> (&str, Key<'_>) {
        let key = self.hash.map_or(Key::Text(&self.key), Key::Hash);
        (&self.policy, key)
    }

    /// Returns the target as it is printed: a secret key by its hash. If no node tells, as without
    /// an admin certificate, the key stays as it was typed.
    pub(crate) async fn shown(self, connector: &Connector) -> Self {
        if self.hash.is_some() {
            return self;
        }
        let (policy, key) = self.parts();
        // Any node can answer this, and names the key as it would list it.
        let report = connector
            .with_admin(async |admin| admin.denials(policy, key).await)
            .await;
        match report {
            Ok(report) if KeyHash::matches(&report.key) => Self::new(policy, &report.key),
            _ => self,
        }
    }

    /// Refuses a text that looks like a hash, for requests that do not go through a `KeyCall`.
    pub(crate) fn refuse_hash_as_text(&self) -> Result<(), CliError> {
        if self.hash.is_some() {
            return Ok(());
        }
        refuse_hash_as_text(&self.policy, &self.key)
            .map_err(|reason| CliError::message(Exit::Rejected, reason))
    }

    pub(crate) fn describe(&self) -> String {
        format!("key {} under policy {}", escape_key(&self.key), self.policy)
    }
}

pub(crate) fn parse_expiry(text: &str) -> Result<Duration, String> {
    match parse_duration(text) {
        Ok(Duration::ZERO) => Err("must be at least 1ms; omit --for to never expire".to_owned()),
        result => result.map_err(|error| error.to_string()),
    }
}
