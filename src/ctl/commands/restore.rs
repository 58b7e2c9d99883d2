//! Restores a backup: into a local data directory for `restore`, or into the founder of a new
//! cluster for `cluster init --restore`.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ratelimit_client::admin::{Admin, InitOutcome};
use ratelimit_client::internal::init_step;
use ratelimit_config::parse_duration;
use ratelimit_core::protocol::admin::InitStep;
use ratelimit_core::protocol::backup::RestoreStep;
use ratelimit_core::protocol::frame::MAX_ADMIN_REQUEST_BYTES;
use ratelimit_core::types::ClusterVersion;
use ratelimit_engine::backup::{
    BackupDecoder, BackupSummary, Restore, RestoreError, RestoreOptions,
};
use ratelimit_engine::clock::wall_now_ms;
use ratelimit_presentation::cli::data_dir_owner;
use ratelimit_presentation::cli::progress::clear_status;
use ratelimit_transport::secret_file;
use serde::Serialize;

use crate::connect::Connector;
use crate::error::{CliError, Exit};
use crate::format::{duration, plural};
use crate::output::{Output, Page, Render};
use crate::transfer::{TRANSFER_TIMEOUT, show_progress};

/// Fits in an admin request with room to spare.
const CHUNK_BYTES: usize = MAX_ADMIN_REQUEST_BYTES / 2;

const HELP: &str = "\
Examples:
  ratelimitctl restore limits.backup --data-dir /var/lib/ratelimit

First stop the old node or cluster. Then run this command on the new node's machine, as the user \
that the node runs as. Finally, start the node.

To restore a backup into a cluster, use `cluster init --restore` instead.";

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct RestoreArgs {
    /// File that `backup` has written
    file: PathBuf,
    /// Data directory to create
    ///
    /// The directory must not exist yet, or must contain nothing but `certs`.
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Use the counts in the backup at once, although they may be out of date
    ///
    /// The backup lacks the permits that were granted after it was taken. By default, the restored
    /// keys are therefore quarantined: they stay unavailable until those permits would have
    /// expired. With this option there is no quarantine, and a key can exceed its limit by the
    /// permits that are missing.
    #[arg(long)]
    accept_stale_usage: bool,
    /// How far this machine's clock may be from the true time
    ///
    /// The command uses the clock to work out how old the backup is, and so how much time its
    /// counts, blocks and temporary overrides have left. It allows for this error, so that nothing
    /// expires too early.
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration)]
    max_clock_error: Duration,
}

impl RestoreArgs {
    pub(crate) fn run(self, output: Output) -> Result<Exit, CliError> {
        let restored = self.restore();
        clear_status();
        output.print(&restored?)?;
        Ok(Exit::Success)
    }

    fn restore(self) -> Result<RestoreOutput, CliError> {
        data_dir_owner::check(&self.data_dir).map_err(CliError::usage)?;
        let backup = BackupFile::open(&self.file)?;
        let mut restore = Restore::new(RestoreOptions {
            data_dir: self.data_dir,
            accept_stale_usage: self.accept_stale_usage,
            operator_wall_ms: wall_now_ms(),
            max_clock_error: Some(self.max_clock_error),
            supported_version: ClusterVersion::NEWEST,
        });
        let failed = |error| restore_error(&self.file, error);
        for chunk in backup.chunks("restoring") {
            restore.write(&chunk?).map_err(failed)?;
        }
        restore.finish().map_err(failed)?;
        Ok(backup.output(self.accept_stale_usage))
    }
}

fn restore_error(path: &Path, error: RestoreError) -> CliError {
    let exit = match error {
        RestoreError::File(_) | RestoreError::UnsupportedVersion(_) => Exit::Negative,
        RestoreError::DataDirectory(_) | RestoreError::Storage(_) => Exit::Usage,
    };
    let context = format!("cannot restore {}", path.display());
    CliError::new(exit, anyhow::Error::new(error).context(context))
}

fn read_error(path: &Path, error: std::io::Error) -> CliError {
    let context = format!("cannot read {}", path.display());
    CliError::usage(anyhow::Error::new(error).context(context))
}

/// A backup file that has been verified.
#[derive(Debug)]
pub(crate) struct BackupFile<'a> {
    path: &'a Path,
    file: File,
    summary: BackupSummary,
}

impl<'a> BackupFile<'a> {
    pub(crate) fn open(path: &'a Path) -> Result<Self, CliError> {
        let mut backup = Self {
            path,
            file: secret_file::open(path).map_err(|error| read_error(path, error))?,
            summary: BackupSummary::default(),
        };
        let invalid = |error| restore_error(path, RestoreError::File(error));
        let mut decoder = BackupDecoder::default();
        for chunk in backup.chunks("verifying") {
            decoder.verify(&chunk?).map_err(invalid)?;
        }
        backup.summary = decoder.finish().map_err(invalid)?;
        Ok(backup)
    }

    /// Reads the file from its start, with a progress bar.
    fn chunks(&self, activity: &str) -> impl Iterator<Item = Result<Vec<u8>, CliError>> {
        let size = self.file.metadata().map_or(0, |metadata| metadata.len());
        let mut offset = 0;
        std::iter::from_fn(move || {
            show_progress(activity, offset, size);
            let mut chunk = vec![0; CHUNK_BYTES];
            match self.file.read_at(&mut chunk, offset) {
                Ok(0) => None,
                Ok(length) => {
                    offset += length as u64;
                    chunk.truncate(length);
                    Some(Ok(chunk))
                }
                Err(error) => Some(Err(read_error(self.path, error))),
            }
        })
    }

    /// Makes one attempt to create a cluster from this backup.
    pub(crate) async fn init_cluster(
        &self,
        connector: &Connector,
        accept_stale_usage: bool,
    ) -> Result<InitOutcome, CliError> {
        let find = async |admin: &Admin| init_step(admin, InitStep::FindFounder).await;
        let founder = match connector.with_admin(find).await? {
            InitOutcome::Founder(founder) => founder,
            outcome => return Ok(outcome),
        };
        let upload = async |admin: &Admin| self.upload(admin, &founder, accept_stale_usage).await;
        connector
            .with_admin_at(&founder, TRANSFER_TIMEOUT, upload)
            .await
    }

    async fn upload(
        &self,
        admin: &Admin,
        founder: &str,
        accept_stale_usage: bool,
    ) -> Result<InitOutcome, CliError> {
        let upload = rand::random();
        let send = async |step: RestoreStep<'_>| {
            init_step(admin, InitStep::Restore { upload, step }).await
        };

        let begin = RestoreStep::Begin {
            founder,
            accept_stale_usage,
            wall_ms: wall_now_ms(),
        };
        let mut outcome = send(begin).await?;
        let mut chunks = self.chunks("restoring");
        while outcome == InitOutcome::Confirmed {
            outcome = match chunks.next() {
                Some(chunk) => send(RestoreStep::Data(&chunk?)).await?,
                None => return Ok(send(RestoreStep::Finish).await?),
            };
        }
        Ok(outcome)
    }

    pub(crate) fn output(&self, accept_stale_usage: bool) -> RestoreOutput {
        RestoreOutput {
            backup: self.summary,
            age_ms: wall_now_ms().saturating_sub(self.summary.taken_at_ms),
            quarantined: !accept_stale_usage,
        }
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct RestoreOutput {
    #[serde(flatten)]
    backup: BackupSummary,
    age_ms: u64,
    quarantined: bool,
}

impl Render for RestoreOutput {
    fn render(&self, page: &mut Page) {
        let rows = plural(self.backup.rows, "row");
        let age = duration(self.age_ms);
        page.line(&format!("restored {rows} from a backup taken {age} ago"));
        if self.quarantined {
            page.line("all keys are quarantined, because the backup lacks any later requests");
            page.line(
                "to use its counts anyway, run `ratelimitctl cluster acknowledge-loss --resume`",
            );
        }
    }
}
