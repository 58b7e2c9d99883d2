//! A UDP socket for quinn that makes fewer system calls than quinn's own.
//!
//! quinn's socket is woken after each packet that it sends, only to learn that it is still writable.
//! It also reads until a read fails. For a lone check, that is a quarter of a node's system calls.
//!
//! This socket is registered for reading only, and takes a short read to mean that it is empty. That
//! relies on Linux's `recvmmsg`. Some other systems return one datagram however many are waiting.

use std::io::{self, ErrorKind, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use quinn::udp::{BATCH_SIZE, RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::{Sleep, sleep};

use super::config::MAX_PEER_PAYLOAD_BYTES;

/// The most that one send can carry over IPv4, even if the kernel splits it into packets. quinn drops
/// a larger one without an error, and so loses all of its packets.
const MAX_SEND_BYTES: usize = 65_507;

/// The packets of the largest size that fit into one send.
const MAX_SEGMENTS: usize = MAX_SEND_BYTES / MAX_PEER_PAYLOAD_BYTES as usize;

/// How long a connection waits when the send buffer is full. At 1 Gbit/s, even a small buffer of
/// 400 kB takes three times as long to drain.
const SEND_PAUSE: Duration = Duration::from_millis(1);

/// A socket that is registered with the runtime for reading only.
#[derive(Debug)]
pub(super) struct EndpointSocket {
    io: AsyncFd<UdpSocket>,
    state: UdpSocketState,
    /// Set by a send that finds the buffer full, and cleared by the connection that then pauses.
    is_full: AtomicBool,
}

impl EndpointSocket {
    /// Must be called within the runtime that will read from the socket.
    pub(super) fn register(socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        Self::new(socket).map(|socket| Arc::new(socket) as _)
    }

    #[expect(
        deprecated,
        reason = "its successor is unsafe, because of types that do not own their descriptor"
    )]
    fn new(socket: UdpSocket) -> io::Result<Self> {
        Ok(Self {
            state: UdpSocketState::new((&socket).into())?,
            io: AsyncFd::with_interest(socket, Interest::READABLE)?,
            is_full: AtomicBool::new(false),
        })
    }
}

impl AsyncUdpSocket for EndpointSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(SendPoller {
            socket: self,
            pause: None,
        })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let result = self.state.send(self.io.get_ref().into(), transmit);
        if matches!(&result, Err(error) if error.kind() == ErrorKind::WouldBlock) {
            self.is_full.store(true, Ordering::Relaxed);
        }
        result
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            let mut readable = ready!(self.io.poll_read_ready(cx))?;
            match self.state.recv(self.io.get_ref().into(), buffers, meta) {
                Ok(datagrams) => {
                    // A short read has emptied the socket, and the next datagram wakes it again.
                    if datagrams < buffers.len().min(BATCH_SIZE) {
                        readable.clear_ready();
                    }
                    return Poll::Ready(Ok(datagrams));
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => readable.clear_ready(),
                // Any other error concerns one datagram. Returning it would end the endpoint.
                Err(_) => {}
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.io.get_ref().local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments().min(MAX_SEGMENTS)
    }

    fn max_receive_segments(&self) -> usize {
        self.state.gro_segments()
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }
}

/// Lets one connection send at once, unless a send has just found the buffer full.
#[derive(Debug)]
struct SendPoller {
    socket: Arc<EndpointSocket>,
    pause: Option<Pin<Box<Sleep>>>,
}

impl UdpPoller for SendPoller {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.pause.is_none() && self.socket.is_full.swap(false, Ordering::Relaxed) {
            self.pause = Some(Box::pin(sleep(SEND_PAUSE)));
        }
        if let Some(pause) = &mut self.pause {
            ready!(pause.as_mut().poll(cx));
            self.pause = None;
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::time::{Instant, timeout};

    use super::*;

    fn bind() -> UdpSocket {
        UdpSocket::bind("127.0.0.1:0").unwrap()
    }

    async fn receive(socket: &EndpointSocket) -> usize {
        let mut bytes = [[0; 8]; BATCH_SIZE];
        let mut buffers = bytes.each_mut().map(|it| IoSliceMut::new(it));
        let mut meta = [RecvMeta::default(); BATCH_SIZE];
        let read = poll_fn(|cx| socket.poll_recv(cx, &mut buffers, &mut meta));
        let read = timeout(Duration::from_secs(30), read).await;
        read.expect("a datagram is left unread").unwrap()
    }

    #[tokio::test]
    async fn every_datagram_is_read_whatever_the_size_of_its_burst() {
        let socket = EndpointSocket::new(bind()).unwrap();
        let address = socket.local_addr().unwrap();
        let sender = bind();
        for burst in 1..=2 * BATCH_SIZE + 1 {
            for _ in 0..burst {
                sender.send_to(b"x", address).unwrap();
            }
            let mut received = 0;
            while received < burst {
                received += receive(&socket).await;
            }
            assert_eq!(received, burst);
        }
    }

    #[tokio::test]
    async fn the_kernel_accepts_the_largest_batch_of_the_largest_packets() {
        let socket = EndpointSocket::new(bind()).unwrap();
        let receiver = bind();
        let packet_bytes = usize::from(MAX_PEER_PAYLOAD_BYTES);
        let transmit = Transmit {
            destination: receiver.local_addr().unwrap(),
            ecn: None,
            contents: &vec![0; socket.max_transmit_segments() * packet_bytes],
            segment_size: Some(packet_bytes),
            src_ip: None,
        };
        // Unlike `send`, this reports every error.
        let sent = socket.state.try_send(socket.io.get_ref().into(), &transmit);
        sent.unwrap();
    }

    #[tokio::test(start_paused = true)]
    #[expect(clippy::disallowed_methods, reason = "the clock is paused")]
    async fn a_connection_pauses_once_for_a_full_buffer() {
        let socket = Arc::new(EndpointSocket::new(bind()).unwrap());
        let mut poller = Arc::clone(&socket).create_io_poller();
        for (is_full, must_pause) in [(false, false), (true, true), (false, false)] {
            socket.is_full.fetch_or(is_full, Ordering::Relaxed);
            let started = Instant::now();
            let writable = poll_fn(|cx| poller.as_mut().poll_writable(cx));
            writable.await.unwrap();
            assert_eq!(started.elapsed() >= SEND_PAUSE, must_pause);
        }
    }
}
