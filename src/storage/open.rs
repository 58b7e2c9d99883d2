//! Opening a data directory: what is there, whose it is, and what to tell when it cannot be used.

use std::cmp::Ordering;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rocksdb::ErrorKind;

use super::data_dir::{DataDir, DirContent};
use super::database::open_database;
use super::lock::DirLock;
use super::meta::{self, FORMAT_VERSION, NodeIdentity};
use super::rocks::{Parts, RocksStore};
use super::store::{BoxError, OpenState, REINITIALIZE_HINT, Store, StoreError};
use super::watermark::{BootId, Watermark, WatermarkFile};
use crate::table::slot_clocks::SlotClocks;
use crate::types::BootCounter;

/// How a node begins.
const BEGIN: &str = "pass --create if this is the only node, --join ADDR if there are others";

/// Which data directory to open, and how.
#[derive(Debug, Clone)]
pub(crate) struct StoreOptions {
    /// The directory.
    pub(crate) path: PathBuf,
    /// Make the directory if it is missing or empty; without effect if it is in use already.
    pub(crate) create: bool,
    /// Who the node is to be, if the directory is created.
    pub(crate) new_identity: NodeIdentity,
    /// The machine's boot id of now.
    pub(crate) boot: BootId,
    /// By which expired rows are dropped.
    pub(crate) slot_clocks: Arc<SlotClocks>,
}

/// Why a data directory cannot be opened. Nothing in it was changed, unless a variant says so.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OpenError {
    /// There is no such directory.
    #[error("data directory {path} does not exist; correct data_dir, or {BEGIN}")]
    Missing {
        /// The directory.
        path: PathBuf,
    },
    /// The path is no directory.
    #[error("{path} is not a directory; correct data_dir")]
    NotADirectory {
        /// The path.
        path: PathBuf,
    },
    /// The directory is empty; it may be a disk that is not mounted.
    #[error("data directory {path} is empty; mount the disk that belongs there, or {BEGIN}")]
    Empty {
        /// The directory.
        path: PathBuf,
    },
    /// The directory holds something else.
    #[error("{path} is not a data directory: it holds `{name}`; use an empty directory")]
    NotADatabase {
        /// The directory.
        path: PathBuf,
        /// A name found in it.
        name: String,
    },
    /// Another process uses it; normal when a node is started twice.
    #[error("data directory {path} is used by another process; stop it or set data_dir")]
    InUse {
        /// The directory.
        path: PathBuf,
    },
    /// It may not be written.
    #[error("data directory {path} cannot be written; correct its owner, mode or mount")]
    NotWritable {
        /// The directory.
        path: PathBuf,
        /// The system's words.
        #[source]
        source: BoxError,
    },
    /// No space is left.
    #[error("the disk of data directory {path} is full; make space and start again")]
    Full {
        /// The directory.
        path: PathBuf,
        /// The system's words.
        #[source]
        source: BoxError,
    },
    /// A newer version of the software wrote it.
    #[error(
        "data directory {path} has format {found}, this version knows {FORMAT_VERSION}; run the newer \
         version"
    )]
    NewerFormat {
        /// The directory.
        path: PathBuf,
        /// The format it has.
        found: u32,
    },
    /// An older version of the software wrote it.
    #[error(
        "data directory {path} has format {found}, this version knows {FORMAT_VERSION}; {REINITIALIZE_HINT}"
    )]
    OlderFormat {
        /// The directory.
        path: PathBuf,
        /// The format it has.
        found: u32,
    },
    /// A file that the database cannot be without is gone.
    #[error("data directory {path} lacks `{name}`; {REINITIALIZE_HINT}")]
    FileMissing {
        /// The directory.
        path: PathBuf,
        /// The file's name in it.
        name: String,
    },
    /// Files are damaged or gone so that RocksDB cannot open them.
    #[error(
        "the database in {path} is damaged, and `ratelimitctl wal verify {path}` lists what can be \
         read; {REINITIALIZE_HINT}"
    )]
    Damaged {
        /// The directory.
        path: PathBuf,
        /// RocksDB's words.
        #[source]
        source: BoxError,
    },
    /// A value that says who the node is cannot be read.
    #[error("meta value `{name}` in {path} is missing or damaged; {REINITIALIZE_HINT}")]
    MetaUnreadable {
        /// The directory.
        path: PathBuf,
        /// The value's name.
        name: String,
    },
    /// Anything else that the system reports.
    #[error("cannot open data directory {path}")]
    Io {
        /// The directory.
        path: PathBuf,
        /// The system's words.
        #[source]
        source: BoxError,
    },
}

impl RocksStore {
    /// Opens a data directory and counts this start, or creates it.
    ///
    /// # Errors
    /// [`OpenError`], one variant for each thing that can be done about it.
    pub(crate) fn open(options: &StoreOptions) -> Result<Self, OpenError> {
        let layout = DataDir::new(&options.path);
        let path = &layout.root;
        let io_error = |error| of_io(path, error);
        let creates = must_create(&layout, options.create)?;
        if creates {
            // What names the keys is in it, and the secret that tells which.
            let mut private = std::fs::DirBuilder::new();
            #[cfg(unix)]
            std::os::unix::fs::DirBuilderExt::mode(&mut private, 0o700);
            private
                .recursive(true)
                .create(&layout.db)
                .map_err(io_error)?;
        }
        let lock = DirLock::acquire(&layout).map_err(io_error)?;
        let in_use = || OpenError::InUse {
            path: layout.root.clone(),
        };
        let lock = lock.ok_or_else(in_use)?;
        let (mut watermark, mark) = WatermarkFile::open(&layout.watermark).map_err(io_error)?;
        if creates {
            if mark.is_some_and(|mark| mark != Watermark::uninitialized(mark.boot)) {
                let (path, name) = (path.clone(), "db".to_owned());
                return Err(OpenError::FileMissing { path, name });
            }
            watermark
                .put(Watermark::uninitialized(options.boot))
                .map_err(io_error)?;
            sync_dir(path).map_err(io_error)?;
        }
        let (db, salvaged) = open_database(&layout, &options.slot_clocks, creates, &mut watermark)?;
        let found = OpenState {
            created: creates,
            watermark: mark,
            boot: options.boot,
            salvaged,
        };
        let store = Self::new(Parts {
            db,
            watermark: Some(watermark),
            lock: Some(lock),
            found,
            identity: options.new_identity,
            slot_clocks: Arc::clone(&options.slot_clocks),
        });
        store.be_born_or_wake(path, creates, options)
    }

    /// Writes or reads who the node is, and counts the start.
    fn be_born_or_wake(
        mut self,
        path: &Path,
        creates: bool,
        options: &StoreOptions,
    ) -> Result<Self, OpenError> {
        let unreadable = |name: &str| unreadable(path, name);
        let of_store = |error| of_store(path, error);
        let format = self.meta(meta::FORMAT).map_err(of_store)?;
        // Anything but what an interrupted creation leaves is damage.
        let found = self.open_state();
        let is_unborn = |mark: Watermark| mark == Watermark::uninitialized(mark.boot);
        let unborn = format.is_none()
            && !found.salvaged
            && (creates || found.watermark.is_some_and(is_unborn))
            && self.is_blank().map_err(of_store)?;
        if unborn && !creates && !options.create {
            let path = path.to_owned();
            return Err(OpenError::Empty { path });
        }
        if unborn {
            self.found_mut().created = true;
            self.put_birth(&options.new_identity).map_err(of_store)?;
            self.put_watermark(0, false).map_err(of_store)?;
        } else {
            let format =
                format.and_then(|format| Some(u32::from_le_bytes(format.try_into().ok()?)));
            let found = format.ok_or_else(|| unreadable(meta::FORMAT))?;
            refuse_other_format(path, found)?;
        }
        if !self.finish_repair().map_err(of_store)? {
            self.found_mut().watermark = None;
        }
        let identity = self.meta(meta::IDENTITY).map_err(of_store)?;
        let identity = identity.as_deref().and_then(NodeIdentity::decode);
        let boots = self.meta(meta::BOOTS).map_err(of_store)?;
        let boots = boots.and_then(|bytes| Some(u64::from_le_bytes(bytes.try_into().ok()?)));
        let boots = boots
            .ok_or_else(|| unreadable(meta::BOOTS))?
            .saturating_add(1);
        self.put_meta(meta::BOOTS, &boots.to_le_bytes())
            .map_err(of_store)?;
        self.wake(
            identity.ok_or_else(|| unreadable(meta::IDENTITY))?,
            BootCounter(boots),
        );
        Ok(self)
    }
}

/// Whether the database must be made; fails if it must be but may not.
fn must_create(layout: &DataDir, create: bool) -> Result<bool, OpenError> {
    let path = layout.root.clone();
    match layout.content().map_err(|error| of_io(&path, error))? {
        DirContent::Database | DirContent::Uninitialized => Ok(false),
        DirContent::Missing | DirContent::Empty if create => Ok(true),
        DirContent::Missing => Err(OpenError::Missing { path }),
        DirContent::Empty => match WatermarkFile::read(&layout.watermark) {
            Ok(Some(mark)) if mark != Watermark::uninitialized(mark.boot) => {
                let name = "db".to_owned();
                Err(OpenError::FileMissing { path, name })
            }
            Ok(_) | Err(_) => Err(OpenError::Empty { path }),
        },
        DirContent::NotADirectory => Err(OpenError::NotADirectory { path }),
        DirContent::Foreign(name) => Err(OpenError::NotADatabase { path, name }),
        DirContent::Incomplete(name) => Err(OpenError::FileMissing {
            path,
            name: name.to_owned(),
        }),
    }
}

/// Refuses what another version of the software wrote.
fn refuse_other_format(path: &Path, found: u32) -> Result<(), OpenError> {
    let path = path.to_owned();
    match found.cmp(&FORMAT_VERSION) {
        Ordering::Less => Err(OpenError::OlderFormat { path, found }),
        Ordering::Equal => Ok(()),
        Ordering::Greater => Err(OpenError::NewerFormat { path, found }),
    }
}

fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()?;
    let parent = path.parent().filter(|parent| *parent != Path::new(""));
    parent.map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

pub(super) fn of_io(path: &Path, error: io::Error) -> OpenError {
    let path = path.to_owned();
    match error.kind() {
        io::ErrorKind::ReadOnlyFilesystem | io::ErrorKind::PermissionDenied => {
            OpenError::NotWritable {
                path,
                source: error.into(),
            }
        }
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => OpenError::Full {
            path,
            source: error.into(),
        },
        _ => OpenError::Io {
            path,
            source: error.into(),
        },
    }
}

pub(super) fn of_rocks(path: &Path, error: rocksdb::Error) -> OpenError {
    let path = path.to_owned();
    let text = error.to_string();
    let says = |words: &[&str]| words.iter().any(|word| text.contains(word));
    if says(&["No space left on device", "Disk quota exceeded"]) {
        OpenError::Full {
            path,
            source: error.into(),
        }
    } else if says(&["Read-only file system", "Permission denied"]) {
        OpenError::NotWritable {
            path,
            source: error.into(),
        }
    } else if text.contains("LOCK") && says(&["lock hold by", "temporarily unavailable"]) {
        OpenError::InUse { path }
    } else if error.kind() == ErrorKind::Corruption || text.contains("No such file") {
        OpenError::Damaged {
            path,
            source: error.into(),
        }
    } else {
        OpenError::Io {
            path,
            source: error.into(),
        }
    }
}

fn unreadable(path: &Path, name: &str) -> OpenError {
    let (path, name) = (path.to_owned(), name.to_owned());
    OpenError::MetaUnreadable { path, name }
}

fn of_store(path: &Path, error: StoreError) -> OpenError {
    let path = path.to_owned();
    match error {
        StoreError::MetaUnreadable { name } => OpenError::MetaUnreadable { path, name },
        StoreError::Unreadable { source } => OpenError::Damaged { path, source },
        StoreError::Full { source, .. } => OpenError::Full { path, source },
        StoreError::Failed { source, .. } => OpenError::Io { path, source },
        error @ (StoreError::Abandoned { .. }
        | StoreError::Displaced { .. }
        | StoreError::Closed) => OpenError::Io {
            path,
            source: error.into(),
        },
    }
}
