//! A node's QUIC endpoints: one per worker, all on the same port.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::QuicServerConfig;
use quinn::crypto::{CryptoError, HmacKey};
use quinn::{
    Connection, ConnectionId, ConnectionIdGenerator, Endpoint, EndpointConfig, ServerConfig,
};
use ratelimit_core::api::CertError;
use ring::hmac::{self, HMAC_SHA256, Key};

use super::config::{CONNECTION_WINDOW_BYTES, MAX_PEER_PAYLOAD_BYTES, UdpOptions, base_transport};
use super::socket::QuicSocket;
use crate::TransportError;
use crate::error::tls_error;
use crate::tls::{
    ClientAuth, Credentials, Revocations, reset_secret_of, revocations_of, server_tls,
};

/// Long enough to make collisions negligible over a node's lifetime.
const CONNECTION_ID_BYTES: usize = 8;

/// The configuration that all endpoints of a node share, including the keys for retry tokens and
/// stateless resets.
///
/// An endpoint can receive a packet for a connection that it does not know, after a restart or when
/// a client's port changes. With the shared key it can send a stateless reset that the client
/// accepts, so the client reconnects immediately.
#[derive(Clone)]
pub struct ServerEndpointConfig {
    server: ServerConfig,
    endpoint: EndpointConfig,
    revocations: Revocations,
}

impl fmt::Debug for ServerEndpointConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerEndpointConfig")
            .finish_non_exhaustive()
    }
}

impl ServerEndpointConfig {
    /// Creates a configuration with a fresh token key.
    ///
    /// # Errors
    /// Fails if `credentials` do not have the node role.
    pub fn new(
        credentials: &Credentials,
        client_auth: ClientAuth,
        udp: UdpOptions,
    ) -> Result<Self, CertError> {
        let tls = server_tls(credentials, client_auth)?;
        let tls = QuicServerConfig::try_from(tls).map_err(tls_error)?;
        let mut server = ServerConfig::with_crypto(Arc::new(tls));
        server.transport_config(Arc::new(base_transport(udp)));
        let mut endpoint = EndpointConfig::default();
        endpoint
            .cid_generator(|| Box::new(RandomConnectionIds))
            .max_udp_payload_size(MAX_PEER_PAYLOAD_BYTES)
            .expect("QUIC allows payloads of up to 65527 bytes");
        let mut config = Self {
            server,
            endpoint,
            revocations: revocations_of(credentials).clone(),
        };
        if let Some(secret) = reset_secret_of(credentials) {
            config.set_reset_secret(secret.as_ref());
        }
        Ok(config)
    }

    /// The revocations that apply to accepted connections. The handshake does not check them.
    pub const fn revocations(&self) -> &Revocations {
        &self.revocations
    }

    /// Sets the stateless reset secret for endpoints created from now on. By default it is derived
    /// from the node's private key.
    pub fn set_reset_secret(&mut self, secret: &[u8]) {
        let key = Key::new(HMAC_SHA256, secret);
        self.endpoint.reset_key(Arc::new(ResetKey(key)));
    }

    /// Creates an endpoint on a socket from [`bind`](super::bind). Must be called within the tokio
    /// runtime that will drive the endpoint and its connections.
    pub fn endpoint(&self, socket: QuicSocket) -> Result<Endpoint, TransportError> {
        let address = socket
            .local_addr()
            .unwrap_or_else(|_| SocketAddr::from(([0, 0, 0, 0], 0)));
        socket
            .into_endpoint(self.endpoint.clone(), Some(self.server.clone()))
            .map_err(|source| TransportError::Socket { address, source })
    }
}

/// Generates purely random connection ids.
///
/// With quinn's default generator an endpoint recognizes foreign ids and ignores their packets
/// instead of sending a reset. The price of random ids is a reset for stray packets, at most one
/// per 20 ms.
#[derive(Debug)]
struct RandomConnectionIds;

impl ConnectionIdGenerator for RandomConnectionIds {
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

/// Resolves once a client has sent no packet for two seconds, although it was given some to
/// acknowledge. That is long before QUIC's idle timeout. Cancel safe.
pub async fn wait_for_silence(connection: &Connection) {
    const PROBES: u32 = 8;
    const PROBE_INTERVAL: Duration = Duration::from_millis(250);
    let packets_received = || connection.stats().udp_rx.datagrams;
    let mut missed = 0;
    while missed < PROBES {
        let before = packets_received();
        // Clients need not echo pings, but they must acknowledge the MAX_DATA frame that a larger
        // receive window causes. Only an increase sends one, so undo the previous increase first.
        connection.set_receive_window(CONNECTION_WINDOW_BYTES.into());
        connection.set_receive_window((CONNECTION_WINDOW_BYTES + 1).into());
        tokio::time::sleep(PROBE_INTERVAL).await;
        missed = if packets_received() == before {
            missed + 1
        } else {
            0
        };
    }
}

/// The key of stateless resets. quinn accepts ring's own type only if ring is its provider.
struct ResetKey(Key);

impl HmacKey for ResetKey {
    fn sign(&self, data: &[u8], signature_out: &mut [u8]) {
        signature_out.copy_from_slice(hmac::sign(&self.0, data).as_ref());
    }

    fn signature_len(&self) -> usize {
        self.0.algorithm().digest_algorithm().output_len()
    }

    fn verify(&self, data: &[u8], signature: &[u8]) -> Result<(), CryptoError> {
        hmac::verify(&self.0, data, signature).map_err(|_| CryptoError)
    }
}

#[cfg(test)]
mod tests {
    use quinn::{RecvStream, SendStream};
    use ratelimit_core::types::Role;

    use super::*;
    use crate::certs::CertificateAuthority;
    use crate::endpoint::{bind, client_endpoint, peer_config};

    /// Returns the dialling and the accepting end of a connection between nodes.
    async fn connect(udp: UdpOptions) -> [Connection; 2] {
        let ca = CertificateAuthority::create("test").unwrap();
        let cert = ca.issue(Role::Node, "node-1", &[]).unwrap();
        let credentials = ca.credentials(&cert).unwrap();
        let server_config =
            ServerEndpointConfig::new(&credentials, ClientAuth::Required, udp).unwrap();
        let mut sockets = bind("127.0.0.1:0".parse().unwrap(), 1).unwrap();
        let server = server_config.endpoint(sockets.pop().unwrap()).unwrap();
        let address = server.local_addr().unwrap();
        let client = client_endpoint(address).unwrap();
        let config = peer_config(&credentials, udp).unwrap();
        let connecting = client.connect_with(config, address, "localhost").unwrap();
        let (connection, accepted) = tokio::join!(connecting, async {
            server.accept().await.unwrap().await.unwrap()
        });
        [connection.unwrap(), accepted]
    }

    #[tokio::test]
    async fn both_ends_obey_their_udp_options() {
        const BYTES: usize = 100_000;
        let udp = UdpOptions {
            disable_gso: true,
            max_mtu: 1280,
        };
        let [dialled, accepted] = connect(udp).await;
        let transfer = async |(mut send, mut receive): (SendStream, RecvStream)| {
            send.write_all(&vec![0; BYTES]).await.unwrap();
            send.finish().unwrap();
            receive.read_to_end(BYTES).await.unwrap();
        };
        tokio::join!(
            async { transfer(dialled.open_bi().await.unwrap()).await },
            async { transfer(accepted.accept_bi().await.unwrap()).await },
        );

        for stats in [dialled.stats(), accepted.stats()] {
            assert_eq!(stats.udp_tx.ios, stats.udp_tx.datagrams);
            assert!(stats.path.current_mtu <= 1232, "{stats:?}");
        }
    }

    #[tokio::test]
    async fn peer_connections_discover_jumbo_frames() {
        let [connection, _accepted] = connect(UdpOptions::default()).await;
        while connection.stats().path.current_mtu < MAX_PEER_PAYLOAD_BYTES {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}
