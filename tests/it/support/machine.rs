//! Simulates power failures and hanging disks.
//!
//! On a power failure the node is killed, each file is truncated to its last synced size, and the
//! boot ID changes. Directory entries survive, as they do for synced files on a journaling file
//! system. A node that has an ext4 [`Disk`](super::Disk) needs only the new boot ID, because a real
//! file system decides what it loses.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::Write as _;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::UNIX_EPOCH;

use tempfile::TempDir;

use super::{Node, Sandbox};

/// A simulated machine.
#[derive(Debug)]
pub(crate) struct Machine {
    dir: TempDir,
    boots: u32,
}

/// Identifies a file across renames: its inode and, since inodes are reused, its birth time.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct FileId {
    inode: u64,
    birth_seconds: u64,
    birth_nanos: u64,
}

impl Machine {
    /// Returns a freshly booted machine.
    pub(crate) fn new() -> Self {
        let dir = TempDir::new().unwrap();
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/support/machine.c");
        let mut compiler = Command::new("gcc");
        compiler.args(["-shared", "-fPIC", "-O1", "-Wall", "-Werror", "-o"]);
        compiler.arg(dir.path().join("power.so")).arg(source);
        assert!(compiler.status().unwrap().success(), "{compiler:?}");

        let mut machine = Self { dir, boots: 0 };
        fs::write(machine.sync_log(), "").unwrap();
        machine.boot();
        machine
    }

    /// Starts the node of `sandbox` on this machine and waits until it serves.
    pub(crate) fn start(&self, sandbox: &Sandbox, listen: SocketAddr) -> Node {
        let mut command = sandbox.command(listen);
        self.attach(&mut command);
        Node::start(command)
    }

    /// Makes `command` run on this machine.
    pub(crate) fn attach(&self, command: &mut Command) {
        command.env("LD_PRELOAD", self.dir.path().join("power.so"));
        command.env("POWER_NOTES", self.sync_log());
        command.env("POWER_BOOT_ID", self.boot_id());
        command.env("POWER_WRITES_HANG", self.writes_hang());
        command.env("POWER_WRITES_SLOW", self.writes_slow());
        command.env("POWER_SYNCS_HANG", self.syncs_hang());
    }

    /// Marks everything in `data` as durable, as if it had been copied to this machine and synced.
    pub(crate) fn mark_durable(&self, data: &Path) {
        let mut sync_log = File::options().append(true).open(self.sync_log()).unwrap();
        for path in files(data) {
            let metadata = fs::metadata(path).unwrap();
            let FileId {
                inode,
                birth_seconds,
                birth_nanos,
            } = file_id(&metadata);
            let size = metadata.len();
            writeln!(sync_log, "{inode} {birth_seconds} {birth_nanos} {size}").unwrap();
        }
    }

    /// Blocks all writes until [`Machine::resume`].
    pub(crate) fn hang(&self) {
        fs::write(self.writes_hang(), "").unwrap();
    }

    /// Blocks all syncs, but not writes, until [`Machine::resume`].
    pub(crate) fn hang_syncs(&self) {
        fs::write(self.syncs_hang(), "").unwrap();
    }

    /// Delays each write by 200 ms until [`Machine::resume`].
    pub(crate) fn slow_down(&self) {
        fs::write(self.writes_slow(), "").unwrap();
    }

    /// Unblocks writes and syncs.
    pub(crate) fn resume(&self) {
        let hangs = [self.writes_hang(), self.writes_slow(), self.syncs_hang()];
        for hang in hangs.iter().filter(|marker| marker.exists()) {
            fs::remove_file(hang).unwrap();
        }
    }

    /// Kills `node`, discards the unsynced data in `data`, and reboots.
    pub(crate) fn fail(&mut self, node: &mut Node, data: &Path) {
        node.kill();
        let synced_sizes = self.synced_sizes();
        for path in files(data) {
            let metadata = fs::metadata(&path).unwrap();
            let synced_size = synced_sizes.get(&file_id(&metadata)).copied().unwrap_or(0);
            if metadata.len() > synced_size {
                let file = File::options().write(true).open(path).unwrap();
                file.set_len(synced_size).unwrap();
            }
        }
        self.boot();
    }

    /// The largest size at which each file was synced. `machine.c` logs one line per sync.
    fn synced_sizes(&self) -> BTreeMap<FileId, u64> {
        let mut sizes = BTreeMap::new();
        for line in fs::read_to_string(self.sync_log()).unwrap().lines() {
            let numbers: Vec<u64> = line.split(' ').map(|word| word.parse().unwrap()).collect();
            let &[inode, birth_seconds, birth_nanos, size] = numbers.as_slice() else {
                unreachable!("a torn line: {line}");
            };
            let file = FileId {
                inode,
                birth_seconds,
                birth_nanos,
            };
            let largest = sizes.entry(file).or_default();
            *largest = size.max(*largest);
        }
        sizes
    }

    /// Changes the boot ID, by which a node tells a reboot from a restart of its process.
    pub(crate) fn boot(&mut self) {
        self.boots += 1;
        fs::write(self.boot_id(), format!("{:032x}\n", self.boots)).unwrap();
    }

    fn sync_log(&self) -> PathBuf {
        self.dir.path().join("notes")
    }

    fn writes_hang(&self) -> PathBuf {
        self.dir.path().join("writes-hang")
    }

    fn writes_slow(&self) -> PathBuf {
        self.dir.path().join("writes-slow")
    }

    fn syncs_hang(&self) -> PathBuf {
        self.dir.path().join("syncs-hang")
    }

    fn boot_id(&self) -> PathBuf {
        self.dir.path().join("boot_id")
    }
}

fn file_id(file: &Metadata) -> FileId {
    // If the file system has no birth times, the preloaded library also sees zero.
    let created = file.created().unwrap_or(UNIX_EPOCH);
    let birth = created.duration_since(UNIX_EPOCH).unwrap();
    FileId {
        inode: file.ino(),
        birth_seconds: birth.as_secs(),
        birth_nanos: birth.subsec_nanos().into(),
    }
}

/// Lists the files below `dir`, recursively.
fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            found.push(path);
        }
    }
    found
}
