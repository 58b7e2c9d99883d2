//! The [`Store`] on RocksDB.
//!
//! Every write goes through RocksDB's WAL, so what survives a power loss is a prefix of all writes,
//! whichever column family they went to.
//!
//! - [`open`] opens the database and deals with a damaged WAL, using [`wal_repair`].
//! - [`database`] has the reads and writes.
//! - [`RocksStore`] adds the life cycle: initialization, background flushes and closing.

mod database;
mod error;
mod flusher;
mod open;
mod options;
mod scan;
mod wal_repair;

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;

use parking_lot::RwLock;
use ratelimit_core::types::{BootCounter, ClusterVersion, NodeId, Slot, SlotSet, StateId};

pub(super) use self::database::Database;
pub(super) use self::error::is_access_error;
use self::error::meta_unreadable;
use self::flusher::MetaFlusher;
pub(super) use self::open::open_database;
use super::data_dir::{DataDir, DirContent, DirLock, check_magic_number};
use super::meta::{self, NodeIdentity};
use super::open::{OpenError, StoreOptions, ensure_supported};
use super::store::{
    BoxError, DiskUsage, OpenState, ReplacementRows, ScanOutcome, SlotWrite, StateRow, Store,
    StoreError,
};
use super::version_marker;
use super::watermark::{Watermark, WatermarkFile};

/// A node's store: one data directory, used by one process.
pub(crate) struct RocksStore {
    flusher: MetaFlusher,
    /// `None` once closed. Every call holds this lock, so closing waits for calls in progress.
    database: Arc<RwLock<Option<Database>>>,
    open_state: OpenState,
    identity: NodeIdentity,
    boot_counter: BootCounter,
}

impl RocksStore {
    /// Opens or creates a data directory, and increments its boot counter.
    pub(crate) fn open(options: &StoreOptions) -> Result<Self, OpenError> {
        let dir = DataDir::new(&options.path);
        let path = &dir.root;
        let io_error = |error| OpenError::from_io(path, error);

        // This comes first, because a newer release may lay the directory out differently.
        let marker = version_marker::read(&dir.db);
        if let Some(promised) = marker {
            ensure_supported(path, promised, options.supported_version)?;
        }

        let create = needs_creation(&dir, options.create)?;
        if create {
            dir.create().map_err(io_error)?;
        }
        let Some(lock) = DirLock::acquire(&dir).map_err(io_error)? else {
            return Err(OpenError::InUse { path: path.clone() });
        };
        dir.remove_staged().map_err(io_error)?;

        let (mut watermark_file, watermark) =
            WatermarkFile::open(&dir.watermark).map_err(io_error)?;
        if create {
            reject_deleted_database(&dir, watermark)?;
            let uninitialized = Watermark::uninitialized(options.boot);
            watermark_file.put(uninitialized).map_err(io_error)?;
            dir.sync().map_err(io_error)?;
        }

        let clocks = &options.slot_clocks;
        let (db, salvaged) = open_database(&dir, clocks, create, &mut watermark_file)?;
        let database = Database::new(db, watermark_file, lock, Arc::clone(clocks));
        let open_state = OpenState {
            created: create,
            watermark,
            boot: options.boot,
            salvaged,
        };

        let mut store = Self::new(database, open_state, options.new_identity);
        let stored = store.initialize_or_read_version(options)?;
        ensure_supported(path, stored, options.supported_version)?;
        if marker != Some(stored) {
            // The directory is new, a promise was interrupted, or the marker or the stored value was
            // lost. The higher version wins, because a promise is never taken back.
            let promised = stored.max(marker.unwrap_or(stored));
            store
                .put_promised_version(promised)
                .map_err(|error| OpenError::from_store(path, error))?;
        }
        store
            .finish_opening()
            .map_err(|error| OpenError::from_store(path, error))?;
        Ok(store)
    }

    /// Opens a data directory for inspection, without locking or changing it. If damaged WAL
    /// records had to be skipped, also returns RocksDB's description of the damage.
    ///
    /// The identity and boot counter are not loaded, since they may be unreadable.
    pub(super) fn open_read_only(
        dir: &DataDir,
        watermark: Option<Watermark>,
    ) -> Result<(Self, Option<BoxError>), BoxError> {
        let (db, damage) = open::open_read_only(dir)?;
        let open_state = OpenState {
            created: false,
            watermark,
            boot: watermark.map_or_default(|mark| mark.boot),
            salvaged: damage.is_some(),
        };
        let placeholder = NodeIdentity {
            node: NodeId(0),
            cluster: 0,
            key_secret: [0; 16],
            slot_count: 0,
            bootstrapped: false,
        };
        let store = Self::new(Database::read_only(db), open_state, placeholder);
        Ok((store, damage.map(BoxError::from)))
    }

    fn new(database: Database, open_state: OpenState, identity: NodeIdentity) -> Self {
        Self {
            flusher: MetaFlusher::default(),
            database: Arc::new(RwLock::new(Some(database))),
            open_state,
            identity,
            boot_counter: BootCounter::default(),
        }
    }

    /// Returns the promised version. If the database is new, first writes its version and identity.
    fn initialize_or_read_version(
        &mut self,
        options: &StoreOptions,
    ) -> Result<ClusterVersion, OpenError> {
        let store_error = |error| OpenError::from_store(&options.path, error);
        let promised = self.meta(meta::PROMISED_VERSION).map_err(store_error)?;
        // A missing version is damage, unless everything else also looks like a creation
        // that has just begun or was interrupted.
        let opened = self.open_state;
        let is_new = promised.is_none()
            && !opened.salvaged
            && (opened.created || opened.watermark.is_some_and(Watermark::is_uninitialized))
            && self.with(Database::is_empty).map_err(store_error)?;
        if !is_new {
            return self
                .required_meta(meta::PROMISED_VERSION, meta::decode_version)
                .map_err(store_error);
        }

        if !options.create {
            let path = options.path.clone();
            return Err(OpenError::Empty { path });
        }
        self.open_state.created = true;
        self.with(|db| db.initialize(&options.new_identity, options.initial_version))
            .and_then(|()| self.put_watermark(0, false))
            .map_err(store_error)?;
        Ok(options.initial_version)
    }

    /// Completes an interrupted repair, loads the identity, and increments the boot counter.
    fn finish_opening(&mut self) -> Result<(), StoreError> {
        if !self.with_mut(Database::finish_repair)? {
            self.open_state.watermark = None;
        }
        self.identity = self.required_meta(meta::IDENTITY, NodeIdentity::decode)?;
        let boots = self.required_meta(meta::BOOTS, meta::decode_u64)?;
        self.boot_counter = BootCounter(boots.saturating_add(1));
        self.put_meta(meta::BOOTS, &self.boot_counter.0.to_le_bytes())
    }

    fn required_meta<T>(
        &self,
        name: &str,
        decode: fn(&[u8]) -> Option<T>,
    ) -> Result<T, StoreError> {
        let value = self.meta(name)?.ok_or_else(|| meta_unreadable(name))?;
        decode(&value).ok_or_else(|| StoreError::MetaUndecodable {
            name: name.to_owned(),
        })
    }

    pub(crate) fn identity(&self) -> NodeIdentity {
        self.identity
    }

    /// How many times a node has started on this directory, including this time.
    pub(crate) fn boot_counter(&self) -> BootCounter {
        self.boot_counter
    }

    /// Calls `on_damaged` with the name of each meta value that fails its checksum.
    pub(super) fn verify_meta(
        &self,
        on_damaged: &mut dyn FnMut(&str),
    ) -> Result<ScanOutcome<()>, StoreError> {
        self.with(|db| db.verify_meta(on_damaged))
    }

    /// Runs `f` on the database, unless the store is closed.
    pub(super) fn with<T>(
        &self,
        f: impl FnOnce(&Database) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        f(self.database.read().as_ref().ok_or(StoreError::Closed)?)
    }

    /// Like [`Self::with`], but with exclusive access.
    pub(super) fn with_mut<T>(
        &self,
        f: impl FnOnce(&mut Database) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        f(self.database.write().as_mut().ok_or(StoreError::Closed)?)
    }

    /// Runs a write of acceptor states or manifests, and schedules a [flush](flusher) for it.
    fn write_slot_meta(
        &self,
        write: impl FnOnce(&Database) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        self.with(write)?;
        let database = Arc::clone(&self.database);
        self.flusher.schedule(move || {
            if let Some(db) = &*database.read()
                && let Err(error) = db.check_dir().and_then(|()| db.flush_meta())
            {
                // The next write, or the periodic directory check, will trip the fail-stop latch.
                tracing::error!(%error, "cannot flush acceptor states");
            }
        });
        Ok(())
    }

    /// Flushes `meta` now, and cancels the scheduled flush.
    #[cfg(test)]
    pub(super) fn flush_meta_now(&self) {
        self.flusher.stop();
        self.with(Database::flush_meta).unwrap();
    }

    fn release_database(&self) {
        let database = self.database.write().take();
        if let Some(database) = database {
            database.close();
        }
    }
}

impl Store for RocksStore {
    fn open_state(&self) -> OpenState {
        self.open_state
    }

    fn check_dir(&self) -> Result<(), StoreError> {
        self.with(Database::check_dir)
    }

    fn disk_usage(&self) -> Option<DiskUsage> {
        self.with(|database| Ok(database.disk_usage())).ok()?
    }

    fn compact(&self) -> Result<(), StoreError> {
        self.with(Database::compact)
    }

    fn meta(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        self.with(|db| db.meta(name))
    }

    fn put_meta(&self, name: &str, value: &[u8]) -> Result<(), StoreError> {
        self.with(|db| db.put_meta(name, value))
    }

    fn put_promised_version(&self, version: ClusterVersion) -> Result<(), StoreError> {
        self.with(|db| db.put_promised_version(version))
    }

    fn append_commit(&self, seq: u64, record: &[u8]) -> Result<(), StoreError> {
        self.with(|db| db.append_commit(seq, record))
    }

    fn sync(&self) -> Result<(), StoreError> {
        self.with(Database::sync)
    }

    fn put_states(&self, rows: &[StateRow]) -> Result<(), StoreError> {
        self.with(|db| db.put_states(rows))
    }

    fn state(&self, id: StateId) -> Result<Option<Vec<u8>>, StoreError> {
        self.with(|db| db.state(id))
    }

    fn is_known_absent(&self, id: StateId) -> bool {
        // If the store is closed, the caller's subsequent read reports that.
        self.with(|db| db.is_known_absent(id)).unwrap_or(false)
    }

    fn put_acceptor_states(&self, states: &[(Slot, Vec<u8>)]) -> Result<(), StoreError> {
        self.write_slot_meta(|db| {
            db.write_slot_values(meta::ACCEPTOR_PREFIX, states)?;
            db.sync()
        })
    }

    fn put_acceptor_states_unsynced(&self, states: &[(Slot, Vec<u8>)]) -> Result<(), StoreError> {
        self.write_slot_meta(|db| db.write_slot_values(meta::ACCEPTOR_PREFIX, states))
    }

    fn acceptor_states(&self) -> Result<Vec<(Slot, Vec<u8>)>, StoreError> {
        self.with(|db| db.slot_values(meta::ACCEPTOR_PREFIX))
    }

    fn slot_manifests(&self) -> Result<Vec<(Slot, Vec<u8>)>, StoreError> {
        self.with(|db| db.slot_values(meta::MANIFEST_PREFIX))
    }

    fn put_slot_manifests(&self, manifests: &[(Slot, Vec<u8>)]) -> Result<(), StoreError> {
        self.write_slot_meta(|db| {
            db.write_slot_values(meta::MANIFEST_PREFIX, manifests)?;
            db.sync()
        })
    }

    fn install(&self, slots: &[SlotWrite]) -> Result<(), StoreError> {
        self.write_slot_meta(|db| {
            db.write_slots(slots)?;
            db.sync()
        })
    }

    fn drop_slots(&self, slots: &SlotSet, manifest: &[u8]) -> Result<(), StoreError> {
        self.write_slot_meta(|db| db.drop_slots(slots, manifest))
    }

    fn slot_rows(
        &self,
        slot: Slot,
        after: Option<StateId>,
        max_bytes: usize,
    ) -> Result<Vec<StateRow>, StoreError> {
        self.with(|db| db.slot_rows(slot, after, max_bytes))
    }

    fn scan_states(
        &self,
        ids: RangeInclusive<StateId>,
        visit: &mut dyn FnMut(StateId, &[u8]),
    ) -> Result<ScanOutcome<StateId>, StoreError> {
        self.with(|db| db.scan_states(&ids, visit))
    }

    fn check_meta_files(&self) -> Result<(), StoreError> {
        if self.verify_meta(&mut |_| ())? == ScanOutcome::Complete {
            return Ok(());
        }
        let source = "a file of meta values is damaged".into();
        Err(StoreError::Unreadable { source })
    }

    fn scan_journal(
        &self,
        visit: &mut dyn FnMut(u64, &[u8]),
    ) -> Result<ScanOutcome<u64>, StoreError> {
        self.with(|db| db.scan_journal(visit))
    }

    fn drop_journal(&self, through: u64) -> Result<(), StoreError> {
        self.with(|db| db.drop_journal(through))
    }

    fn journal_floor(&self) -> Result<u64, StoreError> {
        self.with(Database::journal_floor)
    }

    fn repair_states(&self, replacements: &mut ReplacementRows<'_>) -> Result<(), StoreError> {
        self.with_mut(|db| db.repair_states(replacements))
    }

    fn repair_journal(&self) -> Result<(), StoreError> {
        self.with_mut(Database::repair_journal)
    }

    fn put_watermark(&self, synced: u64, clean: bool) -> Result<(), StoreError> {
        let watermark = Watermark {
            synced,
            clean,
            boot: self.open_state.boot,
        };
        self.with(|db| db.update_watermark(|file| file.put(watermark)))
    }

    fn mark_unsynced_lost(&self) -> Result<(), StoreError> {
        self.with(|db| db.update_watermark(WatermarkFile::mark_unsynced_lost))
    }

    fn close(&self) -> Result<(), StoreError> {
        let needs_flush = self.flusher.stop();
        if let Err(error @ StoreError::Displaced { .. }) = self.with(Database::check_dir) {
            // Write nothing more. `Drop` decides whether RocksDB can be closed safely.
            return Err(error);
        }

        let result = self.with(|db| {
            db.sync()?;
            if needs_flush {
                db.flush_meta()?;
            }
            db.wait_for_flushes()
        });
        self.release_database();
        match result {
            Err(StoreError::Closed) => Ok(()),
            result => result,
        }
    }
}

impl Drop for RocksStore {
    fn drop(&mut self) {
        self.release_database();
    }
}

impl fmt::Debug for RocksStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RocksStore")
            .field("open_state", &self.open_state)
            .field("identity", &self.identity)
            .finish_non_exhaustive()
    }
}

/// Whether the database has to be created. Fails if the directory is unusable, or if it has no
/// database and `may_create` is false.
pub(super) fn needs_creation(dir: &DataDir, may_create: bool) -> Result<bool, OpenError> {
    check_magic_number(&dir.root)?;
    let path = dir.root.clone();
    let content = dir.content();
    match content.map_err(|error| OpenError::from_io(&path, error))? {
        DirContent::Database | DirContent::Uninitialized => Ok(false),
        DirContent::Missing | DirContent::Empty if may_create => Ok(true),
        DirContent::Missing => Err(OpenError::Missing { path }),
        DirContent::Empty => {
            reject_deleted_database(dir, WatermarkFile::read(&dir.watermark).ok().flatten())?;
            Err(OpenError::Empty { path })
        }
        DirContent::NotADirectory => Err(OpenError::NotADirectory { path }),
        DirContent::Foreign(name) => Err(OpenError::NotADatabase { path, name }),
        DirContent::Incomplete(name) => Err(OpenError::FileMissing {
            path,
            name: name.to_owned(),
        }),
    }
}

/// For a directory without a database: fails if its watermark shows that it once had one.
fn reject_deleted_database(dir: &DataDir, watermark: Option<Watermark>) -> Result<(), OpenError> {
    if watermark.is_some_and(|watermark| !watermark.is_uninitialized()) {
        return Err(OpenError::FileMissing {
            path: dir.root.clone(),
            name: "database".to_owned(),
        });
    }
    Ok(())
}
