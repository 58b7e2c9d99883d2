//! The limits that control groups of version 1 or 2 put on this process.
//!
//! In each function, `root` is the root of the filesystem. A file that is missing sets no limit.

use std::path::{Path, PathBuf};

use ratelimit_core::runtime::{parallelism, simulation};

/// The directories of the process's groups for `controller`, and those of their ancestors, whose
/// limits apply too.
pub fn directories(root: &Path, controller: &str) -> Vec<PathBuf> {
    let mut directories = Vec::new();
    for line in read(&root.join("proc/self/cgroup")).lines() {
        // `0::/path`, or `5:cpu,cpuacct:/path` in version 1.
        let fields: Vec<_> = line.splitn(3, ':').collect();
        let [_id, controllers, path] = fields[..] else {
            continue;
        };
        let mut mount = root.join("sys/fs/cgroup");
        if controllers.split(',').any(|name| name == controller) {
            mount.push(controller);
        } else if !controllers.is_empty() {
            continue;
        }
        // Inside a container the process's group may be mounted as the root, whatever its path says.
        let groups = Path::new(path.trim_start_matches('/')).ancestors();
        directories.extend(groups.map(|group| mount.join(group)));
    }
    directories
}

/// The CPU time that this process may use, in thousandths of a core: its quota, or else all of its
/// cores. A quota above one core is rounded down to whole cores.
///
/// It reads several files, because a quota can change while the process runs.
pub fn allowed_millicores() -> u64 {
    let quota = match simulation::host() {
        Some(host) => host.cpu_quota(),
        None => cpu_quota(Path::new("/")),
    };
    let all_cores = 1000 * parallelism() as u64;
    quota.map_or(all_cores, |quota| quota.min(all_cores))
}

/// The lowest quota of the process's groups, in thousandths of a core.
fn cpu_quota(root: &Path) -> Option<u64> {
    let groups = directories(root, "cpu");
    groups.iter().filter_map(|group| quota_of(group)).min()
}

fn quota_of(group: &Path) -> Option<u64> {
    // Version 2 has both numbers in one file. Without a limit, the first is `max` or -1.
    let files = ["cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us"];
    let text = files.map(|file| read(&group.join(file))).join(" ");
    let mut numbers = text.split_whitespace();
    let quota_us: u64 = numbers.next()?.parse().ok()?;
    let period_us: u64 = numbers.next()?.parse().ok()?;
    quota_us.saturating_mul(1000).checked_div(period_us)
}

fn read(file: &Path) -> String {
    std::fs::read_to_string(file).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_cpu_quota_of_the_group_and_its_ancestors_applies() {
        let version_2 = ("proc/self/cgroup", "0::/a/b\n");
        let unlimited = ("sys/fs/cgroup/a/b/cpu.max", "max 100000\n");
        let two_cores = ("sys/fs/cgroup/a/b/cpu.max", "200000 100000\n");
        let parent = ("sys/fs/cgroup/a/cpu.max", "25000 50000\n");
        let version_1 = ("proc/self/cgroup", "3:cpuset:/\n2:cpu,cpuacct:/docker/x\n");
        let period = ("sys/fs/cgroup/cpu/cpu.cfs_period_us", "100000\n");
        let quota = |text| ("sys/fs/cgroup/cpu/cpu.cfs_quota_us", text);
        for (files, expected) in [
            (&[][..], None),
            (&[version_2, unlimited], None),
            (&[version_2, two_cores], Some(2000)),
            (&[version_2, two_cores, parent], Some(500)),
            (&[version_1, period, quota("-1\n")], None),
            (&[version_1, period, quota("25000\n")], Some(250)),
        ] {
            let root = tempfile::tempdir().unwrap();
            for (name, text) in files {
                let file = root.path().join(name);
                std::fs::create_dir_all(file.parent().unwrap()).unwrap();
                std::fs::write(file, text).unwrap();
            }
            assert_eq!(cpu_quota(root.path()), expected, "{files:?}");
        }
    }
}
