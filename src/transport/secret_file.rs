//! The one way to open a file that holds a secret: a token, a private key, or a backup, which
//! contains the cluster secret.

use std::collections::BTreeSet;
use std::fs::{File, Metadata};
use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

/// Opens a file for reading, and warns if its mode lets everybody read it.
///
/// A group may read it, because that is how systemd and Kubernetes hand secrets to a service.
pub fn open(path: &Path) -> io::Result<File> {
    /// Each file is reported once, since `ratelimitctl` reads its key for every connection.
    static REPORTED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

    let file = File::open(path)?;
    let metadata = file.metadata()?;
    let is_exposed = metadata.is_file() && is_readable_by_others(&metadata);
    if is_exposed && REPORTED.lock().insert(path.to_owned()) {
        tracing::warn!(
            "{} holds a secret, but everybody can read it; make sure that it belongs to this \
             program's user or group, and run `chmod o=` on it",
            path.display()
        );
    }
    Ok(file)
}

#[cfg(unix)]
fn is_readable_by_others(metadata: &Metadata) -> bool {
    use std::os::unix::fs::MetadataExt as _;

    const READABLE_BY_OTHERS: u32 = 0o004;
    metadata.mode() & READABLE_BY_OTHERS != 0
}

/// Windows has access control lists instead of modes, and they are not checked.
#[cfg(not(unix))]
fn is_readable_by_others(_metadata: &Metadata) -> bool {
    false
}
