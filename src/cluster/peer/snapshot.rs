//! Snapshot streams: one request and the chunks of its response, on a dedicated connection.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use quinn::{Connection, RecvStream, SendStream};
use ratelimit_core::protocol::frame::{FrameBuffer, FrameError, decode, encode_within};
use ratelimit_core::protocol::peer::ConnectionKind;
use ratelimit_core::protocol::snapshot::{
    MAX_SNAPSHOT_FRAME_BYTES, SnapshotChunk, SnapshotRequest,
};
use ratelimit_core::types::NodeId;
use ratelimit_transport::CloseCode;
use ratelimit_transport::tls::CertificateWatch;
use tokio::time::timeout;

use super::dial::{PeerDialError, PeerDialer};
use crate::gossip::identity::Address;

/// A transfer fails if no byte is read or written for this long. The sender may be waiting for its
/// disk or its bandwidth limit.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

const MAX_READ_BYTES: usize = 256 * 1024;

/// Why a transfer failed. Any partial data must be discarded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SnapshotStreamError {
    #[error("node {node} has no known address")]
    UnknownAddress { node: NodeId },
    #[error(transparent)]
    Dial(#[from] PeerDialError),
    /// The connection was lost or the stream was reset.
    #[error("the transfer was interrupted")]
    Interrupted,
    #[error("the transfer stalled")]
    Stalled,
    #[error("the transfer contains an invalid frame")]
    Frame(#[from] FrameError),
}

/// Writes the response to a snapshot request. Dropping it without [`ChunkWriter::finish`] resets
/// the stream, and the receiver discards the transfer.
#[derive(Debug)]
pub(crate) struct ChunkWriter {
    stream: SendStream,
    frame: Vec<u8>,
    sent_bytes: u64,
    finished: bool,
}

impl ChunkWriter {
    pub(super) const fn new(stream: SendStream) -> Self {
        Self {
            stream,
            frame: Vec::new(),
            sent_bytes: 0,
            finished: false,
        }
    }

    /// Sends one chunk, waiting for flow control.
    ///
    /// Not cancel safe: cancelling leaves the stream unusable.
    ///
    /// # Errors
    /// Any error ends the transfer.
    pub(crate) async fn send(
        &mut self,
        chunk: &SnapshotChunk<'_>,
    ) -> Result<(), SnapshotStreamError> {
        self.frame.clear();
        encode_within(MAX_SNAPSHOT_FRAME_BYTES, chunk, &mut self.frame)?;
        let mut rest = self.frame.as_slice();
        while !rest.is_empty() {
            let written = timeout(STALL_TIMEOUT, self.stream.write(rest))
                .await
                .map_err(|_elapsed| SnapshotStreamError::Stalled)?
                .map_err(|_| SnapshotStreamError::Interrupted)?;
            rest = &rest[written..];
        }
        self.sent_bytes += self.frame.len() as u64;
        Ok(())
    }

    /// Sends the last chunk ([`SnapshotChunk::End`] or [`SnapshotChunk::Rejected`]) and finishes
    /// the stream.
    ///
    /// # Errors
    /// As for [`ChunkWriter::send`].
    pub(crate) async fn finish(
        mut self,
        last: &SnapshotChunk<'_>,
    ) -> Result<(), SnapshotStreamError> {
        self.send(last).await?;
        self.finished = true;
        self.stream
            .finish()
            .map_err(|_| SnapshotStreamError::Interrupted)
    }

    pub(crate) const fn sent_bytes(&self) -> u64 {
        self.sent_bytes
    }
}

impl Drop for ChunkWriter {
    fn drop(&mut self) {
        // quinn finishes a dropped stream, which would make it look complete.
        if !self.finished {
            // This only fails if the stream is already closed.
            drop(self.stream.reset(CloseCode::Interrupted.number()));
        }
    }
}

/// Reads the response to a snapshot request. Dropping it closes the connection.
#[derive(Debug)]
pub(crate) struct ChunkReader {
    stream: RecvStream,
    buffer: FrameBuffer,
    received_bytes: u64,
    _watch: Option<CertificateWatch>,
}

impl ChunkReader {
    /// Reads the next chunk, or `None` at the end of the stream. The response is complete only
    /// after [`SnapshotChunk::End`], [`SnapshotChunk::Rejected`] or [`SnapshotChunk::Catalog`].
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// Any error ends the transfer.
    pub(crate) async fn next(&mut self) -> Result<Option<SnapshotChunk<'_>>, SnapshotStreamError> {
        while self.buffer.frames().next().transpose()?.is_none() {
            let read = timeout(STALL_TIMEOUT, self.stream.read_chunk(MAX_READ_BYTES, true))
                .await
                .map_err(|_elapsed| SnapshotStreamError::Stalled)?;
            match read.map_err(|_| SnapshotStreamError::Interrupted)? {
                Some(read) => {
                    self.received_bytes += read.bytes.len() as u64;
                    self.buffer.push(&read.bytes);
                }
                None if self.buffer.is_empty() => return Ok(None),
                None => return Err(SnapshotStreamError::Interrupted),
            }
        }
        match self.buffer.take()? {
            Some(body) => Ok(Some(decode(body)?)),
            None => Err(SnapshotStreamError::Interrupted),
        }
    }

    pub(crate) const fn received_bytes(&self) -> u64 {
        self.received_bytes
    }
}

/// Requests snapshots from peers.
#[derive(Debug, Clone)]
pub(crate) struct SnapshotClient {
    dialer: Arc<PeerDialer>,
    addresses: Arc<RwLock<BTreeMap<NodeId, Address>>>,
}

impl SnapshotClient {
    pub(super) const fn new(
        dialer: Arc<PeerDialer>,
        addresses: Arc<RwLock<BTreeMap<NodeId, Address>>>,
    ) -> Self {
        Self { dialer, addresses }
    }

    /// The ids and addresses of the members, and of the nodes that are about to become members.
    pub(crate) fn known_nodes(&self) -> Vec<(NodeId, String)> {
        self.dialer.verifier().known_nodes()
    }

    /// Dials `from` and sends a request. Must be awaited on the runtime of the
    /// [`super::PeerNetwork`].
    ///
    /// # Errors
    /// Fails if the peer is unknown or unreachable. Nothing was transferred.
    pub(crate) async fn fetch(
        &self,
        from: NodeId,
        request: &SnapshotRequest,
    ) -> Result<ChunkReader, SnapshotStreamError> {
        let (connection, watch) = self.connect(from).await?;
        let opened = connection.open_bi().await;
        let (mut send, stream) = opened.map_err(|_| SnapshotStreamError::Interrupted)?;

        let mut frame = Vec::new();
        encode_within(MAX_SNAPSHOT_FRAME_BYTES, request, &mut frame)?;
        let written = timeout(STALL_TIMEOUT, send.write_all(&frame))
            .await
            .map_err(|_elapsed| SnapshotStreamError::Stalled)?;
        written.map_err(|_| SnapshotStreamError::Interrupted)?;
        send.finish()
            .map_err(|_| SnapshotStreamError::Interrupted)?;
        Ok(ChunkReader {
            stream,
            buffer: FrameBuffer::with_max(MAX_SNAPSHOT_FRAME_BYTES),
            received_bytes: 0,
            _watch: watch,
        })
    }

    async fn connect(
        &self,
        node: NodeId,
    ) -> Result<(Connection, Option<CertificateWatch>), SnapshotStreamError> {
        let address = self
            .addresses
            .read()
            .get(&node)
            .cloned()
            .ok_or(SnapshotStreamError::UnknownAddress { node })?;
        let link = self
            .dialer
            .dial(node, &address, ConnectionKind::Snapshot)
            .await?;
        Ok((link.connection, link.watch))
    }

    /// Sends `bytes` in place of a request, and waits for the peer to close the connection.
    #[cfg(test)]
    pub(crate) async fn send_garbage(&self, to: NodeId, bytes: &[u8]) {
        let (connection, _watch) = self.connect(to).await.unwrap();
        let (mut send, _receive) = connection.open_bi().await.unwrap();
        send.write_all(bytes).await.unwrap();
        connection.closed().await;
    }
}
