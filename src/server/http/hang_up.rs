//! Notices that the caller of a waiter has closed its HTTP/1 connection.
//!
//! A client may shut down its sending side and still expect a response, so hyper does not read
//! while it handles a request. But a waiter that nobody waits for would hold its place, and then
//! take permits. So during a wait the connection is read ahead, and its end counts as a hang-up.
//! HTTP/2 needs none of this: hyper drops a request whose stream is reset.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use ratelimit_core::runtime::containment::Mutex;
use tokio::io::{AsyncRead, ReadBuf};

/// A hang-up goes unnoticed behind more bytes of pipelined requests than this.
const MAX_READ_AHEAD_BYTES: usize = 16 * 1024;

const CHUNK_BYTES: usize = 512;

/// Whether the current request of an HTTP/1 connection is a waiter. Handlers get it as a request
/// extension.
#[derive(Debug, Clone, Default)]
pub(super) struct WaitingFlag(Arc<AtomicBool>);

impl WaitingFlag {
    pub(super) fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    pub(super) fn clear(&self) {
        self.0.store(false, Ordering::Relaxed);
    }

    pub(super) fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// A reader that can look for the end of its stream. All clones must be polled by one task.
pub(super) struct ReadAhead<R>(Arc<Mutex<Buffered<R>>>);

struct Buffered<R> {
    reader: R,
    ahead: Vec<u8>,
}

impl<R: AsyncRead + Unpin> ReadAhead<R> {
    pub(super) fn new(reader: R) -> Self {
        let ahead = Vec::new();
        Self(Arc::new(Mutex::new(Buffered { reader, ahead })))
    }

    /// Ready once the stream has ended or failed. What arrives until then is kept for later reads.
    pub(super) fn poll_closed(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut buffered = self.0.lock();
        while buffered.ahead.len() < MAX_READ_AHEAD_BYTES {
            let mut chunk = [0; CHUNK_BYTES];
            let mut chunk = ReadBuf::new(&mut chunk);
            let result = ready!(Pin::new(&mut buffered.reader).poll_read(cx, &mut chunk));
            if result.is_err() || chunk.filled().is_empty() {
                return Poll::Ready(());
            }
            buffered.ahead.extend_from_slice(chunk.filled());
            // A pending read may be waiting for these bytes.
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }
}

impl<R> Clone for ReadAhead<R> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for ReadAhead<R> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        output: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut buffered = self.0.lock();
        if buffered.ahead.is_empty() {
            return Pin::new(&mut buffered.reader).poll_read(cx, output);
        }
        let length = buffered.ahead.len().min(output.remaining());
        output.put_slice(buffered.ahead.drain(..length).as_slice());
        Poll::Ready(Ok(()))
    }
}
