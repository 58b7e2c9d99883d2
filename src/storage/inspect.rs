//! What a data directory holds, without changing anything in it: `ratelimitctl wal status|verify`.
//!
//! The database is opened for reading only, with less and less demanded of it until it opens, so
//! that a damaged one still shows what can be read. It need not be free: a node may use it
//! meanwhile, and if files come or go while it is opened, it is opened anew before it counts as damaged.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use rocksdb::{DB, InfoLogger, LogLevel};

use super::data_dir::DataDir;
use super::log_frames;
use super::log_records::take_out_damaged;
use super::meta::{self, NodeIdentity};
use super::open::OpenError;
use super::recovery::{RecoveryReport, RecoverySink, recover};
use super::rocks::{Parts, RocksStore};
use super::rocks_error::is_no_damage;
use super::settings::{self, LogRecovery};
use super::store::{BoxError, OpenState, ScanOutcome, Store};
use super::watermark::{Watermark, WatermarkFile};
use crate::types::NodeId;

/// Most attempts to open a database whose files come and go meanwhile: a checkpoint deletes a few at once.
const MAX_OPEN_ATTEMPTS: usize = 5;

/// What a data directory holds.
#[derive(Debug)]
pub(crate) struct DirectoryReport {
    /// Files in the directory and the database.
    pub(crate) files: u64,
    /// Their bytes.
    pub(crate) bytes: u64,
    /// The watermark; `None` if it is missing or damaged.
    pub(crate) watermark: Option<Watermark>,
    /// What is in the database, or why it does not open at all.
    pub(crate) database: Result<DatabaseReport, BoxError>,
}

/// What a database holds.
#[derive(Debug)]
pub(crate) struct DatabaseReport {
    /// Version of its format, if it can be read.
    pub(crate) format: Option<u32>,
    /// Whose it is, if that can be read.
    pub(crate) identity: Option<NodeIdentity>,
    /// How often a node was started on it, if that can be read.
    pub(crate) boots: Option<u64>,
    /// Names of the meta values that are there but damaged.
    pub(crate) bad_meta: Vec<String>,
    /// There may be more meta values that cannot even be listed.
    pub(crate) meta_is_broken: bool,
    /// Why RocksDB opened it only with less demanded of it.
    pub(crate) damage: Option<BoxError>,
    /// What a start would recover, or why it would refuse.
    pub(crate) recovery: Result<RecoveryReport, BoxError>,
}

impl DirectoryReport {
    /// Whether everything that was acknowledged can be read.
    pub(crate) fn is_intact(&self) -> bool {
        self.database.as_ref().is_ok_and(|inside| {
            inside.damage.is_none()
                && inside.bad_meta.is_empty()
                && !inside.meta_is_broken
                && inside.identity.is_some()
                && inside
                    .recovery
                    .as_ref()
                    .is_ok_and(RecoveryReport::is_intact)
        })
    }
}

/// Reads all of a data directory, passing each row and record to `sink` to be checked.
///
/// # Errors
/// [`OpenError::Missing`] or [`OpenError::Io`] if there is no directory that can be listed, or a file in it may
/// not be read; all else is told in the [`DirectoryReport`].
pub(crate) fn verify(
    dir: &Path,
    sink: &mut impl RecoverySink,
) -> Result<DirectoryReport, OpenError> {
    let layout = DataDir::new(dir);
    let unreadable = |source| OpenError::Io {
        path: dir.to_owned(),
        source,
    };
    let (files, bytes) = size_of(dir).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => OpenError::Missing {
            path: dir.to_owned(),
        },
        _ => unreadable(error.into()),
    })?;
    let mark = match WatermarkFile::read(&layout.watermark) {
        Err(error) if is_no_damage(&error) => return Err(unreadable(error.into())),
        read => read.ok().flatten(),
    };
    let opened = open_for_reading(&layout);
    match opened.map(|(db, damage)| look_inside(db, damage, mark, sink)) {
        Err(cause)
        | Ok(DatabaseReport {
            recovery: Err(cause),
            ..
        }) if is_no_damage(&*cause) => Err(unreadable(cause)),
        database => Ok(DirectoryReport {
            files,
            bytes,
            watermark: mark,
            database,
        }),
    }
}

/// Opens the database as strictly as it allows; also why not more strictly. A file that a node deletes
/// meanwhile looks like damage, so it is opened anew then.
fn open_for_reading(layout: &DataDir) -> Result<(DB, Option<rocksdb::Error>), BoxError> {
    let mut before = names(&layout.db)?;
    for _ in 1..MAX_OPEN_ATTEMPTS {
        let opened = open_as_it_is(layout);
        let after = names(&layout.db)?;
        if matches!(opened, Ok((_, None))) || after == before {
            return opened;
        }
        before = after;
    }
    open_as_it_is(layout)
}

fn names(dir: &Path) -> io::Result<BTreeSet<OsString>> {
    let entries = fs::read_dir(dir)?;
    let names = entries.map(|entry| entry.map(|entry| entry.file_name()));
    names.collect()
}

fn open_as_it_is(layout: &DataDir) -> Result<(DB, Option<rocksdb::Error>), BoxError> {
    let damaged = log_frames::damaged_files(&layout.db)?;
    if let Some((path, _)) = damaged.iter().find(|(path, _)| !log_frames::is_log(path)) {
        return Err(format!("{} is damaged", path.display()).into());
    }
    if damaged.is_empty()
        && let Ok(db) = open_with(layout, &layout.db, LogRecovery::TornTail)
    {
        return Ok((db, None));
    }
    // Copies of the logs are put right.
    let logs = tempfile::tempdir()?;
    for entry in fs::read_dir(&layout.db)? {
        let path = entry?.path();
        if log_frames::is_log(&path) {
            let copy = logs.path().join(path.file_name().unwrap_or_default());
            match fs::copy(&path, &copy) {
                // Deleted by the node that uses the directory.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                copied => copied?,
            };
            if let Some((_, patches)) = damaged.iter().find(|(damaged, _)| *damaged == path) {
                log_frames::patch(&copy, patches)?;
            }
        }
    }
    let damage = match open_with(layout, logs.path(), LogRecovery::TornTail) {
        Ok(db) => return Ok((db, None)),
        Err(damage) => damage,
    };
    take_out_damaged(logs.path())?;
    match open_with(layout, logs.path(), LogRecovery::AroundDamage) {
        Ok(db) => Ok((db, Some(damage))),
        Err(_) => Err(damage.into()),
    }
}

/// Opens the database with all its tables at once, since a node that uses the directory may remove them
/// meanwhile; or, if one of them cannot be opened, each when its turn comes, so that the others can be read.
fn open_with(layout: &DataDir, logs: &Path, recovery: LogRecovery) -> Result<DB, rocksdb::Error> {
    let open = |all_tables| open_tables((layout, logs), recovery, all_tables);
    open(true).or_else(|_| open(false))
}

fn open_tables(
    (layout, logs): (&DataDir, &Path),
    recovery: LogRecovery,
    all: bool,
) -> Result<DB, rocksdb::Error> {
    let mut database = settings::database(recovery, false)?;
    database.create_missing_column_families(false);
    if all {
        database.set_max_open_files(-1);
    }
    // Once logs are tracked, RocksDB crashes when it reads without.
    database.set_track_and_verify_wals_in_manifest(true);
    database.set_wal_dir(logs);
    // RocksDB's text log would be a new file in the directory.
    database.set_info_logger(InfoLogger::new_callback_logger(LogLevel::Fatal, |_, _| ()));
    let known = DB::list_cf(&database, &layout.db)?;
    let families = settings::column_families(recovery, Arc::default(), &known);
    DB::open_cf_descriptors_read_only(&database, &layout.db, families, false)
}

fn look_inside(
    db: DB,
    damage: Option<rocksdb::Error>,
    mark: Option<Watermark>,
    sink: &mut impl RecoverySink,
) -> DatabaseReport {
    let found = OpenState {
        created: false,
        watermark: mark,
        boot: mark.map(|mark| mark.boot).unwrap_or_default(),
        salvaged: damage.is_some(),
    };
    let store = RocksStore::new(Parts {
        db,
        watermark: None,
        lock: None,
        found,
        identity: NodeIdentity {
            node: NodeId(0),
            cluster: 0,
            key_secret: [0; 16],
            slot_count: 0,
            bootstrapped: false,
        },
        slot_clocks: Arc::default(),
    });
    let value = |name| store.meta(name).ok().flatten();
    let mut bad_meta = Vec::new();
    let scan = store.scan_meta(&mut |name, reads| {
        if !reads {
            bad_meta.push(name.to_owned());
        }
    });
    DatabaseReport {
        format: value(meta::FORMAT).and_then(|v| Some(u32::from_le_bytes(v.try_into().ok()?))),
        identity: value(meta::IDENTITY).and_then(|v| NodeIdentity::decode(&v)),
        boots: value(meta::BOOTS).and_then(|v| Some(u64::from_le_bytes(v.try_into().ok()?))),
        bad_meta,
        meta_is_broken: !matches!(scan, Ok(ScanOutcome::Complete)),
        damage: damage.map(BoxError::from),
        recovery: scan
            .and_then(|_| recover(&store, sink))
            .map_err(BoxError::from),
    }
}

fn size_of(dir: &Path) -> io::Result<(u64, u64)> {
    let (mut files, mut bytes) = (0, 0);
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let (more_files, more_bytes) = match entry.metadata() {
            Ok(found) if found.is_dir() => size_of(&entry.path())?,
            Ok(found) => (1, found.len()),
            // Deleted by the node that uses the directory.
            Err(_) => (0, 0),
        };
        files += more_files;
        bytes += more_bytes;
    }
    Ok((files, bytes))
}
