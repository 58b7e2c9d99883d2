//! Keeps root out of a data directory that belongs to a service.
//!
//! The database creates files all the time. One run under `sudo` would leave some that the service
//! cannot open, and its next start would fail. PostgreSQL refuses in the same way.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::process::geteuid;

/// Root was about to write to another user's data directory.
#[derive(Debug, thiserror::Error)]
#[error(
    "data directory {} belongs to {user}, who could not use the files that root writes; run \
     this with `sudo -u '#{owner}'`, or if it belongs to the service, use `systemctl start ratelimitd`",
    path.display(),
    user = describe_user(*owner)
)]
pub struct OwnedByOtherUser {
    path: PathBuf,
    owner: u32,
}

/// Call this before anything is written to the data directory at `path`, which need not exist.
///
/// # Errors
/// If this process runs as root, and the directory belongs to another user.
pub fn check(path: &Path) -> Result<(), OwnedByOtherUser> {
    // Whatever makes the directory unreadable is reported when it is opened.
    let Ok(directory) = path.metadata() else {
        return Ok(());
    };
    let owner = directory.uid();
    if geteuid().is_root() && owner != 0 {
        let path = path.to_owned();
        return Err(OwnedByOtherUser { path, owner });
    }
    Ok(())
}

/// For example, "user 10001 (ratelimit)". The number comes first, because a container's host knows
/// the user by another name, or by none.
pub fn describe_user(id: u32) -> String {
    let id = id.to_string();
    let accounts = fs::read_to_string("/etc/passwd").unwrap_or_default();
    let name = accounts.lines().find_map(|account| {
        let mut fields = account.split(':');
        let name = fields.next()?;
        (fields.nth(1)? == id).then_some(name)
    });
    match name {
        Some(name) => format!("user {id} ({name})"),
        None => format!("user {id}"),
    }
}
