//! Loads and reloads the bearer tokens of HTTP, gRPC and the Redis protocol.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use ratelimit_config::{BearerToken, HttpConfig, InvalidToken, RespConfig, TokenConfig, TokenRole};
use ratelimit_core::types::KeyFrom;

use super::error::StartError;
use crate::{AccessToken, Authenticator};

/// The rest of a longer token file is ignored.
const MAX_TOKEN_FILE_BYTES: u64 = 4096;

/// The tokens of a running node. Clones share them.
#[derive(Debug, Clone)]
pub(crate) struct Tokens {
    authenticator: Authenticator,
    /// Whether any listener accepts tokens. If not, their files need not exist.
    are_used: bool,
    /// If so, a client token would become the key of all requests that carry it.
    is_key_from_authorization: bool,
}

impl Tokens {
    pub(super) fn load(http: &HttpConfig, resp: &RespConfig) -> Result<Self, StartError> {
        let are_used = http.listen.or(http.probe_listen).or(resp.listen).is_some();
        let tokens = if are_used {
            read_tokens(http)?
        } else {
            Vec::new()
        };
        let authorization = KeyFrom::Header("authorization".to_owned());
        Ok(Self {
            authenticator: Authenticator::new(&tokens),
            are_used,
            is_key_from_authorization: http.key_from.contains(&authorization),
        })
    }

    pub(super) fn authenticator(&self) -> Authenticator {
        self.authenticator.clone()
    }

    /// Replaces all tokens or none with those of `http`. Returns false if no listener uses them.
    pub(super) fn reload(&self, http: &HttpConfig) -> Result<bool, StartError> {
        if !self.are_used {
            return Ok(false);
        }
        let has_client_token = http.has_token(TokenRole::Client);
        if has_client_token && self.is_key_from_authorization {
            return Err(TokenError::KeyFromAuthorization.into());
        }

        self.authenticator.set_tokens(&read_tokens(http)?);
        if !has_client_token && self.authenticator.is_required() {
            tracing::warn!(
                "no client token is left, so only admins can check keys; add one and send SIGHUP, \
                 because a restart would open HTTP to everybody, or fail if the Redis port is public"
            );
        }
        Ok(true)
    }
}

#[derive(Debug, thiserror::Error)]
enum TokenError {
    #[error("cannot read the token in {path}; check that the file exists and is readable")]
    Read {
        path: String,
        source: std::io::Error,
    },
    #[error("there is no token in {path}; generate one with: openssl rand -hex 32")]
    Parse { path: String, source: InvalidToken },
    #[error("{path} has the same token as `{other}`; give each entry a token of its own")]
    Duplicate { path: String, other: String },
    #[error("the token in {path} is also its name; names are logged, so choose another")]
    NameIsSecret { path: String },
    #[error(
        "this node takes keys from `Authorization`, where a client token would go; change `key_from`, and restart it"
    )]
    KeyFromAuthorization,
    #[error("`policies` of token `{name}` is empty; remove the entry to revoke the token")]
    NoPolicies { name: String },
}

impl From<TokenError> for StartError {
    fn from(error: TokenError) -> Self {
        Self::Tokens(Box::new(error))
    }
}

fn read_tokens(config: &HttpConfig) -> Result<Vec<AccessToken>, TokenError> {
    let mut tokens = Vec::new();
    if let Some(secret) = &config.token {
        tokens.push(AccessToken::admin(&config.token_name, secret.clone()));
    }

    // `token_file` is short for an entry of `tokens` with the admin role.
    let shorthand = config.token_file.as_ref().map(|file| TokenConfig {
        name: Some(config.token_name.clone()),
        ..TokenConfig::new(file, TokenRole::Admin)
    });
    for entry in shorthand.iter().chain(&config.tokens) {
        if entry.policies.as_ref().is_some_and(Vec::is_empty) {
            let name = entry.name_or_default();
            return Err(TokenError::NoPolicies { name });
        }
        let secret = read_token_file(&entry.file)?;
        if let Some(other) = tokens.iter().find(|token| token.secret == secret) {
            let other = other.name.clone();
            return Err(TokenError::Duplicate {
                path: entry.file.display().to_string(),
                other,
            });
        }
        if entry.name.as_ref().map(String::as_bytes) == Some(secret.as_bytes()) {
            let path = entry.file.display().to_string();
            return Err(TokenError::NameIsSecret { path });
        }
        tokens.push(AccessToken {
            name: entry.name_or_default(),
            secret,
            role: entry.role,
            policies: entry.policies.clone(),
        });
    }
    Ok(tokens)
}

fn read_token_file(file: &Path) -> Result<BearerToken, TokenError> {
    let path = file.display().to_string();
    let mut text = String::new();
    let read =
        File::open(file).and_then(|file| file.take(MAX_TOKEN_FILE_BYTES).read_to_string(&mut text));
    match read {
        Ok(_) => BearerToken::parse(&text).map_err(|source| TokenError::Parse { path, source }),
        Err(source) => Err(TokenError::Read { path, source }),
    }
}
