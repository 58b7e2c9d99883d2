//! UDP sockets for QUIC, and TCP listeners for the other protocols.
//!
//! Each worker has its own socket. They share a port through `SO_REUSEPORT`, and the kernel
//! distributes connections among them.

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use quinn::{AsyncUdpSocket, Endpoint, EndpointConfig, ServerConfig, TokioRuntime};
use ratelimit_core::runtime::simulation;
use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};
use tokio::net::TcpStream;

use crate::TransportError;

/// Absorbs a pause of a few milliseconds in one worker under full load. The kernel may grant less
/// (`net.core.rmem_max`).
const UDP_BUFFER_BYTES: usize = 4 * 1024 * 1024;

const TCP_BACKLOG: i32 = 1024;

/// The kernel buffer in each direction, which Linux doubles. It fits a few thousand pipelined
/// commands and their responses. Auto-tuning would grow it to megabytes for a client that does not
/// read, and leave the node that much work for a client that has disconnected.
const TCP_BUFFER_BYTES: usize = 256 * 1024;

/// Without TCP keep-alive, a vanished client would occupy a connection permit forever.
const TCP_KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
const TCP_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const TCP_KEEPALIVE_PROBES: u32 = 6;

/// A bound UDP socket that is not yet registered with a runtime.
#[derive(Debug)]
pub enum QuicSocket {
    Os(UdpSocket),
    Simulated(Arc<dyn AsyncUdpSocket>),
}

impl QuicSocket {
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Os(socket) => socket.local_addr(),
            Self::Simulated(socket) => socket.local_addr(),
        }
    }

    /// Returns a second handle to the socket.
    pub fn duplicate(&self) -> Result<Self, TransportError> {
        match self {
            Self::Os(socket) => {
                let unknown = SocketAddr::from(([0, 0, 0, 0], 0));
                let address = socket.local_addr().unwrap_or(unknown);
                let duplicate = socket.try_clone().map(Self::Os);
                duplicate.map_err(|error| TransportError::from_io(address, error))
            }
            Self::Simulated(socket) => Ok(Self::Simulated(Arc::clone(socket))),
        }
    }

    /// Must be called within the tokio runtime that will drive the endpoint and its connections.
    pub(super) fn into_endpoint(
        self,
        config: EndpointConfig,
        server: Option<ServerConfig>,
    ) -> io::Result<Endpoint> {
        let socket = match self {
            #[cfg(target_os = "linux")]
            Self::Os(socket) => super::udp::EndpointSocket::register(socket)?,
            #[cfg(not(target_os = "linux"))]
            Self::Os(socket) => quinn::Runtime::wrap_udp_socket(&TokioRuntime, socket)?,
            Self::Simulated(socket) => socket,
        };
        Endpoint::new_with_abstract_socket(config, server, socket, Arc::new(TokioRuntime))
    }
}

impl From<Socket> for QuicSocket {
    fn from(socket: Socket) -> Self {
        Self::Os(socket.into())
    }
}

/// Binds `count` UDP sockets to `address`. If its port is 0, they all get the same free port.
pub fn bind(address: SocketAddr, count: usize) -> Result<Vec<QuicSocket>, TransportError> {
    if let Some(host) = simulation::host() {
        let socket = host
            .bind(address)
            .map_err(|error| TransportError::from_io(address, error))?;
        return Ok(vec![QuicSocket::Simulated(socket)]);
    }
    bind_shared(address, count, udp_socket)
}

/// Binds `count` TCP listeners to `address`. If its port is 0, they all get the same free port.
pub fn bind_tcp(address: SocketAddr, count: usize) -> Result<Vec<TcpListener>, TransportError> {
    bind_shared(address, count, tcp_listener)
}

/// Sets the socket options of an accepted TCP connection.
pub fn configure_tcp(stream: &TcpStream) -> io::Result<()> {
    // Responses are small and latency-sensitive.
    stream.set_nodelay(true)?;
    let keepalive = TcpKeepalive::new()
        .with_time(TCP_KEEPALIVE_IDLE)
        .with_interval(TCP_KEEPALIVE_INTERVAL)
        .with_retries(TCP_KEEPALIVE_PROBES);
    SockRef::from(stream).set_tcp_keepalive(&keepalive)
}

fn bind_shared<T: From<Socket>>(
    address: SocketAddr,
    count: usize,
    open: fn(SocketAddr, bool) -> io::Result<Socket>,
) -> Result<Vec<T>, TransportError> {
    let error = |error| TransportError::from_io(address, error);
    // `SO_REUSEPORT` would also share the port with another process of the same user, which would
    // silently get half of the connections. Binding exclusively first detects that, and resolves
    // port 0 to a port that is really free.
    let exclusive = open(address, false).map_err(error)?;
    if count <= 1 {
        return Ok(vec![exclusive.into()]);
    }
    let bound = exclusive.local_addr().map_err(error)?;
    let bound = bound.as_socket().expect("an IP socket has an IP address");
    drop(exclusive);
    let sockets = (0..count).map(|_| open(bound, true).map(T::from));
    sockets.collect::<io::Result<_>>().map_err(error)
}

fn udp_socket(address: SocketAddr, reuse_port: bool) -> io::Result<Socket> {
    let socket = new_socket(address, Type::DGRAM, Protocol::UDP, reuse_port)?;
    for result in [
        socket.set_recv_buffer_size(UDP_BUFFER_BYTES),
        socket.set_send_buffer_size(UDP_BUFFER_BYTES),
    ] {
        // Smaller buffers still work; they just drop more packets in a burst.
        if let Err(error) = result {
            tracing::debug!(%error, "cannot enlarge a socket buffer");
        }
    }
    socket.bind(&address.into())?;
    Ok(socket)
}

fn tcp_listener(address: SocketAddr, reuse_port: bool) -> io::Result<Socket> {
    let socket = new_socket(address, Type::STREAM, Protocol::TCP, reuse_port)?;
    // A restarted node must not wait for old connections to leave TIME_WAIT.
    socket.set_reuse_address(true)?;
    // Accepted connections inherit these sizes.
    socket.set_send_buffer_size(TCP_BUFFER_BYTES)?;
    socket.set_recv_buffer_size(TCP_BUFFER_BYTES)?;
    socket.bind(&address.into())?;
    socket.listen(TCP_BACKLOG)?;
    Ok(socket)
}

fn new_socket(
    address: SocketAddr,
    kind: Type,
    protocol: Protocol,
    reuse_port: bool,
) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind, Some(protocol))?;
    socket.set_nonblocking(true)?;
    if reuse_port {
        // Windows has no such option. Clients may run there, but only nodes share ports.
        #[cfg(unix)]
        socket.set_reuse_port(true)?;
    }
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the accepted end of a new connection, and the client's end.
    async fn accept_one() -> (TcpStream, TcpStream) {
        let mut listeners = bind_tcp("127.0.0.1:0".parse().unwrap(), 1).unwrap();
        let listener = tokio::net::TcpListener::from_std(listeners.remove(0)).unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await;
        (listener.accept().await.unwrap().0, client.unwrap())
    }

    #[tokio::test]
    async fn accepted_connections_use_keepalive() {
        let (stream, _client) = accept_one().await;
        configure_tcp(&stream).unwrap();
        assert!(SockRef::from(&stream).keepalive().unwrap());
    }

    #[tokio::test]
    async fn accepted_connections_have_small_kernel_buffers() {
        let (stream, _client) = accept_one().await;
        let socket = SockRef::from(&stream);
        for bytes in [socket.send_buffer_size(), socket.recv_buffer_size()] {
            assert!(bytes.unwrap() <= 2 * TCP_BUFFER_BYTES);
        }
    }

    #[test]
    fn sockets_share_a_port_that_no_other_group_can_bind() {
        let sockets = bind("127.0.0.1:0".parse().unwrap(), 3).unwrap();
        let address = sockets[0].local_addr().unwrap();
        assert!(sockets.iter().all(|s| s.local_addr().unwrap() == address));
        for count in [1, 2] {
            let message = bind(address, count).unwrap_err().to_string();
            assert!(message.contains(&address.to_string()), "{message}");
            assert!(message.contains("another process uses it"), "{message}");
        }
    }
}
