//! The tasks that serve request streams and admin streams.

use std::future::poll_fn;
use std::pin::{Pin, pin};

use bytes::Bytes;
use quinn::{Connection, ReadError, RecvStream, SendStream};
use ratelimit_core::protocol::admin::{AdminRequest, AdminResponse};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::frame::{
    FrameBuffer, FrameError, MAX_ADMIN_REQUEST_BYTES, MAX_ADMIN_RESPONSE_BYTES, decode_extensible,
    encode_within,
};
use ratelimit_core::runtime::containment::{Contained, contain};
use ratelimit_core::runtime::yield_if_turn_is_over;
use ratelimit_core::types::{MonoTime, NodeId};
use ratelimit_transport::CloseCode;
use ratelimit_transport::endpoint::wait_for_silence;
use tokio::time::{Sleep, sleep, timeout};

use super::batch::RequestBatch;
use super::framing::{FrameReadError, MAX_READ_BYTES, ResponseEncoder, read_frame};
use super::pending::{Completion, PendingResponses};
use crate::admission::ServerLimits;
use crate::auth::Caller;
use crate::dispatch::{Dispatcher, poll_once};
use crate::shutdown::ShutdownSignal;

/// Chunks taken from quinn in one call. A chunk is usually one packet of about 1,200 bytes.
const MAX_CHUNKS: usize = 32;

/// Capacity of the output buffer that an idle stream retains.
const IDLE_OUTPUT_CAPACITY: usize = 16 * 1024;

/// How a stream ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StreamEnd {
    /// The client has received a response to every request that was read.
    Finished,
    /// The client reset the stream, or the connection is gone.
    Lost,
    /// The stream was reset. The connection stays open.
    Reset(CloseCode),
    /// The whole connection must be closed.
    Close(CloseCode),
}

/// A long-lived stream of pipelined requests.
///
/// It does not read while a write is blocked, so QUIC flow control pushes back on a client that
/// reads slowly.
pub(super) struct RequestStream {
    dispatcher: Dispatcher,
    caller: Caller,
    /// The node that forwards the requests, if any.
    forwarded_by: Option<NodeId>,
    encoder: ResponseEncoder,
    connection: Connection,
    send: SendStream,
    recv: RecvStream,
    chunks: [Bytes; MAX_CHUNKS],
    input: FrameBuffer,
    pending: PendingResponses,
    output: Vec<u8>,
    /// Whether `input` holds the beginning of a frame.
    has_partial_frame: bool,
    /// When the receive side was last polled. Bytes that are available without waiting arrived
    /// after this.
    last_polled: MonoTime,
}

enum StreamEvent {
    Read(ReadResult),
    Completed(Completion),
    FrameTimeout,
    Shutdown,
}

struct ReadResult {
    /// The number of chunks read, or `None` if the client has finished the stream.
    chunks: Result<Option<usize>, ReadError>,
    /// Whether the read had to wait, in which case the data has only just arrived.
    waited: bool,
}

impl RequestStream {
    /// `input` holds any bytes that were already read from `recv`.
    pub(super) fn new(
        dispatcher: Dispatcher,
        caller: Caller,
        forwarded_by: Option<NodeId>,
        connection: Connection,
        (send, recv, input): (SendStream, RecvStream, FrameBuffer),
    ) -> Self {
        let encoder = ResponseEncoder::new(dispatcher.hop());
        Self {
            caller,
            forwarded_by,
            encoder,
            pending: PendingResponses::new(&dispatcher, encoder),
            last_polled: dispatcher.now(),
            dispatcher,
            connection,
            send,
            recv,
            chunks: Default::default(),
            input,
            output: Vec::new(),
            has_partial_frame: false,
        }
    }

    pub(super) async fn serve(mut self, shutdown: ShutdownSignal) -> StreamEnd {
        let end = match self.serve_requests(shutdown).await {
            Ok(()) => self.finish().await,
            Err(end) => end,
        };
        if let StreamEnd::Reset(code) | StreamEnd::Close(code) = end {
            // These fail only if the stream is already closed.
            drop(self.send.reset(code.number()));
            drop(self.recv.stop(code.number()));
        }
        end
    }

    /// Reads and responds until the client finishes the stream or `shutdown` is triggered.
    async fn serve_requests(&mut self, shutdown: ShutdownSignal) -> Result<(), StreamEnd> {
        let mut frame_timer = pin!(sleep(self.dispatcher.limits().slow_frame_timeout));
        let mut shutting_down = pin!(shutdown.triggered());
        // Requests may have been pipelined behind the hello.
        self.process_input(self.last_polled, frame_timer.as_mut())
            .await?;

        // Reads have priority in `next_event`, so a busy client could starve its shutdown branch.
        while !shutdown.is_triggered() {
            match self
                .next_event(frame_timer.as_mut(), shutting_down.as_mut())
                .await
            {
                StreamEvent::Read(read) => match read.chunks {
                    Ok(Some(chunks)) => {
                        let arrived = self.fill_input(chunks, read.waited).await;
                        self.process_input(arrived, frame_timer.as_mut()).await?;
                        yield_if_turn_is_over().await;
                    }
                    Ok(None) if self.has_partial_frame => {
                        return Err(StreamEnd::Reset(CloseCode::BadFrame));
                    }
                    Ok(None) => return Ok(()),
                    Err(_) => return Err(StreamEnd::Lost),
                },
                StreamEvent::Completed(completion) => {
                    self.last_polled = self.dispatcher.now();
                    self.complete(completion).await?;
                }
                StreamEvent::FrameTimeout => {
                    self.drain_pending().await?;
                    return Err(StreamEnd::Reset(CloseCode::SlowFrame));
                }
                StreamEvent::Shutdown => break,
            }
        }

        // The stream is shutting down. Still answer the requests that have already arrived.
        if let Some(Ok(Some(chunks))) = poll_once(self.recv.read_chunks(&mut self.chunks)).await {
            let arrived = self.fill_input(chunks, false).await;
            self.process_input(arrived, frame_timer.as_mut()).await?;
        }
        // This fails only if the client has already finished the stream.
        drop(self.recv.stop(CloseCode::ShuttingDown.number()));
        Ok(())
    }

    async fn next_event(
        &mut self,
        frame_timer: Pin<&mut Sleep>,
        shutting_down: Pin<&mut impl Future<Output = ()>>,
    ) -> StreamEvent {
        // All branches are cancel safe.
        tokio::select! {
            biased;
            read = read_chunks(&mut self.recv, &mut self.chunks) => StreamEvent::Read(read),
            completion = self.pending.next() => StreamEvent::Completed(completion),
            () = frame_timer, if self.has_partial_frame => StreamEvent::FrameTimeout,
            () = shutting_down => StreamEvent::Shutdown,
        }
    }

    /// Appends the `filled` chunks and any others that are available to `input`, up to
    /// [`MAX_READ_BYTES`].
    ///
    /// Returns the earliest time at which they can have arrived.
    async fn fill_input(&mut self, mut filled: usize, waited: bool) -> MonoTime {
        let now = self.dispatcher.now();
        let arrived = if waited { now } else { self.last_polled };
        self.last_polled = now;
        loop {
            for chunk in &mut self.chunks[..filled] {
                self.input.push(&std::mem::take(chunk));
            }
            if filled < MAX_CHUNKS || self.input.len() >= MAX_READ_BYTES {
                return arrived;
            }
            match poll_once(self.recv.read_chunks(&mut self.chunks)).await {
                Some(Ok(Some(chunks))) => filled = chunks,
                // The next read reports the end of the stream or the error again.
                _ => return arrived,
            }
        }
    }

    /// Decides all complete frames in `input` and writes the responses that are ready.
    async fn process_input(
        &mut self,
        arrived: MonoTime,
        mut frame_timer: Pin<&mut Sleep>,
    ) -> Result<(), StreamEnd> {
        let buffered = self.input.len();
        let queued = self.last_polled.since(arrived);
        let batch = RequestBatch {
            dispatcher: &self.dispatcher,
            caller: &self.caller,
            forwarded_by: self.forwarded_by,
            encoder: self.encoder,
            arrived,
            queued_ms: u64::try_from(queued.as_millis()).unwrap_or(u64::MAX),
            pending: &mut self.pending,
            output: &mut self.output,
        };
        let framing = batch.serve(&mut self.input).await;
        self.flush().await?;
        if framing.is_err() {
            self.drain_pending().await?;
            return Err(StreamEnd::Reset(CloseCode::BadFrame));
        }

        // The timer runs from the first byte of a frame, so trickling bytes does not extend it.
        let leftover = self.input.len();
        let completed_a_frame = leftover < buffered;
        let is_new_frame = completed_a_frame || !self.has_partial_frame;
        if leftover > 0 && is_new_frame {
            frame_timer.set(sleep(self.dispatcher.limits().slow_frame_timeout));
        }
        self.has_partial_frame = leftover > 0;
        Ok(())
    }

    /// Writes the responses of `completion`, together with any others that are ready.
    async fn complete(&mut self, completion: Completion) -> Result<(), StreamEnd> {
        self.pending.complete(completion, &mut self.output);
        self.pending.encode_ready(&mut self.output).await;
        self.flush().await
    }

    /// Cancels long polls and waiters, then waits for all other pending responses and writes them.
    async fn drain_pending(&mut self) -> Result<(), StreamEnd> {
        self.pending.cancel_long_requests(&mut self.output);
        self.flush().await?;
        while !self.pending.is_idle() {
            let completion = self.pending.next().await;
            self.complete(completion).await?;
        }
        Ok(())
    }

    /// Writes `output`, including responses that are appended to it meanwhile.
    async fn flush(&mut self) -> Result<(), StreamEnd> {
        while !self.output.is_empty() {
            let mut bytes = std::mem::take(&mut self.output);
            self.write(&bytes).await?;
            // Reuse the buffer, and carry over what was appended during the write.
            bytes.clear();
            bytes.shrink_to(IDLE_OUTPUT_CAPACITY);
            bytes.append(&mut self.output);
            self.output = bytes;
        }
        Ok(())
    }

    /// Writes `bytes`, and closes the connection if the client is too slow or the node has too many
    /// unread bytes.
    ///
    /// Pending responses keep completing into `output` while the write is blocked. They hold
    /// node-wide permits, which a client must not be able to pin by not reading.
    async fn write(&mut self, bytes: &[u8]) -> Result<(), StreamEnd> {
        const SLOW_READER: StreamEnd = StreamEnd::Close(CloseCode::SlowReader);
        let mut write = pin!(self.send.write_all(bytes));
        if let Some(result) = poll_once(&mut write).await {
            return result.map_err(|_| StreamEnd::Lost);
        }

        let admission = self.dispatcher.admission();
        let reserve = |bytes| admission.reserve_unread_quic(bytes).ok_or(SLOW_READER);
        let _write_permit = reserve(bytes.len())?;
        let mut _output_permit = None;
        let mut write = pin!(timeout(admission.limits().slow_reader_timeout, write));

        loop {
            tokio::select! {
                biased;
                result = &mut write => {
                    return result.map_err(|_| SLOW_READER)?.map_err(|_| StreamEnd::Lost);
                }
                completion = self.pending.next() => {
                    self.pending.complete(completion, &mut self.output);
                }
            }
            _output_permit = Some(reserve(self.output.len())?);
        }
    }

    /// Writes all pending responses, finishes the stream and waits until the client has received
    /// everything.
    async fn finish(&mut self) -> StreamEnd {
        if let Err(end) = self.drain_pending().await {
            return end;
        }
        if self.send.finish().is_err() {
            return StreamEnd::Lost;
        }
        let slow_reader_timeout = self.dispatcher.limits().slow_reader_timeout;
        tokio::select! {
            stopped = timeout(slow_reader_timeout, self.send.stopped()) => match stopped {
                Ok(Ok(_)) => StreamEnd::Finished,
                Ok(Err(_)) => StreamEnd::Lost,
                Err(_) => StreamEnd::Close(CloseCode::SlowReader),
            },
            // A live client acknowledges packets even if it does not read. A dead one must not
            // delay shutdown for the whole drain timeout.
            () = wait_for_silence(&self.connection) => StreamEnd::Lost,
        }
    }
}

/// Reads the available chunks, or waits for some. Cancel safe.
async fn read_chunks(recv: &mut RecvStream, chunks: &mut [Bytes]) -> ReadResult {
    let mut waited = false;
    let mut read = pin!(recv.read_chunks(chunks));
    let chunks = poll_fn(|cx| {
        let poll = read.as_mut().poll(cx);
        waited |= poll.is_pending();
        poll
    })
    .await;
    ReadResult { chunks, waited }
}

/// Serves an admin stream, which carries one request and one response.
pub(super) async fn serve_admin_stream(
    dispatcher: Dispatcher,
    mut send: SendStream,
    mut recv: RecvStream,
) -> StreamEnd {
    let limits = dispatcher.limits();
    let mut buffer = FrameBuffer::with_max(MAX_ADMIN_REQUEST_BYTES);
    let frame = match read_admin_request(limits, &mut send, &mut recv, &mut buffer).await {
        Ok(frame) => frame,
        Err(end) => return end,
    };
    let execute = Box::pin(async {
        match decode_extensible::<AdminRequest<'_>>(frame) {
            Ok(request) => dispatcher.admin().execute(&request).await,
            Err(error) => admin_error(error.to_string()),
        }
    });
    let response = Contained::new(execute).await;
    let response = response.unwrap_or(AdminResponse::Failed(WireError::Internal));
    write_admin_response(limits, &mut send, response).await
}

/// Reads the frame of an admin request, or resets the stream.
pub(super) async fn read_admin_request<'a>(
    limits: &ServerLimits,
    send: &mut SendStream,
    recv: &mut RecvStream,
    buffer: &'a mut FrameBuffer,
) -> Result<&'a [u8], StreamEnd> {
    match timeout(limits.slow_frame_timeout, read_frame(recv, buffer)).await {
        Ok(Ok(frame)) => Ok(frame),
        Ok(Err(FrameReadError::Lost)) => Err(StreamEnd::Lost),
        Ok(Err(_)) => Err(reset(send, CloseCode::BadFrame)),
        Err(_) => Err(reset(send, CloseCode::SlowFrame)),
    }
}

/// Sends an admin response, and waits until the client has received it.
pub(super) async fn write_admin_response(
    limits: &ServerLimits,
    send: &mut SendStream,
    response: AdminResponse,
) -> StreamEnd {
    let encoded = contain(|| encode_admin_response(&response))
        .unwrap_or_else(|_| encode_admin_response(&AdminResponse::Failed(WireError::Internal)));
    // The response can be large, so do not keep both copies while the client reads.
    drop(response);
    let frame = match encoded {
        Ok(frame) => frame,
        Err(error) => {
            tracing::error!(%error, "cannot encode an admin response");
            return StreamEnd::Reset(CloseCode::Interrupted);
        }
    };

    let Ok(written) = timeout(limits.slow_reader_timeout, send.write_all(&frame)).await else {
        return StreamEnd::Close(CloseCode::SlowReader);
    };
    if written.is_err() || send.finish().is_err() {
        return StreamEnd::Lost;
    }

    // A live client acknowledges packets even if it does not read. So this times out only if the
    // client is gone, such as a program that exited as soon as it had the response.
    match timeout(limits.slow_reader_timeout, send.stopped()).await {
        Ok(Ok(_)) => StreamEnd::Finished,
        Ok(Err(_)) | Err(_) => StreamEnd::Lost,
    }
}

/// Encodes `response`, or an error response if it is too large.
fn encode_admin_response(response: &AdminResponse) -> Result<Vec<u8>, FrameError> {
    let mut frame = Vec::new();
    match encode_within(MAX_ADMIN_RESPONSE_BYTES, response, &mut frame) {
        Err(FrameError::TooLarge { max }) => {
            let error = admin_error(format!("the response exceeds {max} bytes"));
            encode_within(max, &error, &mut frame)?;
        }
        result => result?,
    }
    Ok(frame)
}

fn admin_error(reason: String) -> AdminResponse {
    AdminResponse::Failed(WireError::Malformed { reason })
}

fn reset(send: &mut SendStream, code: CloseCode) -> StreamEnd {
    drop(send.reset(code.number()));
    StreamEnd::Reset(code)
}
