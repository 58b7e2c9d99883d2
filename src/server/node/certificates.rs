//! The node's own certificate and the HTTPS certificate: loading, reloading and expiry warnings.

use std::sync::Arc;

use ratelimit_cluster::StartError;
use ratelimit_cluster::gossip::identity::Address;
use ratelimit_config::{HttpConfig, RespConfig};
use ratelimit_core::api::CertError;
use ratelimit_core::protocol::admin::SettingDigest;
use ratelimit_engine::clock;
use ratelimit_engine::storage::store::{Store, StoreError};
use ratelimit_transport::endpoint::ServerEndpointConfig;
use ratelimit_transport::tls::web::{WebTls, WebTlsFiles};
use ratelimit_transport::tls::{
    CertExpiry, Credentials, Revocations, expiries_of, is_valid_for, reset_secret_of,
    revocations_of,
};

use super::digest::TrackedDigest;
use super::options::NodeOptions;

/// Metadata key of the secret for QUIC stateless resets.
const RESET_SECRET_KEY: &str = "reset_secret";

/// ALPN protocols for HTTPS, in order of preference.
const HTTPS_PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// The certificates that a node presents. Clones share them, and see reloads.
#[derive(Debug, Clone)]
pub(super) struct Certificates {
    node: Credentials,
    https: Option<Arc<WebTls>>,
    revocation_digest: TrackedDigest,
    /// The host name or IP address that other machines use to reach this node, if it is known.
    advertised_host: Option<String>,
}

impl Certificates {
    pub(super) fn load(options: &NodeOptions) -> Result<Self, StartError> {
        let revocations = revocations_of(&options.credentials);
        Ok(Self {
            node: options.credentials.clone(),
            https: load_https(&options.http, &options.resp, revocations)?,
            revocation_digest: TrackedDigest::new(&revocations.entries()),
            advertised_host: advertised_host(options),
        })
    }

    pub(super) const fn https(&self) -> Option<&Arc<WebTls>> {
        self.https.as_ref()
    }

    /// The expiry dates of the node, CA and HTTPS certificates.
    pub(super) fn expiries(&self) -> Vec<CertExpiry> {
        let mut expiries = expiries_of(&self.node);
        let https = self.https.as_ref().and_then(|https| https.expiry());
        // The node certificate can serve HTTPS too, and then needs only one renewal.
        let is_listed = |https: &CertExpiry| expiries.iter().any(|it| it.is_same_as(https));
        let https = https.filter(|it| !is_listed(it));
        expiries.extend(https);
        expiries
    }

    pub(super) fn revocation_digest(&self) -> SettingDigest {
        self.revocation_digest.status()
    }

    pub(super) fn log_warnings(&self) {
        if let Some(host) = &self.advertised_host
            && !is_valid_for(&self.node, host)
        {
            tracing::warn!(
                "other machines will reject this node: its certificate is not for {host}; reissue it with \
                 --host {host}"
            );
        }

        let now_ms = clock::wall_now_ms();
        for expiry in self
            .expiries()
            .iter()
            .filter(|expiry| expiry.status(now_ms).needs_renewal())
        {
            tracing::warn!(
                file = %expiry.file.display(),
                expires = %expiry.validity.not_after,
                "a certificate expires soon or has expired. {}",
                expiry.kind.renewal_steps().join(" ")
            );
        }
    }

    /// Returns whether the certificate changed.
    pub(super) fn reload_node(&self) -> Result<bool, StartError> {
        let changed = self.node.reload().map_err(StartError::Credentials)?;
        if !changed {
            tracing::info!("the node certificate is unchanged");
        }
        Ok(changed)
    }

    /// Returns whether the list changed.
    pub(super) fn reload_revocation_list(&self) -> Result<bool, CertError> {
        let changed = self.node.reload_revocation_list()?;
        let entries = revocations_of(&self.node).entries();
        self.revocation_digest.update(&entries);
        Ok(changed)
    }

    /// Returns false if HTTPS is not enabled.
    pub(super) fn reload_https(&self) -> Result<bool, StartError> {
        let Some(https) = &self.https else {
            return Ok(false);
        };
        https
            .reload()
            .map_err(|error| StartError::Http(error.into()))?;
        Ok(true)
    }
}

fn advertised_host(options: &NodeOptions) -> Option<String> {
    let Some(advertise) = &options.cluster.advertise else {
        let ip = options.listen.ip();
        return (!ip.is_unspecified()).then(|| ip.to_string());
    };
    let address = Address::new(advertise)?;
    Some(address.host_and_port().0.to_owned())
}

#[derive(Debug, thiserror::Error)]
#[error("`{given}` was set without `{missing}`; set both, or neither for plain HTTP")]
struct IncompleteTlsConfig {
    given: &'static str,
    missing: &'static str,
}

/// Loads the HTTPS certificate. Returns `None` if no TCP listener uses TLS.
pub(super) fn load_https(
    config: &HttpConfig,
    resp: &RespConfig,
    revocations: &Revocations,
) -> Result<Option<Arc<WebTls>>, StartError> {
    if config.listen.is_none() && !resp.tls {
        return Ok(None);
    }
    let incomplete = |given, missing| {
        Err(StartError::Http(
            IncompleteTlsConfig { given, missing }.into(),
        ))
    };
    match (&config.tls_cert, &config.tls_key, &config.tls_client_ca) {
        (Some(cert), Some(key), client_ca) => {
            let files = WebTlsFiles {
                cert: cert.clone(),
                key: key.clone(),
                client_ca: client_ca.clone(),
            };
            let tls = WebTls::load(files, &HTTPS_PROTOCOLS)
                .map_err(|error| StartError::Http(error.into()))?;
            Ok(Some(Arc::new(tls.with_revocations(revocations.clone()))))
        }
        (Some(_), None, _) => incomplete("tls_cert", "tls_key"),
        (None, Some(_), _) => incomplete("tls_key", "tls_cert"),
        (None, None, Some(_)) => incomplete("tls_client_ca", "tls_cert"),
        (None, None, None) if resp.tls => incomplete("resp.tls", "tls_cert"),
        (None, None, None) => Ok(None),
    }
}

/// Keeps the secret for QUIC stateless resets stable across certificate renewals, by storing the
/// one derived from the first certificate.
///
/// A client verifies a reset against the secret that the node had when it connected. With a new
/// secret, it would ignore the resets of a restarted node and have to time out instead.
pub(super) fn persist_reset_secret(
    config: &mut ServerEndpointConfig,
    credentials: &Credentials,
    store: &dyn Store,
) -> Result<(), StoreError> {
    if let Some(stored) = store.meta(RESET_SECRET_KEY)? {
        config.set_reset_secret(&stored);
    } else if let Some(secret) = reset_secret_of(credentials) {
        store.put_meta(RESET_SECRET_KEY, secret.as_ref())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use ratelimit_core::types::Role;
    use ratelimit_engine::storage::memory::MemoryStore;
    use ratelimit_transport::certs::CertificateAuthority;
    use ratelimit_transport::endpoint::UdpOptions;
    use ratelimit_transport::endpoint::bind;
    use ratelimit_transport::tls::ClientAuth;
    use tokio::net::UdpSocket;

    use super::*;

    /// The stateless reset token of a node with a fresh certificate and this store: the last 16
    /// bytes of its reply to a short-header packet (0x40) for an unknown connection.
    async fn reset_token(authority: &CertificateAuthority, store: &dyn Store) -> Vec<u8> {
        let issued = authority.issue(Role::Node, "n", &[]).unwrap();
        let credentials = authority.credentials(&issued).unwrap();
        let mut config =
            ServerEndpointConfig::new(&credentials, ClientAuth::Required, UdpOptions::default())
                .unwrap();
        persist_reset_secret(&mut config, &credentials, store).unwrap();
        let mut sockets = bind("127.0.0.1:0".parse().unwrap(), 1).unwrap();
        let endpoint = config.endpoint(sockets.pop().unwrap()).unwrap();
        let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = endpoint.local_addr().unwrap();
        client.send_to(&[0x40; 100], address).await.unwrap();
        let mut reply = [0; 100];
        let (length, _) = client.recv_from(&mut reply).await.unwrap();
        reply[length - 16..length].to_vec()
    }

    #[tokio::test]
    async fn the_reset_token_survives_a_certificate_renewal() {
        let authority = CertificateAuthority::create("test").unwrap();
        let store = MemoryStore::new();
        let token = reset_token(&authority, &store).await;
        assert_eq!(reset_token(&authority, &store.kill()).await, token);
        let other = reset_token(&authority, &MemoryStore::new()).await;
        assert_ne!(other, token, "another node has another secret");
    }
}
