//! How a replica tells a key's owner what it has granted from memory.

use serde::{Deserialize, Serialize};

use crate::types::Position;

/// The permits that a replica has granted to one key since its previous report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub policy: String,
    pub key: String,
    /// See [`CheckRequest::is_credential`](super::client::CheckRequest::is_credential).
    pub is_credential: bool,
    pub permits: u64,
    /// A hash of the key's id, and of the lengths of the windows under which they were granted.
    pub windows: u64,
}

/// What has become of a [`Report`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReportOutcome {
    /// A quorum has counted it under its windows. So has every copy that has reached this position.
    Stored(Position),
    /// Nothing was counted, and it may be sent again.
    NotCounted,
    /// It may or may not count, and must not be sent again.
    Unconfirmed,
}
