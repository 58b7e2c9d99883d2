//! The node's certificate: loaded, or with `--create` made where there is none. A node that joins
//! makes none: the others would not know its authority.

use std::path::Path;

use anyhow::Context as _;
use distributed_rate_limiter::config::NodeConfig;
use distributed_rate_limiter::node::is_initialized;
use distributed_rate_limiter::transport::certs::{CertificateAuthority, IfExists};
use distributed_rate_limiter::transport::tls::Credentials;
use distributed_rate_limiter::transport::{CertError, Role};

/// Makes an authority and a certificate of each role in `dir`, for `hosts` as well as loopback.
pub(crate) fn generate(dir: &Path, hosts: &[String]) -> anyhow::Result<()> {
    let making = || format!("cannot make certificates in {}", dir.display());
    let authority = CertificateAuthority::create("ratelimit").with_context(making)?;
    authority.save(dir, IfExists::Refuse).with_context(making)?;
    for role in Role::ALL {
        let issued = authority
            .issue(role, role.as_str(), hosts)
            .with_context(making)?;
        issued.save(dir, IfExists::Refuse).with_context(making)?;
    }
    Ok(())
}

/// Makes the certificate of one more node by the authority in `dir`, for `host` as well as loopback,
/// and gives its credentials; they are kept in `own`.
pub(crate) fn generate_for_node(
    dir: &Path,
    own: &Path,
    name: &str,
    host: &str,
) -> anyhow::Result<Credentials> {
    let making = || format!("cannot make a certificate in {}", own.display());
    let authority = CertificateAuthority::load(dir).with_context(making)?;
    let issued = authority.issue(Role::Node, name, &[host.to_owned()]);
    let issued = issued.with_context(making)?;
    issued.save(own, IfExists::Refuse).with_context(making)?;
    authority
        .save_cert(own, IfExists::Refuse)
        .with_context(making)?;
    Credentials::load(own, Role::Node).with_context(making)
}

/// The node's credentials; a node that makes a cluster makes them too, if there are none at all. Expired ones
/// are told of, and used: nodes that were made on one day would else all stay down after a restart.
pub(crate) fn load_or_generate(config: &NodeConfig) -> anyhow::Result<Credentials> {
    // Nothing can be made there: the system would only say that the link exists.
    let mut places = config.data_dir.ancestors();
    if let Some(link) = places.find(|it| it.is_symlink() && !it.try_exists().unwrap_or(true)) {
        anyhow::bail!(
            "data directory {}: {} is a link to a place that does not exist; mount the disk that belongs \
             there, or correct the link",
            config.data_dir.display(),
            link.display()
        );
    }
    let dir = config.certs_dir();
    let joins = !config.cluster.join.is_empty();
    let absent = !dir.join("ca.pem").exists() && !dir.join("node.pem").exists();
    if config.create && !joins && absent {
        generate(&dir, &[])?;
        tracing::info!(dir = %dir.display(), "made certificates for node, client and admin");
    }
    // Who makes an authority anew because a disk is not mounted shuts all clients out.
    anyhow::ensure!(
        config.create
            || joins
            || !absent
            || config.certs.is_some()
            || is_initialized(&config.data_dir),
        "data directory {} holds nothing, not even certificates; mount the disk that belongs there, or \
         pass --create if this is the only node, --join ADDR if there are others",
        config.data_dir.display()
    );
    let shown = dir.display();
    anyhow::ensure!(
        !(joins && absent),
        "a node that joins needs a certificate that the others know, and there is none in {shown}: \
         where their ca.key is, run `ratelimitctl certs node NAME --host HOST --dir DIR`, and copy \
         ca.pem, node.pem and node.key here"
    );
    let loaded = match Credentials::load(&dir, Role::Node) {
        Err(error @ CertError::Expired { .. }) => {
            tracing::error!(
                "{error}, and send SIGHUP; until then this node is refused by all others, and by all clients \
                 but those of HTTP and the Redis protocol"
            );
            Credentials::load_allow_expired(&dir, Role::Node)
        }
        loaded => loaded,
    };
    loaded.with_context(|| format!("cannot use the certificates in {shown}"))
}
