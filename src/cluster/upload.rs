//! The backup that an operator is sending to the founder of a new cluster.

use std::path::PathBuf;
use std::time::Duration;

use parking_lot::Mutex;
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::telemetry::error_chain;
use ratelimit_core::types::ClusterVersion;
use ratelimit_engine::backup::{Restore, RestoreError, RestoreOptions};

/// Holds at most one upload. A new one replaces it, so that an operator whose connection was lost
/// can start again at once.
///
/// The methods block on the disk. A node without a cluster has no other work that would wait.
#[derive(Debug)]
pub struct BackupUpload {
    data_dir: Option<PathBuf>,
    max_clock_error: Option<Duration>,
    supported_version: ClusterVersion,
    /// The upload's id, and what it has restored so far.
    current: Mutex<Option<(u64, Box<Restore>)>>,
}

impl BackupUpload {
    pub fn new(
        data_dir: Option<PathBuf>,
        max_clock_error: Option<Duration>,
        supported_version: ClusterVersion,
    ) -> Self {
        Self {
            data_dir,
            max_clock_error,
            supported_version,
            current: Mutex::default(),
        }
    }

    pub(crate) fn begin(
        &self,
        id: u64,
        accept_stale_usage: bool,
        operator_wall_ms: u64,
    ) -> Result<(), WireError> {
        let Some(data_dir) = self.data_dir.clone() else {
            let reason = "the node counts in memory only; give it a data directory".to_owned();
            return Err(WireError::CommandRefused { reason });
        };
        tracing::info!(accept_stale_usage, "receiving a backup");
        let restore = Restore::new(RestoreOptions {
            data_dir,
            accept_stale_usage,
            operator_wall_ms,
            max_clock_error: self.max_clock_error,
            supported_version: self.supported_version,
        });
        *self.current.lock() = Some((id, Box::new(restore)));
        Ok(())
    }

    /// An error discards the upload.
    pub(crate) fn write(&self, id: u64, bytes: &[u8]) -> Result<(), WireError> {
        let mut restore = self.take(id)?;
        restore.write(bytes).map_err(|error| refusal(&error))?;
        *self.current.lock() = Some((id, restore));
        Ok(())
    }

    /// Initializes the data directory.
    pub(crate) fn finish(&self, id: u64) -> Result<(), WireError> {
        let summary = self.take(id)?.finish().map_err(|error| refusal(&error))?;
        tracing::info!(
            rows = summary.rows,
            taken_at_ms = summary.taken_at_ms,
            "restored a backup"
        );
        Ok(())
    }

    fn take(&self, id: u64) -> Result<Box<Restore>, WireError> {
        let current = self.current.lock().take_if(|(current, _)| *current == id);
        let (_, restore) = current.ok_or_else(|| WireError::CommandRefused {
            reason: "another restore has replaced this one; run only one at a time".to_owned(),
        })?;
        Ok(restore)
    }
}

fn refusal(error: &RestoreError) -> WireError {
    let reason = error_chain(error);
    tracing::warn!(error = reason, "cannot restore the backup");
    WireError::CommandRefused { reason }
}
