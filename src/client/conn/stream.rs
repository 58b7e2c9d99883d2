//! The tasks that write a connection's requests and read its responses, both in batches.

use std::future::poll_fn;
use std::time::Duration;

use bytes::Bytes;
use quinn::{Connection, ReadError, RecvStream, SendStream, WriteError};
use ratelimit_core::protocol::client::Response;
use ratelimit_core::protocol::frame::{FrameBuffer, MAX_FRAME_BYTES};
use tokio::time::timeout;

use super::in_flight::{FlushPolicy, is_queueing};
use super::multiplexer::Multiplexer;

/// The maximum number of chunks taken from the stream in one read.
const MAX_READ_CHUNKS: usize = 32;

/// The longest delay under [`FlushPolicy::FullFrame`]. It bounds how long a request can be held up
/// by an earlier one that waits for something slow, such as a disk.
const MAX_FLUSH_DELAY: Duration = Duration::from_millis(5);

/// The same for a [flooded](Multiplexer::is_flooded) node. All callers send a hot key to its one
/// owner, so their packets take the time in which it could decide checks. The checks wait in its
/// queue for about 100 ms anyway.
const MAX_FLUSH_DELAY_IN_FLOOD: Duration = Duration::from_millis(20);

/// The time after which the writer stops yielding. Eight yields take a fifth of this on an idle
/// runtime, but could take milliseconds on a busy one.
const MAX_YIELD_TIME: Duration = Duration::from_micros(100);

/// The reason why a stream is no longer usable.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StreamError {
    #[error("the node closed the stream")]
    Finished,
    #[error("the node sent an invalid frame")]
    InvalidFrame,
    #[error("read failed")]
    Read(#[from] ReadError),
    #[error("write failed")]
    Write(#[from] WriteError),
}

/// Whether a connection's callers spread their requests over other nodes as well.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FanOut {
    SingleNode,
    ManyNodes,
}

impl FanOut {
    /// Returns how often a busy writer yields before writing, so that more checks join the frame.
    ///
    /// A packet costs as much CPU as ten checks. The callers of a single node are all woken by the
    /// same response, so one yield collects them (a third less CPU with 16 callers). With several
    /// nodes, the callers of one frame scatter; eight yields saved a fifth of the CPU on both sides
    /// with 47 callers and three nodes.
    const fn yields(self) -> usize {
        match self {
            Self::SingleNode => 1,
            Self::ManyNodes => 8,
        }
    }
}

/// Writes queued requests until the stream fails.
pub(super) async fn write_requests(
    multiplexer: &Multiplexer,
    connection: &Connection,
    mut send: SendStream,
    fan_out: impl Fn() -> FanOut,
) -> StreamError {
    let writable = |policy| poll_fn(move |cx| multiplexer.poll_writable(policy, cx));
    let mut out = Vec::new();
    let mut policy = FlushPolicy::Immediate;
    loop {
        if policy == FlushPolicy::FullFrame {
            let max_delay = if multiplexer.is_flooded(multiplexer.now()) {
                MAX_FLUSH_DELAY_IN_FLOOD
            } else {
                MAX_FLUSH_DELAY
            };
            // On timeout, write whatever has accumulated.
            timeout(max_delay, writable(policy)).await.ok();
        }
        writable(FlushPolicy::Immediate).await;
        if policy != FlushPolicy::Immediate {
            yield_to_callers(|| multiplexer.now(), fan_out().yields()).await;
        }
        out.clear();
        let path = connection.stats().path;
        let is_queueing = is_queueing(path.rtt, path.min_rtt);
        policy = multiplexer.take_frames(multiplexer.now(), is_queueing, &mut out);
        match send.write_all(&out).await {
            Ok(()) => {}
            Err(WriteError::Stopped(_)) => {
                // A node that is shutting down stops reading, responds to what it has read, and
                // then closes the stream. Leave it to the reader to notice that.
                multiplexer.set_unresponsive(true);
                return std::future::pending().await;
            }
            Err(error) => return error.into(),
        }
    }
}

/// Yields to the scheduler `max_yields` times, or until [`MAX_YIELD_TIME`] has passed.
async fn yield_to_callers(now: impl Fn() -> Duration, max_yields: usize) {
    let deadline = now() + MAX_YIELD_TIME;
    for _ in 0..max_yields {
        tokio::task::yield_now().await;
        if now() >= deadline {
            return;
        }
    }
}

/// Delivers responses until the stream fails. `frames` holds what was read after the handshake.
pub(super) async fn read_responses(
    multiplexer: &Multiplexer,
    mut recv: RecvStream,
    mut frames: FrameBuffer,
) -> StreamError {
    let mut responses = Vec::new();
    let mut wakers = Vec::new();
    let mut chunks = [const { Bytes::new() }; MAX_READ_CHUNKS];
    loop {
        let count = match recv.read_chunks(&mut chunks).await {
            Ok(Some(count)) => count,
            Ok(None) => return StreamError::Finished,
            Err(error) => return error.into(),
        };
        for chunk in &mut chunks[..count] {
            frames.push(&std::mem::take(chunk));
        }
        // The responses that precede an invalid frame are still delivered.
        let decoded = decode_responses(&mut frames, &mut responses);
        multiplexer.deliver(multiplexer.now(), &mut responses, &mut wakers);
        if let Err(error) = decoded {
            return error;
        }
    }
}

fn decode_responses(
    frames: &mut FrameBuffer,
    responses: &mut Vec<Response>,
) -> Result<(), StreamError> {
    while let Some(body) = frames.take().map_err(|_| StreamError::InvalidFrame)? {
        responses.push(Response::decode(body).map_err(|_| StreamError::InvalidFrame)?);
    }
    Ok(())
}

/// Reads and decodes one frame. Bytes that follow it remain in `frames`.
pub(crate) async fn read_frame<T>(
    recv: &mut RecvStream,
    frames: &mut FrameBuffer,
    decode: impl FnOnce(&[u8]) -> Option<T>,
) -> Result<T, StreamError> {
    loop {
        if let Some(body) = frames.take().map_err(|_| StreamError::InvalidFrame)? {
            return decode(body).ok_or(StreamError::InvalidFrame);
        }
        let chunk = recv.read_chunk(MAX_FRAME_BYTES, true).await?;
        frames.push(&chunk.ok_or(StreamError::Finished)?.bytes);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;

    use futures_util::future::FutureExt;

    use super::*;

    #[test]
    fn the_writer_yields_fewer_times_if_yields_are_slow() {
        for (yield_us, expected) in [(2, 8), (40, 3), (5000, 1)] {
            let now = Cell::new(Duration::ZERO);
            let mut future = pin!(yield_to_callers(|| now.get(), 8));
            let mut yields = 0;
            while future.as_mut().now_or_never().is_none() {
                yields += 1;
                now.set(now.get() + Duration::from_micros(yield_us));
            }
            assert_eq!(yields, expected, "at {yield_us} µs per yield");
        }
    }
}
