//! Tells a first run of `ratelimitd start` from a run whose data disk is not mounted.
//!
//! Both find no data, so the difference must be stored on another disk. A file in the user's home
//! directory lists the mount points beneath which a node has had its data, one on each line.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{self, Path, PathBuf};

/// Relative to the home directory.
const RECORD: &str = ".local/state/ratelimit/mount-points";

/// Fails if `data_dir` lies beneath a recorded mount point at which nothing is mounted.
pub(super) fn check_mounted(data_dir: &Path) -> anyhow::Result<()> {
    let Some(record) = record_path() else {
        return Ok(());
    };
    let data_dir = resolve(data_dir)?;
    let is_missing = |point: &PathBuf| data_dir.starts_with(point) && !is_mount_point(point);
    if let Some(point) = read(&record).into_iter().find(is_missing) {
        anyhow::bail!(
            "{} has no data, and the disk that was mounted at {} is missing, so all counts and \
             overrides would start again from zero; mount it, or pass --create to start a new node \
             without it",
            data_dir.display(),
            point.display()
        );
    }
    Ok(())
}

/// Records the mount points above `data_dir`, other than the root.
pub(super) fn record(data_dir: &Path) -> io::Result<()> {
    let record = record_path().ok_or(io::ErrorKind::NotFound)?;
    let known = read(&record);
    for point in resolve(data_dir)?.ancestors() {
        if is_mount_point(point) && !known.iter().any(|other| other == point) {
            fs::create_dir_all(record.parent().expect("the record is in a directory"))?;
            let mut file = OpenOptions::new().create(true).append(true).open(&record)?;
            file.write_all(format!("{}\n", point.display()).as_bytes())?;
            file.sync_all()?;
        }
    }
    Ok(())
}

fn record_path() -> Option<PathBuf> {
    Some(std::env::home_dir()?.join(RECORD))
}

fn read(record: &Path) -> Vec<PathBuf> {
    let text = fs::read_to_string(record).unwrap_or_default();
    let points = text.lines().map(PathBuf::from);
    points.filter(|point| point.is_absolute()).collect()
}

/// Makes `path` absolute, and follows the links in the part of it that exists.
fn resolve(path: &Path) -> io::Result<PathBuf> {
    let path = path::absolute(path)?;
    let resolved = path.ancestors().find_map(|ancestor| {
        let existing = ancestor.canonicalize().ok()?;
        let missing = path.strip_prefix(ancestor).ok()?;
        Some(existing.components().chain(missing.components()).collect())
    });
    Ok(resolved.unwrap_or(path))
}

/// Whether `path` is on another file system than its parent.
fn is_mount_point(path: &Path) -> bool {
    let device = |path: &Path| Some(path.metadata().ok()?.dev());
    let devices = device(path).zip(path.parent().and_then(device));
    devices.is_some_and(|(own, parents)| own != parents)
}
