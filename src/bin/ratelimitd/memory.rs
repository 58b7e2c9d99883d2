//! How much memory keys may take. A full table evicts them to disk; a process that uses more than it may is
//! killed or slowed down by the kernel.

use std::path::{Path, PathBuf};

use distributed_rate_limiter::config::NodeConfig;

/// What a node needs beside its keys and commits: 45 MB when it does nothing, and room for connections.
const BASE_BYTES: u64 = 64 << 20;

/// Commits since the last checkpoint that are in memory; what is above is in a file, unless the disk is slow.
const MAX_WAL_BUFFER_BYTES: u64 = 96 << 20;

/// Keys get as much in any case: with less, a node would do nothing but read them back.
const MIN_TABLE_BYTES: u64 = 16 << 20;

/// Has memory that is freed in pieces of a megabyte, as commits are after a checkpoint, go back to the system at
/// once. By default glibc keeps what was freed once for later: 90 MB of 220 after a million new keys.
pub(crate) fn configure_allocator() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        const PIECE_BYTES: i32 = 512 << 10;
        #[expect(
            unsafe_code,
            reason = "the allocator is told only where to take memory from"
        )]
        // SAFETY: it reads two numbers, and no other thread runs yet.
        let taken = unsafe { libc::mallopt(libc::M_MMAP_THRESHOLD, PIECE_BYTES) };
        debug_assert_eq!(taken, 1, "glibc takes any size up to 32 MB");
    }
}

/// Bytes for keys: `max_memory`, or else `usual`, or less if the process may not use so much.
pub(crate) fn table_budget(config: &NodeConfig, usual: u64) -> u64 {
    let limit = limit(Path::new("/"));
    let room = room(limit, config.storage.checkpoint_bytes);
    let by_default = usual.min(room).max(MIN_TABLE_BYTES);
    let bytes = config.table.max_memory_bytes.unwrap_or(by_default);
    if bytes > room {
        tracing::warn!(
            limit_bytes = limit,
            max_memory_bytes = bytes,
            fits = format!("{}MiB", room >> 20),
            "the kernel may kill this node, or slow it down: max_memory, and what it needs besides, are more than the memory that it may use; give it more, or lower max_memory or checkpoint_bytes"
        );
    }
    bytes
}

/// What is left for keys of `limit`.
fn room(limit: u64, checkpoint_bytes: u64) -> u64 {
    let commits = checkpoint_bytes.min(MAX_WAL_BUFFER_BYTES);
    let left = limit.saturating_sub(BASE_BYTES).saturating_sub(commits);
    // The table may be an eighth above its bound for a while.
    left / 9 * 8
}

/// Bytes that the process may use: all of the machine, or less if its control group, or one above that, says
/// so. The files are below `root`.
fn limit(root: &Path) -> u64 {
    let read = |file: PathBuf| std::fs::read_to_string(file).unwrap_or_default();
    let machine = read(root.join("proc/meminfo"));
    let kib = machine
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:")?.strip_suffix(" kB"))
        .and_then(|kib| kib.trim().parse::<u64>().ok());
    let mut limit = kib.map_or(u64::MAX, |kib| kib.saturating_mul(1024));
    for line in read(root.join("proc/self/cgroup")).lines() {
        // `0::/path`, or `5:memory:/path` in version 1.
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else {
            continue;
        };
        let (groups, files) = match controllers {
            // Above the second one the kernel slows a process down.
            "" => ("sys/fs/cgroup", &["memory.max", "memory.high"][..]),
            "memory" => ("sys/fs/cgroup/memory", &["memory.limit_in_bytes"][..]),
            _ => continue,
        };
        // In a container its own group may be the top, whatever its path.
        for group in Path::new(path.trim_start_matches('/')).ancestors() {
            for file in files {
                let bytes = read(root.join(groups).join(group).join(file));
                // Without a limit it says `max`.
                limit = limit.min(bytes.trim().parse().unwrap_or(u64::MAX));
            }
        }
    }
    limit
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    #[test]
    fn what_is_freed_goes_back_also_from_between_what_stays() {
        let used_kib = || {
            let status = std::fs::read_to_string("/proc/self/status").unwrap();
            let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
            let kib = line.unwrap().trim().strip_suffix(" kB").unwrap();
            kib.parse::<u64>().unwrap()
        };
        let piece = || vec![1_u8; 1 << 20];
        configure_allocator();
        // Freed once, pieces of this size would be kept from now on.
        drop(std::hint::black_box(piece()));
        let pieces: Vec<_> = (0..64).map(|_| (piece(), vec![1_u8; 100_000])).collect();
        let before = used_kib();
        let stays: Vec<_> = pieces.into_iter().map(|(_, stays)| stays).collect();
        let freed = before.saturating_sub(used_kib());
        assert!(freed > 60 << 10, "{freed} KiB of 64 MiB went back");
        drop(stays);
    }

    #[test]
    fn the_lowest_limit_of_machine_and_groups_counts() {
        let machine = ("proc/meminfo", "MemTotal:        2048 kB\nMemFree: 1 kB\n");
        let nested = ("proc/self/cgroup", "0::/a/b\n");
        let container = ("proc/self/cgroup", "0::/\n");
        let old = ("proc/self/cgroup", "9:cpu,cpuacct:/a\n5:memory:/docker/x\n");
        for (files, expected) in [
            (&[machine, nested][..], 2 << 20),
            (&[], u64::MAX),
            (
                &[
                    machine,
                    nested,
                    ("sys/fs/cgroup/a/memory.max", "4096\n"),
                    ("sys/fs/cgroup/a/b/memory.max", "max\n"),
                ],
                4096,
            ),
            (
                &[
                    machine,
                    nested,
                    ("sys/fs/cgroup/a/b/memory.max", "8192\n"),
                    ("sys/fs/cgroup/a/b/memory.high", "4096\n"),
                ],
                4096,
            ),
            (
                &[machine, container, ("sys/fs/cgroup/memory.max", "4096\n")],
                4096,
            ),
            (
                &[
                    old,
                    ("sys/fs/cgroup/memory/memory.limit_in_bytes", "4096\n"),
                ],
                4096,
            ),
        ] {
            let root = tempfile::tempdir().unwrap();
            for (name, text) in files {
                let file = root.path().join(name);
                std::fs::create_dir_all(file.parent().unwrap()).unwrap();
                std::fs::write(file, text).unwrap();
            }
            assert_eq!(limit(root.path()), expected, "{files:?}");
        }
    }

    #[test]
    fn keys_get_what_is_left_unless_max_memory_is_set() {
        assert_eq!(room(256 << 20, 64 << 20), (128 << 20) / 9 * 8);
        assert_eq!(room(100 << 20, 64 << 20), 0);
        let mut config = NodeConfig::default();
        assert_eq!(table_budget(&config, 20 << 20), 20 << 20);
        config.table.max_memory_bytes = Some(1 << 50);
        assert_eq!(table_budget(&config, 20 << 20), 1 << 50);
    }
}
