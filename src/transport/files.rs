//! The names of the files in a certificate directory, and errors for those that are missing.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use ratelimit_core::api::{CertError, new_cert_error};
use ratelimit_core::text;
use ratelimit_core::types::Role;

use crate::secret_file;

pub(super) const CA_CERT: &str = "ca.pem";

/// Anyone with this file can join the cluster, so it should not be stored on the nodes.
pub(super) const CA_KEY: &str = "ca.key";

/// The paths of the files `crl*.pem` in `dir`, sorted.
pub(super) fn revocation_lists(dir: &Path) -> Result<Vec<PathBuf>, CertError> {
    let unreadable = |source| new_cert_error::read(dir.to_owned(), source);
    let mut paths = Vec::new();
    // An empty path stands for the current directory.
    for entry in dir.join(".").read_dir().map_err(unreadable)? {
        let name = entry.map_err(unreadable)?.file_name();
        let bytes = name.as_encoded_bytes();
        if bytes.starts_with(b"crl") && bytes.ends_with(b".pem") {
            paths.push(dir.join(name));
        }
    }
    paths.sort();
    Ok(paths)
}

pub(super) fn cert_file(role: Role) -> String {
    format!("{role}.pem")
}

pub(super) fn key_file(role: Role) -> String {
    format!("{role}.key")
}

/// The `ratelimitctl certs` subcommand that creates a role's files.
pub(super) const fn issue_command(role: Role) -> &'static str {
    if matches!(role, Role::Node) {
        "node NAME --host HOST"
    } else if matches!(role, Role::Admin) {
        "admin NAME"
    } else {
        "client NAME"
    }
}

/// Reads a file. If it is missing, the error recommends the `ratelimitctl certs` subcommand
/// `command`.
pub(super) fn read(path: &Path, command: &'static str) -> Result<Vec<u8>, CertError> {
    let is_key = path.extension().is_some_and(|extension| extension == "key");
    let file = if is_key {
        secret_file::open(path)
    } else {
        File::open(path)
    };
    let mut bytes = Vec::new();
    file.and_then(|file| text::decode(file).read_to_end(&mut bytes))
        .map_err(|source| {
            let path = path.to_owned();
            match source.kind() {
                io::ErrorKind::NotFound => missing(path, command),
                _ => new_cert_error::read(path, source),
            }
        })?;
    Ok(bytes)
}

/// Where a CA exists already, advising `certs init` would create a second, unrelated one.
fn missing(path: PathBuf, command: &'static str) -> CertError {
    // `ca.pem` is read first, so it exists.
    if path.ends_with(CA_KEY) {
        let advice = "run this on the machine that has the CA's key, and pass the key's directory \
                      with --ca";
        return new_cert_error::authority_elsewhere(path, advice);
    }

    if path.ends_with(CA_CERT) {
        // The user may have passed a data directory.
        let dir = path.with_file_name("certs");
        if dir.join(CA_CERT).exists() {
            return new_cert_error::in_subdirectory(path, dir);
        }
        let has_certificate = |role| path.with_file_name(cert_file(role)).exists();
        if Role::ALL.into_iter().any(has_certificate) {
            let advice = "copy it from the CA that has issued the certificates beside it";
            return new_cert_error::authority_elsewhere(path, advice);
        }
    }
    new_cert_error::missing(path, command)
}
