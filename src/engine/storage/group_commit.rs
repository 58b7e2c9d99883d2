//! Leader election for group commit.
//!
//! A task that has changed a key knows the sequence number of the commit that will contain the
//! change. If no commit is running, the task becomes the *leader* and commits on behalf of
//! everyone. Otherwise it helps the leader to encode the commit, waits for the round to end, and
//! checks again.
//!
//! Leadership is never handed to a particular task: all are woken, and the first to be polled
//! takes it. A future need not be polled when it is woken, and an idle successor would block all
//! others.
//!
//! This module has no I/O and no threads, so `shuttle` can run it (see `tests/schedules.rs`).

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use ratelimit_core::types::DurabilityLevel;

use super::fail_stop::StorageFailed;
use super::sequence_watch::{Closed, SequenceWatch, Wakers};
use crate::storage::mutex::GenericMutex;

/// How many times a task yields before it commits for an fsync, so that more changes share the
/// sync.
///
/// A request that has just arrived passes through three tasks before it is decided (endpoint,
/// connection and stream), and a stream polls its pending responses twice per wake-up. With one
/// yield, `fsync` throughput is a quarter lower; four to eight perform the same.
///
/// There is no event to wait for instead: often no other request is on its way, and tokio's
/// shortest timer would add a millisecond to every commit.
const YIELDS_BEFORE_SYNC: usize = 5;

/// Tracks which commits are durable, and elects the task that writes the next one.
pub(super) struct GroupCommit<G = Mutex<Wakers>> {
    /// The number of rounds that have started. It is one above `finished_rounds` while there is a
    /// leader, and equal to it otherwise.
    started_rounds: AtomicU64,
    finished_rounds: SequenceWatch<G>,
    /// The last appended commit. Only the leader writes it, before its round finishes.
    committed: AtomicU64,
    /// The last synced commit.
    synced: SequenceWatch<G>,
    /// Wakes the sync thread.
    request_sync: Box<dyn Fn() + Send + Sync>,
}

impl<G: GenericMutex<Wakers>> GroupCommit<G> {
    /// Starts with all commits up to `durable` appended and synced.
    pub(super) fn new(durable: u64, request_sync: Box<dyn Fn() + Send + Sync>) -> Self {
        Self {
            started_rounds: AtomicU64::new(0),
            finished_rounds: SequenceWatch::new(0),
            committed: AtomicU64::new(durable),
            synced: SequenceWatch::new(durable),
            request_sync,
        }
    }

    /// The sequence number of the last appended commit.
    pub(super) fn committed(&self) -> u64 {
        self.committed.load(Ordering::Acquire)
    }

    /// The sequence number of the last synced commit.
    pub(super) fn synced(&self) -> u64 {
        self.synced.current()
    }

    /// Whether no further commit can be appended.
    pub(super) fn is_closed(&self) -> bool {
        self.finished_rounds.is_closed()
    }

    /// Waits until commit `seq` has reached `level`, calling `commit` whenever this task is elected
    /// leader, and `assist` whenever another task is. Cancel safe.
    pub(super) async fn wait_durable<'a>(
        &'a self,
        seq: u64,
        level: DurabilityLevel,
        commit: impl Fn(Leader<'a, G>) -> Result<(), StorageFailed>,
        assist: impl Fn(),
    ) -> Result<(), StorageFailed> {
        // Let the other ready tasks make their changes first, so that one commit covers them all.
        // Yield before a leader is elected, because a leader that yields would delay the tasks on
        // other threads that wait for its commit.
        let yields = match level {
            DurabilityLevel::Appended => 1,
            DurabilityLevel::Synced => YIELDS_BEFORE_SYNC,
        };
        for _ in 0..yields {
            if self.committed() < seq {
                tokio::task::yield_now().await;
            }
        }

        while let Some(leader) = self.lead_unless_committed(seq, &assist).await? {
            commit(leader)?;
        }

        if level == DurabilityLevel::Synced && self.synced() < seq {
            self.request_sync();
            return self.synced.wait(seq).await.map_err(|Closed| StorageFailed);
        }
        Ok(())
    }

    /// Waits until the next commit is appended, calling `commit` if this task is elected leader.
    /// Unlike [`Self::wait_durable`], it does not first let other tasks join. Cancel safe.
    pub(super) async fn commit_next<'a>(
        &'a self,
        commit: impl Fn(Leader<'a, G>) -> Result<(), StorageFailed>,
        assist: impl Fn(),
    ) -> Result<(), StorageFailed> {
        let next = self.committed() + 1;
        let leader = self.lead_unless_committed(next, assist).await?;
        leader.map_or(Ok(()), commit)
    }

    /// Waits until every change made before this call is appended, calling `commit` if this task is
    /// elected leader. Cancel safe.
    ///
    /// It does not insist on leading, because busy threads could win every election.
    pub(super) async fn commit_all<'a>(
        &'a self,
        commit: impl Fn(Leader<'a, G>) -> Result<(), StorageFailed>,
    ) -> Result<(), StorageFailed> {
        // The first commit to finish may have started before this call. The second cannot have.
        for _ in 0..2 {
            let next = self.committed() + 1;
            if let Some(leader) = self.lead_unless_committed(next, || {}).await? {
                return commit(leader);
            }
        }
        Ok(())
    }

    /// Waits until this task is elected leader. Cancel safe.
    pub(super) async fn lead(&self) -> Result<Leader<'_, G>, StorageFailed> {
        let leader = self.lead_unless_committed(u64::MAX, || {}).await?;
        leader.ok_or(StorageFailed)
    }

    /// Waits until commit `seq` is appended (`None`) or this task is elected leader.
    async fn lead_unless_committed(
        &self,
        seq: u64,
        assist: impl Fn(),
    ) -> Result<Option<Leader<'_, G>>, StorageFailed> {
        loop {
            // Read first: the two checks below then see everything that finished rounds have done.
            let finished = self.finished_rounds.current();
            if self.committed() >= seq {
                return Ok(None);
            }
            if self.finished_rounds.is_closed() {
                return Err(StorageFailed);
            }

            let round = finished + 1;
            let election = self.started_rounds.compare_exchange(
                finished,
                round,
                Ordering::AcqRel,
                Ordering::Acquire,
            );
            if election.is_ok() {
                return Ok(Some(Leader { group: self, round }));
            }

            assist();
            // The next iteration handles `Closed`, after checking whether `seq` was committed.
            self.finished_rounds.wait(round).await.ok();
        }
    }

    /// Has the appended commits synced, without waiting for that.
    pub(super) fn request_sync(&self) {
        (self.request_sync)();
    }

    /// Records that all commits up to `seq` are synced.
    pub(super) fn publish_synced(&self, seq: u64) {
        self.synced.advance(seq);
    }

    /// Fails every current and future wait for a commit that is not durable yet.
    pub(super) fn close(&self) {
        self.finished_rounds.close();
        self.synced.close();
    }
}

impl<G> fmt::Debug for GroupCommit<G> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupCommit")
            .field("committed", &self.committed)
            .field("synced", &self.synced)
            .finish_non_exhaustive()
    }
}

/// The exclusive right to write a commit. Dropping it ends the round and wakes the waiting tasks.
pub(super) struct Leader<'a, G: GenericMutex<Wakers> = Mutex<Wakers>> {
    group: &'a GroupCommit<G>,
    round: u64,
}

impl<G: GenericMutex<Wakers>> Leader<'_, G> {
    /// Records that all commits up to `seq` are appended, and ends the round.
    pub(super) fn finish(self, seq: u64) {
        let previous = self.group.committed.fetch_max(seq, Ordering::AcqRel);
        assert!(previous <= seq, "commit {seq} finished after {previous}");
    }
}

impl<G: GenericMutex<Wakers>> Drop for Leader<'_, G> {
    fn drop(&mut self) {
        self.group.finished_rounds.advance(self.round);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::Poll;

    use futures_util::future::poll_immediate;

    use super::*;

    fn group_commit() -> GroupCommit {
        GroupCommit::new(0, Box::new(|| {}))
    }

    #[tokio::test]
    async fn commit_all_waits_for_at_most_two_rounds_of_other_leaders() {
        let group = group_commit();
        let mut commit_all = pin!(group.commit_all(|_leader| Err(StorageFailed)));
        let mut other_leader = group.lead().await.unwrap();
        for seq in [5, 10] {
            let polled = poll_immediate(&mut commit_all).await;
            assert_eq!(polled, None, "commit {seq} has not finished");
            other_leader.finish(seq);
            // Another task wins the next election too.
            other_leader = group.lead().await.unwrap();
        }
        assert_eq!(commit_all.await, Ok(()));
        drop(other_leader);
    }

    #[tokio::test]
    async fn a_follower_takes_over_from_a_leader_that_is_dropped() {
        let group = group_commit();
        let leader = group.lead().await.unwrap();
        let mut follower = pin!(group.lead_unless_committed(1, || {}));
        let polled = std::future::poll_fn(|cx| Poll::Ready(follower.as_mut().poll(cx))).await;
        assert!(polled.is_pending());
        drop(leader);
        assert!(matches!(follower.await, Ok(Some(_))));
    }
}
