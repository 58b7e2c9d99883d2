//! Explains "Permission denied": which user the node runs as, who owns the path that is in its way,
//! and the command that gives it access.
//!
//! The failed operation does not tell what is in the way. RocksDB reports it only as text, and the
//! cause may be any directory above the file. So once an operation has been denied, we ask the
//! kernel about each path that the node needs.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use ratelimit_config::{ConfigError, HttpConfig, NodeConfig, NodeFlags};
use ratelimit_core::telemetry::error_chain;
use ratelimit_engine::storage::data_dir::is_foreign;
use ratelimit_presentation::cli::data_dir_owner::describe_user;
use rustix::fs::Access;
use rustix::io::Errno;
use rustix::process::{getegid, geteuid};

use crate::daemon::arguments::{Command, Start};
use crate::daemon::config_file;
use crate::daemon::first_steps::{absolute, quote};

/// What a node reads from its certificate directory.
const CERTIFICATE_FILES: [&str; 3] = ["ca.pem", "node.pem", "node.key"];

/// What a node's storage writes in the data directory. The other entries, such as `lost+found` or a
/// token that is mounted there, may well belong to somebody else.
const STORAGE_ENTRIES: [&str; 3] = ["lock", "watermark", "database"];

/// A path that the node needs.
#[derive(Debug)]
pub(crate) enum Need {
    /// It creates this directory if it is missing, and writes in it.
    Writable(PathBuf),
    /// It reads its certificate from this directory.
    Certificates(PathBuf),
    /// It reads this file, which must not become readable for everyone.
    Secret(PathBuf),
    /// It reads this file, which its owner must still be able to edit.
    Policies(PathBuf),
}

impl Need {
    /// The file that a command reads first, before it knows the node's settings.
    pub(crate) fn of_command(command: &Command) -> Vec<Self> {
        match command {
            Command::Serve(node) | Command::Start(Start { node, .. }) => Self::of_flags(node),
            Command::Dev(dev) => dev.policies.iter().cloned().map(Self::Policies).collect(),
            Command::Demo(_) | Command::Completions(_) | Command::Man(_) => Vec::new(),
        }
    }

    /// The configuration file, if there is one.
    pub(crate) fn of_flags(flags: &NodeFlags) -> Vec<Self> {
        config_file(flags).map(Self::Secret).into_iter().collect()
    }

    /// Everything that a node with these settings needs. The data directory comes first, because
    /// it may contain the other files, and its remedy then covers them.
    pub(crate) fn of_node(config: &NodeConfig) -> Vec<Self> {
        let mut needs = vec![Self::Writable(config.data_dir.clone())];
        let certs = config.certs_dir();
        let generates_certificates = config.create && !certs.join("node.pem").exists();
        if generates_certificates {
            needs.push(Self::Writable(certs.clone()));
        }
        needs.push(Self::Certificates(certs));
        needs.push(Self::Policies(config.policies.clone()));
        needs.extend(Self::of_http(&config.http));
        needs
    }

    /// The tokens, and the files for HTTPS.
    pub(crate) fn of_http(http: &HttpConfig) -> Vec<Self> {
        let optional_files = [
            &http.token_file,
            &http.tls_cert,
            &http.tls_key,
            &http.tls_client_ca,
        ];
        let token_files = http.tokens.iter().map(|token| &token.file);
        let files = optional_files.into_iter().flatten().chain(token_files);
        files.cloned().map(Self::Secret).collect()
    }

    fn missing_permission(&self) -> Option<MissingPermission> {
        match self {
            Self::Writable(dir) => missing_to_write(dir),
            Self::Certificates(dir) => closed_parent(dir).or_else(|| {
                let files = CERTIFICATE_FILES.map(|name| dir.join(name));
                let mut paths = files.iter().chain([dir]);
                let unreadable = paths.find(|path| is_denied(path, Access::READ_OK))?;
                MissingPermission::of_tree("read", unreadable, dir)
            }),
            Self::Secret(file) => missing_to_read(file, |owner| {
                let user = geteuid().as_raw();
                let file = quote(&absolute(file));
                if owner == user {
                    format!("chmod u+r {file}")
                } else {
                    format!("chown {user} {file}")
                }
            }),
            Self::Policies(file) => {
                missing_to_read(file, |_| format!("chmod a+r {}", quote(&absolute(file))))
            }
        }
    }
}

/// Adds advice to `error` if a permission was denied, and one of `needs` is out of reach.
pub(crate) fn explain(error: impl Into<anyhow::Error>, needs: &[Need]) -> anyhow::Error {
    let error = error.into();
    let message = format!("{error:#}");
    match advice(&message, needs) {
        Some(advice) => anyhow::anyhow!("{message}; {advice}"),
        None => error,
    }
}

/// Says why the policy file cannot be used, with advice if a permission was denied.
pub(crate) fn describe_policy_error(error: &ConfigError) -> String {
    let ConfigError::Read { path, .. } = error else {
        return error.to_string();
    };
    match advice(&error_chain(error), &[Need::Policies(path.clone())]) {
        Some(advice) => format!("{error}; {advice}"),
        None => error.to_string(),
    }
}

fn advice(message: &str, needs: &[Need]) -> Option<String> {
    if !message.contains("Permission denied") {
        return None;
    }
    let MissingPermission {
        action,
        path,
        owner,
        command,
    } = needs.iter().find_map(Need::missing_permission)?;
    Some(format!(
        "this process runs as {user} and may not {action} {path}, which belongs to {owner}; run \
         `{command}` as root (for a container: on the host, with the path that is mounted)",
        user = describe_user(geteuid().as_raw()),
        path = path.display(),
        owner = describe_user(owner),
    ))
}

/// A path on which this process lacks a permission.
struct MissingPermission {
    /// What the process may not do with `path`, such as "read".
    action: &'static str,
    path: PathBuf,
    owner: u32,
    /// Grants the permission.
    command: String,
}

impl MissingPermission {
    /// `command` is given the owner of `path`.
    fn new(action: &'static str, path: &Path, command: impl FnOnce(u32) -> String) -> Option<Self> {
        // If we cannot even see the owner, it is the directory that is closed to us.
        let path = absolute(path);
        let (path, metadata) = path
            .ancestors()
            .find_map(|path| Some((path, path.metadata().ok()?)))?;
        Some(Self {
            action,
            path: path.to_owned(),
            owner: metadata.uid(),
            command: command(metadata.uid()),
        })
    }

    /// A directory that others may use too, and that therefore keeps its owner.
    fn of_shared_directory(action: &'static str, dir: &Path) -> Option<Self> {
        Self::new(action, dir, |_| format!("chmod a+rx {}", quote(dir)))
    }

    /// A permission in `tree`, a directory that should belong to the node as a whole.
    fn of_tree(action: &'static str, path: &Path, tree: &Path) -> Option<Self> {
        // A recursive command does not follow a symlink.
        let tree = quote(&tree.canonicalize().ok()?);
        let user = geteuid().as_raw();
        Self::new(action, path, |owner| {
            if owner == user {
                format!("chmod -R u+rwX {tree}")
            } else {
                format!("chown -R {user}:{} {tree}", getegid().as_raw())
            }
        })
    }
}

fn missing_to_read(file: &Path, command: impl FnOnce(u32) -> String) -> Option<MissingPermission> {
    if !is_denied(file, Access::READ_OK) {
        return None;
    }
    closed_parent(file).or_else(|| MissingPermission::new("read", file, command))
}

fn missing_to_write(dir: &Path) -> Option<MissingPermission> {
    // A mistyped setting must not lead to the advice to give all of /var/lib to the node.
    if is_foreign(dir) {
        return None;
    }
    if let Some(missing) = closed_parent(dir) {
        return Some(missing);
    }

    let dir = absolute(dir);
    let existing = dir.ancestors().find(|path| path.exists())?;
    if existing == dir {
        return missing_in_existing_directory(&dir);
    }
    if !is_denied(existing, Access::WRITE_OK) {
        return None;
    }
    // The parent may be shared, so it keeps its owner.
    let user = geteuid().as_raw();
    let group = getegid().as_raw();
    let command = format!("install -d -o {user} -g {group} -m 0700 {}", quote(&dir));
    MissingPermission::new("write", existing, |_| command)
}

fn missing_in_existing_directory(dir: &Path) -> Option<MissingPermission> {
    if is_unwritable(dir) {
        return MissingPermission::of_tree("write", dir, dir);
    }
    let entries = STORAGE_ENTRIES.map(|name| dir.join(name));
    if let Some(unwritable) = entries.iter().find_map(|entry| find_unwritable(entry)) {
        return MissingPermission::of_tree("write", &unwritable, dir);
    }
    // The parent is opened to sync it.
    let parent = dir.parent()?;
    if is_denied(parent, Access::READ_OK) {
        return MissingPermission::of_shared_directory("read", parent);
    }
    None
}

/// Finds a directory on the way to `path` that this process may not enter.
fn closed_parent(path: &Path) -> Option<MissingPermission> {
    if !is_denied(path, Access::EXISTS) {
        return None;
    }
    let path = absolute(path);
    let last_visible = path
        .ancestors()
        .find(|path| path.symlink_metadata().is_ok())?;
    if last_visible.exists() {
        return MissingPermission::of_shared_directory("enter", last_visible);
    }
    // This is a symlink into a closed directory, as from certbot's `live` to its `archive`.
    let target = last_visible.read_link().ok()?;
    closed_parent(&last_visible.parent()?.join(target))
}

/// Returns `path`, or something below it, that this process may not both read and write.
fn find_unwritable(path: &Path) -> Option<PathBuf> {
    if is_unwritable(path) {
        return Some(path.to_owned());
    }
    let entries = fs::read_dir(path).ok()?.flatten();
    entries
        .map(|entry| entry.path())
        .filter(|entry| !entry.is_symlink())
        .find_map(|entry| find_unwritable(&entry))
}

fn is_unwritable(path: &Path) -> bool {
    let mut access = Access::READ_OK | Access::WRITE_OK;
    access.set(Access::EXEC_OK, path.is_dir());
    is_denied(path, access)
}

fn is_denied(path: &Path, access: Access) -> bool {
    rustix::fs::access(path, access) == Err(Errno::ACCESS)
}
