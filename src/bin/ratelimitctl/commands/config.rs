//! `config`: whether a configuration file is in order.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use distributed_rate_limiter::config::{
    self, ConfigError, ConfigFileKind, Diagnostic, NodeConfig, NodeOverrides, PolicyFile, Severity,
};
use distributed_rate_limiter::node::{check_http_files, is_initialized};
use distributed_rate_limiter::transport::tls::Credentials;
use distributed_rate_limiter::transport::{CertError, Role};
use serde::Serialize;

use crate::outcome::{Exit, Failure};
use crate::output::{Output, Page, Tone, View};

const EXAMPLES: &str = "\
Examples:
  ratelimitctl config validate limits.toml
  ratelimitctl config validate /etc/ratelimit/node.toml && systemctl restart ratelimitd

It reads a file as ratelimitd does, tells every mistake at once, and changes nothing. Whether it is
limits.toml or node.toml shows in its keys. The files that a node.toml names are tried too, as the user
who runs this; on another machine than the node's, give --no-files. The exit code is 1 if the file would
be refused; warnings alone leave it 0.";

/// What to do about a file that is named and cannot be used.
const FILE_HINT: &str = "mend it, or give --no-files if this is not the node's machine";

/// Arguments of `config`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Tell every mistake of a limits.toml or node.toml
    #[command(after_help = EXAMPLES)]
    Validate {
        /// File to read
        file: PathBuf,
        /// Do not look at the files that a node.toml names
        #[arg(long)]
        no_files: bool,
    },
}

/// Runs `config`.
pub(crate) fn run(args: &Args, output: Output) -> Result<Exit, Failure> {
    let Action::Validate { file, no_files } = &args.action;
    let shown = match check(file, *no_files) {
        Ok((kind, found)) => {
            let usable = found.iter().all(|it| it.severity != Severity::Error);
            Shown::new(file, usable.then_some(kind), &found, 0)
        }
        Err(ConfigError::Invalid {
            diagnostics,
            omitted: left_out,
        }) => Shown::new(file, None, &diagnostics, left_out),
        Err(error) => return Err(Failure::usage(error)),
    };
    output.show(&shown)?;
    Ok(if shown.valid { Exit::Ok } else { Exit::Denied })
}

/// What the file is, and what is wrong or odd about it and the files that it names.
fn check(file: &Path, no_files: bool) -> Result<(ConfigFileKind, Vec<Diagnostic>), ConfigError> {
    let checked = config::validate(file)?;
    if no_files || checked.value != ConfigFileKind::Node {
        return Ok((checked.value, checked.warnings));
    }
    let loaded = NodeConfig::load(NodeOverrides {
        config: Some(file.to_owned()),
        ..NodeOverrides::default()
    })?;
    let mut found = loaded.warnings;
    found.extend(unusable(file, &loaded.value));
    found.extend(policies(file, &loaded.value));
    Ok((checked.value, found))
}

/// The files, but for the policies, that `ratelimitd serve` could not use, or would complain of. Certificates
/// that it would make are not missed.
fn unusable(file: &Path, config: &NodeConfig) -> Vec<Diagnostic> {
    let dir = config.certs_dir();
    let makes_them = config.create || config.certs.is_none();
    let certs = (!makes_them || dir.join("node.pem").exists())
        .then(|| Credentials::load(&dir, Role::Node).err())
        .flatten();
    // A node starts with an expired certificate, but not if that is not all.
    let beside_expiry = matches!(certs, Some(CertError::Expired { .. }))
        .then(|| Credentials::load_allow_expired(&dir, Role::Node).err())
        .flatten();
    let password = config.resp.load_password().err();
    let http = check_http_files(&config.http).into_iter();
    let errors = certs.into_iter().chain(beside_expiry);
    let errors = errors.map(anyhow::Error::new);
    let errors = errors.chain(password.map(anyhow::Error::new));
    let errors = errors.chain(http.map(anyhow::Error::new));
    let severity = |error: &anyhow::Error| match error.downcast_ref::<CertError>() {
        Some(CertError::Expired { .. }) => Severity::Warning,
        _ => Severity::Error,
    };
    errors
        .map(|error| diagnostic(file, severity(&error), &error))
        .collect()
}

/// What is wrong or odd about the policies. A node that has counts has stored policies too, and starts with
/// those if it cannot use the file.
fn policies(file: &Path, config: &NodeConfig) -> Vec<Diagnostic> {
    let error = match PolicyFile::new(&config.policies).load() {
        Ok(checked) => return checked.warnings,
        Err(error) => anyhow::Error::new(error),
    };
    let found = if is_initialized(&config.data_dir) {
        let error = error.context("the node would start with the policies that it has stored");
        diagnostic(file, Severity::Warning, &error)
    } else {
        diagnostic(file, Severity::Error, &error)
    };
    vec![found]
}

/// What is wrong with a file that `file` names.
fn diagnostic(file: &Path, severity: Severity, error: &anyhow::Error) -> Diagnostic {
    Diagnostic {
        severity,
        file: file.display().to_string(),
        location: None,
        message: format!("{error:#}"),
        hint: Some(FILE_HINT.to_owned()),
    }
}

/// What was found.
#[derive(Debug, Serialize)]
struct Shown {
    file: String,
    /// `limits` or `node`; null if the file is not valid.
    kind: Option<&'static str>,
    valid: bool,
    diagnostics: Vec<ShownDiagnostic>,
    /// How many diagnostics more there are.
    left_out: usize,
}

#[derive(Debug, Serialize)]
struct ShownDiagnostic {
    severity: &'static str,
    /// Where its line is: the file, or one that it names.
    file: String,
    line: Option<usize>,
    column: Option<usize>,
    message: String,
    hint: Option<String>,
    /// With the place and its line, for people.
    #[serde(skip)]
    text: String,
}

impl Shown {
    fn new(
        file: &Path,
        kind: Option<ConfigFileKind>,
        diagnostics: &[Diagnostic],
        left_out: usize,
    ) -> Self {
        Self {
            file: file.display().to_string(),
            kind: kind.map(|kind| match kind {
                ConfigFileKind::Limits => "limits",
                ConfigFileKind::Node => "node",
                _ => "other",
            }),
            valid: kind.is_some(),
            diagnostics: diagnostics.iter().map(ShownDiagnostic::from).collect(),
            left_out,
        }
    }
}

impl From<&Diagnostic> for ShownDiagnostic {
    fn from(diagnostic: &Diagnostic) -> Self {
        Self {
            severity: Severity::as_str(diagnostic.severity),
            file: diagnostic.file.clone(),
            line: diagnostic.location.as_ref().map(|place| place.line),
            column: diagnostic.location.as_ref().map(|place| place.column),
            message: diagnostic.message.clone(),
            hint: diagnostic.hint.clone(),
            text: diagnostic.to_string(),
        }
    }
}

impl View for Shown {
    fn page(&self, page: &mut Page) {
        for diagnostic in &self.diagnostics {
            page.line(&diagnostic.text);
        }
        if self.left_out > 0 {
            page.line(&format!("… and {} more", self.left_out));
        }
        let verdict = match self.kind {
            Some(kind) => page.tone(Tone::Good, &format!("valid as {kind}.toml")),
            None => page.tone(Tone::Bad, "not valid"),
        };
        page.line(&format!("{}: {verdict}", self.file));
    }
}
