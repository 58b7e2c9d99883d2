//! The names of the files that `ratelimitd start` keeps in its data directory.

/// The policy file of `ratelimitd start`.
pub const POLICY_FILE: &str = "limits.toml";

/// The admin token of `ratelimitd start`.
pub const ADMIN_TOKEN_FILE: &str = "admin.token";

/// The client token of `ratelimitd start --require-token`.
pub const CLIENT_TOKEN_FILE: &str = "client.token";
