//! The options for opening a data directory, and the ways in which that can fail.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ratelimit_core::types::ClusterVersion;
use rocksdb::ErrorKind;

use super::meta::NodeIdentity;
use super::store::{BoxError, REINITIALIZE_HINT, StoreError};
use super::watermark::BootId;
use crate::table::slot_clocks::SlotClocks;

const FIRST_START_HINT: &str =
    "pass --create if this is the only node, or --join ADDR if there are others";

/// The arguments of [`super::rocks::RocksStore::open`].
#[derive(Debug, Clone)]
pub(crate) struct StoreOptions {
    pub(crate) path: PathBuf,
    /// Create the store if the directory is missing or empty. Ignored if a store exists.
    pub(crate) create: bool,
    /// The node's identity, used only if the store is created.
    pub(crate) new_identity: NodeIdentity,
    /// The version to promise, used only if the store is created.
    pub(crate) initial_version: ClusterVersion,
    /// A store that has promised a newer version is refused.
    pub(crate) supported_version: ClusterVersion,
    /// The machine's current boot id.
    pub(crate) boot: BootId,
    /// The clocks against which compaction drops expired rows.
    pub(crate) slot_clocks: Arc<SlotClocks>,
}

/// Why a data directory cannot be opened. There is one variant for each remedy.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("data directory {path} does not exist; correct data_dir, or {FIRST_START_HINT}")]
    Missing { path: PathBuf },
    #[error("{path} is not a directory; correct data_dir")]
    NotADirectory { path: PathBuf },
    #[error("data directory {path} is empty; mount its disk, or {FIRST_START_HINT}")]
    Empty { path: PathBuf },
    #[error("data directory {path} already holds a node's data; restore into an empty directory")]
    NotEmpty { path: PathBuf },
    #[error("{path} is not a data directory: it contains `{name}`; use an empty directory")]
    NotADatabase { path: PathBuf, name: String },
    /// The directory is intact, but belongs to a build with other formats.
    #[error(
        "data directory {path} was not written by a release of distributed-rate-limiter, and was \
         left unchanged; open it with the build that wrote it, or use another directory"
    )]
    UnknownMagicNumber { path: PathBuf },
    #[error("data directory {path} is used by another process; stop it or set data_dir")]
    InUse { path: PathBuf },
    #[error("data directory {path} cannot be written; correct its owner, mode or mount")]
    NotWritable { path: PathBuf, source: BoxError },
    #[error("the disk of data directory {path} is full; free some space and start again")]
    Full { path: PathBuf, source: BoxError },
    #[error(
        "data directory {path} requires cluster version {required}, but this release supports only \
         {supported}; run the newer release again, because a finalized upgrade cannot be rolled back"
    )]
    ReleaseTooOld {
        path: PathBuf,
        required: ClusterVersion,
        supported: ClusterVersion,
    },
    /// An essential file of the database is missing.
    #[error("data directory {path} lacks `{name}`; {REINITIALIZE_HINT}")]
    FileMissing { path: PathBuf, name: String },
    /// RocksDB cannot open the database, because files are damaged or missing.
    #[error(
        "the database in {path} is damaged, and `ratelimitctl debug wal verify {path}` lists what \
         can be read; {REINITIALIZE_HINT}"
    )]
    Damaged { path: PathBuf, source: BoxError },
    #[error("meta value `{name}` in {path} is missing or damaged; {REINITIALIZE_HINT}")]
    MetaUnreadable { path: PathBuf, name: String },
    #[error(
        "{path} holds too many old data directories; check the disk for faults, delete them, and restart"
    )]
    TooManySetAside { path: PathBuf },
    #[error("cannot open data directory {path}")]
    Io { path: PathBuf, source: BoxError },
}

impl OpenError {
    /// Whether data is damaged or missing, as opposed to inaccessible or in another format.
    pub const fn is_damage(&self) -> bool {
        matches!(
            self,
            Self::FileMissing { .. } | Self::Damaged { .. } | Self::MetaUnreadable { .. }
        )
    }

    pub(super) fn from_io(path: &Path, error: io::Error) -> Self {
        let kind = error.kind();
        let path = path.to_owned();
        let source = error.into();
        match kind {
            io::ErrorKind::ReadOnlyFilesystem | io::ErrorKind::PermissionDenied => {
                Self::NotWritable { path, source }
            }
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                Self::Full { path, source }
            }
            _ => Self::Io { path, source },
        }
    }

    /// RocksDB exposes the operating system's error only as text.
    pub(super) fn from_rocksdb(path: &Path, error: rocksdb::Error) -> Self {
        let kind = error.kind();
        let message = error.to_string();
        let mentions = |phrases: &[&str]| phrases.iter().any(|phrase| message.contains(phrase));
        let path = path.to_owned();
        let source = error.into();
        if mentions(&["No space left on device", "Disk quota exceeded"]) {
            Self::Full { path, source }
        } else if mentions(&["Read-only file system", "Permission denied"]) {
            Self::NotWritable { path, source }
        } else if mentions(&["LOCK"]) && mentions(&["lock hold by", "temporarily unavailable"]) {
            Self::InUse { path }
        } else if mentions(&["Too many open files", "unsupported format"]) {
            // RocksDB may report these as corruption.
            Self::Io { path, source }
        } else if kind == ErrorKind::Corruption || mentions(&["No such file"]) {
            Self::Damaged { path, source }
        } else {
            Self::Io { path, source }
        }
    }

    pub(super) fn from_store(path: &Path, error: StoreError) -> Self {
        let path = path.to_owned();
        match error {
            StoreError::MetaUnreadable { name } => Self::MetaUnreadable { path, name },
            StoreError::Unreadable { source } => Self::Damaged { path, source },
            StoreError::Full { source, .. } => Self::Full { path, source },
            StoreError::Failed { source, .. } => Self::Io { path, source },
            StoreError::MetaUndecodable { .. }
            | StoreError::Abandoned { .. }
            | StoreError::Displaced { .. }
            | StoreError::UnknownFormat { .. }
            | StoreError::Closed => {
                let source = error.into();
                Self::Io { path, source }
            }
        }
    }
}

/// Fails if the data directory at `path` has promised a version that is not `supported`.
pub(crate) fn ensure_supported(
    path: &Path,
    promised: ClusterVersion,
    supported: ClusterVersion,
) -> Result<(), OpenError> {
    if promised <= supported {
        return Ok(());
    }
    Err(OpenError::ReleaseTooOld {
        path: path.to_owned(),
        required: promised,
        supported,
    })
}
