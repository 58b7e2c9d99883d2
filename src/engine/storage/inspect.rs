//! Read-only inspection of a data directory, for `ratelimitctl debug wal`.
//!
//! This works on a damaged directory, and on one that a running node is using.

use std::path::Path;
use std::{fs, io};

use ratelimit_core::types::ClusterVersion;

use super::data_dir::{DataDir, check_magic_number};
use super::meta::{self, NodeIdentity};
use super::open::{OpenError, ensure_supported};
use super::recovery::{RecoveryReport, RecoverySink, recover};
use super::rocks::{RocksStore, is_access_error};
use super::store::{BoxError, ScanOutcome, Store};
use super::version_marker;
use super::watermark::{Watermark, WatermarkFile};

/// The contents of a data directory.
#[derive(Debug)]
pub(crate) struct DirectoryReport {
    /// The number of files, including the database's.
    pub(crate) files: u64,
    /// Their total size.
    pub(crate) bytes: u64,
    /// `None` if the watermark is missing or damaged.
    pub(crate) watermark: Option<Watermark>,
    /// The contents of the database, or why it cannot be opened at all.
    pub(crate) database: Result<DatabaseReport, BoxError>,
}

/// The contents of a database. A meta value that cannot be read is `None`.
#[derive(Debug)]
pub(crate) struct DatabaseReport {
    pub(crate) promised_version: Option<ClusterVersion>,
    pub(crate) identity: Option<NodeIdentity>,
    /// How many times a node has started on this directory.
    pub(crate) boots: Option<u64>,
    /// The names of meta values that fail their checksum.
    pub(crate) bad_meta: Vec<String>,
    /// The meta values could not all be listed, so `bad_meta` may be incomplete.
    pub(crate) meta_is_broken: bool,
    /// The error from the strict open, if damaged WAL records had to be skipped.
    pub(crate) damage: Option<BoxError>,
    /// What a node would recover at start-up, or why it would refuse to start.
    pub(crate) recovery: Result<RecoveryReport, BoxError>,
}

impl DirectoryReport {
    /// Whether every acknowledged write can be read.
    pub(crate) fn is_intact(&self) -> bool {
        self.database.as_ref().is_ok_and(|db| {
            db.damage.is_none()
                && db.bad_meta.is_empty()
                && !db.meta_is_broken
                && db.identity.is_some()
                && db.recovery.as_ref().is_ok_and(RecoveryReport::is_intact)
        })
    }
}

/// Reads the whole data directory, passing each row and commit record to `sink` for validation.
///
/// # Errors
/// [`OpenError::Missing`] or [`OpenError::Io`] if the directory does not exist or access to it is
/// denied. [`OpenError::UnknownMagicNumber`] or [`OpenError::ReleaseTooOld`] if it has encodings
/// that would be mistaken for damage. Damage is described in the report.
pub(crate) fn verify(
    path: &Path,
    sink: &mut impl RecoverySink,
) -> Result<DirectoryReport, OpenError> {
    check_magic_number(path)?;
    let dir = DataDir::new(path);
    let promised = version_marker::read(&dir.db).unwrap_or_default();
    ensure_supported(path, promised, ClusterVersion::NEWEST)?;

    let io_error = |source| OpenError::Io {
        path: path.to_owned(),
        source,
    };
    let (files, bytes) = disk_usage(path).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => OpenError::Missing {
            path: path.to_owned(),
        },
        _ => io_error(error.into()),
    })?;
    let watermark = match WatermarkFile::read(&dir.watermark) {
        Err(error) if is_access_error(&error) => return Err(io_error(error.into())),
        result => result.ok().flatten(),
    };

    let database = RocksStore::open_read_only(&dir, watermark)
        .map(|(store, damage)| inspect_database(&store, damage, sink));
    match database {
        Err(error)
        | Ok(DatabaseReport {
            recovery: Err(error),
            ..
        }) if is_access_error(&*error) => Err(io_error(error)),
        database => Ok(DirectoryReport {
            files,
            bytes,
            watermark,
            database,
        }),
    }
}

fn inspect_database(
    store: &RocksStore,
    damage: Option<BoxError>,
    sink: &mut impl RecoverySink,
) -> DatabaseReport {
    let read_meta = |name| store.meta(name).ok().flatten();
    let mut bad_meta = Vec::new();
    let meta_scan = store.verify_meta(&mut |name| bad_meta.push(name.to_owned()));
    DatabaseReport {
        promised_version: read_meta(meta::PROMISED_VERSION)
            .and_then(|value| meta::decode_version(&value)),
        identity: read_meta(meta::IDENTITY).and_then(|value| NodeIdentity::decode(&value)),
        boots: read_meta(meta::BOOTS).and_then(|value| meta::decode_u64(&value)),
        bad_meta,
        meta_is_broken: !matches!(meta_scan, Ok(ScanOutcome::Complete)),
        damage,
        recovery: meta_scan
            .and_then(|_| recover(store, sink))
            .map_err(BoxError::from),
    }
}

/// The number of files below `dir`, and their total size.
fn disk_usage(dir: &Path) -> io::Result<(u64, u64)> {
    let mut total_files = 0;
    let mut total_bytes = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let (files, bytes) = match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => disk_usage(&entry.path())?,
            Ok(metadata) => (1, metadata.len()),
            // A running node has deleted the file in the meantime.
            Err(_) => continue,
        };
        total_files += files;
        total_bytes += bytes;
    }
    Ok((total_files, total_bytes))
}
