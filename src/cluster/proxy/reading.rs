//! Checks and commands whose states must be read from the store: on a thread for that, since to read
//! here would hold up all streams of the worker. Whoever asks waits for it as for another node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;

use super::batch::CheckBatch;
use super::forwarder::with_margin;
use super::local::LocalLimiter;
use super::router::Router;
use crate::client::peer_request::EncodedRequest;
use crate::engine::decide::OnEvicted;
use crate::protocol::client::ResponseBody;
use crate::protocol::error::WireError;
use crate::protocol::frame;
use crate::server::{CommitBarrier, PendingDecision};

/// When a caller whose turn to read did not come in time should come back.
const RETRY_MS: u32 = 50;

impl<L: LocalLimiter> Router<L> {
    /// Decides a batch, reading what must be read. Returns the answers, and the places of those that
    /// are not served here.
    pub(super) async fn decide_reading(
        &self,
        batch: &CheckBatch,
    ) -> Result<(Vec<PendingDecision>, Vec<usize>), WireError> {
        let (local, left) = (Arc::clone(&self.local), batch.remaining());
        let (asked, batch) = (batch.len(), batch.clone());
        let decide = move || {
            let mut answers = Vec::with_capacity(batch.len());
            let left_over = local.decide(&batch.asks(), batch.mode, OnEvicted::Load, &mut answers);
            (answers, left_over)
        };
        let read = self.read(decide, left).await;
        read.inspect_err(|_late| self.local.record_late_errors(asked))
    }

    /// Carries a command out, reading what must be read; `None` if its slot is not served here.
    pub(super) async fn carry_out_reading(
        &self,
        request: &EncodedRequest,
        left: Duration,
    ) -> Result<Option<(ResponseBody, Option<CommitBarrier>)>, WireError> {
        let (local, request) = (Arc::clone(&self.local), request.clone());
        let carry_out = move || {
            let body = frame::decode(request.body()).ok()?;
            local.execute(&body, OnEvicted::Load)
        };
        self.read(carry_out, left).await
    }

    /// Runs `work` on a thread that may block, when it is its turn.
    ///
    /// # Errors
    /// [`WireError::Overloaded`] if its turn did not come in time: nothing was done.
    /// [`WireError::ResponseLost`] if it was not done in time, and may be still.
    async fn read<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
        left: Duration,
    ) -> Result<T, WireError> {
        let reads = Arc::clone(&self.reads);
        let begun = Arc::new(AtomicBool::new(false));
        let begins = Arc::clone(&begun);
        // In a task of its own, for who waits may be busy with something else, and would keep its turn
        // meanwhile. Until it begins it ends with whoever waits.
        let mut reading = JoinSet::new();
        reading.spawn(async move {
            let turn = reads.acquire_owned().await;
            begins.store(true, Ordering::Release);
            let work = move || {
                let done = work();
                drop(turn);
                done
            };
            tokio::task::spawn_blocking(work).await
        });
        match timeout(with_margin(left), reading.join_next()).await {
            Ok(Some(Ok(Ok(done)))) => Ok(done),
            Err(_late) if !begun.load(Ordering::Acquire) => {
                Err(WireError::Overloaded { retry_ms: RETRY_MS })
            }
            Ok(_) | Err(_) => Err(WireError::ResponseLost),
        }
    }
}
