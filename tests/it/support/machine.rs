//! Simulates power failures and hanging disks.
//!
//! On a power failure the node is killed, each file is truncated to its last synced size, and the
//! boot ID changes. Directory entries survive, as they do for synced files on a journaling file
//! system.

use std::collections::BTreeMap;
use std::fs::{
    File, Metadata, {self},
};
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
type FileId = (u64, u64, u32);

impl Machine {
    /// Returns a freshly booted machine.
    pub(crate) fn new() -> Self {
        let dir = TempDir::new().unwrap();
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/support/machine.c");
        let mut compiler = Command::new("gcc");
        compiler.args(["-shared", "-fPIC", "-O1", "-Wall", "-Werror", "-o"]);
        compiler.arg(dir.path().join("power.so")).arg(source);
        assert!(compiler.status().unwrap().success(), "{compiler:?}");
        let mut power = Self { dir, boots: 0 };
        fs::write(power.sync_log(), "").unwrap();
        power.boot();
        power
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
        command.env("POWER_SYNCS_HANG", self.syncs_hang());
    }

    /// Marks everything in `data` as durable, as if it had been copied to this machine and synced.
    pub(crate) fn mark_durable(&self, data: &Path) {
        let mut sync_log = File::options().append(true).open(self.sync_log()).unwrap();
        for path in files(data) {
            let found = fs::metadata(path).unwrap();
            let (inode, second, nanosecond) = file_id(&found);
            writeln!(sync_log, "{inode} {second} {nanosecond} {}", found.len()).unwrap();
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

    /// Unblocks writes and syncs.
    pub(crate) fn resume(&self) {
        let hangs = [self.writes_hang(), self.syncs_hang()];
        for hang in hangs.iter().filter(|item| item.exists()) {
            fs::remove_file(hang).unwrap();
        }
    }

    /// Kills `node`, discards the unsynced data in `data`, and reboots.
    pub(crate) fn fail(&mut self, node: &mut Node, data: &Path) {
        node.kill();
        let sync_log = fs::read_to_string(self.sync_log()).unwrap();
        let mut durable: BTreeMap<FileId, u64> = BTreeMap::new();
        for line in sync_log.lines() {
            let numbers: Vec<u64> = line.split(' ').map(|word| word.parse().unwrap()).collect();
            let &[inode, second, nanosecond, bytes] = numbers.as_slice() else {
                unreachable!("a torn line: {line}");
            };
            let file_id = (inode, second, u32::try_from(nanosecond).unwrap());
            let most = durable.entry(file_id).or_default();
            *most = bytes.max(*most);
        }
        for path in files(data) {
            let found = fs::metadata(&path).unwrap();
            let left = durable.get(&file_id(&found)).copied().unwrap_or(0);
            if found.len() > left {
                let file = File::options().write(true).open(path).unwrap();
                file.set_len(left).unwrap();
            }
        }
        self.boot();
    }

    fn boot(&mut self) {
        self.boots += 1;
        fs::write(self.boot_id(), format!("{:032x}\n", self.boots)).unwrap();
    }

    fn sync_log(&self) -> PathBuf {
        self.dir.path().join("notes")
    }

    fn writes_hang(&self) -> PathBuf {
        self.dir.path().join("writes-hang")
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
    let born = file.created().unwrap_or(UNIX_EPOCH);
    let born = born.duration_since(UNIX_EPOCH).unwrap();
    (file.ino(), born.as_secs(), born.subsec_nanos())
}

/// Lists the files below `dir`, recursively.
fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let below = |path: PathBuf| {
        if path.is_dir() {
            files(&path)
        } else {
            vec![path]
        }
    };
    entries.flat_map(below).collect()
}
