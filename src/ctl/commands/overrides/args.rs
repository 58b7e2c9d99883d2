//! The arguments that `override`, `block` and `unblock` share.

use std::time::Duration;

use ratelimit_config::parse_duration;
use serde::Serialize;

use crate::format::escape;

// The arguments that name a key.
#[derive(Debug, clap::Args, Serialize)]
pub(crate) struct Target {
    /// Name of the policy
    pub(crate) policy: String,
    /// Key, such as a user ID
    pub(crate) key: String,
}

impl Target {
    pub(crate) fn describe(&self) -> String {
        format!("key {} under policy {}", escape(&self.key), self.policy)
    }
}

pub(crate) fn parse_expiry(text: &str) -> Result<Duration, String> {
    match parse_duration(text) {
        Ok(Duration::ZERO) => Err("must be at least 1ms; omit --for to never expire".to_owned()),
        result => result.map_err(|error| error.to_string()),
    }
}
