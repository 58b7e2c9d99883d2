//! The durability levels that a commit can be awaited at.

use serde::{Deserialize, Serialize};

/// How far a commit must have progressed, on every node that needs it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DurabilityLevel {
    /// Appended to the WAL, so that it survives a process crash.
    Appended,
    /// Synced to disk, so that it survives a power loss.
    Synced,
}
