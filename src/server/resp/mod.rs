//! The Redis protocol, RESP2 and RESP3, with the commands `RATELIMIT` and redis-cell's
//! `CL.THROTTLE`, whose keys `DEL` resets. No command lowers a configured policy's counts.
//!
//! A connection reads whatever has arrived, parses it ([`codec`]), decides all checks in it as one
//! batch ([`pipeline`]) and writes the replies in command order with a single write. Commands that
//! do not need the limiter are handled by the [`session`].
//!
//! A connection does not read while a write is blocked, so TCP pushes back on a client that reads
//! slowly.

mod codec;
#[cfg(feature = "test-util")]
pub(crate) mod fuzz;
mod pipeline;
mod session;
#[cfg(test)]
mod tests;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ratelimit_cluster::proxy::Hop;
use ratelimit_core::protocol::call::{self, CallError};
use ratelimit_core::protocol::client::{MAX_BATCH_SIZE, PolicyKey};
use ratelimit_core::protocol::error::WireError;
use ratelimit_engine::CheckMode;
use ratelimit_transport::tls::web::WebTls;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use self::codec::{Parser, write_error, write_integer};
use self::pipeline::{NextStep, Pipeline, write_limiter_error};
use self::session::RespSession;
use super::auth::Authenticator;
use super::dispatch::{Dispatcher, Frontend, poll_once};
use super::shutdown::ShutdownSignal;
use super::tcp::{TcpFrontend, TlsListener, write_responses};

/// The protocol has no deadlines, and clients typically give up after a few seconds.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// The read size starts here and doubles whenever a read fills it.
const MIN_READ_BYTES: usize = 4 * 1024;
const MAX_READ_BYTES: usize = 64 * 1024;

/// Capacity of the output buffer that an idle connection retains.
const IDLE_OUTPUT_CAPACITY: usize = 4 * 1024;

/// Limits on discarding input after a protocol error.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_LINGER_BYTES: usize = 1 << 20;

/// Serves all connections of the RESP listener.
#[derive(Debug)]
pub(crate) struct RespFrontend {
    auth: Authenticator,
    tls: Option<TlsListener>,
    next_client_id: AtomicU64,
}

impl RespFrontend {
    pub(crate) fn new(auth: Authenticator, tls: Option<Arc<WebTls>>) -> Self {
        Self {
            auth,
            tls: tls.map(|tls| TlsListener::new(tls, Self::NAME)),
            next_client_id: AtomicU64::new(1),
        }
    }

    async fn serve_stream(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        peer: SocketAddr,
        dispatcher: Dispatcher,
        shutdown: ShutdownSignal,
    ) {
        let client_id = self.next_client_id.fetch_add(1, Ordering::Relaxed);
        let connection = RespConnection {
            stream,
            remote: peer.ip(),
            dispatcher: dispatcher.for_frontend(Frontend::Resp),
            session: RespSession::new(client_id, self.auth.clone()),
            parser: Parser::default(),
            input: Vec::new(),
            read_size: MIN_READ_BYTES,
            output: Vec::new(),
        };
        if let Err(error) = connection.serve(shutdown).await {
            tracing::debug!(address = %peer, %error, "connection lost");
        }
    }
}

impl TcpFrontend for RespFrontend {
    const NAME: &'static str = "resp";

    async fn serve(
        self: Arc<Self>,
        stream: TcpStream,
        peer: SocketAddr,
        dispatcher: Dispatcher,
        shutdown: ShutdownSignal,
    ) {
        let Some(tls) = &self.tls else {
            return self.serve_stream(stream, peer, dispatcher, shutdown).await;
        };
        // Boxed, so that connections without TLS do not pay for its buffers.
        let serve_tls = Box::pin(async {
            let timeout = dispatcher.limits().handshake_timeout;
            if let Ok(Some(stream)) = tls.accept(stream, peer, timeout, &shutdown).await {
                self.serve_stream(stream, peer, dispatcher, shutdown).await;
            }
        });
        serve_tls.await;
    }
}

struct RespConnection<S> {
    stream: S,
    remote: IpAddr,
    dispatcher: Dispatcher,
    session: RespSession,
    parser: Parser,
    /// Bytes that were read but not yet parsed as a complete command.
    input: Vec<u8>,
    read_size: usize,
    output: Vec<u8>,
}

/// What the client must send before a timeout. An authenticated client may stay idle indefinitely.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Awaiting {
    Token,
    RestOfCommand,
}

/// Whether a connection stays open after its input has been processed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Flow {
    Continue,
    Close,
}

impl<S: AsyncRead + AsyncWrite + Unpin> RespConnection<S> {
    async fn serve(mut self, shutdown: ShutdownSignal) -> io::Result<()> {
        let mut shutting_down = pin!(shutdown.triggered());
        let mut timer = pin!(sleep(Duration::ZERO));
        let mut timer_purpose = None;
        // Reads have priority below, so a busy client could starve the shutdown branch.
        while !shutdown.is_triggered() {
            let awaiting = self.awaiting();
            // Restart the timer only when the connection starts to wait for something else.
            if awaiting != timer_purpose
                && let Some(awaiting) = awaiting
            {
                let limits = self.dispatcher.limits();
                timer.set(sleep(match awaiting {
                    Awaiting::Token => limits.hello_timeout,
                    Awaiting::RestOfCommand => limits.slow_frame_timeout,
                }));
            }
            timer_purpose = awaiting;
            // All branches are cancel safe.
            let bytes_read = tokio::select! {
                biased;
                result = self.read() => result?,
                () = &mut timer, if timer_purpose.is_some() => {
                    return Err(io::ErrorKind::TimedOut.into());
                }
                () = &mut shutting_down => break,
            };
            let buffered = self.input.len();
            if bytes_read == 0 || self.process_input().await? == Flow::Close {
                return Ok(());
            }
            // The timer runs from the first byte of a command, so only a completed command restarts
            // it.
            if self.input.len() < buffered && timer_purpose == Some(Awaiting::RestOfCommand) {
                timer_purpose = None;
            }
        }

        // The node is shutting down. Still answer the commands that have already arrived.
        let has_read = matches!(poll_once(self.read()).await, Some(Ok(_)));
        if has_read && self.process_input().await? == Flow::Close {
            return Ok(());
        }
        self.stream.shutdown().await
    }

    const fn awaiting(&self) -> Option<Awaiting> {
        if !self.session.is_authenticated() {
            Some(Awaiting::Token)
        } else if self.input.is_empty() {
            None
        } else {
            Some(Awaiting::RestOfCommand)
        }
    }

    /// Appends the available bytes to `input`. Cancel safe.
    async fn read(&mut self) -> io::Result<usize> {
        self.input.reserve(self.read_size);
        let bytes_read = self.stream.read_buf(&mut self.input).await?;
        if bytes_read >= self.read_size {
            self.read_size = (self.read_size * 2).min(MAX_READ_BYTES);
        }
        Ok(bytes_read)
    }

    /// Executes all complete commands in `input` and writes their replies.
    async fn process_input(&mut self) -> io::Result<Flow> {
        let max_checks = self.dispatcher.limits().max_in_flight.min(MAX_BATCH_SIZE);
        loop {
            let mut pipeline = Pipeline::default();
            let (consumed, next) = pipeline.fill(
                &mut self.input,
                &mut self.parser,
                &mut self.session,
                max_checks,
            );
            let results = self
                .dispatcher
                .decide(&pipeline.checks(), CheckMode::Consume, CHECK_TIMEOUT)
                .await;
            pipeline.write_replies(&results, &mut self.output);
            if let Some((caller, targets)) = pipeline.deletion() {
                let dispatcher =
                    self.dispatcher
                        .for_caller(caller.clone(), self.remote, Hop::Client);
                match delete(&dispatcher, targets).await {
                    Ok(deleted) => write_integer(&mut self.output, deleted),
                    Err(error) => write_limiter_error(&mut self.output, &error),
                }
            }
            self.input.drain(..consumed);
            if let NextStep::Invalid(error) = next {
                write_error(
                    &mut self.output,
                    format_args!("ERR Protocol error: {error}"),
                );
            }
            self.flush().await?;
            match next {
                NextStep::ParseMore => {}
                NextStep::ReadMore => break,
                NextStep::Quit => return self.stream.shutdown().await.map(|()| Flow::Close),
                NextStep::Invalid(error) => {
                    tracing::debug!(%error, "connection closed: protocol error");
                    drop(timeout(LINGER_TIMEOUT, self.linger()).await);
                    return Ok(Flow::Close);
                }
            }
        }
        if self.input.is_empty() && self.input.capacity() > self.read_size {
            self.input.shrink_to(MIN_READ_BYTES);
        }
        Ok(Flow::Continue)
    }

    async fn flush(&mut self) -> io::Result<()> {
        if self.output.is_empty() {
            return Ok(());
        }
        let admission = self.dispatcher.admission();
        write_responses(&mut self.stream, self.remote, &self.output, admission).await?;
        self.output.clear();
        if self.output.capacity() > IDLE_OUTPUT_CAPACITY.max(self.read_size) {
            self.output.shrink_to(IDLE_OUTPUT_CAPACITY);
        }
        Ok(())
    }

    /// Shuts down the sending side and discards input. Closing with unread input would reset the
    /// connection, and the client might never see the error.
    async fn linger(&mut self) -> io::Result<()> {
        self.stream.shutdown().await?;
        let mut discarded = 0;
        while discarded < MAX_LINGER_BYTES {
            self.input.clear();
            match self.read().await? {
                0 => break,
                bytes_read => discarded += bytes_read,
            }
        }
        Ok(())
    }
}

/// Resets `targets` in order, and returns how many of them had counts. Stops at the first error.
async fn delete(dispatcher: &Dispatcher, targets: Vec<PolicyKey<'_>>) -> Result<u64, WireError> {
    let mut deleted = 0;
    for target in targets {
        let reset = call::key::reset(target);
        let response = dispatcher.command(reset.request(), CHECK_TIMEOUT).await;
        match reset.result(response) {
            Ok(permits) => deleted += u64::from(permits > 0),
            // The key may be quarantined, so it was not deleted. `DEL` cannot name the key's
            // limits, so an error could go on for much longer than the key's own quarantine.
            Err(CallError::Failed(WireError::CommandRefused { .. })) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(deleted)
}
