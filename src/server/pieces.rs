//! Reading and writing a stream in as few steps as can be.

use std::future::{Future, poll_fn};
use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::task::Poll;

use bytes::Bytes;
use quinn::{ReadError, RecvStream, SendStream};
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;

use super::admission::Admission;
use crate::transport::CloseCode;

/// How a stream ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    /// In order: all that was read is answered, and the client has the answers.
    Finished,
    /// The other side, or the connection, is gone.
    Lost,
    /// The stream was reset; the connection goes on.
    Reset(CloseCode),
    /// The connection cannot go on.
    Close(CloseCode),
}

/// Writes all of `answers`; a client that does not take them in time loses its connection.
pub(super) async fn write_all(
    send: &mut SendStream,
    answers: &[u8],
    admission: &Admission,
) -> Result<(), End> {
    let mut write = pin!(send.write_all(answers));
    let written = if let Some(written) = poll_once(write.as_mut()).await {
        written
    } else {
        let _unread = admission
            .reserve_unread_quic(answers.len())
            .ok_or(End::Close(CloseCode::SlowReader))?;
        timeout(admission.bounds.slow_reader_timeout, write)
            .await
            .map_err(|_elapsed| End::Close(CloseCode::SlowReader))?
    };
    written.map_err(|_gone| End::Lost)
}

/// Writes all of `answers` over TCP to who reads there, in one go if the client takes them. One that does not
/// take them in time, or of which there are too many, has an error.
pub(super) async fn write_responses(
    (stream, reader): (&mut (impl AsyncWrite + Unpin), IpAddr),
    answers: &[u8],
    admission: &Admission,
) -> io::Result<()> {
    let mut write = pin!(async {
        stream.write_all(answers).await?;
        stream.flush().await
    });
    if let Some(written) = poll_once(write.as_mut()).await {
        return written;
    }
    let too_many = || io::Error::from(io::ErrorKind::QuotaExceeded);
    let unread = admission.unread_tcp(reader, answers.len());
    let _unread = unread.ok_or_else(too_many)?;
    timeout(admission.bounds.slow_reader_timeout, write).await?
}

/// Reads all pieces that are there, or waits for some; tells whether it waited.
pub(super) async fn read(
    receive: &mut RecvStream,
    pieces: &mut [Bytes],
) -> (Result<Option<usize>, ReadError>, bool) {
    let mut waited = false;
    let mut reading = pin!(receive.read_chunks(pieces));
    let outcome = poll_fn(|cx| {
        let outcome = reading.as_mut().poll(cx);
        waited |= outcome.is_pending();
        outcome
    })
    .await;
    (outcome, waited)
}

/// The future's output if it is ready.
pub(super) async fn poll_once<F: Future>(future: F) -> Option<F::Output> {
    let mut future = pin!(future);
    poll_fn(|cx| {
        Poll::Ready(match future.as_mut().poll(cx) {
            Poll::Ready(output) => Some(output),
            Poll::Pending => None,
        })
    })
    .await
}
