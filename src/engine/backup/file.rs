//! The backup file.
//!
//! ```text
//! file = "ratelimit-backup" (16) version (u32 LE) header part* policies end
//! ```
//!
//! Each [`Record`] is a [`frame`]. The last one holds the XXH3-128 of the bodies of all others. That
//! detects damage, but not a forger, who could compute it again.

use std::fmt;
use std::io::{self, Write};

use ratelimit_core::protocol::backup::{BackupHeader, BackupPolicies, SlotPart};
use ratelimit_core::protocol::frame::{self, FrameBuffer, MAX_ADMIN_RESPONSE_BYTES};
use ratelimit_core::types::{Slot, SlotSet};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3Default;

const MAGIC: &[u8; 16] = b"ratelimit-backup";
const VERSION: u32 = 1;
const PREAMBLE_BYTES: usize = MAGIC.len() + size_of::<u32>();

/// Every record has arrived in an admin response.
const MAX_RECORD_BYTES: usize = MAX_ADMIN_RESPONSE_BYTES;

/// The size of a frame's length prefix.
const PREFIX_BYTES: usize = size_of::<u32>();

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Record {
    Header(BackupHeader),
    Part(SlotPart),
    Policies(BackupPolicies),
    End { checksum: [u8; 16] },
}

/// Why a file cannot be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BackupFileError {
    #[error(
        "the file is not a backup that a release of distributed-rate-limiter has written; pass one \
         from `ratelimitctl backup`, or restore it with the build that wrote it"
    )]
    NotABackup,
    #[error(
        "the backup has file format {0}, but this release supports {VERSION}; restore it with the \
         release that wrote it"
    )]
    Version(u32),
    #[error("the backup is truncated or damaged; use another copy or an earlier backup")]
    Damaged,
}

/// Describes a complete backup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct BackupSummary {
    /// When the backup began, in Unix time.
    pub taken_at_ms: u64,
    pub rows: u64,
    /// The size of the file.
    pub bytes: u64,
}

/// Returns the id of the cluster whose backup starts with `head`.
///
/// # Errors
/// Fails unless `head` is intact, and long enough to hold the header.
pub fn cluster_of_backup(head: &[u8]) -> Result<u128, BackupFileError> {
    match BackupDecoder::default().decode(head)?.first() {
        Some(Record::Header(header)) => Ok(header.cluster),
        _ => Err(BackupFileError::Damaged),
    }
}

/// Writes a backup file.
pub struct BackupWriter<W> {
    out: W,
    checksum: Box<Xxh3Default>,
    summary: BackupSummary,
}

impl<W: Write> BackupWriter<W> {
    pub fn new(mut out: W, header: BackupHeader) -> io::Result<Self> {
        out.write_all(MAGIC)?;
        out.write_all(&VERSION.to_le_bytes())?;
        let mut writer = Self {
            out,
            checksum: Box::default(),
            summary: BackupSummary {
                taken_at_ms: header.taken_at_ms,
                rows: 0,
                bytes: PREAMBLE_BYTES as u64,
            },
        };
        writer.write_record(&Record::Header(header))?;
        Ok(writer)
    }

    /// Slots may come in any order, but the parts of each slot must come in theirs.
    pub fn write_part(&mut self, part: SlotPart) -> io::Result<()> {
        self.summary.rows += part.rows.len() as u64;
        self.write_record(&Record::Part(part))
    }

    /// Ends and flushes the file.
    pub fn finish(mut self, policies: BackupPolicies) -> io::Result<BackupSummary> {
        self.write_record(&Record::Policies(policies))?;
        let checksum = self.checksum.digest128().to_le_bytes();
        self.write_record(&Record::End { checksum })?;
        self.out.flush()?;
        Ok(self.summary)
    }

    fn write_record(&mut self, record: &Record) -> io::Result<()> {
        let mut encoded = Vec::new();
        frame::encode_within(MAX_RECORD_BYTES, record, &mut encoded).map_err(io::Error::other)?;
        self.checksum.update(&encoded[PREFIX_BYTES..]);
        self.summary.bytes += encoded.len() as u64;
        self.out.write_all(&encoded)
    }
}

impl<W> fmt::Debug for BackupWriter<W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackupWriter").finish_non_exhaustive()
    }
}

/// Decodes a backup file that arrives in chunks of any size. Nothing in it is known to be intact
/// until [`Self::finish`] succeeds.
pub struct BackupDecoder {
    preamble: Vec<u8>,
    frames: FrameBuffer,
    stage: Stage,
    checksum: Box<Xxh3Default>,
    incomplete_slots: SlotSet,
    summary: BackupSummary,
}

/// What the decoder expects next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Header,
    PartOrPolicies,
    End,
    EndOfFile,
}

impl Default for BackupDecoder {
    fn default() -> Self {
        Self {
            preamble: Vec::new(),
            frames: FrameBuffer::with_max(MAX_RECORD_BYTES),
            stage: Stage::Header,
            checksum: Box::default(),
            incomplete_slots: Slot::all().collect(),
            summary: BackupSummary::default(),
        }
    }
}

impl BackupDecoder {
    /// Checks the next bytes of the file, and discards their contents.
    pub fn verify(&mut self, bytes: &[u8]) -> Result<(), BackupFileError> {
        self.decode(bytes).map(drop)
    }

    /// Returns the records that the next bytes of the file complete.
    pub(super) fn decode(&mut self, bytes: &[u8]) -> Result<Vec<Record>, BackupFileError> {
        self.summary.bytes += bytes.len() as u64;
        let missing = PREAMBLE_BYTES - self.preamble.len();
        let (preamble, frames) = bytes.split_at(missing.min(bytes.len()));
        self.preamble.extend_from_slice(preamble);
        self.check_preamble()?;

        self.frames.push(frames);
        std::iter::from_fn(|| self.next_record().transpose()).collect()
    }

    /// Checks that the file may end here.
    pub fn finish(&self) -> Result<BackupSummary, BackupFileError> {
        if self.stage == Stage::EndOfFile && self.frames.is_empty() {
            Ok(self.summary)
        } else {
            Err(BackupFileError::Damaged)
        }
    }

    /// Checks as much of the preamble as has arrived.
    fn check_preamble(&self) -> Result<(), BackupFileError> {
        let (magic, version) = self.preamble.split_at(MAGIC.len().min(self.preamble.len()));
        if !MAGIC.starts_with(magic) {
            return Err(BackupFileError::NotABackup);
        }
        match version.try_into().map(u32::from_le_bytes) {
            Ok(version) if version != VERSION => Err(BackupFileError::Version(version)),
            _ => Ok(()),
        }
    }

    fn next_record(&mut self) -> Result<Option<Record>, BackupFileError> {
        let Some(body) = self.frames.take().map_err(|_| BackupFileError::Damaged)? else {
            return Ok(None);
        };
        let record = frame::decode(body).map_err(|_| BackupFileError::Damaged)?;
        match (self.stage, &record) {
            (Stage::Header, Record::Header(header)) => {
                self.summary.taken_at_ms = header.taken_at_ms;
                self.stage = Stage::PartOrPolicies;
            }
            (Stage::PartOrPolicies, Record::Part(part))
                if self.incomplete_slots.contains(part.slot) =>
            {
                self.summary.rows += part.rows.len() as u64;
                self.incomplete_slots.set(part.slot, part.next.is_some());
            }
            (Stage::PartOrPolicies, Record::Policies(_)) if self.incomplete_slots.is_empty() => {
                self.stage = Stage::End;
            }
            (Stage::End, Record::End { checksum })
                if *checksum == self.checksum.digest128().to_le_bytes() =>
            {
                self.stage = Stage::EndOfFile;
            }
            _ => return Err(BackupFileError::Damaged),
        }
        self.checksum.update(body);
        Ok(Some(record))
    }
}

impl fmt::Debug for BackupDecoder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackupDecoder")
            .field("stage", &self.stage)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use ratelimit_golden::SerdeFormats;

    use super::*;

    #[test]
    fn records_match_their_golden_vectors() {
        SerdeFormats::default()
            .check::<Record>("backup/record")
            .assert_complete();
    }
}
