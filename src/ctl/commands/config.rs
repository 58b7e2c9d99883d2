//! `config`: validates a configuration file.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use ratelimit_config::{
    ConfigError, ConfigFileKind, Diagnostic, NodeConfig, NodeFlags, NodeSources, PolicyFile,
    Severity,
};
use ratelimit_core::api::CertError;
use ratelimit_core::types::Role;
use ratelimit_engine::recovery::verify::is_initialized;
use ratelimit_transport::tls::{Credentials, load_allow_expired};
use serde::Serialize;

use crate::error::{CliError, Exit};
use crate::output::{GREEN, Output, Page, RED, Render};

const HELP: &str = "\
Examples:
  ratelimitctl config validate limits.toml
  ratelimitctl config validate /etc/ratelimit/node.toml && systemctl restart ratelimitd

The command reads the file as ratelimitd would, and changes nothing. It tells from the file's \
contents whether it is a limits.toml or a node.toml.

For a node.toml, the command also checks the certificates and other files that the settings refer \
to. It reads them with your own permissions, which may differ from the node's. Pass --no-files if \
you are not on the node's machine.

The command exits with 1 if the file is invalid. Warnings do not affect the exit code.";

/// Returns the errors that a starting node would find in the TLS and token files of its frontends.
///
/// Only the server's own loaders can tell. The binary passes them in, so that this crate need not
/// depend on the server.
pub type CheckFrontendFiles = fn(&NodeConfig) -> Vec<anyhow::Error>;

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct ConfigArgs {
    #[command(subcommand)]
    command: ConfigCommand,
}

#[derive(Debug, Subcommand)]
enum ConfigCommand {
    /// Report errors and warnings in a limits.toml or node.toml
    #[command(after_help = HELP)]
    Validate {
        /// File to validate
        file: PathBuf,
        /// Do not check the files that a node.toml refers to
        #[arg(long)]
        no_files: bool,
    },
}

impl ConfigArgs {
    pub(crate) fn run(
        self,
        output: Output,
        check_frontend_files: CheckFrontendFiles,
    ) -> Result<Exit, CliError> {
        let ConfigCommand::Validate { file, no_files } = self.command;
        let (kind, diagnostics, omitted) = match validate(&file, no_files, check_frontend_files) {
            Ok((kind, diagnostics)) => (Some(kind), diagnostics, 0),
            Err(ConfigError::Invalid {
                diagnostics,
                omitted,
            }) => (None, diagnostics, omitted),
            Err(error) => return Err(CliError::usage(error)),
        };

        let valid = diagnostics.iter().all(|d| d.severity != Severity::Error);
        output.print(&ValidateOutput {
            file: file.display().to_string(),
            kind: kind.filter(|_| valid).map(Into::into),
            valid,
            diagnostics: diagnostics.into_iter().map(Into::into).collect(),
            omitted,
        })?;
        Ok(Exit::success_if(valid))
    }
}

/// Returns the kind of the file, its warnings, and the problems with the files that it refers to.
fn validate(
    file: &Path,
    no_files: bool,
    check_frontend_files: CheckFrontendFiles,
) -> Result<(ConfigFileKind, Vec<Diagnostic>), ConfigError> {
    let validated = ratelimit_config::validate(file)?;
    if no_files || validated.value != ConfigFileKind::Node {
        return Ok((validated.value, validated.warnings));
    }

    let flags = NodeFlags {
        config: Some(file.to_owned()),
        ..NodeFlags::default()
    };
    let node = NodeSources::new(flags).load()?;
    let config = node.value;
    let mut diagnostics = node.warnings;

    let mut problems = credential_problems(&config, check_frontend_files);
    match PolicyFile::of_node(&config).load() {
        Ok(policies) => diagnostics.extend(policies.warnings),
        Err(error) if is_initialized(&config.data_dir) => {
            let context = "the node would start with its stored policies";
            let error = anyhow::Error::new(error).context(context);
            problems.push((Severity::Warning, error));
        }
        Err(error) => problems.push((Severity::Error, error.into())),
    }

    diagnostics.extend(problems.into_iter().map(|(severity, error)| Diagnostic {
        severity,
        file: file.display().to_string(),
        location: None,
        message: format!("{error:#}"),
        hint: Some("fix it, or pass --no-files if this is not the node's machine".to_owned()),
    }));
    Ok((ConfigFileKind::Node, diagnostics))
}

/// Loads the certificates and tokens as `ratelimitd serve` would.
fn credential_problems(
    config: &NodeConfig,
    check_frontend_files: CheckFrontendFiles,
) -> Vec<(Severity, anyhow::Error)> {
    let mut problems = Vec::new();
    let dir = config.certs_dir();
    let will_be_generated =
        (config.create || config.certs.is_none()) && !dir.join("node.pem").exists();
    if !will_be_generated && let Err(error) = Credentials::load(&dir, Role::Node) {
        // A node starts with an expired certificate, provided that nothing else is wrong with it.
        if matches!(error, CertError::Expired { .. }) {
            problems.push((Severity::Warning, error.into()));
            if let Err(error) = load_allow_expired(&dir, Role::Node) {
                problems.push((Severity::Error, error.into()));
            }
        } else {
            problems.push((Severity::Error, error.into()));
        }
    }

    for error in check_frontend_files(config) {
        problems.push((Severity::Error, error));
    }
    problems
}

#[derive(Debug, Serialize)]
struct ValidateOutput {
    file: String,
    /// `limits` or `node`, or null if the file is invalid.
    kind: Option<&'static str>,
    valid: bool,
    diagnostics: Vec<DiagnosticOutput>,
    /// The number of further diagnostics.
    omitted: usize,
}

#[derive(Debug, Serialize)]
struct DiagnosticOutput {
    severity: String,
    /// The validated file, or a file that it refers to.
    file: String,
    line: Option<usize>,
    column: Option<usize>,
    message: String,
    hint: Option<String>,
    #[serde(skip)]
    rendered: String,
}

impl From<Diagnostic> for DiagnosticOutput {
    fn from(diagnostic: Diagnostic) -> Self {
        Self {
            rendered: diagnostic.to_string(),
            severity: diagnostic.severity.to_string(),
            line: diagnostic.location.as_ref().map(|at| at.line),
            column: diagnostic.location.as_ref().map(|at| at.column),
            file: diagnostic.file,
            message: diagnostic.message,
            hint: diagnostic.hint,
        }
    }
}

impl Render for ValidateOutput {
    fn render(&self, page: &mut Page) {
        for diagnostic in &self.diagnostics {
            page.line(&diagnostic.rendered);
        }
        if self.omitted > 0 {
            page.line(&format!("… and {} more", self.omitted));
        }
        let verdict = match self.kind {
            Some(kind) => page.paint(GREEN, &format!("valid as {kind}.toml")),
            None => page.paint(RED, "not valid"),
        };
        page.line(&format!("{}: {verdict}", self.file));
    }
}
