//! The checks of one connection that have been started, and whose replies are still to be written.

use std::collections::HashSet;
use std::future::{pending, ready};
use std::hash::BuildHasher as _;
use std::pin::pin;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesOrdered;
use ratelimit_core::policy::address::Ipv6Prefix;
use ratelimit_core::protocol::client::{CheckRequest, MAX_BATCH_SIZE};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::runtime::containment::Contained;
use ratelimit_engine::{CheckMode, CheckResult, Resolver};

use super::CHECK_TIMEOUT;
use super::pipeline::{Reply, write_replies};
use crate::dispatch::{AdmittedChecks, CheckBatch, CheckTerms, Dispatcher, poll_once};

/// Batches that wait for their commits or for other nodes at the same time, and are answered in
/// order.
pub(super) struct PendingReplies<'a> {
    dispatcher: &'a Dispatcher,
    batches: FuturesOrdered<BoxFuture<'a, Batch>>,
    /// The number of replies that `batches` will yield.
    replies: usize,
    /// The hashes of the keys that `batches` have deferred, usually to another node.
    deferred_keys: HashSet<u64>,
    /// Replies that are ready to be written.
    pub(super) output: Vec<u8>,
}

struct Batch {
    replies: Vec<Reply>,
    /// One for each check, once the batch has finished.
    results: Vec<CheckResult>,
    deferred_keys: Vec<u64>,
}

impl<'a> PendingReplies<'a> {
    pub(super) fn new(dispatcher: &'a Dispatcher) -> Self {
        Self {
            dispatcher,
            batches: FuturesOrdered::new(),
            replies: 0,
            deferred_keys: HashSet::new(),
            output: Vec::new(),
        }
    }

    /// The most commands that a connection may have unanswered.
    pub(super) fn max_replies(&self) -> usize {
        self.dispatcher.limits().max_in_flight.min(MAX_BATCH_SIZE)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// Whether a batch fits the bound, and its `checks` cannot overtake earlier ones of their keys.
    ///
    /// A check that was decided here has taken effect. One that was forwarded may be refused and
    /// sent again, so the next check of its key has to wait for its result.
    pub(super) fn may_start(&self, checks: &[CheckRequest<'_>], replies: &[Reply]) -> bool {
        if self.replies + replies.len() > self.max_replies() {
            return false;
        }
        if self.deferred_keys.is_empty() {
            return true;
        }
        let prefix = self.dispatcher.policies(Resolver::ipv6_prefix);
        let is_deferred = |check| self.deferred_keys.contains(&self.key_hash(check, prefix));
        !checks.iter().any(is_deferred)
    }

    /// Starts a batch that [may start](Self::may_start). The `dispatcher` acts for its caller.
    /// Waits only if the node is full.
    pub(super) async fn start(
        &mut self,
        dispatcher: &Dispatcher,
        checks: &[CheckRequest<'_>],
        replies: Vec<Reply>,
    ) {
        self.replies += replies.len();
        let mut batch = Batch {
            replies,
            results: Vec::new(),
            deferred_keys: Vec::new(),
        };
        if checks.is_empty() {
            return self.batches.push_back(Box::pin(ready(batch)));
        }

        let terms = CheckTerms {
            timeout: CHECK_TIMEOUT,
            load: self.replies,
        };
        let start = pin!(async {
            let mode = CheckMode::Consume;
            let admitted = AdmittedChecks::admit(dispatcher, checks, mode, terms).await?;
            let started = CheckBatch::start(dispatcher, checks, mode, |_| admitted.terms);
            Ok((admitted, started))
        });
        let started = self.poll_during(Contained::new(start)).await;
        let (admitted, started) = match started.unwrap_or(Err(WireError::Internal)) {
            Ok(started) => started,
            Err(error) => {
                batch.results = dispatcher.gate().refusals_of(checks, &error);
                return self.batches.push_back(Box::pin(ready(batch)));
            }
        };

        if !started.deferred().is_empty() {
            let prefix = dispatcher.policies(Resolver::ipv6_prefix);
            let key_hash = |&index: &usize| self.key_hash(&checks[index], prefix);
            batch.deferred_keys = started.deferred().iter().map(key_hash).collect();
            self.deferred_keys.extend(&batch.deferred_keys);
        }
        let count = checks.len();
        self.batches.push_back(Box::pin(async move {
            let results = Contained::new(pin!(admitted.finish(started))).await;
            batch.results = results.unwrap_or_else(|_| vec![Err(WireError::Internal); count]);
            batch
        }));
    }

    /// Waits for the oldest batch, and appends all replies that are ready to `output`. Never
    /// resolves if there is no batch. Cancel safe.
    pub(super) async fn next(&mut self) {
        let Some(oldest) = self.batches.next().await else {
            return pending().await;
        };
        self.finish(&oldest);
        while let Some(Some(batch)) = poll_once(self.batches.next()).await {
            self.finish(&batch);
        }
    }

    /// Runs `work`, and keeps the batches going meanwhile. They hold node-wide permits, which a
    /// client must not be able to pin by not reading.
    pub(super) async fn poll_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                biased;
                output = &mut work => return output,
                () = self.next() => {}
            }
        }
    }

    fn finish(&mut self, batch: &Batch) {
        write_replies(&mut self.output, &batch.replies, &batch.results);
        self.replies -= batch.replies.len();
        for key in &batch.deferred_keys {
            self.deferred_keys.remove(key);
        }
    }

    /// The same for all checks that share their counts. A collision only makes a check wait.
    fn key_hash(&self, check: &CheckRequest<'_>, prefix: Ipv6Prefix) -> u64 {
        let policy = check.target.policy.name();
        let key = prefix.group(check.target.key);
        self.deferred_keys.hasher().hash_one((policy, key))
    }
}
