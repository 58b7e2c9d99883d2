//! The node's endpoints: several on one port, each driven by a runtime of its own.

use std::fmt;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::QuicServerConfig;
use quinn::{
    ConnectionId, ConnectionIdGenerator, Endpoint, EndpointConfig, ServerConfig, TokioRuntime,
};
use ring::hmac::{HMAC_SHA256, Key};

use super::settings::{PEER_MTU_MAX, socket, transport};
use crate::transport::tls::{ClientAuth, Credentials, server_tls};
use crate::transport::{CertError, TransportError};

/// Long enough that no two connections of a node's life share one.
const CONNECTION_ID_BYTES: usize = 8;

/// What the endpoints of a node share: certificates, behaviour, and the keys for stateless resets
/// and retry tokens. A packet that belongs to no connection of an endpoint (it is of an earlier life
/// of the node, or the client's port has changed and the system handed it to another endpoint) is
/// answered by a reset that the client believes, so that it connects again at once.
#[derive(Clone)]
pub(crate) struct ServerEndpointConfig {
    server: ServerConfig,
    endpoint: EndpointConfig,
}

impl fmt::Debug for ServerEndpointConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerSetup").finish_non_exhaustive()
    }
}

impl ServerEndpointConfig {
    /// A node's setup, with fresh keys for tokens.
    ///
    /// # Errors
    /// [`CertError`], if `credentials` are not a node's.
    pub(crate) fn new(
        credentials: &Credentials,
        client_auth: ClientAuth,
    ) -> Result<Self, CertError> {
        let tls = QuicServerConfig::try_from(server_tls(credentials, client_auth)?)
            .map_err(|error| rustls::Error::General(error.to_string()))?;
        let mut server = ServerConfig::with_crypto(Arc::new(tls));
        server.transport_config(Arc::new(transport()));
        let mut endpoint = EndpointConfig::default();
        endpoint.cid_generator(|| Box::new(RandomIds));
        // QUIC allows up to 65527: it is never refused.
        endpoint.max_udp_payload_size(PEER_MTU_MAX).ok();
        let mut setup = Self { server, endpoint };
        if let Some(secret) = credentials.reset_secret() {
            setup.set_reset_secret(secret.as_ref());
        }
        Ok(setup)
    }

    /// Has the endpoints that are made from now on sign their resets with another secret than that of
    /// the credentials.
    pub(crate) fn set_reset_secret(&mut self, secret: &[u8]) {
        let key = Key::new(HMAC_SHA256, secret);
        self.endpoint.reset_key(Arc::new(key));
    }

    /// An endpoint on a socket of [`bind`]. Must be called inside the tokio runtime that is to
    /// drive it and all its connections.
    ///
    /// # Errors
    /// [`TransportError::Socket`].
    pub(crate) fn endpoint(&self, socket: UdpSocket) -> Result<Endpoint, TransportError> {
        let address = socket
            .local_addr()
            .unwrap_or_else(|_| SocketAddr::from(([0, 0, 0, 0], 0)));
        Endpoint::new(
            self.endpoint.clone(),
            Some(self.server.clone()),
            socket,
            Arc::new(TokioRuntime),
        )
        .map_err(|source| TransportError::Socket { address, source })
    }
}

/// Ids of connections that nothing can be told from: quinn's own kind answers no packet of another
/// endpoint's connection. What they cost is a reset for stray packets, of which QUIC sends at most
/// one every 20 ms.
#[derive(Debug)]
struct RandomIds;

impl ConnectionIdGenerator for RandomIds {
    fn generate_cid(&mut self) -> ConnectionId {
        ConnectionId::new(&rand::random::<[u8; CONNECTION_ID_BYTES]>())
    }

    fn cid_len(&self) -> usize {
        CONNECTION_ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// Binds `count` sockets to one address; if its port is 0, all get the same free one.
///
/// # Errors
/// [`TransportError::AddressInUse`], [`TransportError::Socket`].
pub(crate) fn bind(address: SocketAddr, count: usize) -> Result<Vec<UdpSocket>, TransportError> {
    if count <= 1 {
        return Ok(vec![socket(address, false)?.into()]);
    }
    // Sockets that share a port also share it with another process of the same user, which would
    // silently get half of the connections. One that does not share finds that out, and finds a
    // port that nobody has if any will do.
    let probe = UdpSocket::from(socket(address, false)?);
    let address = probe
        .local_addr()
        .map_err(|source| TransportError::Socket { address, source })?;
    drop(probe);
    (0..count)
        .map(|_| socket(address, true).map(UdpSocket::from))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::Role;
    use crate::transport::certs::CertificateAuthority;
    use crate::transport::endpoint::{client_endpoint, peer_config};

    #[tokio::test]
    async fn nodes_send_each_other_packets_as_large_as_the_path_carries() {
        let authority = CertificateAuthority::create("test").unwrap();
        let node = authority.issue(Role::Node, "node-1", &[]).unwrap();
        let credentials = Credentials::issued(&authority, &node).unwrap();
        let setup = ServerEndpointConfig::new(&credentials, ClientAuth::Required).unwrap();
        let mut sockets = bind("127.0.0.1:0".parse().unwrap(), 1).unwrap();
        let server = setup.endpoint(sockets.pop().unwrap()).unwrap();
        let address = server.local_addr().unwrap();
        let client = client_endpoint(address).unwrap();
        let config = peer_config(&credentials).unwrap();
        let dialled = client.connect_with(config, address, "localhost").unwrap();
        let (dialled, _accepted) = tokio::join!(dialled, async {
            server.accept().await.unwrap().await.unwrap()
        });
        let dialled = dialled.unwrap();
        while dialled.stats().path.current_mtu < PEER_MTU_MAX {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}
