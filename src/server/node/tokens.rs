//! Loads and reloads the bearer tokens of HTTP, gRPC and the Redis protocol.
//!
//! No mistake may let in more callers than before. So a node that has required tokens goes on
//! requiring them until its settings say otherwise, and deleting a token's file revokes the token
//! even if the rest of a reload fails.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ratelimit_cluster::StartError;
use ratelimit_config::{BearerToken, HttpConfig, InvalidToken, RespConfig, TokenConfig, TokenRole};
use ratelimit_core::protocol::admin::SettingDigest;
use ratelimit_core::runtime::containment::Mutex;
use ratelimit_core::telemetry::error_chain;
use ratelimit_core::text;
use ratelimit_transport::secret_file;

use super::access_state::AccessState;
use super::digest::TrackedDigest;
use crate::{AccessToken, Authenticator};

/// The rest of a longer token file is ignored.
const MAX_TOKEN_FILE_BYTES: u64 = 4096;

/// The tokens of a running node. Clones share them.
#[derive(Debug, Clone)]
pub(crate) struct Tokens {
    authenticator: Authenticator,
    /// What `authenticator` was last given.
    current: Arc<Mutex<LoadedTokens>>,
    digest: TrackedDigest,
    /// Where the [`AccessState`] is kept.
    data_dir: Option<PathBuf>,
    /// Whether any listener accepts tokens. If not, their files need not exist.
    are_used: bool,
    /// Whether strangers can reach a listener, which `insecure` has not opened to them. Only
    /// `allow_anonymous` then spares them a token.
    is_exposed: bool,
}

#[derive(Debug, Default)]
struct LoadedTokens {
    tokens: Vec<LoadedToken>,
    state: AccessState,
}

#[derive(Debug)]
struct LoadedToken {
    token: AccessToken,
    /// `None` for the token that an embedding program has passed in.
    file: Option<PathBuf>,
}

impl Tokens {
    /// Reads the tokens, and writes nothing.
    pub(super) fn load(
        http: &HttpConfig,
        resp: &RespConfig,
        insecure: bool,
        data_dir: Option<&Path>,
    ) -> Result<Self, StartError> {
        let are_used = http.listen.or(http.probe_listen).or(resp.listen).is_some();
        let is_exposed = (http.is_public() || resp.is_public()) && !insecure;
        let state = data_dir.map_or_default(AccessState::load);
        let loaded = if are_used {
            read_tokens(http, &state, is_exposed)?
        } else {
            let tokens = Vec::new();
            LoadedTokens { tokens, state }
        };

        let authenticator = Authenticator::default();
        loaded.apply_to(&authenticator);
        Ok(Self {
            authenticator,
            digest: TrackedDigest::new(&loaded.digest_entries()),
            current: Arc::new(Mutex::new(loaded)),
            data_dir: data_dir.map(Path::to_owned),
            are_used,
            is_exposed,
        })
    }

    pub(super) fn authenticator(&self) -> Authenticator {
        self.authenticator.clone()
    }

    /// Records what a restart must know. The data directory must exist, and be locked.
    pub(super) fn save(&self) -> Result<(), StartError> {
        let Some(data_dir) = &self.data_dir else {
            return Ok(());
        };
        let current = self.current.lock();
        let saved = current.state.save(data_dir);
        saved.map_err(|source| {
            let path = data_dir.display().to_string();
            TokenError::Save { path, source }.into()
        })
    }

    /// Revokes the tokens whose files have been deleted, and then replaces all others or none with
    /// those of `http`. Returns false if no listener uses tokens.
    pub(super) fn reload(&self, http: &HttpConfig) -> Result<bool, StartError> {
        if !self.are_used {
            return Ok(false);
        }
        self.revoke_deleted();

        let mut current = self.current.lock();
        let loaded = read_tokens(http, &current.state, self.is_exposed)?;
        self.apply(&loaded);
        if current.state.requires_token && !loaded.state.requires_token {
            tracing::warn!("checks no longer need a token, because allow_anonymous is set");
        }
        *current = loaded;
        drop(current);

        self.save_or_log();
        self.log_warnings();
        Ok(true)
    }

    /// Revokes the tokens whose files have been deleted.
    pub(crate) fn revoke_deleted(&self) {
        let mut current = self.current.lock();
        let LoadedTokens { tokens, state } = &mut *current;
        let count_before = tokens.len();
        tokens.retain(|LoadedToken { token, file }| {
            let Some(file) = file.as_deref().filter(|file| is_missing(file)) else {
                return true;
            };
            tracing::warn!(
                token = token.name.as_str(),
                file = %file.display(),
                "revoked a token, because its file has been deleted"
            );
            state.revoke(file);
            false
        });
        if tokens.len() == count_before {
            return;
        }

        self.apply(&current);
        drop(current);
        self.save_or_log();
    }

    fn apply(&self, loaded: &LoadedTokens) {
        loaded.apply_to(&self.authenticator);
        self.digest.update(&loaded.digest_entries());
    }

    /// One digest of all tokens, or `None` if no listener uses tokens.
    pub(super) fn digest(&self) -> Option<SettingDigest> {
        self.are_used.then(|| self.digest.status())
    }

    /// Whether the node has no token at all.
    pub(crate) fn is_empty(&self) -> bool {
        self.current.lock().tokens.is_empty()
    }

    /// Warns if checks need a token that no client can have.
    pub(super) fn log_warnings(&self) {
        let current = self.current.lock();
        let is_client = |loaded: &LoadedToken| loaded.token.role == TokenRole::Client;
        let has_client_token = current.tokens.iter().any(is_client);
        if self.are_used && current.state.requires_token && !has_client_token {
            tracing::warn!(
                "no client token is left, so only admins can check keys; add one and send SIGHUP, \
                 or to open the node, remove all client tokens from its settings and set \
                 allow_anonymous = true in [http]"
            );
        }
    }

    /// A change of tokens applies even while the disk is full.
    fn save_or_log(&self) {
        if let Err(error) = self.save() {
            let cause = error_chain(&error);
            tracing::error!(
                cause,
                "a restart may undo this change of tokens; send SIGHUP to try again"
            );
        }
    }
}

impl LoadedTokens {
    /// All that decides who may do what. The names, files and order of the tokens do not.
    fn digest_entries(&self) -> BTreeSet<Vec<u8>> {
        let mut entries = BTreeSet::new();
        if self.state.requires_token {
            entries.insert(b"required".to_vec());
        }
        for LoadedToken { token, .. } in &self.tokens {
            let role: &str = token.role.into();
            let policies: BTreeSet<_> = token.policies.iter().flatten().collect();
            let mut fields = vec![token.secret.as_bytes(), role.as_bytes()];
            fields.extend(policies.into_iter().map(String::as_bytes));
            entries.insert(fields.join(&b'\n'));
        }
        entries
    }

    fn apply_to(&self, authenticator: &Authenticator) {
        let tokens = self.tokens.iter().map(|loaded| loaded.token.clone());
        let tokens: Vec<_> = tokens.collect();
        authenticator.set_tokens(&tokens, self.state.requires_token);
    }
}

#[derive(Debug, thiserror::Error)]
enum TokenError {
    #[error("cannot read the token in {path}; check that the file exists and is readable")]
    Read { path: String, source: io::Error },
    #[error("cannot record the state of access control in {path}; check its owner and free space")]
    Save { path: String, source: io::Error },
    #[error("there is no token in {path}; generate one with: openssl rand -hex 32")]
    Parse { path: String, source: InvalidToken },
    #[error("{path} has the same token as `{other}`; give each entry a token of its own")]
    Duplicate { path: String, other: String },
    #[error("the token in {path} is also its name; names are logged, so choose another")]
    NameIsSecret { path: String },
    #[error("`policies` of token `{name}` is empty; remove the entry to revoke the token")]
    NoPolicies { name: String },
}

impl From<TokenError> for StartError {
    fn from(error: TokenError) -> Self {
        Self::Tokens(Box::new(error))
    }
}

/// Reads the tokens of `config`, for a node whose state has been `old` so far.
fn read_tokens(
    config: &HttpConfig,
    old: &AccessState,
    is_exposed: bool,
) -> Result<LoadedTokens, TokenError> {
    let mut state = AccessState::new(config.requires_token(old.requires_token || is_exposed));
    let mut tokens = Vec::new();
    if let Some(secret) = &config.token {
        let token = AccessToken::admin(&config.token_name, secret.clone());
        tokens.push(LoadedToken { token, file: None });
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
        if old.is_revoked(&entry.file) && is_missing(&entry.file) {
            state.revoke(&entry.file);
            continue;
        }

        let secret = read_token_file(&entry.file)?;
        if let Some(other) = tokens.iter().find(|other| other.token.secret == secret) {
            let other = other.token.name.clone();
            return Err(TokenError::Duplicate {
                path: entry.file.display().to_string(),
                other,
            });
        }
        if entry.name.as_ref().map(String::as_bytes) == Some(secret.as_bytes()) {
            let path = entry.file.display().to_string();
            return Err(TokenError::NameIsSecret { path });
        }
        let token = AccessToken {
            name: entry.name_or_default(),
            secret,
            role: entry.role,
            policies: entry.policies.clone(),
        };
        let file = Some(entry.file.clone());
        tokens.push(LoadedToken { token, file });
    }
    Ok(LoadedTokens { tokens, state })
}

/// Any other error, such as a missing permission, says nothing about what the operator wants.
fn is_missing(file: &Path) -> bool {
    let metadata = file.metadata();
    metadata.is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

fn read_token_file(file: &Path) -> Result<BearerToken, TokenError> {
    let path = file.display().to_string();
    let mut text = String::new();
    let read = secret_file::open(file)
        .map(text::decode)
        .and_then(|file| file.take(MAX_TOKEN_FILE_BYTES).read_to_string(&mut text));
    match read {
        Ok(_) => BearerToken::parse(&text).map_err(|source| TokenError::Parse { path, source }),
        Err(source) => Err(TokenError::Read { path, source }),
    }
}
