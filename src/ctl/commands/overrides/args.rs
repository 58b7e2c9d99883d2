//! The arguments that `override`, `block` and `unblock` share.

use std::time::Duration;

use ratelimit_config::parse_duration;
use serde::Serialize;

use crate::format::escape;

// The arguments that name a key.
#[derive(Debug, clap::Args, Serialize)]
pub(super) struct Target {
    /// Policy name
    pub(super) policy: String,
    /// Key, such as a user ID
    pub(super) key: String,
}

impl Target {
    pub(super) fn describe(&self) -> String {
        format!("key {} under policy {}", escape(&self.key), self.policy)
    }
}

pub(super) fn parse_expiry(text: &str) -> Result<Duration, String> {
    match parse_duration(text) {
        Ok(Duration::ZERO) => Err("must be at least 1ms; omit --for to never expire".to_owned()),
        result => result.map_err(|error| error.to_string()),
    }
}
