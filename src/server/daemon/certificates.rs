//! Loads the node's certificate, or generates one with `--create`. A joining node never generates
//! one, because the other nodes would not trust its CA.

use std::fs::{self, DirBuilder, File};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use anyhow::Context as _;
use ratelimit_config::NodeConfig;
use ratelimit_core::api::CertError;
use ratelimit_core::types::{Role, parse_host_port};
use ratelimit_engine::recovery::verify::is_initialized;
use ratelimit_engine::storage::data_dir::PARTIAL_FILE_PREFIX;
use ratelimit_presentation::cli::data_dir_owner;
use ratelimit_transport::atomic_file::IfExists;
use ratelimit_transport::certs::{CertificateAuthority, keep_copy};
use ratelimit_transport::tls::{Credentials, is_valid_for, load_allow_expired};

/// Generates a CA and one certificate per role in `dir`, valid for `hosts` and loopback.
pub(crate) fn generate(dir: &Path, hosts: &[String]) -> anyhow::Result<()> {
    let context = || format!("cannot generate certificates in {}", dir.display());
    let authority = CertificateAuthority::create("ratelimit").with_context(context)?;
    // Nothing is saved until all are issued, so that an invalid host leaves no partial set behind.
    let certificates = Role::ALL
        .into_iter()
        .map(|role| authority.issue(role, role.as_str(), hosts))
        .collect::<Result<Vec<_>, _>>()
        .with_context(context)?;

    let save = |dir: &Path| {
        authority.save(dir, IfExists::Refuse)?;
        for issued in certificates {
            issued.save(dir, IfExists::Refuse)?;
            keep_copy(&issued, dir)?;
        }
        Ok(())
    };
    fill_directory(dir, save).with_context(context)
}

/// Calls `fill` to write the files of `dir`. After a crash, a new directory is complete or missing.
fn fill_directory(
    dir: &Path,
    fill: impl FnOnce(&Path) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    // An existing directory may be a mount point, which cannot be replaced.
    if dir.exists() {
        return fill(dir);
    }

    let dir = std::path::absolute(dir)?;
    let parent = dir.parent().context("it has no parent directory")?;
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(parent)?;
    let staging = tempfile::TempDir::with_prefix_in(PARTIAL_FILE_PREFIX, parent)?;
    let staged = staging.path().join("certs");
    fill(&staged)?;
    fs::rename(staged, &dir)?;
    Ok(File::open(parent)?.sync_all()?)
}

/// Loads the node's credentials, generating them first if it has `--create` and there are none.
///
/// An expired certificate is logged but still used. Otherwise nodes whose certificates were issued
/// on the same day would all stay down after a restart.
pub(crate) fn load_or_generate(config: &NodeConfig) -> anyhow::Result<Credentials> {
    // Creating the directory would fail with a misleading "file exists".
    let is_dangling = |path: &&Path| path.is_symlink() && !path.try_exists().unwrap_or(true);
    if let Some(link) = config.data_dir.ancestors().find(is_dangling) {
        anyhow::bail!(
            "data directory {}: {} is a dangling symlink; mount the missing disk or fix the link",
            config.data_dir.display(),
            link.display()
        );
    }

    // This is the first step of every start that can write to the data directory.
    data_dir_owner::check(&config.data_dir)?;

    let dir = config.certs_dir();
    let joins = !config.cluster.join.is_empty();
    let no_certificates = is_missing(&dir.join("ca.pem")) && is_missing(&dir.join("node.pem"));
    if config.create && !joins && no_certificates {
        let advertised = config
            .cluster
            .advertise
            .as_deref()
            .and_then(parse_host_port);
        let host = advertised.map(|(host, _)| host.to_owned());
        generate(&dir, host.as_slice())?;
        tracing::info!(dir = %dir.display(), "generated node, client and admin certificates");
    }

    // Generating a new CA just because the disk is not mounted would lock out all clients.
    let is_empty = no_certificates && config.certs.is_none() && !is_initialized(&config.data_dir);
    anyhow::ensure!(
        !is_empty || config.create || joins,
        "data directory {} is empty; mount its disk, or pass --create to start a single node or \
                 --join ADDR to join a cluster",
        config.data_dir.display()
    );

    let dir_name = dir.display();
    anyhow::ensure!(
        !(joins && no_certificates),
        "a joining node needs a certificate from the cluster's CA, and there is none in {dir_name}; \
                 on the machine that has ca.key, run `ratelimitctl certs node NAME --host HOST --dir DIR`, \
                 then copy ca.pem, node.pem and node.key here"
    );

    let loaded = match Credentials::load(&dir, Role::Node) {
        Err(error @ CertError::Expired { .. }) => {
            tracing::error!(
                "{error}, and send SIGHUP; until then other nodes and QUIC clients reject this node"
            );
            load_allow_expired(&dir, Role::Node)
        }
        loaded => loaded,
    };
    loaded.with_context(|| format!("cannot use the certificates in {dir_name}"))
}

/// Whether the node's certificate is for `host`. [`load_or_generate`] reports one that is unusable.
pub(crate) fn covers(config: &NodeConfig, host: &str) -> bool {
    load_allow_expired(config.certs_dir(), Role::Node).is_ok_and(|it| is_valid_for(&it, host))
}

/// A file in a directory that we may not enter is not missing. Reading it reports the real cause.
fn is_missing(file: &Path) -> bool {
    file.metadata()
        .is_err_and(|error| error.kind() != ErrorKind::PermissionDenied)
}
