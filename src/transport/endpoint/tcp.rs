//! TCP sockets for the protocols beside QUIC.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};
use tokio::net::TcpStream;

use crate::transport::error::TransportError;

/// Connections that wait to be accepted, at most; more are not answered and try again.
const BACKLOG: i32 = 1024;

/// Bytes that the system keeps of a connection in each direction, of which Linux makes twice as many: room for
/// some thousand commands in a pipeline, and for their answers. It would go up to several megabytes by
/// itself, for whoever does not read, and the node would have as much to do for who has gone.
const BUFFER_BYTES: usize = 256 * 1024;

/// How long a connection is silent until the system asks whether the other end is still there, how
/// often it asks again, and after how many questions it gives up: one whose client has vanished would
/// keep its place for ever.
const SILENT_MAX: Duration = Duration::from_secs(60);
const ASK_INTERVAL: Duration = Duration::from_secs(10);
const ASKS_MAX: u32 = 6;

/// Sets up a connection that was accepted.
///
/// # Errors
/// The system's: the connection is lost.
pub(crate) fn configure_tcp(stream: &TcpStream) -> io::Result<()> {
    // Answers are small and somebody waits for each.
    stream.set_nodelay(true)?;
    let keepalive = TcpKeepalive::new()
        .with_time(SILENT_MAX)
        .with_interval(ASK_INTERVAL)
        .with_retries(ASKS_MAX);
    SockRef::from(stream).set_tcp_keepalive(&keepalive)
}

/// Binds `count` listeners to one address, among which the system shares out the connections. Port 0
/// takes a free one.
pub(crate) fn bind_tcp(
    address: SocketAddr,
    count: usize,
) -> Result<Vec<TcpListener>, TransportError> {
    if count <= 1 {
        return Ok(vec![listener(address, false)?]);
    }
    // As for QUIC: one that does not share its port finds out whether another process has it.
    let probe = listener(address, false)?;
    let address = probe
        .local_addr()
        .map_err(|source| TransportError::Socket { address, source })?;
    drop(probe);
    (0..count).map(|_| listener(address, true)).collect()
}

fn listener(address: SocketAddr, share_port: bool) -> Result<TcpListener, TransportError> {
    open(address, share_port).map_err(|source| match source.kind() {
        io::ErrorKind::AddrInUse => TransportError::AddressInUse { address },
        _other => TransportError::Socket { address, source },
    })
}

fn open(address: SocketAddr, share_port: bool) -> io::Result<TcpListener> {
    let domain = Domain::for_address(address);
    let socket = Socket::new(domain, Type::STREAM, Some(Protocol::TCP))?;
    // A restarted node must not wait for old connections to be forgotten.
    socket.set_reuse_address(true)?;
    if share_port {
        socket.set_reuse_port(true)?;
    }
    // Connections have the sizes of their listener.
    socket.set_send_buffer_size(BUFFER_BYTES)?;
    socket.set_recv_buffer_size(BUFFER_BYTES)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_connection_that_was_accepted_notices_that_its_client_has_vanished() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let (stream, _peer) = listener.accept().await.unwrap();
        configure_tcp(&stream).unwrap();
        assert!(SockRef::from(&stream).keepalive().unwrap());
    }

    #[tokio::test]
    async fn the_system_keeps_little_of_a_connection_that_was_accepted() {
        let listener = bind_tcp("127.0.0.1:0".parse().unwrap(), 1).unwrap();
        let listener = listener.into_iter().next().unwrap();
        let listener = tokio::net::TcpListener::from_std(listener).unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let (stream, _peer) = listener.accept().await.unwrap();
        let stream = SockRef::from(&stream);
        for bytes in [stream.send_buffer_size(), stream.recv_buffer_size()] {
            assert!(bytes.unwrap() <= 2 * BUFFER_BYTES);
        }
    }
}
