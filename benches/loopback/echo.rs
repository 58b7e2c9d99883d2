//! A bare `quinn` echo server and its client, as a baseline.

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{ClientConfig, Connection, Endpoint, RecvStream, SendStream, ServerConfig};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};

use crate::runtime;

/// The message size, roughly that of a check and of its response.
pub(crate) const MESSAGE_BYTES: usize = 32;

/// The maximum number of chunks taken from a stream in one read.
const MAX_CHUNKS: usize = 32;

/// The server's self-signed certificate and its key.
static CERTIFICATE: LazyLock<(CertificateDer<'static>, Vec<u8>)> = LazyLock::new(|| {
    let names = vec!["localhost".to_owned()];
    let generated = rcgen::generate_simple_self_signed(names).expect("a certificate");
    (
        generated.cert.der().clone(),
        generated.signing_key.serialize_der(),
    )
});

/// A stream to an echo server, with the handles that keep it open.
pub(crate) struct EchoStream {
    _endpoint: Endpoint,
    _connection: Connection,
    pub(crate) send: SendStream,
    pub(crate) recv: RecvStream,
}

fn loopback() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 0))
}

fn server_config() -> ServerConfig {
    let (certificate, key) = &*CERTIFICATE;
    let key = PrivatePkcs8KeyDer::from(key.clone());
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let tls = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("TLS 1.3")
        .with_no_client_auth()
        .with_single_cert(vec![certificate.clone()], key.into())
        .expect("a server's certificate");
    let tls = QuicServerConfig::try_from(tls).expect("QUIC's ciphers");
    ServerConfig::with_crypto(Arc::new(tls))
}

fn client_config() -> ClientConfig {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CERTIFICATE.0.clone()).expect("a root");
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let tls = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("TLS 1.3")
        .with_root_certificates(roots)
        .with_no_client_auth();
    let tls = QuicClientConfig::try_from(tls).expect("QUIC's ciphers");
    ClientConfig::new(Arc::new(tls))
}

/// Starts an echo server on its own thread, which runs until the process exits.
pub(crate) fn serve() -> SocketAddr {
    let (sender, address) = std::sync::mpsc::sync_channel(1);
    std::thread::spawn(move || {
        runtime().block_on(async move {
            let endpoint = Endpoint::server(server_config(), loopback()).expect("a socket");
            let address = endpoint.local_addr().expect("an address");
            sender.send(address).expect("the receiver is waiting");
            while let Some(incoming) = endpoint.accept().await {
                tokio::spawn(async move {
                    let connection = incoming.await.expect("a handshake");
                    while let Ok((send, recv)) = connection.accept_bi().await {
                        tokio::spawn(echo_stream(send, recv));
                    }
                });
            }
        });
    });
    address.recv().expect("the server's address")
}

/// Echoes the stream, writing everything from one read at once.
async fn echo_stream(mut send: SendStream, mut recv: RecvStream) {
    let mut chunks = [const { Bytes::new() }; MAX_CHUNKS];
    while let Ok(Some(count)) = recv.read_chunks(&mut chunks).await {
        let Some(chunks) = chunks.get_mut(..count) else {
            return;
        };
        if send.write_all_chunks(chunks).await.is_err() {
            return;
        }
    }
}

/// Opens a stream to an echo server from a new socket.
pub(crate) async fn connect(address: SocketAddr) -> EchoStream {
    let mut endpoint = Endpoint::client(loopback()).expect("a socket");
    endpoint.set_default_client_config(client_config());
    let connecting = endpoint.connect(address, "localhost").expect("a name");
    let connection = connecting.await.expect("a handshake");
    let (send, recv) = connection.open_bi().await.expect("a stream");
    EchoStream {
        _endpoint: endpoint,
        _connection: connection,
        send,
        recv,
    }
}
