//! Bulk streams: one request and the chunks that answer it, apart from all else that nodes say.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use quinn::{Connection, RecvStream, SendStream};
use tokio::time::timeout;

use super::dial::{PeerDialError, PeerDialer, close};
use crate::cluster::gossip::identity::Address;
use crate::protocol::frame::{FrameBuffer, FrameError, decode, encode_within};
use crate::protocol::peer::ConnectionKind;
use crate::protocol::snapshot::{MAX_SNAPSHOT_FRAME_BYTES, SnapshotChunk, SnapshotRequest};
use crate::transport::CloseCode;
use crate::types::NodeId;

/// Longest time without a byte on a stream from which chunks are awaited, or without a byte taken
/// on one that they are sent on. The sender may be reading a disk or be held back by its bound on
/// bytes a second.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Bytes that one read takes at most.
const MAX_READ_BYTES: usize = 256 * 1024;

/// Why a transfer ended early. What came of it counts for nothing.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SnapshotStreamError {
    /// Nobody knows where the node is.
    #[error("node {node} has no known address")]
    UnknownAddress {
        /// Which.
        node: NodeId,
    },
    /// The node was not reached.
    #[error(transparent)]
    Dial(#[from] PeerDialError),
    /// The connection was lost or the stream was reset.
    #[error("the transfer was cut off")]
    Interrupted,
    /// Nothing moved for a while.
    #[error("the transfer stood still")]
    Stalled,
    /// Bytes that are no chunk.
    #[error("the transfer cannot be read")]
    Frame(#[from] FrameError),
}

/// Sends the chunks that answer a request. Dropped without [`ChunkWriter::finish`], it cuts the
/// transfer off, and the other side takes nothing of it.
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

    /// Sends one chunk; waits until the connection has taken it.
    ///
    /// Not cancel safe: dropped while it runs, the stream is of no more use.
    ///
    /// # Errors
    /// [`SnapshotStreamError`]; the transfer is over.
    pub(crate) async fn send(
        &mut self,
        chunk: &SnapshotChunk<'_>,
    ) -> Result<(), SnapshotStreamError> {
        self.frame.clear();
        encode_within(MAX_SNAPSHOT_FRAME_BYTES, chunk, &mut self.frame)?;
        let mut rest = self.frame.as_slice();
        while !rest.is_empty() {
            let written = timeout(STALL_TIMEOUT, self.stream.write(rest)).await;
            let written = written.map_err(|_late| SnapshotStreamError::Stalled)?;
            let written = written.map_err(|_gone| SnapshotStreamError::Interrupted)?;
            rest = rest.get(written..).unwrap_or_default();
        }
        let bytes = u64::try_from(self.frame.len()).unwrap_or(u64::MAX);
        self.sent_bytes = self.sent_bytes.saturating_add(bytes);
        Ok(())
    }

    /// Sends the last chunk ([`SnapshotChunk::End`] or [`SnapshotChunk::Refused`]) and ends the stream.
    ///
    /// # Errors
    /// [`SnapshotStreamError`].
    pub(crate) async fn finish(
        mut self,
        last: &SnapshotChunk<'_>,
    ) -> Result<(), SnapshotStreamError> {
        self.send(last).await?;
        self.finished = true;
        self.stream
            .finish()
            .map_err(|_closed| SnapshotStreamError::Interrupted)
    }

    /// Bytes sent so far.
    pub(crate) const fn sent_bytes(&self) -> u64 {
        self.sent_bytes
    }
}

impl Drop for ChunkWriter {
    fn drop(&mut self) {
        // By itself, a stream that is dropped ends as if it were whole.
        if !self.finished {
            // Fails only if it is gone, which is as good.
            drop(self.stream.reset(CloseCode::Interrupted.number()));
        }
    }
}

/// A connection on which one thing after the other can be asked for. Closed when dropped.
#[derive(Debug)]
pub(crate) struct SnapshotConnection(Connection);

impl SnapshotConnection {
    /// Asks for something.
    ///
    /// # Errors
    /// [`SnapshotStreamError`]; nothing was transferred.
    async fn request(self, request: &SnapshotRequest) -> Result<ChunkReader, SnapshotStreamError> {
        let opened = self.0.open_bi().await;
        let (mut send, stream) = opened.map_err(|_gone| SnapshotStreamError::Interrupted)?;
        let mut frame = Vec::new();
        encode_within(MAX_SNAPSHOT_FRAME_BYTES, request, &mut frame)?;
        let written = timeout(STALL_TIMEOUT, send.write_all(&frame)).await;
        let written = written.map_err(|_late| SnapshotStreamError::Stalled)?;
        written.map_err(|_gone| SnapshotStreamError::Interrupted)?;
        send.finish()
            .map_err(|_closed| SnapshotStreamError::Interrupted)?;
        Ok(ChunkReader {
            connection: self,
            stream,
            buffer: FrameBuffer::with_max(MAX_SNAPSHOT_FRAME_BYTES),
            received_bytes: 0,
        })
    }
}

impl Drop for SnapshotConnection {
    fn drop(&mut self) {
        close(&self.0, CloseCode::Done);
    }
}

/// Reads the chunks that answer a request. Closes its connection when dropped.
#[derive(Debug)]
pub(crate) struct ChunkReader {
    connection: SnapshotConnection,
    stream: RecvStream,
    buffer: FrameBuffer,
    received_bytes: u64,
}

impl ChunkReader {
    /// The next chunk; `None` where the stream ends, which is only whole after [`SnapshotChunk::End`],
    /// [`SnapshotChunk::Refused`] or [`SnapshotChunk::Policies`].
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// [`SnapshotStreamError`]; the transfer is over.
    pub(crate) async fn next(&mut self) -> Result<Option<SnapshotChunk<'_>>, SnapshotStreamError> {
        while self.buffer.frames().next().transpose()?.is_none() {
            let piece = timeout(STALL_TIMEOUT, self.stream.read_chunk(MAX_READ_BYTES, true)).await;
            let piece = piece.map_err(|_late| SnapshotStreamError::Stalled)?;
            match piece.map_err(|_gone| SnapshotStreamError::Interrupted)? {
                Some(piece) => {
                    let bytes = u64::try_from(piece.bytes.len()).unwrap_or(u64::MAX);
                    self.received_bytes = self.received_bytes.saturating_add(bytes);
                    self.buffer.push(&piece.bytes);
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

    /// Bytes received so far.
    pub(crate) const fn received_bytes(&self) -> u64 {
        self.received_bytes
    }

    /// The connection, for the next request, once all that was asked for has come.
    pub(crate) fn into_connection(self) -> SnapshotConnection {
        self.connection
    }
}

/// Opens bulk streams to other nodes, apart from the connections for all else, so that no transfer
/// holds up anything. Clones share what they know.
#[derive(Debug, Clone)]
pub(crate) struct SnapshotClient {
    pub(super) dialer: Arc<PeerDialer>,
    pub(super) addresses: Arc<RwLock<BTreeMap<NodeId, Address>>>,
}

impl SnapshotClient {
    /// Asks a node that [`super::PeerNet`] knows. Must be awaited on the runtime of the `PeerNet`.
    ///
    /// # Errors
    /// [`SnapshotStreamError`]; nothing was transferred.
    pub(crate) async fn fetch(
        &self,
        from: NodeId,
        request: &SnapshotRequest,
    ) -> Result<ChunkReader, SnapshotStreamError> {
        let address = self.addresses.read().get(&from).cloned();
        let address = address.ok_or(SnapshotStreamError::UnknownAddress { node: from })?;
        let reached = self
            .dialer
            .dial(from, &address, ConnectionKind::Snapshot)
            .await?;
        SnapshotConnection(reached.handshake.connection)
            .request(request)
            .await
    }

    /// The same on a connection that is there, if it still works: without a handshake, which may
    /// take longer than all the rest while slots are sealed.
    ///
    /// # Errors
    /// As [`SnapshotClient::fetch`].
    pub(crate) async fn fetch_on(
        &self,
        line: Option<SnapshotConnection>,
        from: NodeId,
        request: &SnapshotRequest,
    ) -> Result<ChunkReader, SnapshotStreamError> {
        if let Some(line) = line
            && let Ok(reader) = line.request(request).await
        {
            return Ok(reader);
        }
        self.fetch(from, request).await
    }

    /// Sends bytes where a request should be, and waits until the connection is closed.
    #[cfg(test)]
    pub(crate) async fn send_garbage(
        &self,
        to: NodeId,
        bytes: &[u8],
    ) -> Result<(), SnapshotStreamError> {
        let address = self.addresses.read().get(&to).cloned();
        let address = address.ok_or(SnapshotStreamError::UnknownAddress { node: to })?;
        let reached = self
            .dialer
            .dial(to, &address, ConnectionKind::Snapshot)
            .await?;
        let connection = reached.handshake.connection;
        let (mut send, _receive) = connection
            .open_bi()
            .await
            .map_err(|_| SnapshotStreamError::Interrupted)?;
        send.write_all(bytes)
            .await
            .map_err(|_| SnapshotStreamError::Interrupted)?;
        connection.closed().await;
        Ok(())
    }
}
