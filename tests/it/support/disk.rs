//! A small tmpfs that tests can fill or remount without affecting the machine.

use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

/// A mounted tmpfs; unmounted when dropped.
#[derive(Debug)]
pub(crate) struct Disk(TempDir);

impl Disk {
    /// Mounts a disk. Mark the calling test with `#[ignore = "needs root"]`.
    pub(crate) fn mount(mib: u32) -> Self {
        let dir = TempDir::new().unwrap();
        let output = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={mib}m"), "tmpfs"])
            .arg(dir.path())
            .output()
            .unwrap();
        assert!(output.status.success(), "mounting needs root: {output:?}");
        Self(dir)
    }

    /// The mount point.
    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }

    pub(crate) fn make_read_only(&self) {
        let remounted = Command::new("mount")
            .args(["-o", "remount,ro"])
            .arg(self.path())
            .status();
        assert!(remounted.unwrap().success());
    }

    /// Allocates all free space except `spare` bytes.
    pub(crate) fn fill(&self, spare: u64) {
        let filler = std::fs::File::options()
            .create(true)
            .append(true)
            .open(self.filler())
            .unwrap();
        loop {
            let stat = rustix::fs::statvfs(self.path()).unwrap();
            let taken = filler.metadata().unwrap().len();
            let bytes = (stat.f_bavail * stat.f_frsize).saturating_sub(spare);
            if bytes == 0 {
                return;
            }
            let flags = rustix::fs::FallocateFlags::empty();
            match rustix::fs::fallocate(&filler, flags, taken, bytes) {
                // A node has written something meanwhile.
                Err(rustix::io::Errno::NOSPC) => {}
                result => return result.unwrap(),
            }
        }
    }

    /// Frees the space that [`Disk::fill`] allocated.
    pub(crate) fn free_space(&self) {
        std::fs::remove_file(self.filler()).unwrap();
    }

    fn filler(&self) -> std::path::PathBuf {
        self.path().join("filler")
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let unmounted = Command::new("umount")
            .arg("--lazy")
            .arg(self.path())
            .status();
        assert!(
            unmounted.is_ok_and(|status| status.success()),
            "cannot unmount {:?}",
            self.0
        );
    }
}
