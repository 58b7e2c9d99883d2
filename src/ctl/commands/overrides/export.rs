//! `override list` and `override export`.

use std::io::{self, BufWriter, Write};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use ratelimit_core::api::OverrideFilter;
use ratelimit_core::policy::OverrideLayer;
use ratelimit_engine::clock;
use ratelimit_presentation::cli::output_file::{FileKind, OutputFile, ReplaceArgs};
use ratelimit_presentation::json::OverrideBody;
use serde::Serialize;

use super::line::ExportLine;
use super::text::describe_limits;
use crate::connect::Connector;
use crate::error::CliError;
use crate::format::{duration, escape, escape_key, or_blank, plural};
use crate::json;
use crate::output::{Output, Page, Render, StdoutError, Table};
use crate::progress::Progress;
use crate::retry::retry;

const EXPORT_HELP: &str = r#"Each line of the output is one override, in the format of the HTTP API:
  {"policy":"api","key":"bob","layer":"temporary","tier":"pro","expires_in_ms":60000,"exported_at_ms":1800000000000}
  {"policy":"api","key":"user-666","layer":"block","limits":["blocked"]}

A key has a line for each of its layers: block, temporary and permanent.
`expires_in_ms` is the time that the override had left at `exported_at_ms`, which
is a Unix time. The export leaves out pauses, and the automatic blocks that a
policy's `block_for` setting imposes. An override that is set or deleted during
the export may or may not be included.

If FILE holds an earlier export, the command replaces it once the new export is
complete. If the new export is empty, or FILE holds anything else, the command
fails and leaves the file as it is. Pass --force to replace the file anyway."#;

// The arguments that select overrides.
#[derive(Debug, clap::Args)]
struct Selection {
    /// Include only the overrides of this policy
    #[arg(long, value_name = "NAME")]
    policy: Option<String>,
    /// Include only the overrides in this layer: block, temporary or permanent
    #[arg(long, value_name = "LAYER")]
    layer: Option<OverrideLayer>,
}

impl Selection {
    /// Passes each selected override to `visit`, with the Unix time at which it was read, until
    /// that breaks or fails.
    async fn scan(
        &self,
        connector: &Connector,
        progress: Progress,
        mut visit: impl FnMut(OverrideBody, u64) -> Result<ControlFlow<()>, CliError>,
    ) -> Result<(), CliError> {
        let filter = OverrideFilter {
            policy: self.policy.clone(),
            layer: self.layer,
        };
        connector
            .with_admin_client(async |client| -> Result<(), CliError> {
                let mut cursor = None;
                let mut is_empty = true;
                loop {
                    let page = retry(async || client.list_overrides(&filter, cursor.clone()).await)
                        .await?;
                    let read_at_ms = clock::wall_now_ms();
                    progress.add(page.entries.len());
                    is_empty &= page.entries.is_empty();
                    for entry in page.entries {
                        if visit(entry.into(), read_at_ms)?.is_break() {
                            return Ok(());
                        }
                    }
                    cursor = page.next;
                    if cursor.is_none() {
                        break;
                    }
                }
                // A listing accepts any name, because overrides outlive their policy. Reading a key
                // does not, so a misspelt name fails here, before it can empty an earlier export.
                if is_empty && let Some(policy) = &self.policy {
                    retry(async || client.get_override(policy, "any").await).await?;
                }
                Ok(())
            })
            .await
    }
}

fn describe_progress(overrides: u64) -> String {
    format!("read {}", plural(overrides, "override"))
}

#[derive(Debug, clap::Args)]
pub(super) struct ListArgs {
    #[command(flatten)]
    selection: Selection,
    /// Maximum number of overrides to show. To get all of them, use `export`
    #[arg(long, default_value_t = 100, value_name = "N")]
    max: usize,
}

impl ListArgs {
    pub(super) async fn run(self, connector: &Connector, output: Output) -> Result<(), CliError> {
        let mut list = ListOutput::default();
        let visit = |object, _| {
            if list.overrides.len() == self.max {
                list.truncated = true;
                return Ok(ControlFlow::Break(()));
            }
            list.overrides.push(object);
            Ok(ControlFlow::Continue(()))
        };
        let progress = Progress::start(describe_progress);
        self.selection.scan(connector, progress, visit).await?;
        list.overrides
            .sort_by(|a, b| (&a.policy, &a.key).cmp(&(&b.policy, &b.key)));
        Ok(output.print(&list)?)
    }
}

#[derive(Debug, Default, Serialize)]
struct ListOutput {
    overrides: Vec<OverrideBody>,
    /// Whether there are more than `--max`.
    truncated: bool,
}

impl Render for ListOutput {
    fn render(&self, page: &mut Page) {
        if self.overrides.is_empty() && !self.truncated {
            return page.line("no stored overrides");
        }
        let mut table = Table::new(&self.overrides);
        table.left("POLICY", |row| &row.policy);
        table.left("KEY", |row| escape_key(&row.key));
        table.left("LAYER", |row| row.layer);
        table.left("LIMITS", describe_limits);
        table
            .right("RESET DAY", |row| or_blank(row.reset_day))
            .optional(1);
        table
            .left("TIME ZONE", |row| or_blank(row.timezone.as_ref()))
            .optional(1);
        table.right("EXPIRES IN", |row| {
            or_blank(row.expires_in_ms.map(duration))
        });
        if self.overrides.iter().any(|row| row.note.is_some()) {
            table.left("NOTE", |row| or_blank(row.note.as_deref().map(escape)));
        }
        page.table(&table);
        if self.truncated {
            page.line("there are more; raise --max, or use `override export`");
        }
    }
}

#[derive(Debug, clap::Args)]
#[command(after_help = EXPORT_HELP)]
pub(super) struct ExportArgs {
    /// File to write, or `-` for stdout
    #[arg(default_value = "-")]
    file: PathBuf,
    #[command(flatten)]
    selection: Selection,
    #[command(flatten)]
    replace: ReplaceArgs,
}

impl ExportArgs {
    pub(super) async fn run(self, connector: &Connector, output: Output) -> Result<(), CliError> {
        let path = self.file.as_path();
        if path == Path::new("-") {
            let write_error = |error| CliError::from(StdoutError(error));
            let progress = Progress::beside_stdout(describe_progress);
            self.write(connector, progress, io::stdout(), write_error)
                .await?;
            return Ok(());
        }

        let file = OutputFile::new(path, FileKind::Export, self.replace)?.create_atomic()?;
        let write_error = |error| CliError::from(file.write_error(error));
        let progress = Progress::start(describe_progress);
        let exported = self
            .write(connector, progress, file.as_file(), write_error)
            .await?;
        file.commit()?;
        Ok(output.print(&ExportOutput { exported })?)
    }

    /// Returns the number of overrides written.
    async fn write(
        &self,
        connector: &Connector,
        progress: Progress,
        writer: impl Write,
        write_error: impl Fn(io::Error) -> CliError,
    ) -> Result<u64, CliError> {
        let mut writer = BufWriter::new(writer);
        let mut count = 0;
        let visit = |object: OverrideBody, read_at_ms| {
            // An import could only make it an admin's block, which a reset would not lift.
            if object.automatic {
                return Ok(ControlFlow::Continue(()));
            }
            let line = ExportLine::new(object, read_at_ms);
            json::write_line(&line, &mut writer).map_err(&write_error)?;
            count += 1;
            Ok(ControlFlow::Continue(()))
        };
        self.selection.scan(connector, progress, visit).await?;
        writer.flush().map_err(write_error)?;
        Ok(count)
    }
}

#[derive(Debug, Serialize)]
struct ExportOutput {
    exported: u64,
}

impl Render for ExportOutput {
    fn render(&self, page: &mut Page) {
        page.line(&format!("exported {}", plural(self.exported, "override")));
    }
}
