//! Tells one mount of a volume from the next.
//!
//! Writes that are not synced live in the kernel's cache of their file system. That outlives a
//! process, but not the mount: a volume that is detached and mounted again has lost them, although
//! the machine has not rebooted.
//!
//! The kernel's mount IDs do not say so, because each start of a container or of a sandboxed service
//! makes new mounts of the same cache. But ext4 and XFS create a directory such as
//! `/sys/fs/ext4/sda1` together with the cache, and sysfs reuses no inode number within a boot.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{major, minor};

/// Identifies the mount of the file system that holds `path`, if that has a directory in sysfs.
pub(crate) fn identify(path: &Path) -> Option<u64> {
    let number = rustix::fs::stat(path).ok()?.st_dev;
    let link = format!("/sys/dev/block/{}:{}", major(number), minor(number));
    let device = fs::read_link(link).ok()?;
    let name = device.file_name()?;
    let mut types = fs::read_dir("/sys/fs").ok()?.flatten();
    let directory = types.find_map(|it| fs::metadata(it.path().join(name)).ok())?;
    Some(directory.ino())
}
