//! `policy import`: converts the configuration of envoyproxy/ratelimit to a `limits.toml`.

mod allowance;
mod builder;
mod envoy;
mod report;
mod search;
#[cfg(test)]
mod tests;
mod yaml;

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use builder::PolicySetBuilder;
use clap::Subcommand;
use ratelimit_config::render_policies;
use ratelimit_core::text;
use report::{ImportNote, NoteKind};
use serde::Serialize;
use yaml::YamlText;

use crate::error::{CliError, Exit};
use crate::format::{join, plural};
use crate::output::{self, Output, Page, Render};

const HELP: &str = "\
Examples:
  ratelimitctl policy import envoy config/*.yaml > limits.toml
  kubectl get configmap ratelimit -o yaml |
    ratelimitctl policy import envoy /dev/stdin > limits.toml

The command prints a complete limits.toml that behaves like the input, with four differences: the \
windows slide instead of being fixed, denied requests are not counted, the IPv6 addresses of one /64 \
network count as one key unless you set `ipv6_prefix = 128`, and an outage denies requests unless \
you add `on_failure = \"allow\"` to the policies. The input can also be a Kubernetes \
ConfigMap or a file of Helm values that contains the configuration.

If the input is invalid or cannot be converted exactly, the command prints the reasons on stderr \
instead, and exits with 1.";

/// The top of the output.
const OUTAGE_NOTE: &str = "\
# While too few nodes are up to get a key's counts, these policies deny its requests. Without
# Redis, envoyproxy/ratelimit would let them pass, if Envoy has `failure_mode_deny: false`.
# To keep that behaviour, add `on_failure = \"allow\"` to every policy.
";

const MAX_FILE_BYTES: usize = 16 << 20;

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(super) struct ImportArgs {
    #[command(subcommand)]
    command: ImportCommand,
    /// Print the result even if the input cannot be converted exactly
    #[arg(long, global = true)]
    allow_lossy: bool,
}

#[derive(Debug, Subcommand)]
enum ImportCommand {
    /// Convert envoyproxy/ratelimit configuration files
    #[command(after_help = HELP)]
    Envoy {
        /// YAML files to convert
        #[arg(value_name = "FILE", required = true)]
        files: Vec<PathBuf>,
    },
}

impl ImportArgs {
    pub(super) fn run(self, output: Output) -> Result<Exit, CliError> {
        let ImportCommand::Envoy { files: paths } = self.command;
        let files = paths
            .iter()
            .map(|path| InputFile::read(path))
            .collect::<anyhow::Result<Vec<_>>>()
            .map_err(CliError::usage)?;
        let result = convert(&files).map_err(CliError::usage)?;

        for note in &result.notes {
            let kind = note.kind;
            let file = &note.file;
            let line = note.line;
            let message = &note.message;
            output::eprint_line(&format!("{file}:{line}: {kind}: {message}"));
        }

        if result.is_empty && result.notes.is_empty() {
            let names = join(files.iter().map(|file| &file.name), " ");
            let message = format!("nothing in {names} could be imported");
            return Err(CliError::message(Exit::Usage, message));
        }
        result.accept(self.allow_lossy)?;
        output.print(&result)?;
        Ok(Exit::Success)
    }
}

#[derive(Debug)]
struct InputFile {
    name: String,
    text: String,
}

impl InputFile {
    fn read(path: &Path) -> anyhow::Result<Self> {
        let name = path.display().to_string();
        let mut text = String::new();
        File::open(path)
            .and_then(|file| {
                text::decode(file)
                    .take(MAX_FILE_BYTES as u64 + 1)
                    .read_to_string(&mut text)
            })
            .with_context(|| format!("cannot read {name}"))?;
        ensure!(
            text.len() <= MAX_FILE_BYTES,
            "{name} is larger than {MAX_FILE_BYTES} bytes"
        );
        Ok(Self { name, text })
    }
}

/// Converts all configuration files in `files` to one `limits.toml`.
fn convert(files: &[InputFile]) -> anyhow::Result<ImportOutput> {
    let mut builder = PolicySetBuilder::default();
    for InputFile { name, text } in files {
        builder.report.start_file(name);
        let text = YamlText::parse(text).with_context(|| format!("cannot import {name}"))?;
        search::import_all(&text, &mut builder);
    }
    let (set, notes) = builder.finish()?;
    Ok(ImportOutput {
        limits: format!("{OUTAGE_NOTE}\n{}", render_policies(&set)),
        notes,
        is_empty: set.is_empty(),
    })
}

#[derive(Debug, Serialize)]
struct ImportOutput {
    /// The text of the `limits.toml`.
    limits: String,
    notes: Vec<ImportNote>,
    #[serde(skip)]
    is_empty: bool,
}

impl ImportOutput {
    /// Fails unless the result may be used.
    fn accept(&self, allow_lossy: bool) -> Result<(), CliError> {
        let refuse = |message: String| CliError::message(Exit::Negative, message);
        let count = |kind| self.notes.iter().filter(|note| note.kind == kind).count() as u64;
        let errors = count(NoteKind::Error);
        let differences = count(NoteKind::Difference);

        if errors > 0 {
            return Err(refuse(format!("the input has {}", plural(errors, "error"))));
        }
        if self.is_empty {
            return Err(refuse("none of the limits can be imported".to_owned()));
        }
        if differences > 0 && !allow_lossy {
            let differences = plural(differences, "difference");
            let error = refuse(format!("the result would have {differences} in behaviour"));
            return Err(error.hint("change the input, or accept the result with --allow-lossy"));
        }
        Ok(())
    }
}

impl Render for ImportOutput {
    fn render(&self, page: &mut Page) {
        page.line(&self.limits);
    }
}
