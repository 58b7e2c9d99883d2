//! `limits.toml`: the policies, their file overrides, and the rules for Envoy descriptors.
//!
//! The sample `config/limits.toml` documents every key. The file is read without serde, so that
//! all errors are reported at once.

mod ambiguity;
mod file_overrides;
mod parse;
mod pattern;
mod reader;
mod redundancy;
mod render;
#[cfg(test)]
mod tests;
mod tolerance;

use std::path::{Path, PathBuf};

pub use file_overrides::check_file_overrides;
pub(super) use parse::{Purpose, TOP_LEVEL_KEYS, parse};
use ratelimit_core::policy::PolicySet;
pub use redundancy::implies;
pub use render::{file_override_line, file_override_table, render_policies};

use super::diagnostic::{ConfigError, Validated};
use super::node::NodeConfig;
use super::source::SourceFile;

/// The longest text of policies that nodes can send to each other.
pub const MAX_POLICY_TEXT_BYTES: usize = 1024 * 1024 - 1024;

/// The path of a `limits.toml`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyFile {
    path: PathBuf,
    pub(super) purpose: Purpose,
}

impl PolicyFile {
    /// Refers to the file at `path` without opening it.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            purpose: Purpose::Cluster,
        }
    }

    /// Refers to the first policy file of a cluster. Its file overrides are all new, so one that
    /// would not match the keys that it evidently means is an error, and not a warning.
    pub fn of_new_cluster(path: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            purpose: Purpose::NewCluster,
        }
    }

    /// Refers to the policy file of a node. If the node joins no cluster, its file may be up to
    /// 16 MiB long.
    pub fn of_node(config: &NodeConfig) -> Self {
        let purpose = if config.cluster.join.is_empty() {
            Purpose::SingleNode
        } else {
            Purpose::Cluster
        };
        let path = config.policies.clone();
        Self { path, purpose }
    }

    /// Returns the path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads and parses the file, which may be up to 1,023 KiB long.
    ///
    /// # Errors
    /// Returns [`ConfigError`] if the file is unreadable or invalid.
    pub fn load(&self) -> Result<Validated<PolicySet>, ConfigError> {
        parse(&SourceFile::read(&self.path)?, self.purpose)
    }

    /// Parses the text of a `limits.toml`. Diagnostics use `name` as the file name.
    ///
    /// # Errors
    /// Returns [`ConfigError`] if the text is invalid.
    pub fn parse(name: &str, text: &str) -> Result<Validated<PolicySet>, ConfigError> {
        parse(&SourceFile::new(name, text), Purpose::Cluster)
    }

    /// Like [`Self::parse`], for a text that comes from a cluster or a backup. It may be too long
    /// or too ambiguous to be accepted as a new file.
    ///
    /// # Errors
    /// Returns [`ConfigError`] if the text is invalid.
    pub fn parse_stored(name: &str, text: &str) -> Result<Validated<PolicySet>, ConfigError> {
        parse(&SourceFile::new(name, text), Purpose::Stored)
    }
}
