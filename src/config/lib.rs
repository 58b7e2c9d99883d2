//! The configuration files: `node.toml` ([`NodeConfig`]) and `limits.toml` ([`PolicyFile`]).
//!
//! A file with any error is rejected as a whole. [`ConfigError`] lists the errors as
//! `file:line:column: error: …`, each with an excerpt and, where possible, a hint. The samples in
//! the repository's `config/` directory document every key.

mod diagnostic;
#[doc(hidden)]
pub mod file_names;
mod listen;
mod log;
mod node;
mod policies;
mod source;
mod suggest;
mod units;
mod validate;
mod watch;

pub use diagnostic::{ConfigError, Diagnostic, Severity, SourceLocation, Validated};
#[doc(hidden)]
pub use listen::{ListenAddressError, parse_listen_address};
pub use log::{LogError, LogFormat, parse_level};
// Public only for `ratelimitd` and `ratelimitctl`.
pub use node::{
    AfterPowerLoss, ClockConfig, ClusterConfig, HttpConfig, LogConfig, NodeConfig, RespConfig,
    ServerConfig, StorageConfig, TableConfig, TokenConfig, UdpConfig, WaitersConfig,
};
#[doc(hidden)]
pub use node::{NodeFlags, has_required_token};
#[doc(hidden)]
pub use policies::implies as limit_implies;
pub use policies::{PolicyFile, render_policies};
pub use ratelimit_core::types::{BearerToken, HeaderStyle, InvalidToken, KeyFrom, TokenRole};
#[doc(hidden)]
pub use units::{UnitError, format_bytes, format_duration, parse_bytes, parse_duration};
#[doc(hidden)]
pub use validate::{ConfigFileKind, validate};
#[doc(hidden)]
pub use watch::PolicyFileWatcher;
