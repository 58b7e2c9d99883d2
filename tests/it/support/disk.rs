//! A small tmpfs that tests can fill or remount without affecting the machine.

use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

/// A mounted tmpfs; unmounted when dropped.
#[derive(Debug)]
pub(crate) struct Disk(TempDir);

impl Disk {
    /// Mounts a disk. Without root privileges this prints a notice and returns `None`.
    pub(crate) fn mount(mib: u32) -> Option<Self> {
        let dir = TempDir::new().unwrap();
        let mut mount = Command::new("mount");
        mount
            .args(["-t", "tmpfs", "-o"])
            .arg(format!("size={mib}m"))
            .arg("tmpfs")
            .arg(dir.path());
        match mount.output() {
            Ok(output) if output.status.success() => Some(Self(dir)),
            Ok(output) => {
                println!(
                    "SKIPPED: mounting needs root: {}",
                    String::from_utf8_lossy(&output.stderr)
                );
                None
            }
            Err(error) => {
                println!("SKIPPED: cannot run `mount`: {error}");
                None
            }
        }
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
        let mut options = std::fs::File::options();
        let filler = options.create(true).append(true).open(self.filler());
        let filler = filler.unwrap();
        loop {
            let stat = rustix::fs::statvfs(self.path()).unwrap();
            let taken = filler.metadata().unwrap().len();
            let bytes = (stat.f_bavail * stat.f_frsize).saturating_sub(spare);
            if bytes == 0 {
                return;
            }
            let all = rustix::fs::FallocateFlags::empty();
            match rustix::fs::fallocate(&filler, all, taken, bytes) {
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
