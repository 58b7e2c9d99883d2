//! The two ways to keep a commit, for those who write it and those who wait for it.

/// How a commit is to be kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DurabilityLevel {
    /// It is appended to the journals that it must be in.
    Appended,
    /// It is synced there.
    Synced,
}
