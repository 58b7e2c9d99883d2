//! The configuration files: `node.toml` ([`NodeConfig`]) and `limits.toml` ([`PolicyFile`]).
//!
//! A file with any error is rejected as a whole. [`ConfigError`] lists the errors as
//! `file:line:column: error: …`, each with an excerpt and, where possible, a hint. The samples in
//! the repository's `config/` directory document every key.
//!
//! Applications get a part of this crate from `distributed_rate_limiter::config`. The rest is
//! internal to the workspace.

mod diagnostic;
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
pub use listen::{ListenAddressError, parse_listen_address};
pub use log::{LogError, LogFormat, parse_level};
pub use node::{
    AfterPowerLoss, ClockConfig, ClusterConfig, HttpConfig, LogConfig, NodeConfig, NodeFlags,
    NodeSources, RespConfig, ServerConfig, StorageConfig, TableConfig, TokenConfig, UdpConfig,
    WaitersConfig, add_start_tokens, has_required_token,
};
pub use policies::implies as limit_implies;
pub use policies::{
    MAX_POLICY_TEXT_BYTES, PolicyFile, check_file_overrides, file_override_line,
    file_override_table, render_policies,
};
pub use ratelimit_core::types::{BearerToken, HeaderStyle, InvalidToken, TokenRole};
pub use units::{UnitError, format_bytes, format_duration, parse_bytes, parse_duration};
pub use validate::{ConfigFileKind, validate};
pub use watch::PolicyFileWatcher;
