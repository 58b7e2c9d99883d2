//! The layout of a data directory, and the lock that reserves it for one process.
//!
//! ```text
//! DIR/lock              held by the process that uses the directory
//! DIR/watermark         see `watermark.rs`
//! DIR/database/         RocksDB, and the files of `version_marker.rs`
//! DIR/database.staged/  a restore that has not finished; see `staged.rs`
//! DIR/set-aside/        a numbered directory for each damaged or stale database and watermark
//! ```

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use ratelimit_config::file_names::{
    ADMIN_TOKEN_FILE, CLIENT_TOKEN_FILE, POLICY_FILE, REVOKED_TOKENS_FILE, TOKEN_REQUIRED_FILE,
};

use super::open::OpenError;
use super::store::StoreError;
use super::watermark::WatermarkFile;

/// A directory with only these entries counts as empty: our own files from before the database was
/// created, those of `ratelimitd start` and of access control, and what file systems put at the
/// root of a disk.
const IGNORED_ENTRIES: [&str; 12] = [
    "lock",
    "watermark",
    STAGED,
    SET_ASIDE,
    "certs",
    POLICY_FILE,
    ADMIN_TOKEN_FILE,
    CLIENT_TOKEN_FILE,
    TOKEN_REQUIRED_FILE,
    REVOKED_TOKENS_FILE,
    ".gitignore",
    "lost+found",
];

/// The name prefix of a file that is still being written. A directory with only such files counts
/// as empty.
pub const PARTIAL_FILE_PREFIX: &str = ".partial-";

const DATABASE: &str = "database";
const STAGED: &str = "database.staged";

/// Lies inside the data directory, which may be a mount point and so cannot be renamed.
const SET_ASIDE: &str = "set-aside";

/// Keeps a failing disk from being filled with copies.
const MAX_SET_ASIDE: u32 = 8;

/// Locking is retried for 0.3 s. A child process holds all of its parent's locks between `fork` and
/// `exec`, including the lock of a directory that the parent closes in the meantime.
const LOCK_ATTEMPTS: u32 = 30;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(10);

/// The paths in a data directory.
#[derive(Debug, Clone)]
pub(super) struct DataDir {
    pub(super) root: PathBuf,
    pub(super) lock: PathBuf,
    pub(super) watermark: PathBuf,
    pub(super) db: PathBuf,
    pub(super) staged: PathBuf,
}

/// What a path contains, going by file names alone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum DirContent {
    Missing,
    NotADirectory,
    /// A directory without a database.
    Empty,
    /// A directory that is used for something else. Holds the name of one of its entries.
    Foreign(String),
    /// A database that lacks the named essential file.
    Incomplete(&'static str),
    /// A database without any SST file. Creation flushes the identity to one immediately, so
    /// creation was interrupted.
    Uninitialized,
    Database,
}

impl DataDir {
    pub(super) fn new(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
            lock: root.join("lock"),
            watermark: root.join("watermark"),
            db: root.join(DATABASE),
            staged: root.join(STAGED),
        }
    }

    /// Classifies the directory without opening any file in it.
    pub(super) fn content(&self) -> io::Result<DirContent> {
        match fs::metadata(&self.root) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(DirContent::Missing);
            }
            Err(error) => return Err(error),
            Ok(metadata) if !metadata.is_dir() => return Ok(DirContent::NotADirectory),
            Ok(_) => {}
        }

        let mut names = list_dir(&self.root)?;
        if !names.iter().any(|name| name == DATABASE) {
            names.retain(|name| !IGNORED_ENTRIES.contains(&name.as_str()));
            names.retain(|name| !name.starts_with(PARTIAL_FILE_PREFIX));
            return Ok(names.pop().map_or(DirContent::Empty, DirContent::Foreign));
        }

        let names = list_dir(&self.db)?;
        let has_files = |extension| names.iter().any(|name| has_extension(name, extension));
        let has_current = names.iter().any(|name| name == "CURRENT");
        Ok(if has_current && has_files("sst") {
            DirContent::Database
        } else if has_current {
            DirContent::Uninitialized
        } else if has_files("sst") || has_files("log") {
            DirContent::Incomplete("database/CURRENT")
        } else {
            // Creation was interrupted before RocksDB had written any data.
            DirContent::Empty
        })
    }

    /// Creates the directories. Only the owner may read them, since they hold the key hashes, the
    /// secret for computing them, and the plain text of the keys that have an override.
    pub(super) fn create(&self) -> io::Result<()> {
        let mut builder = fs::DirBuilder::new();
        builder.mode(0o700).recursive(true).create(&self.db)
    }

    /// Deletes what a restore has left behind, if anything. The caller must hold the lock.
    pub(super) fn remove_staged(&self) -> io::Result<()> {
        match fs::remove_dir_all(&self.staged) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Syncs the directory and its parent, so that new entries survive a power loss.
    pub(super) fn sync(&self) -> io::Result<()> {
        File::open(&self.root)?.sync_all()?;
        match self.root.parent() {
            Some(parent) if parent != Path::new("") => File::open(parent)?.sync_all(),
            _ => Ok(()),
        }
    }
}

/// Whether no node has stored anything at `path` yet, going by file names alone.
pub fn is_new(path: &Path) -> bool {
    matches!(
        DataDir::new(path).content(),
        Ok(DirContent::Missing | DirContent::Empty | DirContent::Uninitialized)
    )
}

/// Whether `path` is a file, or a directory that is used for something else.
pub fn is_foreign(path: &Path) -> bool {
    matches!(
        DataDir::new(path).content(),
        Ok(DirContent::NotADirectory | DirContent::Foreign(_))
    )
}

/// Call this before anything is written to the data directory at `path`, which need not exist.
///
/// # Errors
/// [`OpenError::UnknownMagicNumber`] if no release has written the directory. A watermark that is
/// missing or unreadable does not show that, and is left to those who need its contents.
pub fn check_magic_number(path: &Path) -> Result<(), OpenError> {
    let dir = DataDir::new(path);
    if WatermarkFile::has_other_magic(&dir.watermark).unwrap_or(false) {
        return Err(OpenError::UnknownMagicNumber { path: dir.root });
    }
    Ok(())
}

/// Moves the node's data out of the way, so that `path` counts as empty. Returns where the data is
/// now. Everything else, such as `certs`, stays in place.
///
/// After a crash in between, the directory has a watermark without a database. That counts as
/// damage, and the next call moves the watermark to the same place.
pub fn set_aside(path: &Path) -> Result<PathBuf, OpenError> {
    let dir = DataDir::new(path);
    let io_error = |error| OpenError::from_io(path, error);
    let Some(_lock) = DirLock::acquire(&dir).map_err(io_error)? else {
        return Err(OpenError::InUse { path: dir.root });
    };

    let mut names = vec![DATABASE, "watermark"];
    names.retain(|name| path.join(name).exists());
    let parent = path.join(SET_ASIDE);
    let mut targets = (1..=MAX_SET_ASIDE).map(|number| parent.join(number.to_string()));
    let is_free = |target: &PathBuf| names.iter().all(|name| !target.join(name).exists());
    let Some(target) = targets.find(is_free) else {
        return Err(OpenError::TooManySetAside { path: parent });
    };

    let move_all = || {
        let mut builder = fs::DirBuilder::new();
        builder.mode(0o700).recursive(true).create(&target)?;
        DataDir::new(&parent).sync()?;
        for name in &names {
            fs::rename(path.join(name), target.join(name))?;
            File::open(&target)?.sync_all()?;
            File::open(path)?.sync_all()?;
        }
        Ok(())
    };
    move_all().map_err(io_error)?;
    Ok(target)
}

/// The sorted names of the entries in `dir`.
pub(super) fn list_dir(dir: &Path) -> io::Result<Vec<String>> {
    let mut names = fs::read_dir(dir)?
        .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
        .collect::<io::Result<Vec<_>>>()?;
    names.sort();
    Ok(names)
}

fn has_extension(name: &str, expected: &str) -> bool {
    let extension = Path::new(name).extension();
    extension.is_some_and(|extension| extension.eq_ignore_ascii_case(expected))
}

/// An exclusive lock on a data directory, released on drop.
#[derive(Debug)]
pub(super) struct DirLock {
    file: File,
    dir: DataDir,
}

impl DirLock {
    /// Locks the directory. Returns `None` if another process has locked it.
    pub(super) fn acquire(dir: &DataDir) -> io::Result<Option<Self>> {
        // Use an absolute path, because the program may change its working directory later.
        let dir = DataDir::new(&std::path::absolute(&dir.root)?);
        let file = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(&dir.lock)?;
        for _ in 0..LOCK_ATTEMPTS {
            match file.try_lock() {
                Ok(()) => return Ok(Some(Self { file, dir })),
                Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_RETRY_DELAY),
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Fails with [`StoreError::Displaced`] if the directory was deleted, moved or replaced. A
    /// restart would then not find what is written now, and another process may be using the path.
    pub(super) fn check(&self) -> Result<(), StoreError> {
        let is_displaced = self.is_replaced().unwrap_or_else(|error| {
            // Other errors do not show that the directory is gone.
            matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
            )
        });
        if is_displaced {
            let path = self.dir.root.clone();
            return Err(StoreError::Displaced { path });
        }
        Ok(())
    }

    /// Whether the lock file's path now refers to a different file than the locked one.
    pub(super) fn is_replaced(&self) -> io::Result<bool> {
        let locked = self.file.metadata()?;
        let at_path = fs::metadata(&self.dir.lock)?;
        Ok((locked.dev(), locked.ino()) != (at_path.dev(), at_path.ino()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn setting_aside_keeps_every_file_and_resumes_after_a_crash() {
        let dir = tempfile::tempdir().unwrap();
        let write = |file: &str| {
            let path = dir.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, b"").unwrap();
        };
        // The first attempt has moved only the database.
        for file in ["certs/ca.key", "set-aside/1/database/CURRENT", "watermark"] {
            write(file);
        }
        for number in 1..=MAX_SET_ASIDE {
            let target = set_aside(dir.path()).unwrap();
            assert!(target.ends_with(number.to_string()));
            assert!(target.join("database/CURRENT").exists() && target.join("watermark").exists());
            assert_eq!(list_dir(dir.path()).unwrap(), ["certs", "lock", SET_ASIDE]);
            assert!(is_new(dir.path()));
            write("database/CURRENT");
            write("watermark");
        }
        let error = set_aside(dir.path()).unwrap_err();
        assert!(
            matches!(error, OpenError::TooManySetAside { .. }),
            "{error}"
        );
    }

    #[test]
    fn a_directory_is_classified_by_its_file_names() {
        use DirContent::{Database, Empty, Foreign, Incomplete, Uninitialized};
        let cases: [(&[&str], DirContent); 11] = [
            (&[], Empty),
            (&["lost+found/x", "lock", "watermark"], Empty),
            (&["certs/ca.key"], Empty),
            (&["notes.txt"], Foreign("notes.txt".into())),
            (&["PG_VERSION", "lock"], Foreign("PG_VERSION".into())),
            (&["database/LOG"], Empty),
            (&["database/MANIFEST-000001"], Empty),
            (
                &["database/000012.sst", "database/MANIFEST-000005"],
                Incomplete("database/CURRENT"),
            ),
            (&["database/000012.log"], Incomplete("database/CURRENT")),
            (&["database/CURRENT", "database/000004.log"], Uninitialized),
            (
                &["database/CURRENT", "database/000009.sst", "anything"],
                Database,
            ),
        ];
        let content = |path: &Path| DataDir::new(path).content().unwrap();
        for (files, expected) in cases {
            let dir = tempfile::tempdir().unwrap();
            for file in files {
                let path = dir.path().join(file);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, b"").unwrap();
            }
            assert_eq!(content(dir.path()), expected, "{files:?}");
        }
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        fs::write(&file, b"").unwrap();
        assert_eq!(content(&file), DirContent::NotADirectory);
        assert_eq!(content(&dir.path().join("missing")), DirContent::Missing);
    }
}
