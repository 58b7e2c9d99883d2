//! A small file system that tests can fill, remount or shut down without affecting the machine.

use std::path::Path;
use std::process::Command;

use tempfile::{NamedTempFile, TempDir};

/// A mounted file system; unmounted when dropped.
///
/// Mark a test that mounts one with `#[ignore = "needs root (tools/test --all)"]`.
#[derive(Debug)]
pub(crate) struct Disk {
    mount_point: TempDir,
    /// The file behind the loop device. A tmpfs has none.
    image: Option<NamedTempFile>,
}

impl Disk {
    /// Mounts a tmpfs.
    pub(crate) fn mount(mib: u32) -> Self {
        let mount_point = TempDir::new().unwrap();
        run(Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={mib}m"), "tmpfs"])
            .arg(mount_point.path()));
        Self {
            mount_point,
            image: None,
        }
    }

    /// Mounts a new ext4 file system, with the default options, on a loop device.
    pub(crate) fn mount_ext4(mib: u32) -> Self {
        let image = NamedTempFile::new().unwrap();
        image.as_file().set_len(u64::from(mib) << 20).unwrap();
        run(Command::new("mkfs.ext4").arg("-q").arg(image.path()));

        let mount_point = TempDir::new().unwrap();
        mount_image(image.path(), mount_point.path());
        Self {
            mount_point,
            image: Some(image),
        }
    }

    /// The mount point.
    pub(crate) fn path(&self) -> &Path {
        self.mount_point.path()
    }

    pub(crate) fn make_read_only(&self) {
        run(Command::new("mount")
            .args(["-o", "remount,ro"])
            .arg(self.path()));
    }

    /// Stops an ext4 file system as a power cut would: neither its cached data nor its journal is
    /// written any more. All calls fail until [`Disk::recover`].
    pub(crate) fn shut_down(&self) {
        // ext4 has the same ioctl as XFS. Without `-f`, this passes the flag `NOLOGFLUSH`.
        run(Command::new("xfs_io")
            .args(["-x", "-c", "shutdown"])
            .arg(self.path()));
    }

    /// Mounts an ext4 file system again, which drops its cache and replays its journal.
    pub(crate) fn recover(&self) {
        let image = self.image.as_ref().unwrap();
        run(Command::new("umount").arg(self.path()));
        mount_image(image.path(), self.path());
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
            self.mount_point
        );
    }
}

/// The kernel frees the loop device with the last mount, so also when a mount namespace ends.
fn mount_image(image: &Path, mount_point: &Path) {
    run(Command::new("mount")
        .args(["-t", "ext4", "-o", "loop"])
        .arg(image)
        .arg(mount_point));
}

fn run(command: &mut Command) {
    let output = command.output();
    let has_succeeded = output.as_ref().is_ok_and(|output| output.status.success());
    assert!(
        has_succeeded,
        "{command:?} must be installed, and needs root: {output:?}"
    );
}
