//! What becomes of checks that this node does not serve: sent to their owners, all at the same time,
//! or kept waiting for a sealed slot. Every way ends by the check's deadline.

use std::pin::pin;
use std::sync::Arc;

use super::batch::{CheckBatch, PendingCheck, RoutedChecks};
use super::forwarder::{queue_full, with_margin};
use super::local::LocalLimiter;
use super::peers::ForwardError;
use super::router::Router;
use crate::client::RetryPolicy;
use crate::engine::clock;
use crate::engine::decide::OnEvicted;
use crate::protocol::client::{ResponseBody, WireDecision, WireSource};
use crate::protocol::error::WireError;
use crate::routing::slot_map::SlotRoute;
use crate::server::{
    BoxedTask, CheckMode, CheckResult, CommitBarrier, CommitOutcome, DeferredCheck,
    DeferredResults, GrantFilter, Hop,
};
use crate::types::{NodeId, Slot};

/// How a check came here, and how often it may still be sent.
#[derive(Debug, Clone, Copy)]
pub(super) struct RetryState {
    pub(super) via: Hop,
    /// Whether it may be sent again when its owner turns out to be another node, or was lost.
    may_retry: bool,
    /// Whether it may then wait for news, once, if the node that was named knows nothing of it.
    may_pause: bool,
    /// Whether an owner that was lost may have counted it.
    lost: bool,
}

impl RetryState {
    pub(super) const fn first(via: Hop) -> Self {
        Self {
            via,
            may_retry: true,
            may_pause: true,
            lost: false,
        }
    }

    /// The leg behind one whose owner turned out to be another node, or was lost; once.
    pub(super) fn retried(self) -> Option<Self> {
        self.may_retry.then_some(Self {
            may_retry: false,
            ..self
        })
    }

    /// The leg behind one whose node does not know yet that it is the owner: it may learn so a moment
    /// later than we did; once.
    pub(super) fn paused(self) -> Option<Self> {
        self.may_pause.then_some(Self {
            may_pause: false,
            ..self
        })
    }

    /// The leg behind one that was lost.
    fn after_loss(self, resend: RetryPolicy) -> Option<Self> {
        match resend {
            RetryPolicy::AtLeastOnce => {
                let leg = self.retried();
                leg.map(|leg| Self { lost: true, ..leg })
            }
            RetryPolicy::AtMostOnce => None,
        }
    }

    /// The error that its caller is told: after a loss none may say that nothing was counted.
    fn told(self, error: WireError) -> WireError {
        match error {
            WireError::Overloaded { .. }
            | WireError::Unavailable
            | WireError::DeadlineExceeded
            | WireError::NotOwner { .. }
                if self.lost =>
            {
                WireError::ResponseLost
            }
            error => error,
        }
    }
}

impl<L: LocalLimiter> Router<L> {
    /// Starts on the checks that the local limiter does not serve.
    pub(super) fn defer_checks(
        self: &Arc<Self>,
        asks: &[DeferredCheck<'_>],
        via: Hop,
    ) -> Vec<BoxedTask<DeferredResults>> {
        let now = clock::mono_now();
        let items = asks.iter().enumerate().map(|(place, asked)| PendingCheck {
            index: place,
            slot: self.local.slot(asked.request.target.key),
            ask: asked.request,
            mode: asked.mode,
            deadline: now.plus(asked.timeout),
        });
        let DeferredResults {
            results: decided,
            remaining: mut more,
        } = self.sort(items, RetryState::first(via));
        if !decided.is_empty() {
            let resolved = DeferredResults {
                results: decided,
                remaining: Vec::new(),
            };
            more.push(Box::pin(std::future::ready(resolved)));
        }
        more
    }

    /// Sends each check on its way.
    fn sort<'a>(
        self: &Arc<Self>,
        items: impl Iterator<Item = PendingCheck<'a>>,
        leg: RetryState,
    ) -> DeferredResults {
        let now = clock::mono_now();
        let mut sorted = RoutedChecks::default();
        for item in items {
            if self.forwarder.is_evicted() {
                let answer = self.local.owner_unreachable(item.ask);
                sorted.decided.push((item.index, answer));
                continue;
            }
            match (self.forwarder.route(item.slot), leg.via) {
                (SlotRoute::Proxy(owner), Hop::Client | Hop::Relayed) => {
                    sorted.send(owner, &item, now)
                }
                (SlotRoute::Proxy(_), Hop::Forwarded) => {
                    let error = self.forwarder.not_owner(item.slot);
                    sorted.decided.push((item.index, Err(error)));
                }
                // It was left over all the same: what is to be known of it is in the store.
                _ if self.local.serves(item.slot) => sorted.read(&item, now),
                _ if self.forwarder.is_ownerless(item.slot) => {
                    let answer = self.local.owner_unreachable(item.ask);
                    sorted.decided.push((item.index, answer));
                }
                (SlotRoute::Local | SlotRoute::Unknown, _) => sorted.hold(&item, now),
            }
        }
        let mut more: Vec<BoxedTask<DeferredResults>> = Vec::new();
        for (owner, batch) in sorted.owners {
            let this = Arc::clone(self);
            more.push(Box::pin(this.ask_owner(owner, batch, leg)));
        }
        for (_, batch) in sorted.reads {
            let this = Arc::clone(self);
            more.push(Box::pin(this.read_for(batch, leg)));
        }
        for (slot, batch) in sorted.waits {
            let this = Arc::clone(self);
            more.push(Box::pin(this.wait_for(slot, batch, leg)));
        }
        DeferredResults {
            results: sorted.decided,
            remaining: more,
        }
    }

    /// Sends a whole batch on its way again.
    fn sort_again(self: &Arc<Self>, batch: &CheckBatch, leg: RetryState) -> DeferredResults {
        let asks = batch.asks();
        let items = asks.iter().enumerate();
        self.sort(items.filter_map(|(n, ask)| batch.item(n, ask)), leg)
    }

    /// Has `owner` decide a batch.
    async fn ask_owner(
        self: Arc<Self>,
        owner: NodeId,
        batch: CheckBatch,
        leg: RetryState,
    ) -> DeferredResults {
        let (forwarder, request) = (&self.forwarder, (batch.request(), batch.len()));
        let asked = forwarder.ask_or_relay(owner, batch.slot, &request, batch.deadline, leg.via);
        let answer = tokio::select! {
            // Both arms are cancel safe: what only looks may be asked of two nodes.
            answer = asked => answer,
            leg = self.look_elsewhere(owner, &batch, leg) => return self.sort_again(&batch, leg),
        };
        let why = match answer {
            Ok(ResponseBody::Decisions(each)) if each.len() == batch.len() => {
                return self.sort_answers(&batch, each, leg);
            }
            // It takes no requests any more, and has carried out nothing.
            Ok(ResponseBody::Failed(WireError::Unavailable)) => {
                if let Some(leg) = leg.paused() {
                    return self.after_news(batch, leg).await;
                }
                ForwardError::NotSent(WireError::Unavailable.into())
            }
            Ok(ResponseBody::Failed(error)) => return decided(batch.fail_all(&leg.told(error))),
            Ok(_) => ForwardError::InDoubt(crate::client::Error::UnexpectedResponse),
            Err(ForwardError::Lost) => match leg.after_loss(self.forwarder.options.resend_lost) {
                Some(leg) => return self.sort_again(&batch, leg),
                None => ForwardError::Lost,
            },
            Err(ForwardError::Overloaded) => {
                return decided(batch.fail_all(&leg.told(queue_full())));
            }
            Err(why @ (ForwardError::NoAddress | ForwardError::NotSent(_))) => {
                // Others may own the slots by now: a node gives them away before it stops.
                match leg.retried().filter(|_| self.has_moved(owner, &batch)) {
                    Some(leg) => return self.sort_again(&batch, leg),
                    None => why,
                }
            }
            Err(why @ ForwardError::InDoubt(_)) => why,
        };
        self.forwarder.unanswered(owner, batch.len(), &why);
        let asks = batch.asks();
        let each = batch.places().iter().zip(&asks);
        decided(
            each.map(|(&(place, _), ask)| (place, self.local.owner_unreachable(ask)))
                .collect(),
        )
    }

    /// Waits until a slot of a batch that counts nothing is not `owner`'s any more: one that does not
    /// answer since it was lost is not waited for when the slot was taken over, as often as not by this
    /// node. For ever if the batch counts, or may not be sent again.
    async fn look_elsewhere(
        &self,
        owner: NodeId,
        batch: &CheckBatch,
        leg: RetryState,
    ) -> RetryState {
        if batch.mode == CheckMode::Peek
            && let Some(leg) = leg.retried()
        {
            let mut changes = self.forwarder.subscribe();
            loop {
                if self.has_moved(owner, batch) {
                    return leg;
                }
                if changes.changed().await.is_err() {
                    break;
                }
            }
        }
        std::future::pending().await
    }

    /// Whether a slot of the batch is not `owner`'s any more, as far as is known.
    fn has_moved(&self, owner: NodeId, batch: &CheckBatch) -> bool {
        let mut slots = batch.places().iter().map(|&(_, slot)| slot);
        slots.any(|slot| self.forwarder.route(slot) != SlotRoute::Proxy(owner))
    }

    /// Takes the answers of an owner; what it does not own goes on its way again.
    fn sort_answers(
        self: &Arc<Self>,
        batch: &CheckBatch,
        each: Vec<CheckResult>,
        leg: RetryState,
    ) -> DeferredResults {
        let mut resolved = DeferredResults::default();
        let (mut known_better, mut no_news) = (Vec::new(), Vec::new());
        for (n, (answer, &(place, slot))) in each.into_iter().zip(batch.places()).enumerate() {
            let Err(WireError::NotOwner { epoch, owner, .. }) = answer else {
                let answer = answer.map(proxied).map_err(|error| leg.told(error));
                resolved.results.push((place, answer));
                continue;
            };
            let is_news = self.forwarder.learn(slot, epoch, owner);
            // Another check of the slot may have brought the news already.
            let moved = is_news || known_better.iter().any(|&(_, other)| other == slot);
            let next = if moved { leg.retried() } else { leg.paused() };
            match next {
                Some(_) if moved => known_better.push((n, slot)),
                Some(_) => no_news.push((n, slot)),
                None => {
                    let error = leg.told(self.forwarder.sealed_out(1));
                    resolved.results.push((place, Err(error)));
                }
            }
        }
        let asks = batch.asks();
        let part = |wanted: &[(usize, Slot)]| -> Vec<PendingCheck<'_>> {
            let items = wanted.iter();
            items
                .filter_map(|&(n, _)| batch.item(n, asks.get(n)?))
                .collect()
        };
        if let Some(leg) = leg.retried().filter(|_| !known_better.is_empty()) {
            let sent = self.sort(part(&known_better).into_iter(), leg);
            resolved.results.extend(sent.results);
            resolved.remaining.extend(sent.remaining);
        }
        if let Some(leg) = leg.paused() {
            let now = clock::mono_now();
            let mut waiting = RoutedChecks::default();
            for item in part(&no_news) {
                waiting.hold(&item, now);
            }
            for (_, batch) in waiting.waits {
                let this = Arc::clone(self);
                let later = async move { this.after_news(batch, leg).await };
                resolved.remaining.push(Box::pin(later));
            }
            resolved.results.extend(waiting.decided);
        }
        resolved
    }

    /// Sends a batch on its way again when there is news, or after a while without.
    async fn after_news(self: Arc<Self>, batch: CheckBatch, leg: RetryState) -> DeferredResults {
        let mut changes = self.forwarder.subscribe();
        let wait = self
            .forwarder
            .options
            .route_update_wait
            .min(batch.remaining());
        // Whether there was news or not, the check is sent.
        drop(tokio::time::timeout(wait, changes.changed()).await);
        self.sort_again(&batch, leg)
    }

    /// Waits until a slot is served here or elsewhere, and goes on there.
    async fn wait_for(
        self: Arc<Self>,
        slot: Slot,
        batch: CheckBatch,
        leg: RetryState,
    ) -> DeferredResults {
        let mut changes = self.forwarder.subscribe();
        let wait = self
            .forwarder
            .options
            .owner_wait
            .min(with_margin(batch.remaining()));
        let mut over = pin!(tokio::time::sleep(wait));
        loop {
            changes.borrow_and_update();
            if let SlotRoute::Proxy(_) = self.forwarder.route(slot) {
                return self.sort_again(&batch, leg);
            }
            match self.decide_here(&batch, leg).await {
                Ok(Some(resolved)) => return resolved,
                Ok(None) => {}
                Err(error) => return decided(batch.fail_all(&leg.told(error))),
            }
            tokio::select! {
                // Both arms are cancel safe.
                changed = changes.changed() => if changed.is_err() {
                    break;
                },
                () = over.as_mut() => break,
            }
        }
        let error = leg.told(self.forwarder.sealed_out(batch.len()));
        decided(batch.fail_all(&error))
    }

    /// Decides a batch that was left over although its slots are served here: reads from the store for
    /// what is not in memory by now.
    async fn read_for(self: Arc<Self>, batch: CheckBatch, leg: RetryState) -> DeferredResults {
        match self.decide_here(&batch, leg).await {
            Ok(Some(resolved)) => resolved,
            Ok(None) => self.sort_again(&batch, leg),
            Err(error) => decided(batch.fail_all(&leg.told(error))),
        }
    }

    /// Decides a batch by the local limiter; `None` if that serves none of it.
    async fn decide_here(
        self: &Arc<Self>,
        batch: &CheckBatch,
        leg: RetryState,
    ) -> Result<Option<DeferredResults>, WireError> {
        let mut answers = Vec::new();
        let mut left_over = {
            let asks = batch.asks();
            self.local
                .decide(&asks, batch.mode, OnEvicted::Defer, &mut answers)
        };
        // What is not served here must not wait for a turn to read, only to learn that.
        let is_served = |&(_, slot): &(usize, Slot)| self.local.serves(slot);
        if left_over.len() >= batch.len() && batch.places().iter().any(is_served) {
            (answers, left_over) = self.decide_reading(batch).await?;
        }
        if left_over.len() >= batch.len() {
            return Ok(None);
        }
        let waits = answers.iter().enumerate();
        let wait = waits
            .filter(|(n, _)| left_over.binary_search(n).is_err())
            .filter_map(|(_, answer)| answer.barrier)
            .reduce(CommitBarrier::join);
        let kept = match wait {
            Some(wait) => self.kept_in_time(wait, batch.remaining()).await,
            None => Ok(CommitOutcome::Durable),
        };
        let outcome = GrantFilter::new(&kept, &**self);
        let asks = batch.asks();
        let again = left_over
            .iter()
            .filter_map(|&n| batch.item(n, asks.get(n)?));
        let mut resolved = self.sort(again, leg);
        let each = answers.into_iter().zip(batch.places()).enumerate();
        let here = each.filter(|(n, _)| left_over.binary_search(n).is_err());
        resolved
            .results
            .extend(here.map(|(_, (answer, &(place, _)))| {
                let answer = answer.release(outcome);
                (place, answer.map_err(|error| leg.told(error)))
            }));
        Ok(Some(resolved))
    }
}

/// The decision of an owner as the node that asked it passes it on.
pub(super) fn proxied(mut decision: WireDecision) -> WireDecision {
    if decision.source == WireSource::Owner {
        decision.source = WireSource::Proxied;
    }
    decision
}

const fn decided(decided: Vec<(usize, CheckResult)>) -> DeferredResults {
    DeferredResults {
        results: decided,
        remaining: Vec::new(),
    }
}
