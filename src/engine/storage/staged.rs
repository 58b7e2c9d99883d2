//! A store that is filled in a subdirectory, and then initializes its data directory atomically.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use ratelimit_core::types::ClusterVersion;

use super::data_dir::{DataDir, DirLock, is_new};
use super::meta::NodeIdentity;
use super::open::{OpenError, StoreOptions};
use super::rocks::{RocksStore, needs_creation};
use super::store::Store;
use super::watermark::{BootId, Watermark, WatermarkFile};

/// Dropping it deletes its files. After a crash, the next user of the data directory does that.
#[derive(Debug)]
pub(crate) struct StagedStore {
    store: RocksStore,
    dir: DataDir,
    boot: BootId,
    _lock: DirLock,
}

impl StagedStore {
    /// Creates a store for the data directory at `path`, which must be missing or empty. The caller
    /// must support `version`.
    pub(crate) fn create(
        path: &Path,
        identity: NodeIdentity,
        version: ClusterVersion,
        boot: BootId,
    ) -> Result<Self, OpenError> {
        let dir = DataDir::new(path);
        let io_error = |error| OpenError::from_io(path, error);
        if needs_creation(&dir, true)? {
            dir.create().map_err(io_error)?;
        }
        let Some(lock) = DirLock::acquire(&dir).map_err(io_error)? else {
            return Err(OpenError::InUse { path: dir.root });
        };

        // A database that has lost its files looks new, but its watermark does not.
        let watermark = WatermarkFile::read(&dir.watermark).ok().flatten();
        if !is_new(path) || !watermark.is_none_or(Watermark::is_uninitialized) {
            return Err(OpenError::NotEmpty { path: dir.root });
        }
        fs::remove_dir_all(&dir.db).map_err(io_error)?;
        dir.remove_staged().map_err(io_error)?;

        let store = RocksStore::open(&StoreOptions {
            path: dir.staged.clone(),
            create: true,
            new_identity: identity,
            initial_version: version,
            supported_version: version,
            boot,
            slot_clocks: Arc::default(),
        })?;
        Ok(Self {
            store,
            dir,
            boot,
            _lock: lock,
        })
    }

    pub(crate) fn store(&self) -> &dyn Store {
        &self.store
    }

    /// Makes this the store of the data directory.
    pub(crate) fn publish(self) -> Result<(), OpenError> {
        let path = &self.dir.root;
        let closed = self.store.close();
        closed.map_err(|error| OpenError::from_store(path, error))?;
        self.move_database()
            .map_err(|error| OpenError::from_io(path, error))
    }

    /// The rename is the atomic step. The watermark, which says "no commits, closed cleanly", is
    /// right both for the empty directory before it and for the database after it.
    fn move_database(&self) -> io::Result<()> {
        let (mut watermark, _) = WatermarkFile::open(&self.dir.watermark)?;
        watermark.put(Watermark::uninitialized(self.boot))?;
        self.dir.sync()?;
        fs::rename(DataDir::new(&self.dir.staged).db, &self.dir.db)?;
        self.dir.sync()
    }
}

impl Drop for StagedStore {
    fn drop(&mut self) {
        self.store.close().ok();
        self.dir.remove_staged().ok();
    }
}
