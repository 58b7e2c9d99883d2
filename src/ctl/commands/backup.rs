//! `backup`: copies every slot from its owner into one file.

use std::fs::File;
use std::io::BufWriter;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ratelimit_client::Error;
use ratelimit_client::admin::Admin;
use ratelimit_client::internal::{call_admin, call_admin_within};
use ratelimit_config::parse_duration;
use ratelimit_core::protocol::backup::BackupHeader;
use ratelimit_core::protocol::call;
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::types::{MonoTime, SLOT_COUNT};
use ratelimit_engine::backup::{BackupCollector, BackupSummary, PageError};
use ratelimit_engine::clock::mono_now;
use ratelimit_presentation::cli::output_file::{FileKind, OutputFile, PendingOutput, ReplaceArgs};
use ratelimit_presentation::cli::progress::{POLL_INTERVAL, clear_status};
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use crate::cluster::{ClusterPoller, NodeReply, with_cluster};
use crate::connect::Connector;
use crate::error::{CliError, Exit};
use crate::format::{bytes, escape, plural};
use crate::output::{Output, Page, Render};
use crate::transfer::{TRANSFER_TIMEOUT, show_progress};

const HELP: &str = "\
Examples:
  ratelimitctl backup limits.backup

The cluster keeps deciding checks during the backup. The command reads from every node that owns \
keys, so it must be able to reach each of them at its advertised address.

If FILE is an earlier backup of the same cluster, the command replaces it once the new backup is \
complete. To replace any other file, pass --force.

Keep the backup secret. It contains the secret with which the cluster hashes keys, and the keys \
that have overrides. A new file can be read only by the user who created it. If the backup \
replaces a file, it keeps that file's permissions.

To restore a cluster, use `cluster init --restore`. To restore a single node, use `restore`.

Requires an admin certificate.";

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct BackupArgs {
    /// File to write
    file: PathBuf,
    /// How long to wait if some keys are unavailable
    #[arg(long, value_name = "DURATION", default_value = "1min", value_parser = parse_duration)]
    wait: Duration,
    #[command(flatten)]
    replace: ReplaceArgs,
}

impl BackupArgs {
    pub(crate) async fn run(self, connector: &Connector, output: Output) -> Result<Exit, CliError> {
        // Being killed by one of these would leave the temporary file behind.
        let mut interrupt = signal(SignalKind::interrupt()).map_err(CliError::internal)?;
        let mut terminate = signal(SignalKind::terminate()).map_err(CliError::internal)?;
        let interrupted = || CliError::message(Exit::Negative, "interrupted; nothing was written");

        if self.file == Path::new("-") {
            let error = CliError::message(Exit::Usage, "a backup cannot be written to stdout");
            return Err(error.hint("name a file, such as limits.backup"));
        }
        let file = OutputFile::new(&self.file, FileKind::Backup, self.replace)?.create_atomic()?;
        let write = async |cluster: &mut ClusterPoller| {
            tokio::select! {
                written = self.write(connector, cluster, &file) => written,
                _ = interrupt.recv() => Err(interrupted()),
                _ = terminate.recv() => Err(interrupted()),
            }
        };
        let written = Box::pin(with_cluster(connector, write)).await;
        clear_status();
        let summary = written?;
        file.commit()?;

        let file = self.file.display().to_string();
        output.print(&BackupOutput { file, summary })?;
        Ok(Exit::Success)
    }

    async fn write(
        &self,
        connector: &Connector,
        cluster: &mut ClusterPoller,
        file: &PendingOutput,
    ) -> Result<BackupSummary, CliError> {
        let read_header =
            async |admin: &Admin| call_admin(admin, call::admin::backup_header()).await;
        let header = connector.with_admin(read_header).await?;
        let mut backup = Backup::begin(file, header)?;
        loop {
            // Slots move and nodes come and go, so each round asks every node for what is missing.
            let failures = match cluster.poll().await {
                Ok(nodes) => backup.read_nodes(cluster, &nodes).await?,
                Err(error) => vec![CliError::from(error).to_string()],
            };
            let missing_slots = backup.collector.missing_slots();
            if missing_slots == 0 {
                let finished = backup.collector.finish();
                return finished.map_err(|error| file.write_error(error).into());
            }
            if mono_now().since(backup.last_progress) >= self.wait {
                return Err(incomplete(missing_slots, &failures));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

fn incomplete(missing_slots: usize, failures: &[String]) -> CliError {
    let slots = plural(missing_slots as u64, "slot");
    let mut message = format!("cannot read {slots}, so nothing was written");
    for failure in failures {
        message.push_str("; ");
        message.push_str(failure);
    }
    CliError::message(Exit::Unreachable, message)
        .hint("`ratelimitctl status` says why slots are unavailable")
}

/// A backup in progress.
struct Backup<'a> {
    file: &'a PendingOutput,
    collector: BackupCollector<BufWriter<&'a File>>,
    last_progress: MonoTime,
}

impl<'a> Backup<'a> {
    fn begin(file: &'a PendingOutput, header: BackupHeader) -> Result<Self, CliError> {
        let collector = BackupCollector::new(BufWriter::new(file.as_file()), header);
        Ok(Self {
            file,
            collector: collector.map_err(|error| file.write_error(error))?,
            last_progress: mono_now(),
        })
    }

    /// Reads from one node after the other. Returns a description of each one that is unavailable.
    async fn read_nodes(
        &mut self,
        cluster: &ClusterPoller,
        nodes: &[NodeReply],
    ) -> Result<Vec<String>, CliError> {
        let mut failures = Vec::new();
        for node in nodes {
            let Some(admin) = cluster.connection(node.node) else {
                failures.extend(node.unreachable().as_ref().map(ToString::to_string));
                continue;
            };
            match self.read_node(admin).await {
                Err(error) if error.is_unreachable() => {
                    failures.push(format!("{}: {error}", escape(&node.address)));
                }
                result => result?,
            }
        }
        Ok(failures)
    }

    /// Reads pages until the node has none of the missing slots.
    async fn read_node(&mut self, admin: &Admin) -> Result<(), CliError> {
        while let missing_slots @ 1.. = self.collector.missing_slots() {
            let total = u64::from(SLOT_COUNT);
            show_progress("backing up", total - missing_slots as u64, total);

            let request = self.collector.next_request();
            let read_page = call::admin::backup_page(request);
            let page = match call_admin_within(admin, read_page, TRANSFER_TIMEOUT).await {
                Ok(page) if page.parts.is_empty() => break,
                Ok(page) => page,
                Err(error @ Error::Refused(WireError::CommandRefused { .. })) => {
                    return Err(error.into());
                }
                // Another node may take the slots over.
                Err(error) => return Err(CliError::new(Exit::Unreachable, error)),
            };

            self.collector.add_page(page).map_err(|error| match error {
                PageError::NotRequested(_) => CliError::from(Error::UnexpectedResponse),
                PageError::Write(error) => self.file.write_error(error).into(),
            })?;
            self.last_progress = mono_now();
        }
        Ok(())
    }
}

#[derive(Debug, Serialize)]
struct BackupOutput {
    file: String,
    #[serde(flatten)]
    summary: BackupSummary,
}

impl Render for BackupOutput {
    fn render(&self, page: &mut Page) {
        let rows = plural(self.summary.rows, "row");
        let size = bytes(self.summary.bytes);
        page.line(&format!("backed up {rows} to {} ({size})", self.file));
    }
}
