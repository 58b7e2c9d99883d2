//! The Redis protocol, RESP2 and RESP3, with the commands `RATELIMIT` and redis-cell's
//! `CL.THROTTLE`, whose keys `DEL` resets. No command lowers a configured policy's counts.
//!
//! A connection reads whatever has arrived, parses it ([`codec`]), and starts all checks in it as one
//! batch ([`pipeline`]). It goes on reading while that batch waits for its commit, and writes the
//! replies in command order ([`pending`]). Any other command waits for the checks before it. Those
//! that do not need the limiter are handled by the [`session`].
//!
//! A connection does not read while a write is blocked, so TCP pushes back on a client that reads
//! slowly.

mod codec;
#[cfg(feature = "test-util")]
pub(crate) mod fuzz;
mod pending;
mod pipeline;
mod session;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{io, mem};

use ratelimit_cluster::audit::Protocol;
use ratelimit_cluster::proxy::Hop;
use ratelimit_core::protocol::call::{self, CallError};
use ratelimit_core::protocol::client::PolicyKey;
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::runtime::containment::Contained;
use ratelimit_core::runtime::yield_if_turn_is_over;
use ratelimit_core::types::MonoTime;
use ratelimit_transport::tls::web::WebTls;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use self::codec::{Parser, write_error, write_integer};
use self::pending::PendingReplies;
use self::pipeline::{BarrierCommand, NextStep, Pipeline, write_limiter_error};
use self::session::RespSession;
use super::admission::preauth::{self, PreAuth};
use super::auth::Authenticator;
use super::dispatch::activity::Frontend;
use super::dispatch::{Dispatcher, poll_once};
use super::frontend::tcp::{TcpFrontend, TlsListener, write_responses};
use super::shutdown::ShutdownSignal;

/// The protocol has no deadlines, and clients typically give up after a few seconds.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// The read size starts here and doubles whenever a read fills it.
const MIN_READ_BYTES: usize = 4 * 1024;
const MAX_READ_BYTES: usize = 64 * 1024;

/// Replies beyond this size are written before more commands are parsed, because a short command can
/// have a long reply.
const MAX_BUFFERED_OUTPUT_BYTES: usize = 64 * 1024;

/// Capacity of the output buffer that an idle connection retains.
const IDLE_OUTPUT_CAPACITY: usize = 4 * 1024;

/// The most memory that a byte of input can take, as a short command with a long error does.
const MAX_AMPLIFICATION: usize = 64;

/// Limits on discarding input before a connection is closed.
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
            tls: tls.map(|tls| TlsListener::new(tls, Protocol::Redis)),
            next_client_id: AtomicU64::new(1),
        }
    }

    async fn serve_stream(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        peer: SocketAddr,
        preauth: PreAuth,
        dispatcher: Dispatcher,
        shutdown: ShutdownSignal,
    ) {
        let client_id = self.next_client_id.fetch_add(1, Ordering::Relaxed);
        let dispatcher = dispatcher.for_frontend(Frontend::Resp);
        let connection = RespConnection {
            stream,
            remote: peer.ip(),
            dispatcher: &dispatcher,
            session: RespSession::new(client_id, self.auth.clone(), peer.ip()),
            preauth,
            peak_input_bytes: 0,
            parser: Parser::default(),
            input: Vec::new(),
            read_size: MIN_READ_BYTES,
            pending: PendingReplies::new(&dispatcher),
            opened_at: dispatcher.now(),
            has_checked: false,
        };
        if let Err(error) = connection.serve(shutdown).await {
            tracing::debug!(address = %peer, %error, "connection lost");
        }
    }
}

impl TcpFrontend for RespFrontend {
    const NAME: &'static str = "resp";

    fn grace_period(&self) -> Option<Duration> {
        preauth::grace_period(self.auth.requires_token(), self.tls.is_some())
    }

    async fn serve(
        self: Arc<Self>,
        stream: TcpStream,
        peer: SocketAddr,
        preauth: PreAuth,
        dispatcher: Dispatcher,
        shutdown: ShutdownSignal,
    ) {
        let Some(tls) = &self.tls else {
            return self
                .serve_stream(stream, peer, preauth, dispatcher, shutdown)
                .await;
        };
        // Boxed, so that connections without TLS do not pay for its buffers.
        let serve_tls = Box::pin(async {
            let timeout = dispatcher.limits().handshake_timeout;
            if let Ok(Some(stream)) = tls.accept(stream, peer, timeout, &shutdown).await {
                if !self.auth.requires_token() {
                    preauth.finish();
                }
                let serve = |stream| self.serve_stream(stream, peer, preauth, dispatcher, shutdown);
                tls.serve_while_valid(stream, peer, serve).await;
            }
        });
        serve_tls.await;
    }
}

struct RespConnection<'a, S> {
    stream: S,
    remote: IpAddr,
    dispatcher: &'a Dispatcher,
    session: RespSession,
    preauth: PreAuth,
    /// The greatest length that `input` has had.
    peak_input_bytes: usize,
    parser: Parser,
    /// Bytes that were read but not yet parsed as a complete command.
    input: Vec<u8>,
    read_size: usize,
    pending: PendingReplies<'a>,
    opened_at: MonoTime,
    /// Whether the client has sent a check, which a health probe never does.
    has_checked: bool,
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

impl<'a, S: AsyncRead + AsyncWrite + Unpin> RespConnection<'a, S> {
    async fn serve(mut self, shutdown: ShutdownSignal) -> io::Result<()> {
        let mut shutting_down = pin!(shutdown.triggered());
        let mut timer = pin!(sleep(Duration::ZERO));
        let mut timer_purpose = None;
        // Reads have priority below, so a busy client could starve the shutdown branch.
        while !shutdown.is_triggered() && !self.should_reconnect() {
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
                () = self.pending.next() => {
                    self.flush().await?;
                    continue;
                }
                result = read(&mut self.stream, &mut self.input, &mut self.read_size) => result?,
                () = &mut timer, if timer_purpose.is_some() => {
                    return Err(io::ErrorKind::TimedOut.into());
                }
                () = &mut shutting_down => break,
            };
            let buffered = self.input.len();
            self.peak_input_bytes = self.peak_input_bytes.max(buffered);
            // A client that has closed only its sending side still gets its replies.
            if bytes_read == 0 || self.process_input().await? == Flow::Close {
                return self.finish_replies().await;
            }
            // The timer runs from the first byte of a command, so only a completed command restarts
            // it.
            if self.input.len() < buffered && timer_purpose == Some(Awaiting::RestOfCommand) {
                timer_purpose = None;
            }
        }

        // The node ends the connection. Still answer the commands that have already arrived.
        let last_read = read(&mut self.stream, &mut self.input, &mut self.read_size);
        let has_read = matches!(poll_once(last_read).await, Some(Ok(_)));
        if has_read && self.process_input().await? == Flow::Close {
            return Ok(());
        }
        self.finish_replies().await?;
        // An idle client would hold up the node's shutdown for as long as its connection lingers.
        if shutdown.is_triggered() {
            return self.stream.shutdown().await;
        }
        self.linger().await;
        Ok(())
    }

    fn should_reconnect(&self) -> bool {
        self.has_checked && self.dispatcher.lifecycle().should_reconnect(self.opened_at)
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

    /// Starts all complete commands in `input`, and writes the replies that are ready.
    async fn process_input(&mut self) -> io::Result<Flow> {
        // Taken out, because the commands borrow from it.
        let mut input = mem::take(&mut self.input);
        let mut parsed = 0;
        let next = loop {
            self.pending.poll_during(yield_if_turn_is_over()).await;
            // A command that changes the caller ends its pipeline.
            let dispatcher = match self.session.refresh_caller() {
                Some(caller) => self.dispatcher.for_caller(caller.clone(), Hop::Client),
                None => self.dispatcher.clone(),
            };
            let mut pipeline = Pipeline::new(&dispatcher);
            let (consumed, next) = pipeline.fill(
                &mut input[parsed..],
                &mut self.parser,
                &mut self.session,
                self.pending.max_replies(),
            );
            parsed += consumed;
            self.run_pipeline(pipeline, &dispatcher).await?;
            if next != NextStep::ParseMore {
                break next;
            }
            if self.pending.output.len() > MAX_BUFFERED_OUTPUT_BYTES {
                self.flush().await?;
            }
        };
        self.flush().await?;

        input.drain(..parsed);
        if input.is_empty() && input.capacity() > self.read_size {
            input.shrink_to(MIN_READ_BYTES);
        }
        self.input = input;

        match next {
            NextStep::ReadMore | NextStep::ParseMore => return Ok(Flow::Continue),
            NextStep::Quit => {
                self.finish_replies().await?;
                self.stream.shutdown().await?;
            }
            NextStep::Invalid(error) => {
                self.finish_replies().await?;
                let reply = format!("ERR Protocol error: {error}");
                write_error(&mut self.pending.output, reply);
                self.flush().await?;
                tracing::debug!(%error, "connection closed: protocol error");
                self.linger().await;
            }
        }
        Ok(Flow::Close)
    }

    /// Starts the pipeline's checks. If it has a barrier, finishes all checks and then the barrier.
    async fn run_pipeline(
        &mut self,
        mut pipeline: Pipeline<'_>,
        dispatcher: &Dispatcher,
    ) -> io::Result<()> {
        let replies = pipeline.take_replies();
        let checks = pipeline.checks();
        self.has_checked |= !checks.is_empty();
        if !replies.is_empty() {
            self.reply_until(|pending| pending.may_start(&checks, &replies))
                .await?;
            self.pending.start(dispatcher, &checks, replies).await;
        }
        drop(checks);

        let Some(barrier) = pipeline.into_barrier() else {
            return Ok(());
        };
        self.reply_until(PendingReplies::is_empty).await?;
        let output = &mut self.pending.output;
        match barrier {
            BarrierCommand::Reply(reply) => output.extend(reply),
            BarrierCommand::Delete(targets) => {
                let deleted = Contained::new(Box::pin(delete(dispatcher, targets))).await;
                match deleted.unwrap_or(Err(WireError::Internal)) {
                    Ok(deleted) => write_integer(output, deleted),
                    Err(error) => write_limiter_error(output, &error),
                }
            }
        }
        Ok(())
    }

    /// Writes replies as they become ready, until `is_done`. The last ones may still be buffered.
    async fn reply_until(
        &mut self,
        is_done: impl Fn(&PendingReplies<'a>) -> bool,
    ) -> io::Result<()> {
        while !is_done(&self.pending) {
            if self.pending.output.is_empty() {
                self.pending.next().await;
            } else {
                self.flush().await?;
            }
        }
        Ok(())
    }

    async fn finish_replies(&mut self) -> io::Result<()> {
        self.reply_until(PendingReplies::is_empty).await?;
        self.flush().await
    }

    /// Writes the replies that are ready, including those that become ready meanwhile.
    async fn flush(&mut self) -> io::Result<()> {
        if self.session.is_authenticated() {
            self.preauth.finish();
        } else if self.preauth.needs_token() {
            return self.flush_without_token().await;
        }

        while !self.pending.output.is_empty() {
            let mut bytes = mem::take(&mut self.pending.output);
            let admission = self.dispatcher.admission();
            let write = write_responses(&mut self.stream, self.remote, &bytes, admission);
            self.pending.poll_during(write).await?;

            // Reuse the buffer.
            bytes.clear();
            if bytes.capacity() > IDLE_OUTPUT_CAPACITY.max(self.read_size) {
                bytes.shrink_to(IDLE_OUTPUT_CAPACITY);
            }
            bytes.append(&mut self.pending.output);
            self.pending.output = bytes;
        }
        Ok(())
    }

    /// Writes the replies without drawing on the quota of unread bytes, which is for callers with a
    /// token. No check can be pending.
    async fn flush_without_token(&mut self) -> io::Result<()> {
        let memory = self.peak_input_bytes * MAX_AMPLIFICATION;
        self.preauth.charge(memory).map_err(io::Error::other)?;

        let replies = mem::take(&mut self.pending.output);
        let write = async {
            self.stream.write_all(&replies).await?;
            self.stream.flush().await
        };
        timeout(self.dispatcher.limits().hello_timeout, write).await?
    }

    /// Shuts down the sending side and discards input. Closing with unread input would reset the
    /// connection, and the client might never see the last replies.
    async fn linger(&mut self) {
        drop(timeout(LINGER_TIMEOUT, self.discard_input()).await);
    }

    async fn discard_input(&mut self) -> io::Result<()> {
        self.stream.shutdown().await?;
        let mut discarded = 0;
        while discarded < MAX_LINGER_BYTES {
            self.input.clear();
            match read(&mut self.stream, &mut self.input, &mut self.read_size).await? {
                0 => break,
                bytes_read => discarded += bytes_read,
            }
        }
        Ok(())
    }
}

/// Appends the available bytes to `input`, and adapts `read_size`. Cancel safe.
async fn read(
    stream: &mut (impl AsyncRead + Unpin),
    input: &mut Vec<u8>,
    read_size: &mut usize,
) -> io::Result<usize> {
    input.reserve(*read_size);
    let bytes_read = stream.read_buf(input).await?;
    if bytes_read >= *read_size {
        *read_size = (*read_size * 2).min(MAX_READ_BYTES);
    }
    Ok(bytes_read)
}

/// Resets `targets` in order, and returns how many of them had counts. Stops at the first error.
async fn delete(dispatcher: &Dispatcher, targets: Vec<PolicyKey<'_>>) -> Result<u64, WireError> {
    let mut deleted = 0;
    for target in targets {
        let reset = call::key::reset(target);
        let response = dispatcher.command(reset.request(), CHECK_TIMEOUT).await;
        match reset.result(response) {
            Ok(cleared) => deleted += u64::from(cleared.permits > 0),
            // The key may be quarantined, so it was not deleted. `DEL` cannot name the key's
            // limits, so an error could go on for much longer than the key's own quarantine.
            Err(CallError::Failed(WireError::CommandRefused { .. })) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(deleted)
}
