//! The engine as the forwarding and the server see it: requests in, answers out.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::decide::OnEvicted;
use super::{CheckMode, Engine, EngineCounters};
use crate::cluster::controller as cluster;
use crate::cluster::controller::ClusterHandle;
use crate::cluster::gossip::policies::selector::PolicyApplyError;
use crate::cluster::proxy::LocalLimiter;
use crate::policy::Limits;
use crate::policy::descriptors::DescriptorRules;
use crate::protocol::admin::{ActivePolicies, AdminRequest, AdminResponse};
use crate::protocol::client::{CheckRequest, PolicyKey, RequestBody, ResponseBody};
use crate::protocol::error::WireError;
use crate::protocol::hello::Welcome;
use crate::protocol::replicas::SlotView;
use crate::server::{
    CheckResult, CommitBarrier, CommitOutcome, DegradedReason, Host, PendingDecision,
};
use crate::table::{KeyQuery, KeyUpdate, UpdateError};
use crate::types::{Grant, ReservationId, SLOT_COUNT, Slot, SlotTime};

/// Most times a change is tried whose state was evicted, or found no room.
const TRIES_MAX: usize = 4;

/// When who is denied since the key's owner cannot be reached should come back.
const OWNER_RETRY_MS: u64 = 1000;

impl LocalLimiter for Engine {
    fn slot(&self, key: &str) -> Slot {
        self.slot_of(key)
    }

    fn serves(&self, slot: Slot) -> bool {
        Self::serves(self, slot)
    }

    fn decide(
        &self,
        asks: &[CheckRequest<'_>],
        mode: CheckMode,
        on_cold: OnEvicted,
        answers: &mut Vec<PendingDecision>,
    ) -> Vec<usize> {
        self.check_batch(asks, (mode, on_cold), answers)
    }

    fn owner_unreachable(&self, ask: &CheckRequest<'_>) -> CheckResult {
        let policy = self.find_policy(&ask.target.policy)?;
        policy.counters.degraded();
        let limits = &policy.limits_for(ask.target.key).limits;
        self.degraded_decision(
            &policy,
            limits,
            (DegradedReason::OwnerUnreachable, OWNER_RETRY_MS),
        )
        .decision
    }

    fn execute(
        &self,
        body: &RequestBody<'_>,
        on_cold: OnEvicted,
    ) -> Option<(ResponseBody, Option<CommitBarrier>)> {
        self.command(body, on_cold)
    }
}

impl Host for Engine {
    fn welcome(&self, version: u16) -> Welcome {
        Welcome {
            version,
            node: self.info.node.0,
            cluster: self.info.cluster,
            slot_count: SLOT_COUNT,
            key_secret: self.info.key_secret,
            max_in_flight: self.info.max_in_flight,
        }
    }

    fn limits(&self, policy: &str, key: &str) -> Result<Limits, WireError> {
        let set = self.policies.current();
        Ok(set.named(policy)?.limits_for(key).limits.clone())
    }

    fn descriptor_rules(&self) -> Arc<DescriptorRules> {
        Arc::clone(self.policies.current().descriptors())
    }

    async fn admin(self: &Arc<Self>, request: &AdminRequest<'_>) -> AdminResponse {
        let answer = self.admin_request(request).await;
        answer.unwrap_or_else(AdminResponse::Failed)
    }

    async fn wait_durable(&self, wait: CommitBarrier) -> Result<CommitOutcome, WireError> {
        Self::wait_durable(self, wait)
            .await
            .map_err(|_| WireError::StorageFailed)
    }

    fn is_in_doubt(&self, wait: CommitBarrier) -> bool {
        self.replication.is_in_doubt(wait)
    }

    fn set_open_connections(&self, open: usize) {
        self.counters
            .connections
            .store(u64::try_from(open).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    fn record_late_errors(&self, answers: usize) {
        let answers = u64::try_from(answers).unwrap_or(u64::MAX);
        self.counters.errors.fetch_add(answers, Ordering::Relaxed);
    }

    fn record_overload(&self) {
        EngineCounters::add(&self.counters.overloaded);
    }
}

impl Engine {
    /// Carries out any request but checks, peeks and routes; `None`, and nothing is done, if its slot
    /// is not served here, or it is left over as `on_cold` says.
    pub(crate) fn command(
        &self,
        body: &RequestBody<'_>,
        on_cold: OnEvicted,
    ) -> Option<(ResponseBody, Option<CommitBarrier>)> {
        let done = match body {
            RequestBody::Refund {
                target,
                at_ms,
                cost,
            } => {
                let grant = Grant {
                    at: SlotTime::from_ms(*at_ms),
                    cost: *cost,
                };
                self.change(target, KeyUpdate::Refund(grant), on_cold)
                    .map(|(permits, wait)| (ResponseBody::Refunded { permits }, wait))
            }
            RequestBody::Reserve { check: ask, ttl_ms } => self.reserve(ask, *ttl_ms, on_cold),
            RequestBody::Settle {
                target,
                reservation,
                actual,
            } => {
                let settle = KeyUpdate::Settle(ReservationId(*reservation), *actual);
                self.done(target, settle, on_cold)
            }
            RequestBody::Cancel {
                target,
                reservation,
            } => {
                let cancel = KeyUpdate::Settle(ReservationId(*reservation), 0);
                self.done(target, cancel, on_cold)
            }
            RequestBody::Reset { target } => self.done(target, KeyUpdate::Reset, on_cold),
            RequestBody::Check(_) | RequestBody::Peek(_) | RequestBody::ReplicaRoutes { .. } => {
                let reason = "this is not a command".into();
                Err(WireError::Malformed { reason }.into())
            }
        };
        match done {
            Ok(done) => Some(done),
            Err(NotExecuted::Deferred) => None,
            Err(NotExecuted::Rejected(error)) => {
                // Nothing else here is a check, and a client may well settle what has expired.
                if let RequestBody::Reserve { .. } = body {
                    EngineCounters::add(&self.counters.errors);
                }
                Some((ResponseBody::Failed(error), None))
            }
        }
    }

    async fn admin_request(
        self: &Arc<Self>,
        request: &AdminRequest<'_>,
    ) -> Result<AdminResponse, WireError> {
        let cluster = self.cluster.get().ok_or(WireError::Unavailable);
        Ok(match request {
            AdminRequest::Inspect(target) => AdminResponse::KeyInspection(self.inspect(target)?),
            AdminRequest::Policies => {
                AdminResponse::Policies(self.apart(Self::policy_lines).await?)
            }
            AdminRequest::NodeStatus => {
                AdminResponse::NodeStatus(self.apart(Self::status).await?.into())
            }
            AdminRequest::Hot => {
                AdminResponse::Hot(self.counters.hot_keys.report(self.now()).into())
            }
            AdminRequest::RingStatus => {
                AdminResponse::RingStatus(cluster::ring_status(self, cluster?).await.into())
            }
            AdminRequest::KeyOwner(key) => {
                AdminResponse::KeyOwner(cluster::key_owner(self, cluster?, key).await)
            }
            AdminRequest::Slot(number) => AdminResponse::Slot(slot_view(cluster?, *number).await?),
            AdminRequest::Node(command) => {
                cluster?.node_command(*command).await?;
                AdminResponse::Done
            }
            AdminRequest::ActivePolicies => {
                AdminResponse::ActivePolicies(cluster?.active_policies().to_admin())
            }
            AdminRequest::PolicyApply(text) => {
                AdminResponse::Applied(self.apply_policies(cluster?, None, text).await?)
            }
            AdminRequest::PolicyReplace(seen, text) => {
                AdminResponse::Applied(self.apply_policies(cluster?, Some(*seen), text).await?)
            }
        })
    }

    /// Looks at all policies, of which there may be tens of thousands, on a thread that may take its time: a
    /// worker would hold up all its streams.
    async fn apart<T: Send + 'static>(
        self: &Arc<Self>,
        look: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T, WireError> {
        let engine = Arc::clone(self);
        let seen = tokio::task::spawn_blocking(move || look(&engine)).await;
        // Only a panic or the runtime's end leaves none.
        seen.map_err(|_| WireError::Unavailable)
    }

    /// On a thread that may block: a worker that waited for the disk would hold up all its streams.
    async fn apply_policies(
        self: &Arc<Self>,
        cluster: &Arc<ClusterHandle>,
        seen: Option<(u64, u64)>,
        text: &str,
    ) -> Result<ActivePolicies, WireError> {
        let (engine, cluster, text) = (Arc::clone(self), Arc::clone(cluster), text.to_owned());
        let apply = move || cluster.apply_policies(&engine, seen, &text);
        let applied = tokio::task::spawn_blocking(apply).await;
        match applied.map_err(|_| WireError::ResponseLost)? {
            // They may not have been stored, nor be in force here.
            Ok(_) if self.fail_stop.is_tripped() => Err(WireError::StorageFailed),
            Ok(applied) => Ok(applied),
            Err(error @ (PolicyApplyError::Invalid(_) | PolicyApplyError::TooLong { .. })) => {
                Err(WireError::Malformed {
                    reason: error.to_string(),
                })
            }
            Err(error) => Err(WireError::CommandRefused {
                reason: error.to_string(),
            }),
        }
    }

    fn done(
        &self,
        target: &PolicyKey<'_>,
        change: KeyUpdate,
        on_cold: OnEvicted,
    ) -> Result<(ResponseBody, Option<CommitBarrier>), NotExecuted> {
        self.change(target, change, on_cold)
            .map(|(_, wait)| (ResponseBody::Done, wait))
    }

    fn change(
        &self,
        target: &PolicyKey<'_>,
        change: KeyUpdate,
        on_cold: OnEvicted,
    ) -> Result<(u64, Option<CommitBarrier>), NotExecuted> {
        self.served(target.key)?;
        self.fail_stop
            .check()
            .map_err(|_| WireError::StorageFailed)?;
        let policy = self.find_policy(&target.policy)?;
        let mut asked = self.key_query(&policy, target.key, 0)?;
        if change == KeyUpdate::Reset {
            self.check_reset(&policy, &asked)?;
        }
        for _ in 0..TRIES_MAX {
            let now = self.now();
            match self.table.update(now, &asked, change) {
                Ok((permits, ticket)) => {
                    let slot = asked.id.slot();
                    let wait = ticket.map(|ticket| Self::barrier_for(ticket, &policy, slot));
                    return Ok((permits, wait));
                }
                Err(error) => self.recover_change(error, &mut asked, (now, on_cold))?,
            }
        }
        Err(self.no_room().into())
    }

    /// Brings a cold state back so that a change can be tried again, or leaves the change over; other
    /// errors are the answer.
    pub(crate) fn recover_change(
        &self,
        error: UpdateError,
        asked: &mut KeyQuery<'_>,
        (now, on_cold): (SlotTime, OnEvicted),
    ) -> Result<(), NotExecuted> {
        match error {
            UpdateError::NotLoaded { evictions } => {
                if on_cold == OnEvicted::Defer {
                    return Err(NotExecuted::Deferred);
                }
                asked.absent_at = self
                    .reload_state(asked.id, evictions, now)
                    .map_err(|why| self.unready_error(why))?;
                Ok(())
            }
            UpdateError::NotServed => Err(NotExecuted::Deferred),
            UpdateError::UnknownReservation(_) => Err(WireError::UnknownReservation.into()),
        }
    }

    /// Refuses what another node is to be asked, before anything else is said of it; and what could
    /// not be kept since too few replicas can be reached.
    fn served(&self, key: &str) -> Result<(), NotExecuted> {
        let slot = self.slot_of(key);
        if !self.serves(slot) {
            return Err(NotExecuted::Deferred);
        }
        if self.lacks_quorum(slot) {
            return Err(WireError::Unavailable.into());
        }
        Ok(())
    }
}

/// What the node knows of the slot of this number.
async fn slot_view(cluster: &ClusterHandle, number: u16) -> Result<Box<SlotView>, WireError> {
    let slot = Slot::new(number).ok_or_else(|| WireError::Malformed {
        reason: format!("a slot is 0 to {}", SLOT_COUNT.saturating_sub(1)),
    })?;
    cluster.slot_view(slot).await.map(Box::new)
}

/// Why a command was not carried out; nothing has changed.
#[derive(Debug)]
pub(crate) enum NotExecuted {
    /// Its slot is not served here; or its state must be read from the store, or others written there to make
    /// room, and the caller must not wait for that.
    Deferred,
    /// For this reason.
    Rejected(WireError),
}

impl From<NotExecuted> for WireError {
    fn from(undone: NotExecuted) -> Self {
        match undone {
            NotExecuted::Deferred => Self::Unavailable,
            NotExecuted::Rejected(error) => error,
        }
    }
}

impl From<WireError> for NotExecuted {
    fn from(error: WireError) -> Self {
        Self::Rejected(error)
    }
}
