//! Collects the pages of a backup from the nodes into a file. Sans-IO, apart from that file.

use std::collections::BTreeMap;
use std::io::{self, Write};

use ratelimit_core::protocol::backup::{
    BackupHeader, BackupPage, BackupPageRequest, BackupPolicies,
};
use ratelimit_core::types::{ClusterVersion, Slot, StateId};

use super::file::{BackupSummary, BackupWriter};

/// Why a page cannot be added to a backup.
#[derive(Debug, thiserror::Error)]
pub enum PageError {
    #[error("a node has sent slot {0}, which was not requested")]
    NotRequested(Slot),
    #[error(transparent)]
    Write(#[from] io::Error),
}

/// A backup in progress. Ask any node for the [next page](Self::next_request), until no slot is
/// missing.
#[derive(Debug)]
pub struct BackupCollector<W> {
    writer: BackupWriter<W>,
    cluster: u128,
    cluster_version: ClusterVersion,
    /// The incomplete slots, each with the lowest state id that has not been read.
    cursors: BTreeMap<Slot, u128>,
    /// The newest set of any node that has provided rows. A node that is cut off provides none.
    policies: Option<BackupPolicies>,
}

impl<W: Write> BackupCollector<W> {
    pub fn new(out: W, header: BackupHeader) -> io::Result<Self> {
        let cursors = Slot::all().map(|slot| (slot, StateId::first_in_slot(slot).0));
        Ok(Self {
            cluster: header.cluster,
            cluster_version: header.cluster_version,
            writer: BackupWriter::new(out, header)?,
            cursors: cursors.collect(),
            policies: None,
        })
    }

    pub fn missing_slots(&self) -> usize {
        self.cursors.len()
    }

    pub fn next_request(&self) -> BackupPageRequest {
        BackupPageRequest {
            cluster: self.cluster,
            cluster_version: self.cluster_version,
            cursors: self.cursors.values().copied().collect(),
            policy_version: self.policies.as_ref().map(|policies| policies.version),
        }
    }

    /// Adds the response to [`Self::next_request`], which must have some parts.
    pub fn add_page(&mut self, page: BackupPage) -> Result<(), PageError> {
        if let Some(newer) = page.policies {
            self.policies = Some(newer);
        }
        for part in page.parts {
            let requested = match part.next {
                Some(cursor) => self.cursors.insert(part.slot, cursor),
                None => self.cursors.remove(&part.slot),
            };
            requested.ok_or(PageError::NotRequested(part.slot))?;
            self.writer.write_part(part)?;
        }
        Ok(())
    }

    /// Ends and flushes the file. No slot may be missing.
    pub fn finish(self) -> io::Result<BackupSummary> {
        self.writer.finish(self.policies.unwrap_or_default())
    }
}
