//! `debug wal`: inspects and verifies a data directory.

use std::path::PathBuf;

use clap::Subcommand;
use ratelimit_engine::recovery::verify::{DataReport, read_data_dir};
use serde::Serialize;

use crate::error::{CliError, Exit};
use crate::format::{bytes, number, plural};
use crate::output::{GREEN, Output, Page, RED, Render};

const HELP: &str = "\
Examples:
  ratelimitctl debug wal status /var/lib/ratelimit
  ratelimitctl debug wal verify /var/lib/ratelimit
  ratelimitctl debug wal verify backup -o json | jq '.damage'

Both commands read every record in the directory and print the same report. The difference is that \
`verify` exits with 1 if any data that the node had confirmed as stored is missing or corrupt.

The commands never modify the directory, so you can use them while the node is running. If the \
write-ahead log is damaged, they read it from a temporary copy.";

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct WalArgs {
    #[command(subcommand)]
    command: WalCommand,
}

#[derive(Debug, Subcommand)]
enum WalCommand {
    /// Summarize the contents of a data directory
    #[command(after_help = HELP)]
    Status {
        /// The node's data directory
        dir: PathBuf,
    },
    /// Check every record in a data directory, and fail if any is damaged
    #[command(after_help = HELP)]
    Verify {
        /// The node's data directory
        dir: PathBuf,
    },
}

impl WalArgs {
    pub(crate) fn run(self, output: Output) -> Result<Exit, CliError> {
        let (dir, must_be_intact) = match self.command {
            WalCommand::Status { dir } => (dir, false),
            WalCommand::Verify { dir } => (dir, true),
        };
        let report = read_data_dir(&dir).map_err(CliError::usage)?;
        let intact = report.damage.is_empty();
        output.print(&WalOutput {
            dir: dir.display().to_string(),
            intact,
            report,
        })?;
        Ok(Exit::success_if(intact || !must_be_intact))
    }
}

#[derive(Debug, Serialize)]
struct WalOutput {
    dir: String,
    /// Whether all acknowledged data is readable.
    intact: bool,
    #[serde(flatten)]
    report: DataReport,
}

impl Render for WalOutput {
    fn render(&self, page: &mut Page) {
        let report = &self.report;
        let or_unknown = |value: Option<String>| value.unwrap_or_else(|| "unknown".to_owned());
        let state = if self.intact {
            page.paint(GREEN, "intact")
        } else {
            page.paint(RED, "damaged")
        };
        let shutdown = if report.closed {
            "yes"
        } else {
            "no: the node is running or was killed"
        };
        let files = format!("{} ({})", number(report.files), bytes(report.bytes));
        let changes = plural(report.changes, "change");
        let records = format!("{} ({changes})", number(report.records));

        page.fields(&[
            ("directory", self.dir.clone()),
            ("state", state),
            ("node", or_unknown(report.node.clone())),
            (
                "cluster version",
                or_unknown(report.cluster_version.map(|version| number(version.0))),
            ),
            ("boots", or_unknown(report.boot_counter.map(number))),
            ("clean shutdown", shutdown.to_owned()),
            ("files", files),
            ("state rows", number(report.rows)),
            ("commit records", records),
            ("last commit", or_unknown(report.last_commit.map(number))),
            ("last synced", or_unknown(report.synced.map(number))),
        ]);

        if !self.intact {
            page.heading("damage");
            for problem in &report.damage {
                page.line(problem);
            }
        }
    }
}
