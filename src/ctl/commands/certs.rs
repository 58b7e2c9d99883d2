//! `certs`: creates the cluster's certificate authority, and issues and revokes certificates.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Subcommand;
use ratelimit_config::{format_duration, parse_duration};
use ratelimit_core::api::CertError;
use ratelimit_core::types::Role;
use ratelimit_transport::atomic_file::IfExists;
use ratelimit_transport::certs::{
    CA_VALIDITY, CERT_VALIDITY, CertificateAuthority, find_copy, keep_copy, node_hosts,
};
use serde::Serialize;

use crate::error::{CliError, Exit};
use crate::format::{escape, join};
use crate::output::{Output, Page, Render, eprint_line};

const HELP: &str = "\
Examples:
  ratelimitctl certs init --dir certs
  ratelimitctl certs node node-1 --dir certs --host limits.example.org --host 10.0.0.7
  ratelimitctl certs client web-frontend --dir certs
  ratelimitctl certs admin ops --dir certs --lifetime 30day
  ratelimitctl certs revoke alice/admin.pem --ca certs
  ratelimitctl certs node node-2 --ca certs --dir node-2 --host limits-2.example.org

Run `init` first. It creates the files ca.pem and ca.key, with which the other commands sign \
certificates. For a cluster, give each node its own --dir, as in the last example, and copy that \
directory to the node's machine.

  A node needs        ca.pem, node.pem and node.key
  A client needs      ca.pem, client.pem and client.key
  ratelimitctl needs  ca.pem, admin.pem and admin.key

Do not copy ca.key to the nodes. Anyone who has that file can issue a certificate for any role.";

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct CertsArgs {
    #[command(subcommand)]
    command: CertsCommand,
}

#[derive(Debug, Subcommand)]
enum CertsCommand {
    /// Create a certificate authority (CA)
    Init(Destination),
    /// Issue a certificate for a node
    Node {
        #[command(flatten)]
        issue: IssueArgs,
        /// DNS name or IP address of the node; may be repeated
        ///
        /// The certificate is always valid for the loopback addresses too.
        #[arg(long, value_name = "HOST")]
        host: Vec<String>,
    },
    /// Issue a client certificate, for checks, refunds and reservations
    Client(IssueArgs),
    /// Issue an admin certificate, for all commands and requests
    Admin(IssueArgs),
    /// Revoke certificates, so that the nodes no longer accept them
    ///
    /// The command adds the certificates to the revocation list, crl-ID.pem, in the directory of
    /// the CA. Each CA has its own ID. Copy that file next to the ca.pem of every node, and send
    /// SIGHUP to the nodes. They then close the connections that use those certificates.
    ///
    /// A node refuses a list that names its own certificate. If several nodes share a certificate,
    /// renew it on all of them before you revoke the old one.
    Revoke {
        /// Certificates to revoke, such as alice/admin.pem
        ///
        /// The CA keeps a copy of each of its certificates in its subdirectory `issued`.
        #[arg(value_name = "FILE", required = true)]
        certificates: Vec<PathBuf>,
        /// Directory that holds the certificate authority
        #[arg(long, value_name = "DIR")]
        ca: PathBuf,
    },
}

#[derive(Debug, clap::Args)]
struct Destination {
    /// Directory to write the files to. It is created if it does not exist
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Overwrite existing files
    #[arg(long)]
    force: bool,
}

impl Destination {
    const fn if_exists(&self) -> IfExists {
        if self.force {
            IfExists::Replace
        } else {
            IfExists::Refuse
        }
    }
}

#[derive(Debug, clap::Args)]
struct IssueArgs {
    /// Name that describes the certificate's holder, in at most 64 bytes
    name: String,
    /// Directory that holds the certificate authority [default: the same as --dir]
    ///
    /// The command copies ca.pem from this directory to --dir.
    #[arg(long, value_name = "DIR")]
    ca: Option<PathBuf>,
    /// How long the certificate is valid, such as 12hour or 90day [default: 824day]
    #[arg(long, value_name = "DURATION", value_parser = parse_lifetime)]
    lifetime: Option<Duration>,
    #[command(flatten)]
    destination: Destination,
}

fn parse_lifetime(text: &str) -> anyhow::Result<Duration> {
    let lifetime = parse_duration(text)?;
    anyhow::ensure!(
        (Duration::from_secs(1)..=CA_VALIDITY).contains(&lifetime),
        "use a lifetime from 1s to {}",
        format_duration(CA_VALIDITY)
    );
    Ok(lifetime)
}

impl IssueArgs {
    /// Issues and saves a certificate, and returns the paths of the files written.
    fn issue(&self, role: Role, hosts: &[String]) -> Result<Vec<PathBuf>, CliError> {
        let dir = &self.destination.dir;
        let if_exists = self.destination.if_exists();
        let ca_dir = self.ca.as_ref().unwrap_or(dir);
        let ca = CertificateAuthority::load(ca_dir).map_err(explain)?;
        let ca = ca.with_lifetime(self.lifetime.unwrap_or(CERT_VALIDITY));
        let cert = ca.issue(role, &self.name, hosts).map_err(explain)?;

        let mut files = Vec::new();
        if self.ca.is_some() {
            self.check_no_other_ca(&ca)?;
            files.extend(ca.save_cert(dir, if_exists).map_err(explain)?);
        }
        let replaced = find_copy(dir, role, ca_dir).or_else(|| find_copy(dir, role, dir));
        files.extend(cert.save(dir, if_exists).map_err(explain)?);

        // The CA's directory may be read-only, as a Kubernetes Secret is.
        if keep_copy(&cert, ca_dir).is_err() {
            let copy = keep_copy(&cert, dir).map_err(explain)?;
            eprint_line(&format!(
                "note: cannot write to {}, so the copy for revoking this certificate is {}",
                ca_dir.display(),
                copy.display()
            ));
        }
        if let Some(copy) = replaced {
            eprint_line(&format!(
                "note: the replaced certificate works until it expires or you revoke {}",
                copy.display()
            ));
        }
        Ok(files)
    }

    /// Fails if copying the certificate of `ca` would leave another CA's key without its own.
    fn check_no_other_ca(&self, ca: &CertificateAuthority) -> Result<(), CliError> {
        let dir = &self.destination.dir;
        match CertificateAuthority::load(dir) {
            Ok(other) if !other.cert_pem().contains(ca.cert_pem()) => {
                let message = format!(
                    "{} holds another CA, whose ca.pem would be lost",
                    dir.display()
                );
                let hint = "pass a separate --dir, or omit --ca to sign with that CA";
                Err(CliError::message(Exit::Usage, message).hint(hint))
            }
            _ => Ok(()),
        }
    }
}

impl CertsCommand {
    /// Returns the paths of the files written.
    fn write_files(self) -> Result<Vec<PathBuf>, CliError> {
        match self {
            Self::Init(destination) => CertificateAuthority::create("distributed-rate-limiter")
                .and_then(|ca| ca.save(&destination.dir, destination.if_exists()))
                .map_err(explain),
            Self::Node { issue, host } => {
                if host.is_empty() && issue.destination.force {
                    check_no_hosts_are_lost(&issue.destination.dir)?;
                }
                issue.issue(Role::Node, &host)
            }
            Self::Client(issue) => issue.issue(Role::Client, &[]),
            Self::Admin(issue) => issue.issue(Role::Admin, &[]),
            Self::Revoke { certificates, ca } => {
                let authority = CertificateAuthority::load(&ca).map_err(explain)?;
                let files = authority.revoke(&certificates, &ca).map_err(explain)?;
                eprint_line(
                    "note: copy this file next to every node's ca.pem, keep its name, and send SIGHUP",
                );
                Ok(files)
            }
        }
    }
}

/// Fails if a renewal without `--host` would make the node unreachable under its present names.
fn check_no_hosts_are_lost(dir: &Path) -> Result<(), CliError> {
    let hosts = node_hosts(dir).unwrap_or_default();
    if hosts.is_empty() {
        return Ok(());
    }
    let message = format!(
        "the node certificate in {} has hosts that the new one would lack",
        dir.display()
    );
    let options = join(
        hosts
            .iter()
            .map(|host| format!("--host '{}'", escape(host))),
        " ",
    );
    let hint = format!("keep them with {options}, or drop them with --host localhost");
    Err(CliError::message(Exit::Usage, message).hint(hint))
}

fn explain(error: CertError) -> CliError {
    match error {
        CertError::Exists { .. } => CliError::usage(error).hint(
            "--force overwrites it, but replacing ca.key invalidates every certificate it signed; \
             for an additional node, pass --ca and a separate --dir",
        ),
        CertError::Generate(_) | CertError::Tls(_) => CliError::internal(error),
        _ => CliError::usage(error),
    }
}

impl CertsArgs {
    pub(crate) fn run(self, output: Output) -> Result<Exit, CliError> {
        let paths = self.command.write_files()?;
        let files = paths.iter().map(|path| path.display().to_string());
        output.print(&CertsOutput {
            files: files.collect(),
        })?;
        Ok(Exit::Success)
    }
}

#[derive(Debug, Serialize)]
struct CertsOutput {
    files: Vec<String>,
}

impl Render for CertsOutput {
    fn render(&self, page: &mut Page) {
        for file in &self.files {
            page.line(file);
        }
    }
}
