//! Measures the nodes from outside, and writes the samples to a CSV file.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ratelimit_engine::clock::mono_now;
use tokio::time::sleep;

use super::{NODES, Process, Processes};

/// Does not divide a minute, so that the samples see each phase of the checkpoints and quotas.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(7);

/// Something of which a node must not use more and more.
#[derive(Debug, Clone, Copy)]
pub(super) enum Resource {
    Memory,
    Disk,
    OpenFiles,
    Threads,
}

impl Resource {
    pub(super) const ALL: [Self; 4] = [Self::Memory, Self::Disk, Self::OpenFiles, Self::Threads];

    /// The name of its column in the CSV file.
    pub(super) fn column(self, node: usize) -> String {
        let name = match self {
            Self::Memory => "memory_kib",
            Self::Disk => "disk_kib",
            Self::OpenFiles => "open_files",
            Self::Threads => "threads",
        };
        format!("node{node}_{name}")
    }

    /// The growth that is put down to chance, in the unit of the column.
    pub(super) const fn tolerance(self) -> u64 {
        match self {
            // One memtable, or about ten bytes for each key that a node sees in ten minutes.
            Self::Memory | Self::Disk => 8 << 10,
            Self::OpenFiles => 4,
            Self::Threads => 1,
        }
    }

    /// Returns `None` if the process has just exited.
    fn measure(self, process: &Process) -> Option<u64> {
        match self {
            Self::Memory => status_field(process, "VmRSS:"),
            Self::Disk => Some(allocated_bytes(&process.data) >> 10),
            Self::OpenFiles => {
                let files = fs::read_dir(format!("/proc/{}/fd", process.id)).ok()?;
                Some(files.count() as u64)
            }
            Self::Threads => status_field(process, "Threads:"),
        }
    }
}

fn status_field(process: &Process, name: &str) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{}/status", process.id)).ok()?;
    let value = status.lines().find_map(|line| line.strip_prefix(name))?;
    value.split_whitespace().next()?.parse().ok()
}

/// Like `du`. Files that are deleted meanwhile count as empty.
fn allocated_bytes(path: &Path) -> u64 {
    let own = fs::metadata(path).map_or(0, |metadata| metadata.blocks() * 512);
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let below: u64 = entries.map(|entry| allocated_bytes(&entry.path())).sum();
    own + below
}

/// One row of the CSV file.
#[derive(Debug)]
pub(super) struct Sample {
    elapsed: Duration,
    /// By node, and then in the order of [`Resource::ALL`].
    usage: [[Option<u64>; Resource::ALL.len()]; NODES],
}

impl Sample {
    fn take(elapsed: Duration, processes: &Processes) -> Self {
        let processes = processes.lock().clone();
        let usage = processes
            .map(|process| Resource::ALL.map(|resource| resource.measure(process.as_ref()?)));
        Self { elapsed, usage }
    }

    /// Returns `None` if the node was down.
    pub(super) const fn usage(&self, node: usize, resource: Resource) -> Option<u64> {
        self.usage[node][resource as usize]
    }

    /// The name and value of each column.
    fn columns(&self) -> Vec<(String, Option<u64>)> {
        let mut columns = vec![("seconds".to_owned(), Some(self.elapsed.as_secs()))];
        for resource in Resource::ALL {
            for node in 0..NODES {
                columns.push((resource.column(node), self.usage(node, resource)));
            }
        }
        columns
    }
}

/// Takes samples for `duration`. Each is written at once, so that a run that fails leaves them too.
pub(super) async fn record(csv: PathBuf, duration: Duration, processes: Processes) -> Vec<Sample> {
    fs::create_dir_all(csv.parent().unwrap()).unwrap();
    let mut csv = File::create(csv).unwrap();
    let mut samples = Vec::new();
    let started = mono_now();
    let elapsed = || mono_now().since(started);
    while elapsed() < duration {
        sleep(SAMPLE_INTERVAL).await;
        let sample = Sample::take(elapsed(), &processes);
        let (names, values): (Vec<_>, Vec<_>) = sample.columns().into_iter().unzip();
        if samples.is_empty() {
            writeln!(csv, "{}", names.join(",")).unwrap();
        }
        let cells: Vec<String> = values
            .into_iter()
            .map(|value| value.map_or_else(|| "NaN".to_owned(), |value| value.to_string()))
            .collect();
        writeln!(csv, "{}", cells.join(",")).unwrap();
        samples.push(sample);
    }
    samples
}
