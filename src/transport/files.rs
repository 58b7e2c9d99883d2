//! The files in which certificates and keys rest: names, permissions, no silent overwriting.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use super::{CertError, Role};

/// The authority's certificate.
pub(super) const CA_CERT: &str = "ca.pem";
/// The authority's key: with it anybody can join, so keep it off the nodes.
pub(super) const CA_KEY: &str = "ca.key";

/// Name of the file with a role's certificate.
pub(super) const fn cert_file(role: Role) -> &'static str {
    match role {
        Role::Node => "node.pem",
        Role::Client => "client.pem",
        Role::Admin => "admin.pem",
    }
}

/// Name of the file with a role's key.
pub(super) const fn key_file(role: Role) -> &'static str {
    match role {
        Role::Node => "node.key",
        Role::Client => "client.key",
        Role::Admin => "admin.key",
    }
}

/// The command that makes a role's files.
pub(super) const fn command(role: Role) -> &'static str {
    match role {
        Role::Node => "node NAME --host HOST",
        Role::Client => "client NAME",
        Role::Admin => "admin NAME",
    }
}

/// What to do about files that are there already.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum IfExists {
    /// Fail, and write nothing. The default.
    #[default]
    Refuse,
    /// Put the new ones in their place.
    Replace,
}

/// A file to be written.
pub(super) struct NewFile<'a> {
    pub(super) name: &'static str,
    pub(super) text: &'a str,
    /// Whether only the owner may read it.
    pub(super) secret: bool,
}

/// Writes all `files` into `dir`, which is made if it is not there.
pub(super) fn write_all(
    dir: &Path,
    files: &[NewFile<'_>],
    existing: IfExists,
) -> Result<Vec<PathBuf>, CertError> {
    let paths: Vec<_> = files.iter().map(|file| dir.join(file.name)).collect();
    if existing == IfExists::Refuse
        && let Some(path) = paths.iter().find(|path| path.exists())
    {
        return Err(CertError::Exists { path: path.clone() });
    }
    make_dir(dir).map_err(|source| CertError::Write {
        path: dir.to_owned(),
        source,
    })?;
    for (file, path) in files.iter().zip(&paths) {
        write(file, path, existing).map_err(|source| {
            let path = path.clone();
            match source.kind() {
                io::ErrorKind::AlreadyExists => CertError::Exists { path },
                _other => CertError::Write { path, source },
            }
        })?;
    }
    Ok(paths)
}

fn make_dir(dir: &Path) -> io::Result<()> {
    let mut builder = DirBuilder::new();
    builder.recursive(true);
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.create(dir)
}

/// Written beside its place and moved there, so that a crash leaves the old file or the new one.
fn write(file: &NewFile<'_>, path: &Path, existing: IfExists) -> io::Result<()> {
    // Named at random: the process's id is 1 in every container.
    let beside = path.with_extension(format!("{:016x}.new", rand::random::<u64>()));
    let written = write_new(file, &beside).and_then(|()| put_in_place(&beside, path, existing));
    if written.is_err() {
        // Nothing else ever would, and on a full disk each start leaves one more.
        drop(fs::remove_file(&beside));
    }
    written
}

fn write_new(file: &NewFile<'_>, path: &Path) -> io::Result<()> {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, if file.secret { 0o600 } else { 0o644 });
    let mut output = options.open(path)?;
    output.write_all(file.text.as_bytes())?;
    output.sync_all()
}

fn put_in_place(beside: &Path, path: &Path, existing: IfExists) -> io::Result<()> {
    if existing == IfExists::Refuse {
        // Unlike a move, a link does not replace what another process has put there since it was looked for.
        match fs::hard_link(beside, path) {
            Ok(()) => return fs::remove_file(beside),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Err(error),
            // The file system has no links, as that of a USB stick.
            Err(_) => {}
        }
    }
    fs::rename(beside, path)
}

/// Reads a file, or says where it is or which command makes it.
pub(super) fn read(path: &Path, command: &'static str) -> Result<Vec<u8>, CertError> {
    fs::read(path).map_err(|source| match source.kind() {
        io::ErrorKind::NotFound => missing(path.to_owned(), command),
        _other => CertError::Read {
            path: path.to_owned(),
            source,
        },
    })
}

fn missing(path: PathBuf, command: &'static str) -> CertError {
    // Who names a data directory and is told to make an authority has two, which do not know each other.
    let dir = path.with_file_name("certs");
    if path.ends_with(CA_CERT) && dir.join(CA_CERT).exists() {
        CertError::InSubdirectory { path, dir }
    } else {
        CertError::Missing { path, command }
    }
}

#[cfg(all(test, feature = "server"))]
mod tests {
    use super::*;

    #[test]
    fn what_came_since_it_was_looked_for_is_replaced_only_when_told() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(CA_KEY);
        let write = |text, existing| {
            let file = NewFile {
                name: CA_KEY,
                text,
                secret: true,
            };
            let written = write(&file, &path, existing).map_err(|error| error.kind());
            let files = fs::read_dir(dir.path()).unwrap().count();
            (written, fs::read_to_string(&path).unwrap(), files)
        };
        let taken = Err(io::ErrorKind::AlreadyExists);
        for (text, existing, expected) in [
            ("first", IfExists::Refuse, (Ok(()), "first")),
            ("second", IfExists::Refuse, (taken, "first")),
            ("third", IfExists::Replace, (Ok(()), "third")),
        ] {
            let expected = (expected.0, expected.1.to_owned(), 1);
            assert_eq!(write(text, existing), expected);
        }
    }
}
