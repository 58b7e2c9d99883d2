//! `ratelimitd start`: runs a durable single node, and creates the files that it needs.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use ratelimit_config::file_names::{ADMIN_TOKEN_FILE, CLIENT_TOKEN_FILE, POLICY_FILE};
use ratelimit_config::{
    HttpConfig, NodeConfig, NodeFlags, NodeSources, PolicyFile, TokenRole, Validated,
    add_start_tokens,
};
use ratelimit_engine::storage::data_dir::{check_magic_number, is_foreign, is_new};
use ratelimit_transport::atomic_file::{self, IfExists, Readers};

use crate::daemon::arguments::Start;
use crate::daemon::first_steps::{
    absolute, connect_address, new_token, print, quote, sample_policies,
};
use crate::daemon::permissions::{Need, explain};
use crate::daemon::serve::{InternalOptions, TokenSource};
use crate::daemon::signals::{SignalListener, Step};
use crate::daemon::{certificates, mount_points, serve};
use crate::node::Node;

/// The tokens in the data directory. Each is used if the settings have none of its role.
const TOKEN_FILES: [(TokenRole, &str); 2] = [
    (TokenRole::Admin, ADMIN_TOKEN_FILE),
    (TokenRole::Client, CLIENT_TOKEN_FILE),
];

/// Runs the node until it is stopped.
pub(crate) fn run(
    arguments: &Start,
    internal: InternalOptions,
    mut listener: SignalListener,
) -> anyhow::Result<()> {
    let flags = (*arguments.node).clone();
    let require_token = arguments.require_token;
    let Step::Done(settings) = listener.run_step(move || set_up(flags, require_token))? else {
        return Ok(());
    };

    let sources = NodeSources::with_environment((*arguments.node).clone());
    let is_first_run = settings.value.create;
    let data_dir = settings.value.data_dir.clone();
    let reread = || {
        let mut config = sources
            .reread_for_start()
            .map_err(|error| explain(error, &Need::of_flags(&sources.flags)))?;
        // The tokens stay in the running node's directory, whatever the file says by now.
        let named_dir = std::mem::replace(&mut config.data_dir, data_dir.clone());
        add_start_tokens(&mut config, arguments.require_token);
        create_tokens(&config).map_err(|error| explain(error, &Need::of_node(&config)))?;
        config.data_dir = named_dir;
        Ok(config)
    };
    let tokens = TokenSource {
        has_config_file: sources.has_file(),
        reread: &reread,
        on_applied: &|http| delete_retired_tokens(&data_dir, http),
    };
    let print_banner =
        |node: &Node, config: &NodeConfig| print(&banner(node, config, is_first_run));
    serve::run_node(settings, internal, &tokens, listener, print_banner)
}

/// Loads the settings, and creates the files that they need. `create` is set on the first run.
fn set_up(flags: NodeFlags, require_token: bool) -> anyhow::Result<Validated<NodeConfig>> {
    let may_create_anywhere = flags.create;
    let mut settings = NodeSources::with_environment(flags).load_for_start(require_token)?;

    let is_first_run = is_new(&settings.value.data_dir);
    if is_first_run && !may_create_anywhere {
        mount_points::check_mounted(&settings.value.data_dir)?;
    }
    create_files(&settings.value, is_first_run)
        .map_err(|error| explain(error, &Need::of_node(&settings.value)))?;
    // A user without a writable home directory, as in a container, can still run a node.
    mount_points::record(&settings.value.data_dir).ok();
    settings.value.create = is_first_run;
    Ok(settings)
}

/// Creates the certificates, and those files in the data directory that `config` uses.
fn create_files(config: &NodeConfig, is_first_run: bool) -> anyhow::Result<()> {
    let dir = &config.data_dir;
    check_magic_number(dir)?;
    anyhow::ensure!(
        !is_foreign(dir),
        "{} exists, and is not a node's data directory; choose another with --data-dir",
        dir.display()
    );
    certificates::load_or_generate(config)?;

    if is_first_run {
        // The directory holds secrets, and is often inside a project's repository.
        create(dir, ".gitignore", "*\n")?;
    }
    // On a later run, such as after a restore, the sample would replace the stored policies.
    if is_first_run && config.policies == dir.join(POLICY_FILE) {
        create(dir, POLICY_FILE, &sample_policies())?;
    }
    create_tokens(config)
}

/// Deletes the tokens in the data directory that `http` does not use.
///
/// For example, an entry in `node.toml` has replaced `client.token`. If that entry is removed one
/// day, the node falls back to `client.token`, whose former holders must not get in again.
fn delete_retired_tokens(dir: &Path, http: &HttpConfig) {
    let entries = http.tokens.iter().map(|token| &token.file);
    let files = http.token_file.iter().chain(entries);
    // An entry may reach the same file by another path.
    let files_in_use: Vec<_> = files.filter_map(|file| file.canonicalize().ok()).collect();

    for (_, name) in TOKEN_FILES {
        let path = dir.join(name);
        let is_retired = path
            .canonicalize()
            .is_ok_and(|file| !files_in_use.contains(&file));
        if !is_retired {
            continue;
        }
        let file = path.display();
        match fs::remove_file(&path).and_then(|()| File::open(dir)?.sync_all()) {
            Ok(()) => tracing::info!(%file, "deleted a token that the settings have replaced"),
            Err(error) => tracing::error!(
                %file,
                %error,
                "cannot delete a token that the settings have replaced; delete it, or it may \
                 become valid again"
            ),
        }
    }
}

/// Creates those tokens in the data directory that `config` uses, if they are missing.
fn create_tokens(config: &NodeConfig) -> anyhow::Result<()> {
    let dir = &config.data_dir;
    for (role, name) in TOKEN_FILES {
        if token_file(&config.http, role) == Some(&dir.join(name)) {
            create(dir, name, &format!("{}\n", new_token()))?;
        }
    }
    Ok(())
}

fn create(dir: &Path, name: &str, text: &str) -> anyhow::Result<()> {
    create_if_missing(dir, name, text).with_context(|| {
        let dir = dir.display();
        format!("cannot create {name} in {dir}; check its owner and free space")
    })
}

/// Creates a file that only its owner can read. After a crash it is either complete or missing.
fn create_if_missing(dir: &Path, name: &str, text: &str) -> io::Result<()> {
    let path = dir.join(name);
    if path.try_exists()? {
        return Ok(());
    }

    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    atomic_file::write(&path, text, Readers::Writer, IfExists::Refuse)
}

/// The file of the first token that has `role`.
fn token_file(http: &HttpConfig, role: TokenRole) -> Option<&PathBuf> {
    if role == TokenRole::Admin && http.token_file.is_some() {
        return http.token_file.as_ref();
    }
    let token = http.tokens.iter().find(|token| token.role == role)?;
    Some(&token.file)
}

/// The text that is printed once the node serves. It names the token files and never the tokens,
/// because stdout often ends up in a log.
fn banner(node: &Node, config: &NodeConfig, is_first_run: bool) -> String {
    let http = node.http_address().expect("`start` always serves HTTP");
    let url = format!("{}://{}", config.http.scheme(), connect_address(http));

    let data_dir = absolute(&config.data_dir);
    let data_state = if is_first_run { "created" } else { "resumed" };
    let policy_file = absolute(&config.policies);
    let policies = PolicyFile::of_node(config).load().ok();
    let policy_state = match policies {
        Some(_) if config.follow_policies => "reloaded when it changes",
        Some(_) => "not followed, because follow_policies is false",
        None => "missing or invalid, so the stored policies apply",
    };

    let mut lines = vec![
        format!("\nConsole      {url}/"),
        format!("Data         {} ({data_state})", data_dir.display()),
        format!("Policies     {} ({policy_state})", policy_file.display()),
    ];
    if let Some(file) = token_file(&config.http, TokenRole::Admin) {
        lines.push(format!("Admin token  in {}", absolute(file).display()));
    }

    let first_policy = policies.and_then(|file| file.value.policies.into_keys().next());
    let policy = first_policy.as_deref().unwrap_or("POLICY");
    let authorization =
        token_file(&config.http, TokenRole::Client).map_or_else(String::new, |file| {
            let file = quote(&absolute(file));
            format!(" -H \"Authorization: Bearer $(cat {file})\"")
        });
    let endpoint = connect_address(node.address());
    let certs = quote(&absolute(&config.certs_dir()));
    lines.extend([
        "\nIn another terminal, check a key and read its usage:".to_owned(),
        format!("  curl -i{authorization} '{url}/v1/check/{policy}?key=user-42'"),
        format!("  export RATELIMIT_ENDPOINTS='{endpoint},{url}' RATELIMIT_CERTS={certs}"),
        format!("  ratelimitctl usage {policy} user-42"),
    ]);

    lines.push("\nCtrl-C stops the node and keeps its data.".to_owned());
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use ratelimit_transport::atomic_file::AtomicFile;

    use super::*;

    #[test]
    fn a_file_that_a_crash_left_incomplete_does_not_spoil_a_new_data_directory() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(ADMIN_TOKEN_FILE);
        let _incomplete = AtomicFile::new(&path, Readers::Owner).unwrap();
        assert!(is_new(dir.path()));
    }
}
