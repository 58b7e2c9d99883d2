//! Sizes the key table to fit the memory that the process may use. A full table merely evicts keys
//! to disk, whereas a process over its limit is throttled or killed.

use std::path::{Path, PathBuf};

use ratelimit_config::NodeConfig;
use ratelimit_engine::cgroup;

/// Memory for everything but keys and commits: 45 MB when idle, plus headroom for connections.
const BASE_BYTES: u64 = 64 << 20;

/// Commits since the last checkpoint stay in memory up to this size. The rest is flushed to disk,
/// unless the disk is slow.
const MAX_WAL_BUFFER_BYTES: u64 = 96 << 20;

/// With a smaller table, a node would do nothing but reload evicted keys.
const MIN_TABLE_BYTES: u64 = 16 << 20;

/// Makes glibc return large freed blocks, such as the commits after a checkpoint, to the OS
/// immediately. By default it retains them: 90 MB out of 220 MB after a million new keys.
pub(crate) fn configure_allocator() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        const MMAP_THRESHOLD_BYTES: i32 = 512 << 10;
        #[expect(unsafe_code, reason = "mallopt only sets an allocator parameter")]
        // SAFETY: the arguments are plain integers, and no other thread is running yet.
        let accepted = unsafe { libc::mallopt(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES) };
        debug_assert_eq!(accepted, 1, "glibc accepts any threshold up to 32 MB");
    }
}

/// The table's memory limit: `max_memory` if it is configured, otherwise `default` capped to what
/// is available.
pub(crate) fn table_budget(config: &NodeConfig, default: u64) -> u64 {
    let limit = process_memory_limit(Path::new("/"));
    let available = available_for_table(limit, config.storage.checkpoint_bytes);
    let capped_default = default.min(available).max(MIN_TABLE_BYTES);
    let bytes = config.table.max_memory_bytes.unwrap_or(capped_default);
    if bytes > available {
        tracing::warn!(
            limit_bytes = limit,
            max_memory_bytes = bytes,
            fits = format!("{}MiB", available >> 20),
            "max_memory plus the node's overhead exceeds the available memory, so the kernel \
             may throttle or kill this node; add memory, or lower max_memory or \
             checkpoint_bytes"
        );
    }
    bytes
}

fn available_for_table(limit: u64, checkpoint_bytes: u64) -> u64 {
    let commits = checkpoint_bytes.min(MAX_WAL_BUFFER_BYTES);
    let remaining = limit.saturating_sub(BASE_BYTES).saturating_sub(commits);
    // The table can temporarily grow to 9/8 of its limit, and even that must fit.
    remaining / 9 * 8
}

/// The smallest of the machine's memory and the limits of the process's cgroup and its ancestors.
/// `root` is the filesystem root.
fn process_memory_limit(root: &Path) -> u64 {
    let read = |file: PathBuf| std::fs::read_to_string(file).unwrap_or_default();
    let meminfo = read(root.join("proc/meminfo"));
    let kib = meminfo
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:")?.strip_suffix(" kB"))
        .and_then(|kib| kib.trim().parse::<u64>().ok());
    let mut limit = kib.map_or(u64::MAX, |kib| kib.saturating_mul(1024));
    for group in cgroup::directories(root, "memory") {
        // The kernel throttles a process above `memory.high`. The last file is that of version 1.
        for file in ["memory.max", "memory.high", "memory.limit_in_bytes"] {
            let bytes = read(group.join(file));
            // An unlimited cgroup contains `max`.
            limit = limit.min(bytes.trim().parse().unwrap_or(u64::MAX));
        }
    }
    limit
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    #[test]
    fn freed_blocks_are_returned_even_between_live_allocations() {
        // The allocator's settings and the resident memory belong to the process.
        if !ratelimit_core::runtime::isolate_test("freed_blocks_are_returned") {
            return;
        }
        let used_kib = || {
            let status = std::fs::read_to_string("/proc/self/status").unwrap();
            let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
            let kib = line.unwrap().trim().strip_suffix(" kB").unwrap();
            kib.parse::<u64>().unwrap()
        };
        let block = || vec![1_u8; 1 << 20];
        configure_allocator();
        // By default, freeing one block of this size makes glibc retain all later ones.
        drop(std::hint::black_box(block()));
        let blocks: Vec<_> = (0..64).map(|_| (block(), vec![1_u8; 100_000])).collect();
        let before = used_kib();
        let live: Vec<_> = blocks.into_iter().map(|(_, live)| live).collect();
        let freed = before.saturating_sub(used_kib());
        assert!(freed > 60 << 10, "only {freed} KiB of 64 MiB were returned");
        drop(live);
    }

    #[test]
    fn the_lowest_of_the_machine_and_cgroup_limits_applies() {
        let meminfo = ("proc/meminfo", "MemTotal:        2048 kB\nMemFree: 1 kB\n");
        let nested = ("proc/self/cgroup", "0::/a/b\n");
        let container = ("proc/self/cgroup", "0::/\n");
        let cgroup_v1 = ("proc/self/cgroup", "9:cpu,cpuacct:/a\n5:memory:/docker/x\n");
        for (files, expected) in [
            (&[meminfo, nested][..], 2 << 20),
            (&[], u64::MAX),
            (
                &[
                    meminfo,
                    nested,
                    ("sys/fs/cgroup/a/memory.max", "4096\n"),
                    ("sys/fs/cgroup/a/b/memory.max", "max\n"),
                ],
                4096,
            ),
            (
                &[
                    meminfo,
                    nested,
                    ("sys/fs/cgroup/a/b/memory.max", "8192\n"),
                    ("sys/fs/cgroup/a/b/memory.high", "4096\n"),
                ],
                4096,
            ),
            (
                &[meminfo, container, ("sys/fs/cgroup/memory.max", "4096\n")],
                4096,
            ),
            (
                &[
                    cgroup_v1,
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
            assert_eq!(process_memory_limit(root.path()), expected, "{files:?}");
        }
    }

    #[test]
    fn the_table_gets_the_available_memory_unless_max_memory_is_set() {
        assert_eq!(
            available_for_table(256 << 20, 64 << 20),
            (128 << 20) / 9 * 8
        );
        assert_eq!(available_for_table(100 << 20, 64 << 20), 0);
        let mut config = NodeConfig::default();
        assert_eq!(table_budget(&config, 20 << 20), 20 << 20);
        config.table.max_memory_bytes = Some(1 << 50);
        assert_eq!(table_budget(&config, 20 << 20), 1 << 50);
    }
}
