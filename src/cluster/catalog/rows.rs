//! The layout of the catalog in the system rows.
//!
//! Row 0 is the [`Head`]. Each version's text is split into chunks, which fill the rows of one
//! *area* up to the first empty row. There is one area more than there are versions to keep, so a
//! new text overwrites none that the head refers to, and a change that stops halfway is harmless.

use std::time::Duration;

use ratelimit_core::types::Epoch;
use ratelimit_engine::Engine;
use ratelimit_engine::table::system_rows::MAX_SYSTEM_VALUE_BYTES;

use super::contents::{Head, MAX_VERSIONS, VersionEntry, encode};
use super::message::{Obstacle, RequestError};
use crate::revision::PolicySetVersion;

const HEAD_ROW: u32 = 0;
const AREAS: u64 = MAX_VERSIONS as u64 + 1;
const ROWS_PER_AREA: u32 = 1 << 16;

/// Keeps a commit well below the size of a replication frame.
const MAX_ROWS_PER_COMMIT: usize = 8;

/// The loss of a quorum is normally noticed much sooner.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteError {
    /// Nothing was written.
    NotServed,
    /// The rows may or may not be committed.
    InDoubt,
}

/// For writes that do not carry out a request, such as those of a text without its head.
impl From<WriteError> for RequestError {
    fn from(_: WriteError) -> Self {
        Obstacle::NoQuorum.into()
    }
}

/// The rows during one epoch of their slot. A write that succeeds shows that the epoch has lasted,
/// and so that no other node has changed what was read before.
#[derive(Debug)]
pub(super) struct CatalogRows<'a> {
    engine: &'a Engine,
    epoch: Epoch,
}

impl<'a> CatalogRows<'a> {
    /// Returns `None` unless this node serves the slot.
    pub(super) fn open(engine: &'a Engine) -> Option<Self> {
        let epoch = engine.table().system_rows().served_epoch()?;
        Some(Self { engine, epoch })
    }

    pub(super) fn is_still_served(&self) -> bool {
        self.engine.table().system_rows().served_epoch() == Some(self.epoch)
    }

    /// The latest head, which may not be committed.
    pub(super) fn head(&self) -> Option<Head> {
        postcard::from_bytes(&self.engine.table().system_rows().get(HEAD_ROW)).ok()
    }

    /// Returns `None` if the text has been lost or overwritten.
    pub(super) fn text(&self, entry: &VersionEntry) -> Option<String> {
        let bytes = self.chunks(entry.version).concat();
        let text = String::from_utf8(bytes).ok()?;
        entry.has_text(text.as_bytes()).then_some(text)
    }

    pub(super) async fn write_head(&self, head: &Head) -> Result<(), WriteError> {
        self.commit(&[(HEAD_ROW, &encode(head))]).await
    }

    pub(super) async fn write_text(
        &self,
        version: PolicySetVersion,
        text: &str,
    ) -> Result<(), WriteError> {
        let mut chunks: Vec<&[u8]> = text.as_bytes().chunks(MAX_SYSTEM_VALUE_BYTES).collect();
        // Empty rows end the text, and free the rest of a longer one that had the area before.
        let row_count = self.chunks(version).len().max(chunks.len() + 1);
        chunks.resize(row_count, &[]);

        let rows: Vec<_> = area(version).zip(chunks).collect();
        for batch in rows.chunks(MAX_ROWS_PER_COMMIT) {
            self.commit(batch).await?;
        }
        Ok(())
    }

    fn chunks(&self, version: PolicySetVersion) -> Vec<Vec<u8>> {
        let rows = self.engine.table().system_rows();
        let values = area(version).map(|number| rows.get(number));
        values.take_while(|value| !value.is_empty()).collect()
    }

    /// Returns once a quorum has synced the rows.
    async fn commit(&self, rows: &[(u32, &[u8])]) -> Result<(), WriteError> {
        let written = self.engine.table().system_rows().put(self.epoch, rows);
        let barrier = written.ok_or(WriteError::NotServed)?;
        let is_durable = self
            .engine
            .wait_durable(&[barrier], Some(QUORUM_TIMEOUT))
            .await;
        if is_durable {
            Ok(())
        } else {
            Err(WriteError::InDoubt)
        }
    }
}

/// The numbers of the rows for the text of `version`.
fn area(version: PolicySetVersion) -> std::ops::Range<u32> {
    let index = u32::try_from(version.0 % AREAS).expect("the areas are few");
    let first = (index + 1) * ROWS_PER_AREA;
    first..first + ROWS_PER_AREA
}
