//! Identifies the callers of HTTP, gRPC and Redis by their bearer tokens (RFC 6750).

use std::net::IpAddr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use ratelimit_cluster::audit::Protocol;
use ratelimit_core::policy::descriptors::Wildcard;
use ratelimit_core::types::{BearerToken, TokenRole};

use super::caller::{Caller, Credential, Identity, Principal};
use super::error::{AccessError, log_refusal};
use super::secret::SecretHash;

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

    fn principal(&self, hash: SecretHash) -> Principal {
        let compile = |patterns: &[String]| patterns.iter().map(|p| Wildcard::new(p)).collect();
        Principal {
            name: Some(self.name.as_str().into()),
            credential: Credential::Token(self.role, hash),
            policies: self.policies.as_deref().map(compile),
        }
    }
}

/// A node's tokens. Clones share them, and see reloads.
///
/// Frontends ask for every request, so a revoked token stops working on open connections too.
#[derive(Debug, Clone, Default)]
pub(crate) struct Authenticator {
    tokens: Arc<ArcSwap<TokenSet>>,
}

#[derive(Debug, Default)]
struct TokenSet {
    principals: Vec<(SecretHash, Arc<Principal>)>,
    /// Whether checks need a token.
    is_required: bool,
}

impl Authenticator {
    /// Returns an authenticator that requires a token if any of `tokens` is a client's.
    #[cfg(test)]
    pub(crate) fn new(tokens: &[AccessToken]) -> Self {
        let authenticator = Self::default();
        let is_required = tokens.iter().any(|token| token.role == TokenRole::Client);
        authenticator.set_tokens(tokens, is_required);
        authenticator
    }

    /// Replaces all tokens. Unless a token `is_required`, everybody may check keys.
    pub(crate) fn set_tokens(&self, tokens: &[AccessToken], is_required: bool) {
        let entry = |token: &AccessToken| {
            let hash = SecretHash::of(token.secret.as_bytes());
            (hash, Arc::new(token.principal(hash)))
        };
        self.tokens.store(Arc::new(TokenSet {
            principals: tokens.iter().map(entry).collect(),
            is_required,
        }));
    }

    pub(crate) fn requires_token(&self) -> bool {
        self.tokens.load().is_required
    }

    /// Identifies a caller of HTTP or gRPC from the value of its `Authorization` header.
    ///
    /// # Errors
    /// Fails only if checks need a token. Otherwise an unknown value gives an anonymous caller,
    /// because proxies forward the `Authorization` headers of their own clients.
    pub(crate) fn authenticate(
        &self,
        authorization: Option<&[u8]>,
        address: IpAddr,
    ) -> Result<Caller, AccessError> {
        self.identify(authorization, address)
            .inspect_err(|error| log_refusal(Protocol::Http, address, None, error))
    }

    /// Like [`authenticate`](Self::authenticate), but logs nothing.
    pub(crate) fn identify(
        &self,
        authorization: Option<&[u8]>,
        address: IpAddr,
    ) -> Result<Caller, AccessError> {
        let tokens = self.tokens.load();
        let identity = match authorization.map(bearer_token) {
            Some(Some(secret)) => tokens.identify(&SecretHash::of(secret)),
            Some(None) => tokens.anonymous(AccessError::InvalidToken),
            None => tokens.anonymous(AccessError::MissingToken),
        };
        Ok(Caller::new(identity?, Protocol::Http, address))
    }

    /// Identifies a caller of the Redis port from the token that it has sent with `AUTH`. Returns
    /// `None` where [`authenticate`](Self::authenticate) would fail.
    pub(crate) fn authenticate_redis(
        &self,
        token: Option<&SecretHash>,
        address: IpAddr,
    ) -> Option<Caller> {
        let tokens = self.tokens.load();
        let identity = match token {
            Some(token) => tokens.identify(token),
            None => tokens.anonymous(AccessError::MissingToken),
        };
        Some(Caller::new(identity.ok()?, Protocol::Redis, address))
    }
}

impl TokenSet {
    fn identify(&self, token: &SecretHash) -> Result<Identity, AccessError> {
        match self.principals.iter().find(|(known, _)| known == token) {
            Some((_, principal)) => Ok(Identity::Known(Arc::clone(principal))),
            None => self.anonymous(AccessError::InvalidToken),
        }
    }

    /// The identity of a caller whose token has `problem`, unless checks need a token.
    fn anonymous(&self, problem: AccessError) -> Result<Identity, AccessError> {
        if self.is_required {
            return Err(problem);
        }
        let admin_error = if self.principals.is_empty() {
            AccessError::NoAdminToken
        } else {
            problem
        };
        Ok(Identity::Anonymous { admin_error })
    }
}

/// The token in an `Authorization` header, unless that has another scheme.
fn bearer_token(authorization: &[u8]) -> Option<&[u8]> {
    let (scheme, secret) = authorization.split_at_checked("bearer ".len())?;
    let is_bearer = scheme.eq_ignore_ascii_case(b"bearer ");
    is_bearer.then(|| secret.trim_ascii())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::Permission;
    use crate::tests::LOCALHOST;

    fn token(secret: &str, role: TokenRole, policies: Option<&[&str]>) -> AccessToken {
        AccessToken {
            name: secret.to_owned(),
            secret: BearerToken::parse(&secret.repeat(16)).unwrap(),
            role,
            policies: policies.map(|patterns| patterns.iter().map(|&p| p.to_owned()).collect()),
        }
    }

    fn caller(auth: &Authenticator, secret: &str) -> Result<Caller, AccessError> {
        auth.authenticate(
            Some(format!("Bearer {}", secret.repeat(16)).as_bytes()),
            LOCALHOST,
        )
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
            let caller = auth
                .authenticate(Some(value.as_bytes()), LOCALHOST)
                .unwrap();
            assert_eq!(
                caller.authorize(Permission::AdministerAll).is_ok(),
                accepted,
                "{value:?}"
            );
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
            assert_eq!(stranger.authorize(Permission::Check("api")), Ok(()));
            assert_eq!(
                stranger.authorize(Permission::Administer("api")),
                Err(error.clone())
            );
            assert_eq!(stranger.authorize(Permission::AdministerAll), Err(error));
        }
        let auth = Authenticator::new(&[admin, token("c", TokenRole::Client, None)]);
        assert_eq!(caller(&auth, "x").unwrap_err(), AccessError::InvalidToken);
        let error = auth.authenticate(None, LOCALHOST).unwrap_err();
        assert_eq!(error, AccessError::MissingToken);
    }

    #[test]
    fn an_admin_token_gives_only_a_clients_permissions_over_redis() {
        let auth = Authenticator::new(&[token("a", TokenRole::Admin, None)]);
        let caller = auth
            .authenticate_redis(Some(&SecretHash::of(&[b'a'; 16])), LOCALHOST)
            .unwrap();
        assert_eq!(caller.authorize(Permission::Check("api")), Ok(()));
        assert_eq!(
            caller.authorize(Permission::Administer("api")),
            Err(AccessError::NotAdmin)
        );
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
                caller.authorize(Permission::Check(policy)),
                caller.authorize(Permission::Administer(policy)),
                caller.authorize(Permission::AdministerAll),
            ];
            assert_eq!(permitted.map(|r| r.is_ok()), expected, "{secret} {policy}");
        }
    }
}
