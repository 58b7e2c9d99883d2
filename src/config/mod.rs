//! WHAT THE OPERATOR WANTS: `node.toml` and `limits.toml`, read with every mistake reported at its
//! place.
//!
//! A file is either wholly good or not used at all. [`ConfigError`] holds all its mistakes at once,
//! each as `file:line:column: error: …` with the line and, where there is one, a hint.

mod cluster;
mod diagnostic;
mod envoy;
mod http;
mod keys;
mod limits;
mod node;
mod node_file;
mod overrides;
mod quantities;
mod reader;
mod redundant;
mod render;
mod resp;
mod source;
mod suggest;
mod units;
mod validate;
mod watch;

pub use cluster::ClusterConfig;
pub use diagnostic::{ConfigError, Diagnostic, Severity, SourceLocation, Validated};
pub use http::HttpConfig;
pub use node::{
    AfterPowerLoss, ClockConfig, LogConfig, NodeConfig, ServerConfig, StorageConfig, TableConfig,
};
pub use overrides::NodeOverrides;
pub use render::render_policies;
pub use resp::{Password, PasswordError, RespConfig};
pub use units::{UnitError, format_bytes, format_duration, parse_bytes, parse_duration};
pub use validate::{ConfigFileKind, validate};
pub use watch::{PolicyFile, PolicyFileWatcher};

pub use crate::types::{BearerToken, HeaderStyle, InvalidToken, KeyFrom};

#[cfg(test)]
mod samples;
