//! The retry loop for checks and peeks. Every path ends by the check's deadline.

use std::pin::pin;
use std::sync::Arc;

use super::batch::{Batcher, CheckBatch, PendingCheck};
use super::deferred::{BoxedTask, DeferredCheck, DeferredResults, Hop};
use super::forwarder::{ForwardRequest, Forwarder, QUEUE_FULL, mark_proxied};
use super::local::{LocalExecutor, LocalLimiter};
use super::peers::ForwardError;
use super::retry::ForwardRetries;
use crate::client;
use crate::engine::{
    CheckMode, CheckResult, CommitBarrier, CommitOutcome, GrantFilter, OnEvicted, PendingDecision,
    clock,
};
use crate::protocol::client::ResponseBody;
use crate::protocol::error::WireError;
use crate::routing::slot_map::SlotRoute;
use crate::types::{NodeId, Slot};

/// Evicted keys that one blocking thread reads in sequence. Large enough to amortize the hand-over
/// to the thread, and small enough to keep several reads in flight on a slow disk.
const CHECKS_PER_READ: usize = 16;

/// Decides deferred checks by forwarding them, reading their keys, or waiting for their slots.
#[derive(Debug)]
pub(super) struct CheckProxy {
    local: LocalExecutor,
    forwarder: Arc<Forwarder>,
}

impl CheckProxy {
    pub(super) const fn new(local: LocalExecutor, forwarder: Arc<Forwarder>) -> Self {
        Self { local, forwarder }
    }

    pub(super) fn start(
        self: &Arc<Self>,
        checks: &[DeferredCheck<'_>],
        hop: Hop,
    ) -> Vec<BoxedTask<DeferredResults>> {
        let now = clock::mono_now();
        let checks = checks.iter().enumerate();
        let checks = checks.map(|(index, check)| PendingCheck {
            index,
            slot: self.local.limiter().slot_of(check.request.target.key),
            request: check.request,
            mode: check.mode,
            deadline: now.plus(check.timeout),
        });
        let routed = self.route(checks, ForwardRetries::new(hop));
        let mut tasks = routed.remaining;
        if !routed.results.is_empty() {
            tasks.push(Box::pin(std::future::ready(routed.results.into())));
        }
        tasks
    }

    /// Groups `checks` by destination and creates one task per batch.
    fn route<'a>(
        self: &Arc<Self>,
        checks: impl Iterator<Item = PendingCheck<'a>>,
        retry: ForwardRetries,
    ) -> DeferredResults {
        let (limiter, forwarder) = (self.local.limiter(), &self.forwarder);
        let now = clock::mono_now();
        let mut by_owner = Batcher::new(now);
        let mut by_reader = Batcher::new(now);
        let mut by_slot = Batcher::new(now);
        let mut reads = 0;
        let mut routed = DeferredResults::default();
        for check in checks {
            // `Ok(None)` if the check was added to a batch.
            let result = match (forwarder.route(check.slot), retry.hop()) {
                _ if forwarder.is_evicted() => limiter.owner_unreachable(check.request).map(Some),
                (SlotRoute::Proxy(owner), Hop::Client | Hop::Relayed) => {
                    by_owner.add(owner, &check).map(|()| None)
                }
                (SlotRoute::Proxy(_), Hop::Forwarded) => Err(forwarder.not_owner(check.slot)),
                // Deferred although the slot is served here, so the key must be on disk.
                _ if limiter.serves(check.slot) => {
                    let reader = reads / CHECKS_PER_READ;
                    reads += 1;
                    by_reader.add(reader, &check).map(|()| None)
                }
                _ if forwarder.is_ownerless(check.slot) => {
                    limiter.owner_unreachable(check.request).map(Some)
                }
                (SlotRoute::Local | SlotRoute::Unknown, _) => {
                    by_slot.add(check.slot, &check).map(|()| None)
                }
            };
            if let Some(result) = result.transpose() {
                routed.results.push((check.index, result));
            }
        }
        let tasks = &mut routed.remaining;
        for (owner, batch) in by_owner.finish() {
            tasks.push(Box::pin(Arc::clone(self).forward(owner, batch, retry)));
        }
        for (_, batch) in by_reader.finish() {
            tasks.push(Box::pin(Arc::clone(self).decide_evicted(batch, retry)));
        }
        for (slot, batch) in by_slot.finish() {
            tasks.push(Box::pin(Arc::clone(self).wait_for_slot(slot, batch, retry)));
        }
        routed
    }

    fn reroute(self: &Arc<Self>, batch: &CheckBatch, retry: ForwardRetries) -> DeferredResults {
        let requests = batch.decode();
        let checks = (0..batch.len()).map(|position| batch.check_at(position, &requests));
        self.route(checks, retry)
    }

    async fn reroute_after_route_update(
        self: Arc<Self>,
        batch: CheckBatch,
        retry: ForwardRetries,
    ) -> DeferredResults {
        self.forwarder
            .wait_for_route_update(batch.remaining())
            .await;
        self.reroute(&batch, retry)
    }

    /// Sends a batch to `owner`. If it gets no usable response and cannot be retried, `on_failure`
    /// applies.
    async fn forward(
        self: Arc<Self>,
        owner: NodeId,
        batch: CheckBatch,
        retry: ForwardRetries,
    ) -> DeferredResults {
        let request = ForwardRequest {
            encoded: batch.to_request(),
            checks: batch.len(),
            slot: batch.first_slot(),
            deadline: batch.deadline(),
        };
        let response = tokio::select! {
            response = self.forwarder.forward(owner, &request, retry.hop()) => response,
            // Only for peeks, which are safe to send to two nodes.
            retry = self.peek_owner_changed(owner, &batch, retry) => {
                return self.reroute(&batch, retry);
            }
        };
        let error = match response {
            Ok(ResponseBody::Decisions(results)) if results.len() == batch.len() => {
                return self.handle_owner_results(&batch, results, retry);
            }
            // The owner is shutting down and has not executed the request.
            Ok(ResponseBody::Failed(WireError::Unavailable)) => {
                if let Some(retry) = retry.retry_after_route_update() {
                    return self.reroute_after_route_update(batch, retry).await;
                }
                ForwardError::NotSent(WireError::Unavailable.into())
            }
            Ok(ResponseBody::Failed(error)) => return fail(&batch, retry, error),
            Ok(_) => ForwardError::InDoubt(client::Error::UnexpectedResponse),
            Err(ForwardError::Lost) => {
                match retry.retry_after_loss(self.forwarder.options().retry_policy) {
                    Some(retry) => return self.reroute(&batch, retry),
                    None => ForwardError::Lost,
                }
            }
            Err(ForwardError::Overloaded) => return fail(&batch, retry, QUEUE_FULL),
            Err(error @ (ForwardError::NoAddress | ForwardError::NotSent(_))) => {
                // A node hands its slots off before it stops, so they may have a new owner by now.
                match retry.retry().filter(|_| self.has_moved(owner, &batch)) {
                    Some(retry) => return self.reroute(&batch, retry),
                    None => error,
                }
            }
            Err(error @ ForwardError::InDoubt(_)) => error,
        };
        self.forwarder.log_unreachable(owner, batch.len(), &error);
        let limiter = self.local.limiter();
        let requests = batch.decode();
        let checks = batch.entries().iter().zip(&requests);
        let results: Vec<_> = checks
            .map(|(&(index, _), request)| (index, limiter.owner_unreachable(request)))
            .collect();
        results.into()
    }

    /// Resolves when a slot of a batch of peeks moves away from `owner`, so that peeks need not
    /// wait for a dead owner after a failover. Never resolves for checks, or if no retry is left.
    async fn peek_owner_changed(
        &self,
        owner: NodeId,
        batch: &CheckBatch,
        retry: ForwardRetries,
    ) -> ForwardRetries {
        if batch.mode() == CheckMode::Peek
            && let Some(retry) = retry.retry()
        {
            let mut changes = self.forwarder.subscribe();
            loop {
                if self.has_moved(owner, batch) {
                    return retry;
                }
                if changes.changed().await.is_err() {
                    break;
                }
            }
        }
        std::future::pending().await
    }

    fn has_moved(&self, owner: NodeId, batch: &CheckBatch) -> bool {
        let mut slots = batch.slots();
        slots.any(|slot| self.forwarder.route(slot) != SlotRoute::Proxy(owner))
    }

    /// Passes the owner's results on, and retries the checks that it rejected with `NotOwner`.
    fn handle_owner_results(
        self: &Arc<Self>,
        batch: &CheckBatch,
        results: Vec<CheckResult>,
        retry: ForwardRetries,
    ) -> DeferredResults {
        let mut output = DeferredResults::default();
        // Positions in the batch, by whether the rejection named a newer owner.
        let (mut redirected, mut not_redirected) = (Vec::new(), Vec::new());
        for (position, result) in results.into_iter().enumerate() {
            let (index, slot) = batch.entries()[position];
            let Err(WireError::NotOwner { epoch, owner, .. }) = result else {
                let result = result.map_err(|error| retry.caller_error(error));
                output.results.push((index, result.map(mark_proxied)));
                continue;
            };
            // An earlier check of the same slot may have applied the redirect already.
            let has_new_owner = self.forwarder.on_not_owner(slot, epoch, NodeId(owner))
                || redirected
                    .iter()
                    .any(|&p: &usize| batch.entries()[p].1 == slot);
            if has_new_owner && retry.retry().is_some() {
                redirected.push(position);
            } else if !has_new_owner && retry.retry_after_route_update().is_some() {
                not_redirected.push(position);
            } else {
                let error = retry.caller_error(self.forwarder.owner_wait_timed_out(1));
                output.results.push((index, Err(error)));
            }
        }
        if redirected.is_empty() && not_redirected.is_empty() {
            return output;
        }

        let requests = batch.decode();
        let check_at = |position| batch.check_at(position, &requests);
        if let Some(retry) = retry.retry() {
            let routed = self.route(redirected.into_iter().map(check_at), retry);
            output.results.extend(routed.results);
            output.remaining.extend(routed.remaining);
        }
        if let Some(retry) = retry.retry_after_route_update() {
            let mut by_slot = Batcher::new(clock::mono_now());
            for check in not_redirected.into_iter().map(check_at) {
                if let Err(error) = by_slot.add(check.slot, &check) {
                    output.results.push((check.index, Err(error)));
                }
            }
            for (_, batch) in by_slot.finish() {
                let task = Arc::clone(self).reroute_after_route_update(batch, retry);
                output.remaining.push(Box::pin(task));
            }
        }
        output
    }

    /// Waits until `slot` is served, here or by another node, and then continues there.
    async fn wait_for_slot(
        self: Arc<Self>,
        slot: Slot,
        batch: CheckBatch,
        retry: ForwardRetries,
    ) -> DeferredResults {
        let mut changes = self.forwarder.subscribe();
        let mut timeout = pin!(self.forwarder.owner_wait_timer(batch.remaining()));
        loop {
            changes.borrow_and_update();
            if let SlotRoute::Proxy(_) = self.forwarder.route(slot) {
                return self.reroute(&batch, retry);
            }
            if let Some(results) = self.decide_locally(&batch, retry).await {
                return results;
            }
            tokio::select! {
                changed = changes.changed() => if changed.is_err() {
                    break;
                },
                () = timeout.as_mut() => break,
            }
        }
        let error = self.forwarder.owner_wait_timed_out(batch.len());
        fail(&batch, retry, error)
    }

    async fn decide_evicted(
        self: Arc<Self>,
        batch: CheckBatch,
        retry: ForwardRetries,
    ) -> DeferredResults {
        match self.decide_locally(&batch, retry).await {
            Some(results) => results,
            None => self.reroute(&batch, retry),
        }
    }

    /// Decides as much of a batch as the local limiter can, waits for durability, and routes the
    /// rest. Returns `None` if none of its slots is served here.
    async fn decide_locally(
        self: &Arc<Self>,
        batch: &CheckBatch,
        retry: ForwardRetries,
    ) -> Option<DeferredResults> {
        let limiter = self.local.limiter();
        let (mut decisions, mut deferred) = check_batch(limiter, batch, OnEvicted::Defer);
        // Do not queue for a disk read only to find out that the slot is not served.
        if deferred.len() == batch.len() && batch.slots().any(|slot| limiter.serves(slot)) {
            let owned = batch.clone();
            let load =
                move |limiter: &dyn LocalLimiter| check_batch(limiter, &owned, OnEvicted::Load);
            match self.local.run_blocking(batch.remaining(), load).await {
                Ok(loaded) => (decisions, deferred) = loaded,
                Err(error) => {
                    limiter.record_late_errors(batch.len());
                    return Some(fail(batch, retry, error));
                }
            }
        }
        if deferred.len() == batch.len() {
            return None;
        }

        let decided: Vec<_> = decisions
            .into_iter()
            .enumerate()
            .filter(|(position, _)| deferred.binary_search(position).is_err())
            .collect();
        let barriers = decided.iter().filter_map(|(_, pending)| pending.barrier);
        let outcome = match barriers.reduce(CommitBarrier::join) {
            Some(barrier) => self.local.wait_durable(barrier, batch.remaining()).await,
            None => Ok(CommitOutcome::Durable),
        };
        let filter = GrantFilter::new(&outcome, limiter);

        let requests = batch.decode();
        let check_at = |position| batch.check_at(position, &requests);
        let mut output = self.route(deferred.into_iter().map(check_at), retry);
        for (position, pending) in decided {
            let result = pending.release(filter);
            let result = result.map_err(|error| retry.caller_error(error));
            output.results.push((batch.entries()[position].0, result));
        }
        Some(output)
    }
}

/// Returns the decisions and the positions of the deferred checks.
fn check_batch(
    limiter: &dyn LocalLimiter,
    batch: &CheckBatch,
    on_evicted: OnEvicted,
) -> (Vec<PendingDecision>, Vec<usize>) {
    let mut decisions = Vec::with_capacity(batch.len());
    let deferred = limiter.check_batch(&batch.decode(), batch.mode(), on_evicted, &mut decisions);
    (decisions, deferred)
}

fn fail(batch: &CheckBatch, retry: ForwardRetries, error: WireError) -> DeferredResults {
    batch.fail_all(&retry.caller_error(error)).into()
}
