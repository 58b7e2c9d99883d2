//! A control group that limits the CPU time of a process.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

const ROOT: &str = "/sys/fs/cgroup";

/// The kernel's default period of a quota.
const PERIOD_MICROS: u64 = 100_000;

/// A cgroup of version 1 or 2 with one process in it. When it is dropped, the process is released.
#[derive(Debug)]
pub(crate) struct Cgroup {
    path: PathBuf,
    pid: u32,
}

impl Cgroup {
    /// Moves a process into a new group. Mark the calling test with
    /// `#[ignore = "needs root (tools/test --all)"]`.
    pub(crate) fn enclose(pid: u32) -> Self {
        let path = hierarchy().join(format!("ratelimit-test-{pid}"));
        fs::create_dir(&path).unwrap();
        fs::write(path.join("cgroup.procs"), pid.to_string()).unwrap();
        Self { path, pid }
    }

    /// Limits the process to thousandths of a core.
    pub(crate) fn set_quota(&self, millicores: u64) {
        let file = if is_version_2() {
            "cpu.max"
        } else {
            "cpu.cfs_quota_us"
        };
        let micros = millicores * PERIOD_MICROS / 1000;
        fs::write(self.path.join(file), micros.to_string()).unwrap();
    }

    /// The CPU time that the running threads of the process have used.
    pub(crate) fn cpu_time(&self) -> Duration {
        let threads = fs::read_dir(format!("/proc/{}/task", self.pid)).unwrap();
        let nanos = threads.filter_map(|thread| {
            let stat = fs::read_to_string(thread.ok()?.path().join("schedstat")).ok()?;
            stat.split(' ').next()?.parse::<u64>().ok()
        });
        Duration::from_nanos(nanos.sum())
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        fs::write(hierarchy().join("cgroup.procs"), self.pid.to_string()).ok();
        fs::remove_dir(&self.path).ok();
    }
}

fn is_version_2() -> bool {
    Path::new(ROOT).join("cgroup.controllers").exists()
}

fn hierarchy() -> PathBuf {
    if is_version_2() {
        ROOT.into()
    } else {
        Path::new(ROOT).join("cpu")
    }
}
