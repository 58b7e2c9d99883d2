//! The names of the files that a node keeps in its data directory, beside its database.

/// The policy file of `ratelimitd start`.
pub const POLICY_FILE: &str = "limits.toml";

/// The admin token of `ratelimitd start`.
pub const ADMIN_TOKEN_FILE: &str = "admin.token";

/// The client token of `ratelimitd start --require-token`.
pub const CLIENT_TOKEN_FILE: &str = "client.token";

/// Exists once a node has required tokens. The node goes on requiring them until its settings have
/// `allow_anonymous`.
pub const TOKEN_REQUIRED_FILE: &str = "token-required";

/// Lists the token files that were deleted to revoke their tokens.
pub const REVOKED_TOKENS_FILE: &str = "revoked-tokens";
