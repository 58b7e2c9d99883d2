//! Access control for HTTP and gRPC, with bearer tokens (RFC 6750).
//!
//! A handler calls [`Authenticator::authenticate`] once, before it reads the request's body, and
//! asks the [`Caller`] about every policy before it counts anything.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::Extensions;
use parking_lot::{Mutex, RwLock};
use ratelimit_cluster::audit::{Actor, Protocol};
use ratelimit_core::policy::descriptors::Wildcard;
use ratelimit_core::telemetry::LogThrottle;
use ratelimit_core::types::{BearerToken, Role, TokenRole};
use ratelimit_engine::clock::mono_now;
use tonic::Status;

use super::secret::SecretHash;

/// Policy names in errors come from the caller, and are cut to this many characters.
const MAX_QUOTED_CHARS: usize = 128;

/// A bearer token and what it permits.
#[derive(Debug, Clone)]
pub(crate) struct AccessToken {
    /// Identifies the token in the log and the audit log.
    pub(crate) name: String,
    pub(crate) secret: BearerToken,
    pub(crate) role: TokenRole,
    /// Patterns for the names of the policies that the token may use. `None` permits all.
    pub(crate) policies: Option<Vec<String>>,
}

impl AccessToken {
    /// Returns a token that permits everything.
    pub(crate) fn admin(name: impl Into<String>, secret: BearerToken) -> Self {
        Self {
            name: name.into(),
            secret,
            role: TokenRole::Admin,
            policies: None,
        }
    }
}

/// Why a request is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AccessError {
    #[error("missing token; send Authorization: Bearer TOKEN")]
    MissingToken,
    #[error("invalid token; send Authorization: Bearer TOKEN with one of this node's tokens")]
    InvalidToken,
    #[error("this node has no admin token; set token_file in [http] of node.toml")]
    NoAdminToken,
    #[error("this is a client token; the request needs an admin token")]
    NotAdmin,
    #[error("this token may not use policy `{0}`; see its `policies` in node.toml")]
    Policy(String),
    #[error(
        "this token is limited to some policies; the request needs an admin token without `policies`"
    )]
    Limited,
    #[error(
        "missing or invalid token; send Authorization: Bearer TOKEN, or use the address in probe_listen"
    )]
    MonitoringNeedsToken,
}

impl AccessError {
    /// Whether the caller is unknown (401), as opposed to known and not permitted (403).
    pub(crate) const fn is_unauthenticated(&self) -> bool {
        matches!(
            self,
            Self::MissingToken | Self::InvalidToken | Self::MonitoringNeedsToken
        )
    }
}

impl From<AccessError> for Status {
    fn from(error: AccessError) -> Self {
        if error.is_unauthenticated() {
            Self::unauthenticated(error.to_string())
        } else {
            Self::permission_denied(error.to_string())
        }
    }
}

/// Identifies callers by their tokens. Clones share the tokens.
#[derive(Debug, Clone, Default)]
pub(crate) struct Authenticator {
    tokens: Arc<RwLock<Vec<Arc<KnownToken>>>>,
    /// Whether checks need a token.
    has_client_token: bool,
    has_admin_token: bool,
    log: Arc<RefusalLog>,
}

impl Authenticator {
    pub(crate) fn new(tokens: &[AccessToken]) -> Self {
        let has_role = |role| tokens.iter().any(|token| token.role == role);
        let authenticator = Self {
            has_client_token: has_role(TokenRole::Client),
            has_admin_token: has_role(TokenRole::Admin),
            ..Self::default()
        };
        authenticator.set_tokens(tokens);
        authenticator
    }

    /// Replaces all tokens. Whether checks need a token does not change.
    pub(crate) fn set_tokens(&self, tokens: &[AccessToken]) {
        *self.tokens.write() = tokens.iter().map(KnownToken::new).map(Arc::new).collect();
    }

    /// Identifies the caller from the value of its `Authorization` header.
    ///
    /// # Errors
    /// Fails only if client tokens are configured. Otherwise an unknown value gives an anonymous
    /// caller, because proxies forward the `Authorization` headers of their own clients.
    pub(crate) fn authenticate(&self, authorization: Option<&[u8]>) -> Result<Caller, AccessError> {
        if let Some(token) = authorization.and_then(|value| self.find(value)) {
            return Ok(Caller(Identity::Token(token)));
        }
        let error = match authorization {
            Some(_) => AccessError::InvalidToken,
            None => AccessError::MissingToken,
        };
        if self.has_client_token {
            self.log.record(None, &error);
            return Err(error);
        }
        let admin_error = if self.has_admin_token {
            error
        } else {
            AccessError::NoAdminToken
        };
        Ok(Caller(Identity::Anonymous(admin_error)))
    }

    fn find(&self, authorization: &[u8]) -> Option<Arc<KnownToken>> {
        let (scheme, secret) = authorization.split_at_checked("bearer ".len())?;
        let has_tokens = self.has_client_token || self.has_admin_token;
        if !has_tokens || !scheme.eq_ignore_ascii_case(b"bearer ") {
            return None;
        }
        let hash = SecretHash::of(secret.trim_ascii());
        let tokens = self.tokens.read();
        tokens.iter().find(|token| token.hash == hash).cloned()
    }
}

/// The sender of a request.
#[derive(Debug, Clone)]
pub(crate) struct Caller(Identity);

#[derive(Debug, Clone)]
enum Identity {
    /// May check every policy. Anything else fails with this error.
    Anonymous(AccessError),
    Token(Arc<KnownToken>),
}

impl Caller {
    /// Returns the caller that the gRPC router has stored in a request.
    pub(crate) fn of(extensions: &Extensions) -> Self {
        extensions
            .get::<Self>()
            .expect("the router authenticates every call")
            .clone()
    }

    /// Describes the caller for the audit log.
    pub(crate) fn actor(&self, address: Option<IpAddr>, protocol: Protocol) -> Actor {
        let token = match &self.0 {
            Identity::Anonymous(_) => None,
            Identity::Token(token) => Some(token),
        };
        let is_admin = token.is_some_and(|token| token.role == TokenRole::Admin);
        Actor {
            name: token.map(|token| Arc::clone(&token.name)),
            role: if is_admin { Role::Admin } else { Role::Client },
            address,
            protocol,
        }
    }

    /// Permits checks, reservations, reading usage and resetting inline keys. For an inline limit,
    /// `policy` is the name that the caller gave it.
    pub(crate) fn may_check(&self, policy: &str) -> Result<(), AccessError> {
        match &self.0 {
            Identity::Token(token) if !token.covers(policy) => {
                let policy = policy.chars().take(MAX_QUOTED_CHARS).collect();
                token.refuse(AccessError::Policy(policy))
            }
            _ => Ok(()),
        }
    }

    /// Permits changing the keys of `policy`, such as setting their usage.
    pub(crate) fn may_administer(&self, policy: &str) -> Result<(), AccessError> {
        self.admin_token()?;
        self.may_check(policy)
    }

    /// Permits requests that concern all policies, such as reading or replacing the policy file.
    pub(crate) fn may_administer_all(&self) -> Result<(), AccessError> {
        let token = self.admin_token()?;
        match token.policies {
            Some(_) => token.refuse(AccessError::Limited),
            None => Ok(()),
        }
    }

    /// Permits requests whose response is then reduced to the policies that the caller
    /// [covers](Self::covers).
    pub(crate) fn require_any_admin_token(&self) -> Result<(), AccessError> {
        self.admin_token().map(|_| ())
    }

    /// Permits reading the state of the cluster where that needs a token. Any token will do.
    pub(crate) const fn may_monitor(&self) -> Result<(), AccessError> {
        match self.0 {
            Identity::Anonymous(_) => Err(AccessError::MonitoringNeedsToken),
            Identity::Token(_) => Ok(()),
        }
    }

    /// Returns whether the caller has a token for `policy`.
    pub(crate) fn covers(&self, policy: &str) -> bool {
        matches!(&self.0, Identity::Token(token) if token.covers(policy))
    }

    fn admin_token(&self) -> Result<&KnownToken, AccessError> {
        match &self.0 {
            Identity::Anonymous(error) => Err(error.clone()),
            Identity::Token(token) if token.role == TokenRole::Admin => Ok(token),
            Identity::Token(token) => token.refuse(AccessError::NotAdmin),
        }
    }
}

#[derive(Debug)]
struct KnownToken {
    name: Arc<str>,
    hash: SecretHash,
    role: TokenRole,
    policies: Option<Vec<Wildcard>>,
    log: RefusalLog,
}

impl KnownToken {
    fn new(token: &AccessToken) -> Self {
        let compile = |patterns: &[String]| patterns.iter().map(|p| Wildcard::new(p)).collect();
        Self {
            name: token.name.as_str().into(),
            hash: SecretHash::of(token.secret.as_bytes()),
            role: token.role,
            policies: token.policies.as_deref().map(compile),
            log: RefusalLog::default(),
        }
    }

    fn covers(&self, policy: &str) -> bool {
        let patterns = self.policies.as_ref();
        patterns.is_none_or(|patterns| patterns.iter().any(|pattern| pattern.matches(policy)))
    }

    fn refuse<T>(&self, error: AccessError) -> Result<T, AccessError> {
        self.log.record(Some(&self.name), &error);
        Err(error)
    }
}

/// Warns of refused requests. A proxy that fails open hides them from everybody else.
#[derive(Debug, Default)]
struct RefusalLog(Mutex<LogThrottle>);

impl RefusalLog {
    fn record(&self, token: Option<&str>, error: &AccessError) {
        let now = Duration::from_nanos(mono_now().as_ns());
        let Some(suppressed) = self.0.lock().check(now) else {
            return;
        };
        tracing::warn!(
            token,
            cause = error.to_string(),
            suppressed,
            "request refused; a proxy that fails open, as Envoy does by default, now limits nothing"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(secret: &str, role: TokenRole, policies: Option<&[&str]>) -> AccessToken {
        AccessToken {
            name: secret.to_owned(),
            secret: BearerToken::parse(&secret.repeat(16)).unwrap(),
            role,
            policies: policies.map(|patterns| patterns.iter().map(|&p| p.to_owned()).collect()),
        }
    }

    fn caller(auth: &Authenticator, secret: &str) -> Result<Caller, AccessError> {
        auth.authenticate(Some(format!("Bearer {}", secret.repeat(16)).as_bytes()))
    }

    #[test]
    fn only_the_exact_token_is_accepted() {
        let secret = BearerToken::parse("0123456789abcdef").unwrap();
        let auth = Authenticator::new(&[AccessToken::admin("a", secret)]);
        for (value, accepted) in [
            ("Bearer 0123456789abcdef", true),
            ("bearer  0123456789abcdef", true),
            ("Bearer 0123456789abcdeF", false),
            ("Bearer 0123456789abcde", false),
            ("Bearer 0123456789abcdef0", false),
            ("Bearer 0123456789abcdef 0", false),
            ("Bearer ", false),
            ("Bearer", false),
            ("Basic 0123456789abcdef", false),
            ("0123456789abcdef", false),
            ("", false),
        ] {
            let caller = auth.authenticate(Some(value.as_bytes())).unwrap();
            assert_eq!(caller.may_administer_all().is_ok(), accepted, "{value:?}");
        }
    }

    #[test]
    fn anyone_may_check_until_a_client_token_is_configured() {
        let admin = token("a", TokenRole::Admin, None);
        for (tokens, error) in [
            (vec![], AccessError::NoAdminToken),
            (vec![admin.clone()], AccessError::InvalidToken),
        ] {
            let stranger = caller(&Authenticator::new(&tokens), "x").unwrap();
            assert_eq!(stranger.may_check("api"), Ok(()));
            assert_eq!(stranger.may_administer("api"), Err(error.clone()));
            assert_eq!(stranger.may_administer_all(), Err(error));
        }
        let auth = Authenticator::new(&[admin, token("c", TokenRole::Client, None)]);
        assert_eq!(caller(&auth, "x").unwrap_err(), AccessError::InvalidToken);
        let error = auth.authenticate(None).unwrap_err();
        assert_eq!(error, AccessError::MissingToken);
    }

    #[test]
    fn roles_and_patterns_limit_what_a_token_may_do() {
        let search = Some(["search-*", "login"].as_slice());
        let auth = Authenticator::new(&[
            token("a", TokenRole::Admin, None),
            token("b", TokenRole::Admin, search),
            token("c", TokenRole::Client, None),
            token("d", TokenRole::Client, search),
        ]);
        for (secret, policy, expected) in [
            ("a", "billing", [true, true, true]),
            ("b", "search-eu", [true, true, false]),
            ("b", "billing", [false, false, false]),
            ("c", "billing", [true, false, false]),
            ("d", "login", [true, false, false]),
            ("d", "login2", [false, false, false]),
            ("d", "research-eu", [false, false, false]),
        ] {
            let caller = caller(&auth, secret).unwrap();
            let permitted = [
                caller.may_check(policy),
                caller.may_administer(policy),
                caller.may_administer_all(),
            ];
            assert_eq!(permitted.map(|r| r.is_ok()), expected, "{secret} {policy}");
        }
    }
}
