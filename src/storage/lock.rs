//! Keeps a data directory for one process, and notices if it is deleted, moved or replaced meanwhile.

use std::fs::{File, TryLockError, metadata};
use std::io;
use std::mem::ManuallyDrop;
use std::os::unix::fs::MetadataExt;
use std::thread::sleep;
use std::time::Duration;

use super::data_dir::DataDir;
use super::rocks::{Database, RocksStore};
use super::store::StoreError;

/// A program that this process starts holds all of its locks for a moment, until it runs: also that of a
/// directory which is closed meanwhile. So a lock is tried for 0.3 s.
const TRIES: u32 = 30;

/// Keeps other processes out of a directory until it is dropped.
#[derive(Debug)]
pub(super) struct DirLock {
    file: File,
    layout: DataDir,
}

impl DirLock {
    /// Takes the directory for this process; `None` if another one uses it.
    ///
    /// # Errors
    /// The system's.
    pub(super) fn acquire(layout: &DataDir) -> io::Result<Option<Self>> {
        // The program may change its working directory later.
        let layout = DataDir::new(&std::path::absolute(&layout.root)?);
        let mut options = File::options();
        let file = options.write(true).create(true).truncate(false);
        let file = file.open(&layout.lock)?;
        for _ in 0..TRIES {
            match file.try_lock() {
                Ok(()) => return Ok(Some(Self { file, layout })),
                Err(TryLockError::WouldBlock) => sleep(Duration::from_millis(10)),
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Looks whether the directory is still in its place. If not, no start finds what is written to it, and
    /// another process may use what is there now.
    ///
    /// # Errors
    /// [`StoreError::Displaced`].
    fn check(&self) -> Result<(), StoreError> {
        let is_displaced = self.is_replaced().unwrap_or_else(|error| {
            // Any other error does not tell what is there.
            let gone = [io::ErrorKind::NotFound, io::ErrorKind::NotADirectory];
            gone.contains(&error.kind())
        });
        if is_displaced {
            let path = self.layout.root.clone();
            return Err(StoreError::Displaced { path });
        }
        Ok(())
    }

    /// Whether the file at its path is another one than it holds.
    fn is_replaced(&self) -> io::Result<bool> {
        let (held, found) = (self.file.metadata()?, metadata(&self.layout.lock)?);
        Ok((held.dev(), held.ino()) != (found.dev(), found.ino()))
    }
}

impl Database {
    /// As [`DirLock::check`]. If it fails, RocksDB works on no file by itself any more: at its path may be those of
    /// another node, and it deletes what it does not know now and again, not only when it closes.
    pub(super) fn check_dir(&self) -> Result<(), StoreError> {
        let checked = self.lock.as_ref().map_or(Ok(()), DirLock::check);
        if checked.is_err() {
            self.db.cancel_all_background_work(false);
        }
        checked
    }
}

impl RocksStore {
    /// Closes the database, if it is open. RocksDB deletes all files at its path then that it does not know, so it is
    /// left open where they are those of another node.
    pub(super) fn release(&self) {
        let Some(open) = self.open.write().take() else {
            return;
        };
        let lock = open.lock.as_ref();
        if lock.is_some_and(|lock| lock.is_replaced().unwrap_or(false)) {
            ManuallyDrop::new(open).db.cancel_all_background_work(false);
        }
    }
}

impl Drop for RocksStore {
    fn drop(&mut self) {
        self.release();
    }
}
