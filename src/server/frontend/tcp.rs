//! The accept loop, TLS handshake and write path shared by the TCP frontends.

use std::io::{self, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http::Extensions;
use ratelimit_cluster::audit::Protocol;
use ratelimit_core::runtime::spawn_low_priority;
use ratelimit_core::telemetry::LogThrottle;
use ratelimit_engine::storage::time_in_writes;
use ratelimit_transport::endpoint::configure_tcp;
use ratelimit_transport::tls::web::WebTls;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinSet, yield_now};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::admission::Admission;
use crate::admission::preauth::PreAuth;
use crate::auth::{AccessError, log_refusal};
use crate::dispatch::{Dispatcher, poll_once};
use crate::shutdown::{ShutdownSignal, log_panic};

/// Pause after a failed `accept`, which usually means that the process is out of file descriptors.
pub(crate) const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// How many connections are accepted before the open ones get a turn.
///
/// A new connection costs as much as several checks, and a proxy opens one whenever all of its others
/// are busy. If accepting came first, a short delay would cause ever more of them.
const ACCEPTS_PER_TURN: u128 = 8;

/// A turn accepts one more connection for each such time for which writes have blocked the worker.
///
/// Writes are not load: one stores all checks of a turn, and takes just as long if there are fewer.
/// With writes of 150 ms, [`ACCEPTS_PER_TURN`] alone would let in only 53 connections a second.
const WRITE_TIME_PER_ACCEPT: Duration = Duration::from_micros(200);

/// A protocol served over TCP.
pub(crate) trait TcpFrontend: Send + Sync + 'static {
    /// The protocol's name in logs.
    const NAME: &'static str;

    /// Whether its connections can carry checks, and so give way to the node's other work.
    const SERVES_CHECKS: bool = true;

    /// What to send on a connection that the node has no room for, before it is closed.
    fn refusal(&self) -> Option<&'static [u8]> {
        None
    }

    /// How long a new connection has to show its credentials, or `None` if it needs none. Until it
    /// does, it is [bounded](crate::admission::preauth).
    fn grace_period(&self) -> Option<Duration>;

    /// Serves one connection.
    ///
    /// After `shutdown` is triggered it must respond to the requests that it has read and then
    /// return. The future is dropped if the drain times out or the connection is shed.
    fn serve(
        self: Arc<Self>,
        stream: TcpStream,
        peer: SocketAddr,
        preauth: PreAuth,
        dispatcher: Dispatcher,
        shutdown: ShutdownSignal,
    ) -> impl Future<Output = ()> + Send;
}

/// An HTTP request extension with the address of the TCP peer, which is either the client or a
/// proxy.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RemoteAddress(pub(crate) IpAddr);

impl RemoteAddress {
    /// Returns the address in a request's extensions. Only tests send a request without one.
    pub(crate) fn of(extensions: &Extensions) -> IpAddr {
        let remote = extensions.get::<Self>();
        remote.map_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED), |remote| remote.0)
    }
}

/// Accepts connections until `shutdown` is triggered, then drains and closes them.
///
/// Must run on the runtime that drives `listener`. Dropping the future aborts all connections.
pub(crate) async fn serve<F: TcpFrontend>(
    listener: TcpListener,
    frontend: Arc<F>,
    dispatcher: Dispatcher,
    shutdown: ShutdownSignal,
) {
    let protocol = F::NAME;
    let preauth_limiter = dispatcher.admission().preauth();
    let mut connections = JoinSet::new();
    let mut rejection_log = LogThrottle::default();
    let mut shutting_down = pin!(shutdown.triggered());

    let mut accepts_left = ACCEPTS_PER_TURN;
    loop {
        if accepts_left == 0 {
            let earlier_writes = time_in_writes();
            yield_now().await;
            let blocked = time_in_writes().saturating_sub(earlier_writes);
            accepts_left =
                ACCEPTS_PER_TURN + blocked.as_micros() / WRITE_TIME_PER_ACCEPT.as_micros();
        }
        let accepted = tokio::select! {
            biased;
            () = &mut shutting_down => break,
            Some(result) = connections.join_next() => {
                log_panic(result);
                continue;
            }
            accepted = listener.accept() => accepted,
        };
        accepts_left -= 1;
        let (stream, peer) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, protocol, "cannot accept a connection");
                sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        let Some(mut permit) = dispatcher.admission().admit_tcp(peer.ip()) else {
            dispatcher.recorder().record_overload();
            if let Some(refusal) = frontend.refusal() {
                refuse(stream, refusal);
            }
            let now = Duration::from_nanos(dispatcher.now().as_ns());
            if let Some(suppressed) = rejection_log.check(now) {
                tracing::warn!(
                    address = %peer,
                    protocol,
                    suppressed,
                    "TCP connection refused: max_connections or the open file limit reached"
                );
            }
            continue;
        };
        if let Err(error) = configure_tcp(&stream) {
            tracing::debug!(address = %peer, %error, "connection lost");
            continue;
        }
        let preauth = match frontend.grace_period() {
            Some(grace) => preauth_limiter.admit(peer.ip(), grace),
            None => PreAuth::default(),
        };
        let making_room = preauth.clone().make_room();
        let serving = Arc::clone(&frontend).serve(
            stream,
            peer,
            preauth.clone(),
            dispatcher.clone(),
            shutdown.clone(),
        );
        let dispatcher = dispatcher.clone();
        let connection = async move {
            tokio::select! {
                biased;
                () = permit.wait_until_shed() => {
                    dispatcher.recorder().record_overload();
                    tracing::debug!(
                        address = %peer,
                        protocol,
                        "connection shed: max_connections reached and this host has the most"
                    );
                }
                // A connection that is about to be displaced may have its token waiting to be read.
                () = serving => {}
                () = preauth.displaced() => {}
            }
        };
        if F::SERVES_CHECKS {
            spawn_low_priority(&mut connections, connection);
        } else {
            connections.spawn(connection);
        }
        tokio::select! {
            biased;
            () = making_room => {}
            () = &mut shutting_down => break,
        }
    }
    drop(listener);
    shutdown.drain(&mut connections, protocol).await;
    connections.shutdown().await;
}

/// Sends `refusal` and closes the connection. It never waits, not even for a request, because the
/// node may have no file descriptor to spare. The send buffer of a new socket has room.
fn refuse(stream: TcpStream, refusal: &[u8]) {
    let sent = stream
        .into_std()
        .and_then(|mut stream| stream.write_all(refusal));
    if let Err(error) = sent {
        tracing::debug!(%error, "connection lost");
    }
}

/// The TLS side of a listener.
#[derive(Debug)]
pub(crate) struct TlsListener {
    tls: Arc<WebTls>,
    protocol: Protocol,
}

/// A TLS handshake has failed or timed out, and that has been logged.
#[derive(Debug)]
pub(crate) struct HandshakeFailed;

impl TlsListener {
    pub(crate) fn new(tls: Arc<WebTls>, protocol: Protocol) -> Self {
        Self { tls, protocol }
    }

    /// Runs [`accept_tls`] within `time_limit`. Also returns `None` on shutdown.
    pub(crate) async fn accept(
        &self,
        stream: TcpStream,
        peer: SocketAddr,
        time_limit: Duration,
        shutdown: &ShutdownSignal,
    ) -> Result<Option<TlsStream<TcpStream>>, HandshakeFailed> {
        let result = tokio::select! {
            biased;
            () = shutdown.triggered() => return Ok(None),
            result = timeout(time_limit, accept_tls(&self.tls, stream)) => result,
        };
        match result {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => {
                let error = AccessError::Handshake(error.to_string());
                log_refusal(self.protocol, peer.ip(), None, &error);
            }
            Err(_) => tracing::debug!(address = %peer, "TLS handshake timed out"),
        }
        Err(HandshakeFailed)
    }

    /// Runs `serve` on an accepted stream, until the client's certificate is revoked or expires.
    pub(crate) async fn serve_while_valid<F: Future<Output = ()>>(
        &self,
        stream: TlsStream<TcpStream>,
        peer: SocketAddr,
        serve: impl FnOnce(TlsStream<TcpStream>) -> F,
    ) {
        let (_, session) = stream.get_ref();
        let chain = session.peer_certificates().unwrap_or_default().to_vec();
        let revocations = self.tls.revocations();
        tokio::select! {
            // A certificate that is revoked already must not get a single request through.
            biased;
            code = revocations.wait_until_invalid(&chain) => {
                let error = AccessError::InvalidCertificate(code.as_str());
                log_refusal(self.protocol, peer.ip(), None, &error);
            }
            () = serve(stream) => {}
        }
    }
}

/// Returns `None` if the peer disconnects without sending anything, as a TCP health check does.
pub(crate) async fn accept_tls(
    tls: &WebTls,
    stream: TcpStream,
) -> io::Result<Option<TlsStream<TcpStream>>> {
    if !matches!(stream.peek(&mut [0]).await, Ok(1..)) {
        return Ok(None);
    }
    let acceptor = TlsAcceptor::from(tls.current());
    acceptor.accept(stream).await.map(Some)
}

/// Writes and flushes `responses` to the client at `reader`.
///
/// # Errors
/// Besides I/O errors, fails if the client does not read them in time or its host has too many
/// unread bytes.
pub(crate) async fn write_responses(
    stream: &mut (impl AsyncWrite + Unpin),
    reader: IpAddr,
    responses: &[u8],
    admission: &Admission,
) -> io::Result<()> {
    let mut write = pin!(async {
        stream.write_all(responses).await?;
        stream.flush().await
    });
    if let Some(result) = poll_once(&mut write).await {
        return result;
    }
    let _permit = admission
        .reserve_unread_tcp(reader, responses.len())
        .ok_or(io::ErrorKind::QuotaExceeded)?;
    timeout(admission.limits().slow_reader_timeout, write).await?
}
