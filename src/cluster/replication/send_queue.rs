//! Send queues of the replication streams. The committer fills them, and each stream's task drains
//! its own.
//!
//! A slow replica never blocks a commit: its send queue overflows and its stream is closed. A frame
//! is written on the stream that it was queued for, or not at all (R6).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use ratelimit_core::protocol::frame::encode_within;
use ratelimit_core::protocol::replication::{MAX_REPLICATION_FRAME_BYTES, OwnerFrame};
use ratelimit_core::types::NodeId;
use tokio::sync::Notify;

/// Limit on the bytes queued for one peer, including those being written: seconds of commits at
/// full load. A replica that lags further is better served by a snapshot.
pub(super) const MAX_SEND_QUEUE_BYTES: usize = 32 << 20;

/// Small frames are coalesced into writes of up to this size.
const CHUNK_BYTES: usize = 64 << 10;

/// Upper estimate of a commit frame's size without its groups.
const COMMIT_HEADER_BYTES: usize = 32;

/// The bounded send queue of one stream.
#[derive(Debug)]
pub(super) struct SendQueue {
    stream_id: u64,
    max_bytes: usize,
    queue: Mutex<ChunkQueue>,
    ready: Notify,
    overflowed: Notify,
}

#[derive(Debug, Default)]
struct ChunkQueue {
    chunks: VecDeque<Vec<u8>>,
    /// The size of `chunks`, plus the chunk that is being written.
    bytes: usize,
    /// Once set, the send queue stays empty and the stream must close.
    overflowed: bool,
}

impl SendQueue {
    fn new(stream_id: u64, max_bytes: usize) -> Self {
        Self {
            stream_id,
            max_bytes,
            queue: Mutex::default(),
            ready: Notify::new(),
            overflowed: Notify::new(),
        }
    }

    /// Queues an encoded frame. Returns `false` if the send queue overflows, or has overflowed
    /// before.
    fn push(&self, frame: Vec<u8>) -> bool {
        let queued = self.queue.lock().push(frame, self.max_bytes);
        self.ready.notify_one();
        if !queued {
            self.overflowed.notify_one();
        }
        queued
    }

    fn force_overflow(&self) {
        self.queue.lock().overflow();
        self.ready.notify_one();
        self.overflowed.notify_one();
    }

    /// Resolves once the send queue has overflowed, even if the writer is blocked. Supports a
    /// single waiter. Cancel safe.
    pub(super) async fn overflowed(&self) {
        while !self.queue.lock().overflowed {
            self.overflowed.notified().await;
        }
    }

    /// Waits for the next chunk to write, or returns `None` after an overflow. The caller must call
    /// [`SendQueue::mark_written`] afterwards. Supports a single writer. Cancel safe.
    pub(super) async fn next_chunk(&self) -> Option<Vec<u8>> {
        loop {
            {
                let mut queue = self.queue.lock();
                if queue.overflowed {
                    return None;
                }
                if let Some(chunk) = queue.chunks.pop_front() {
                    return Some(chunk);
                }
            }
            self.ready.notified().await;
        }
    }

    pub(super) fn mark_written(&self, bytes: usize) {
        self.queue.lock().bytes -= bytes;
    }
}

impl ChunkQueue {
    fn push(&mut self, frame: Vec<u8>, max_bytes: usize) -> bool {
        if self.overflowed || self.bytes + frame.len() > max_bytes {
            self.overflow();
            return false;
        }
        self.bytes += frame.len();
        match self.chunks.back_mut() {
            Some(last) if last.len() + frame.len() <= CHUNK_BYTES => last.extend_from_slice(&frame),
            Some(_) | None => self.chunks.push_back(frame),
        }
        true
    }

    fn overflow(&mut self) {
        self.overflowed = true;
        self.chunks = VecDeque::new();
    }
}

/// The send queue of each peer's current stream.
#[derive(Debug, Default)]
pub(super) struct SendQueues {
    by_peer: RwLock<BTreeMap<NodeId, Arc<SendQueue>>>,
}

impl SendQueues {
    /// Creates the send queue of a new stream, replacing that of the peer's previous stream.
    pub(super) fn open(&self, peer: NodeId, stream_id: u64, max_bytes: usize) -> Arc<SendQueue> {
        let send_queue = Arc::new(SendQueue::new(stream_id, max_bytes));
        self.by_peer.write().insert(peer, Arc::clone(&send_queue));
        send_queue
    }

    /// Removes the send queue of a stream that has ended, unless it was replaced already.
    pub(super) fn remove(&self, peer: NodeId, stream_id: u64) {
        let mut by_peer = self.by_peer.write();
        if by_peer
            .get(&peer)
            .is_some_and(|send_queue| send_queue.stream_id == stream_id)
        {
            by_peer.remove(&peer);
        }
    }

    /// The number of open streams.
    pub(super) fn count(&self) -> usize {
        self.by_peer.read().len()
    }

    /// The id of the current stream to `peer`.
    pub(super) fn stream_id(&self, peer: NodeId) -> Option<u64> {
        self.by_peer
            .read()
            .get(&peer)
            .map(|send_queue| send_queue.stream_id)
    }

    /// Encodes a frame and queues it for one stream, without blocking. Returns `false` if the frame
    /// was dropped, which normally means that the stream has ended or its send queue has
    /// overflowed.
    pub(super) fn send(&self, peer: NodeId, stream_id: u64, frame: &OwnerFrame<'_>) -> bool {
        let mut bytes = Vec::new();
        if let OwnerFrame::Commit { groups, .. } = frame {
            bytes.reserve(groups.len() + COMMIT_HEADER_BYTES);
        }
        if let Err(error) = encode_within(MAX_REPLICATION_FRAME_BYTES, frame, &mut bytes) {
            tracing::error!(%peer, %error, "replication frame is too large; please report this bug");
            return false;
        }
        let by_peer = self.by_peer.read();
        by_peer
            .get(&peer)
            .is_some_and(|send_queue| send_queue.stream_id == stream_id && send_queue.push(bytes))
    }

    /// Discards a stream's queued frames and makes its task close it.
    pub(super) fn abort(&self, peer: NodeId, stream_id: u64) {
        if let Some(send_queue) = self.by_peer.read().get(&peer)
            && send_queue.stream_id == stream_id
        {
            send_queue.force_overflow();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn frames_keep_their_order_and_small_ones_are_coalesced() {
        let send_queue = SendQueue::new(1, MAX_SEND_QUEUE_BYTES);
        let mut pushed = Vec::new();
        let mut written = Vec::new();
        let mut chunks = 0;
        for n in 0..200u8 {
            let frame = vec![n; 1 + usize::from(n) * 20];
            pushed.extend_from_slice(&frame);
            assert!(send_queue.push(frame));
        }
        while written.len() < pushed.len() {
            let chunk = send_queue.next_chunk().await.unwrap();
            send_queue.mark_written(chunk.len());
            written.extend_from_slice(&chunk);
            chunks += 1;
        }
        assert!(written == pushed);
        assert!(chunks < 20, "{chunks}");
        assert_eq!(send_queue.queue.lock().bytes, 0);
    }

    #[tokio::test]
    async fn an_overflow_is_permanent_and_visible_at_both_ends() {
        let send_queue = SendQueue::new(1, 100);
        assert!(send_queue.push(vec![0; 60]));
        // The chunk that is being written counts towards the limit.
        assert_eq!(
            send_queue.next_chunk().await.map(|chunk| chunk.len()),
            Some(60)
        );
        assert!(!send_queue.push(vec![0; 60]));
        send_queue.mark_written(60);
        assert!(!send_queue.push(vec![0; 1]));
        assert_eq!(send_queue.next_chunk().await, None);
    }

    #[test]
    fn a_frame_is_queued_only_for_the_stream_it_was_meant_for() {
        let send_queues = SendQueues::default();
        let peer = NodeId(1);
        let frame = OwnerFrame::Sync { through: 1 };
        assert!(!send_queues.send(peer, 1, &frame));
        for stream_id in [1, 2] {
            send_queues.open(peer, stream_id, 100);
        }
        assert!(!send_queues.send(peer, 1, &frame));
        assert!(send_queues.send(peer, 2, &frame));
        send_queues.remove(peer, 1);
        assert_eq!(send_queues.stream_id(peer), Some(2));
        send_queues.remove(peer, 2);
        assert_eq!(send_queues.stream_id(peer), None);
    }
}
