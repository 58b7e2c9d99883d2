//! `--history`: writes one JSON line per check, from a background thread.
//!
//! A line has either `allowed` and `source`, or `error`; the other fields are null. Lines are
//! unordered. A write error ends the run, because an incomplete history cannot be verified.

use std::io::{self, BufWriter, Write};
use std::mem;
use std::path::{Path, PathBuf};
use std::thread::{self, JoinHandle};

use ratelimit_presentation::cli::output_file::{FileKind, OutputFile, ReplaceArgs};
use tokio::sync::mpsc;

use super::keys::write_key_name;
use super::stats::LoadOutcome;
use crate::error::CliError;

const RECORDS_PER_CHUNK: usize = 512;

/// When this many chunks are queued, the workers wait for the writer.
const MAX_QUEUED_CHUNKS: usize = 64;

const WRITE_BUFFER_BYTES: usize = 1 << 20;

#[derive(Debug, Clone, Copy)]
pub(super) struct HistoryRecord {
    pub(super) key: u64,
    /// Taken just before the call to the client.
    pub(super) sent_ns: u64,
    /// Taken just after the call returned.
    pub(super) received_ns: u64,
    pub(super) outcome: LoadOutcome,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot write the history {}", path.display())]
pub(super) struct HistoryError {
    path: PathBuf,
    source: io::Error,
}

/// The writer thread has failed. [`HistoryWriter::finish`] returns the reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct WriterStopped;

/// The history file and the thread that writes it.
#[derive(Debug)]
pub(super) struct HistoryWriter {
    path: PathBuf,
    sender: mpsc::Sender<Vec<HistoryRecord>>,
    thread: JoinHandle<io::Result<()>>,
}

impl HistoryWriter {
    /// Creates or truncates the file. `policy` and `cost` are the same in every line.
    pub(super) fn create(
        path: &Path,
        replace: ReplaceArgs,
        policy: &str,
        cost: u64,
    ) -> Result<Self, CliError> {
        let file = OutputFile::new(path, FileKind::History, replace)?.create()?;
        let file = BufWriter::with_capacity(WRITE_BUFFER_BYTES, file);
        let policy_json = serde_json::to_string(policy).map_err(CliError::internal)?;
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let thread = thread::Builder::new()
            .name("history".to_owned())
            .spawn(move || write_lines(file, &policy_json, cost, receiver))
            .map_err(CliError::internal)?;
        Ok(Self {
            path: path.to_owned(),
            sender,
            thread,
        })
    }

    /// Creates the buffer for one load thread.
    pub(super) fn recorder(&self) -> HistoryRecorder {
        HistoryRecorder {
            buffer: Vec::with_capacity(RECORDS_PER_CHUNK),
            sender: self.sender.clone(),
        }
    }

    /// Waits until everything is written. All recorders must have been dropped.
    pub(super) fn finish(self) -> Result<(), HistoryError> {
        drop(self.sender);
        let path = self.path;
        self.thread
            .join()
            .unwrap_or_else(|_| Err(io::Error::other("the writer thread panicked")))
            .map_err(|source| HistoryError { path, source })
    }
}

/// Buffers the records of one load thread and sends them to the writer in chunks.
#[derive(Debug)]
pub(super) struct HistoryRecorder {
    buffer: Vec<HistoryRecord>,
    sender: mpsc::Sender<Vec<HistoryRecord>>,
}

impl HistoryRecorder {
    /// Buffers `records`, and returns whether it is time to [`flush`](Self::flush).
    pub(super) fn push(&mut self, records: impl IntoIterator<Item = HistoryRecord>) -> bool {
        self.buffer.extend(records);
        self.buffer.len() >= RECORDS_PER_CHUNK
    }

    /// Takes the buffered records and sends them. The future does not borrow the recorder, so other
    /// workers can keep recording while it waits.
    pub(super) fn flush(&mut self) -> impl Future<Output = Result<(), WriterStopped>> + use<> {
        let chunk = mem::replace(&mut self.buffer, Vec::with_capacity(RECORDS_PER_CHUNK));
        let sender = self.sender.clone();
        async move { sender.send(chunk).await.map_err(|_| WriterStopped) }
    }
}

fn write_lines(
    mut file: impl Write,
    policy_json: &str,
    cost: u64,
    mut chunks: mpsc::Receiver<Vec<HistoryRecord>>,
) -> io::Result<()> {
    let mut key = String::new();
    while let Some(chunk) = chunks.blocking_recv() {
        for record in chunk {
            write_key_name(record.key, &mut key);
            write!(
                file,
                r#"{{"policy":{policy_json},"key":"{key}","cost":{cost},"sent_ns":{},"received_ns":{},"#,
                record.sent_ns, record.received_ns
            )?;
            match record.outcome {
                LoadOutcome::Decided { allowed, source } => writeln!(
                    file,
                    r#""allowed":{allowed},"source":"{source}","error":null}}"#
                )?,
                LoadOutcome::Failed(label) => {
                    writeln!(file, r#""allowed":null,"source":null,"error":"{label}"}}"#)?;
                }
            }
        }
        // Flush when idle, so that the file can be followed with `tail -f`.
        if chunks.is_empty() {
            file.flush()?;
        }
    }
    file.flush()
}

#[cfg(test)]
mod tests {
    use ratelimit_core::types::Source;

    use super::*;

    const ALLOWED: LoadOutcome = LoadOutcome::Decided {
        allowed: true,
        source: Source::Owner,
    };

    /// Writes a record for each outcome, with the keys 0, 1, ….
    async fn write_history(path: &Path, outcomes: &[LoadOutcome]) -> Result<(), HistoryError> {
        let writer = HistoryWriter::create(path, ReplaceArgs::default(), "a\"b", 3).unwrap();
        let mut recorder = writer.recorder();
        for (key, &outcome) in (0..).zip(outcomes) {
            let record = HistoryRecord {
                key,
                sent_ns: 10,
                received_ns: 25,
                outcome,
            };
            if recorder.push([record]) && recorder.flush().await.is_err() {
                break;
            }
        }
        let last_flush = recorder.flush().await;
        drop(recorder);
        let result = writer.finish();
        assert!(
            last_flush.is_ok() || result.is_err(),
            "records were lost without an error"
        );
        result
    }

    #[tokio::test]
    async fn lines_contain_the_request_and_its_outcome() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let outcomes = [ALLOWED, LoadOutcome::Failed("timeout")];
        write_history(file.path(), &outcomes).await.unwrap();
        let expected = concat!(
            r#"{"policy":"a\"b","key":"key-0","cost":3,"sent_ns":10,"received_ns":25,"allowed":true,"source":"owner","error":null}"#,
            "\n",
            r#"{"policy":"a\"b","key":"key-1","cost":3,"sent_ns":10,"received_ns":25,"allowed":null,"source":null,"error":"timeout"}"#,
            "\n"
        );
        assert_eq!(std::fs::read_to_string(file.path()).unwrap(), expected);
    }

    #[tokio::test]
    async fn every_record_becomes_a_line() {
        let outcomes = vec![ALLOWED; 5 * RECORDS_PER_CHUNK + 7];
        let file = tempfile::NamedTempFile::new().unwrap();
        write_history(file.path(), &outcomes).await.unwrap();
        let text = std::fs::read_to_string(file.path()).unwrap();
        assert_eq!(text.lines().count(), outcomes.len());
        for (index, line) in text.lines().enumerate() {
            let json: serde_json::Value = serde_json::from_str(line).unwrap();
            assert_eq!(json["key"], format!("key-{index}"));
        }
    }

    #[tokio::test]
    async fn a_full_disk_is_an_error() {
        for count in [1, 200 * RECORDS_PER_CHUNK] {
            let result = write_history(Path::new("/dev/full"), &vec![ALLOWED; count]).await;
            assert!(result.is_err(), "{count} records");
        }
    }
}
