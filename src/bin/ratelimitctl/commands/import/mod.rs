//! `import`: converts the configuration of another rate limiter to a `limits.toml`.

mod builder;
mod envoy;
mod limitador;
#[cfg(test)]
mod tests;
mod yaml;

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use builder::{ImportNote, PolicySetBuilder};
use clap::Subcommand;
use distributed_rate_limiter::config::render_policies;
use saphyr::{LoadableYamlNode, MarkedYaml};
use serde::Serialize;
use yaml::YamlNode;

use crate::error::{CliError, Exit};
use crate::format::join;
use crate::output::{self, Output, Page, Render};

const HELP: &str = "\
Examples:
  ratelimitctl import envoy config/*.yaml > limits.toml
  ratelimitctl import limitador limits.yaml > limits.toml
  ratelimitctl config validate limits.toml

Prints a complete limits.toml. Anything that cannot be converted exactly is reported on stderr, with
its file and line. Review these notes before you apply the result.";

const MAX_FILE_BYTES: usize = 16 << 20;

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct ImportArgs {
    #[command(subcommand)]
    command: ImportCommand,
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
    /// Convert Limitador limits files
    #[command(after_help = HELP)]
    Limitador {
        /// YAML files to convert
        #[arg(value_name = "FILE", required = true)]
        files: Vec<PathBuf>,
    },
}

#[derive(Debug, Clone, Copy)]
enum InputFormat {
    Envoy,
    Limitador,
}

impl ImportArgs {
    pub(crate) fn run(self, output: Output) -> Result<Exit, CliError> {
        let (paths, format) = match self.command {
            ImportCommand::Envoy { files } => (files, InputFormat::Envoy),
            ImportCommand::Limitador { files } => (files, InputFormat::Limitador),
        };
        let files: anyhow::Result<Vec<_>> = paths.iter().map(|p| InputFile::read(p)).collect();
        let files = files.map_err(CliError::usage)?;
        let result = convert(&files, format).map_err(CliError::usage)?;
        if !result.is_empty {
            output.print(&result)?;
        }
        for note in &result.notes {
            output::eprint_line(&format!("{}:{}: {}", note.file, note.line, note.message));
        }
        if result.is_empty {
            return Err(nothing_imported(&files, format));
        }
        Ok(Exit::Success)
    }
}

/// Builds the error for an empty result, and suggests the other format if that would work.
fn nothing_imported(files: &[InputFile], format: InputFormat) -> CliError {
    let names = join(files.iter().map(|file| &file.name), " ");
    let error = CliError::message(Exit::Usage, format!("nothing in {names} could be imported"));
    let (other, command) = match format {
        InputFormat::Envoy => (InputFormat::Limitador, "limitador"),
        InputFormat::Limitador => (InputFormat::Envoy, "envoy"),
    };
    if convert(files, other).is_ok_and(|result| !result.is_empty) {
        return error.hint(format!("try `ratelimitctl import {command} {names}`"));
    }
    error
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
                file.take(MAX_FILE_BYTES as u64 + 1)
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

/// Converts all YAML documents in `files` to one `limits.toml`.
fn convert(files: &[InputFile], format: InputFormat) -> anyhow::Result<ImportOutput> {
    let mut builder = PolicySetBuilder::default();
    for InputFile { name, text } in files {
        builder.start_file(name);
        let chars: Vec<char> = text.chars().collect();
        let documents =
            MarkedYaml::load_from_str(text).with_context(|| format!("cannot import {name}"))?;
        for document in &documents {
            let document = YamlNode::new(document, &chars);
            match format {
                InputFormat::Envoy => envoy::import(document, &mut builder),
                InputFormat::Limitador => limitador::import(document, &mut builder),
            }
        }
    }
    let (set, notes) = builder.finish()?;
    Ok(ImportOutput {
        limits: render_policies(&set),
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

impl Render for ImportOutput {
    fn render(&self, page: &mut Page) {
        page.line(&self.limits);
    }
}
