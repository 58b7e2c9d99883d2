//! `limits.toml`: the policies, their file overrides, and the rules for Envoy descriptors.
//!
//! The sample `config/limits.toml` documents every key. The file is read without serde, so that
//! all errors are reported at once.

mod file_overrides;
mod parse;
mod pattern;
mod reader;
mod redundancy;
mod render;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

pub(super) use parse::{TOP_LEVEL_KEYS, parse};
use ratelimit_core::policy::PolicySet;
pub use redundancy::implies;
pub use render::render_policies;

use super::diagnostic::{ConfigError, Validated};
use super::source::SourceFile;

/// The path of a `limits.toml`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyFile {
    path: PathBuf,
}

impl PolicyFile {
    /// Refers to the file at `path` without opening it.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into() }
    }

    /// Returns the path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads and parses the file, which may be up to 16 MiB long.
    ///
    /// # Errors
    /// Returns [`ConfigError`] if the file is unreadable or invalid.
    pub fn load(&self) -> Result<Validated<PolicySet>, ConfigError> {
        parse(&SourceFile::read(&self.path)?)
    }

    /// Parses the text of a `limits.toml`. Diagnostics use `name` as the file name.
    ///
    /// # Errors
    /// Returns [`ConfigError`] if the text is invalid.
    pub fn parse(name: &str, text: &str) -> Result<Validated<PolicySet>, ConfigError> {
        parse(&SourceFile::new(name, text))
    }
}
