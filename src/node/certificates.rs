//! The certificates that a node shows, its own and that of HTTPS: when they end, whether others will believe
//! them, and how they are read again while it runs; and the secret that outlives them.

use std::sync::Arc;

use super::error::StartError;
use super::http;
use super::run::{Node, NodeOptions};
use crate::cluster::gossip::identity::Address;
use crate::engine::clock;
use crate::storage::store::{Store, StoreError};
use crate::transport::endpoint::ServerEndpointConfig;
use crate::transport::tls::web::WebTls;
use crate::transport::tls::{CertExpiry, Credentials};

/// Name of the meta value.
const RESET_SECRET: &str = "reset_secret";

/// See the module.
#[derive(Debug, Clone)]
pub(super) struct Certificates {
    pub(super) own: Credentials,
    /// That of HTTPS, if it is spoken.
    pub(super) web: Option<Arc<WebTls>>,
    /// The name or IP address at which others are told to reach the node, if they can.
    host: Option<String>,
}

impl Certificates {
    pub(super) fn of(options: &NodeOptions) -> Result<Self, StartError> {
        Ok(Self {
            own: options.credentials.clone(),
            web: http::tls(&options.http)?,
            host: host(options),
        })
    }

    /// When each of them ends, and that of the node's authority.
    pub(super) fn terms(&self) -> Vec<CertExpiry> {
        let mut terms = self.own.expiries();
        terms.extend(self.web.as_ref().and_then(|web| web.expiry()));
        terms
    }
}

fn host(options: &NodeOptions) -> Option<String> {
    let Some(advertise) = &options.cluster.advertise else {
        let ip = options.listen.ip();
        return (!ip.is_unspecified()).then(|| ip.to_string());
    };
    let address = Address::new(advertise)?;
    Some(address.host_and_port().0.to_owned())
}

impl Node {
    /// Says in the log which certificates have ended or will within 30 days, and whether the node's own is
    /// for another host than others look for it at; and how to get new ones.
    pub fn log_certificate_warnings(&self) {
        if let Some(host) = &self.certificates.host
            && !self.certificates.own.is_valid_for(host)
        {
            tracing::warn!(
                "other machines will refuse this node: its certificate is not for {host}; make it again with \
                 --host {host}"
            );
        }
        let now_s = clock::wall_now_ms() / 1000;
        let terms = self.certificates.terms();
        for term in terms.iter().filter(|term| term.is_near(now_s)) {
            tracing::warn!(
                file = %term.file.display(),
                ends = %term.not_after,
                "a certificate ends soon or has ended; {}",
                term.kind.renewal_hint()
            );
        }
    }

    /// Reads the node's own certificate and its key again: connections that begin later, to it and from
    /// it, have what the files say now. False if it is the same as before, which the log says.
    ///
    /// # Errors
    /// [`StartError::Credentials`]; what was read before stays.
    pub fn reload_certificate(&self) -> Result<bool, StartError> {
        let read = self.certificates.own.reload();
        let is_another = read.map_err(StartError::Credentials)?;
        if !is_another {
            tracing::info!("the node's certificate is the same as before");
        }
        Ok(is_another)
    }

    /// Reads the certificate of HTTPS and its key again, and the authorities of clients: connections
    /// that begin later have what the files say now. False if the node does not answer HTTPS.
    ///
    /// # Errors
    /// [`StartError::Http`]; what was read before stays.
    pub fn reload_http_certificate(&self) -> Result<bool, StartError> {
        let Some(web) = &self.certificates.web else {
            return Ok(false);
        };
        let read = web.reload();
        read.map(|()| true)
            .map_err(|error| StartError::Http(error.into()))
    }
}

/// Has a node sign its stateless resets with the secret that its store keeps; at first that is the one of
/// its certificate. A client believes a reset by the secret that the node had when it connected: if each
/// renewal brought another one, it would wait in vain for a node that was killed and is back.
pub(super) fn persist_reset_secret(
    setup: &mut ServerEndpointConfig,
    own: &Credentials,
    store: &dyn Store,
) -> Result<(), StoreError> {
    if let Some(kept) = store.meta(RESET_SECRET)? {
        setup.set_reset_secret(&kept);
    } else if let Some(first) = own.reset_secret() {
        store.put_meta(RESET_SECRET, first.as_ref())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::net::UdpSocket;

    use super::*;
    use crate::storage::memory::MemoryStore;
    use crate::transport::Role;
    use crate::transport::certs::CertificateAuthority;
    use crate::transport::endpoint::bind;
    use crate::transport::tls::ClientAuth;

    /// By what clients know a reset of a node with a new certificate and this store: the last 16 bytes of
    /// its answer to a packet (of a short header, so 0x40) whose connection it does not know.
    async fn reset_token(authority: &CertificateAuthority, store: &dyn Store) -> Vec<u8> {
        let issued = authority.issue(Role::Node, "n", &[]).unwrap();
        let own = Credentials::issued(authority, &issued).unwrap();
        let mut setup = ServerEndpointConfig::new(&own, ClientAuth::Required).unwrap();
        persist_reset_secret(&mut setup, &own, store).unwrap();
        let mut sockets = bind("127.0.0.1:0".parse().unwrap(), 1).unwrap();
        let endpoint = setup.endpoint(sockets.pop().unwrap()).unwrap();
        let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = endpoint.local_addr().unwrap();
        client.send_to(&[0x40; 100], address).await.unwrap();
        let mut answer = [0; 100];
        let (length, _) = client.recv_from(&mut answer).await.unwrap();
        answer[length - 16..length].to_vec()
    }

    #[tokio::test]
    async fn clients_believe_the_resets_of_a_node_whose_certificate_was_renewed() {
        let authority = CertificateAuthority::create("test").unwrap();
        let store = MemoryStore::new();
        let token = reset_token(&authority, &store).await;
        assert_eq!(reset_token(&authority, &store.kill()).await, token);
        let other = reset_token(&authority, &MemoryStore::new()).await;
        assert_ne!(other, token, "another node has another secret");
    }
}
