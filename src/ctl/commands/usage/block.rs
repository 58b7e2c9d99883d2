//! A key's block, as both forms of `usage` print it.

use ratelimit_core::api::Block;
use serde::Serialize;

use crate::format::{duration, millis};

#[derive(Debug, Serialize)]
pub(super) struct KeyBlock {
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_in_ms: Option<u64>,
    automatic: bool,
}

impl KeyBlock {
    pub(super) fn describe(&self) -> String {
        match self.expires_in_ms {
            Some(ms) => format!("blocked for {}", duration(ms)),
            None => "blocked".to_owned(),
        }
    }
}

impl From<Block> for KeyBlock {
    fn from(block: Block) -> Self {
        Self {
            expires_in_ms: block.expires_in.map(millis),
            automatic: block.automatic,
        }
    }
}
