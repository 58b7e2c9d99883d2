//! Executes commands: every request about a key that is not a plain check or peek.

use std::slice;
use std::sync::Arc;

use ratelimit_algorithm::reservation::Purpose;
use ratelimit_core::api::DEFAULT_RESERVATION_TTL;
use ratelimit_core::policy::{
    KeyOverride, Limits, MAX_RESERVATION_TTL, MAX_WINDOW_MS, OverrideEntry, OverrideLayer,
    OverridePatch, Policy, Precondition, require_single_key,
};
use ratelimit_core::protocol::client::{
    CheckRequest, PolicyKey, PolicyRef, RequestBody, ReservationTerms, ResponseBody, WireDecision,
    WireReservation, WireUsage,
};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::runtime::simulation::{self, LeaseChange, LeaseEvent};
use ratelimit_core::types::{HumanDuration, ReservationId, validate_key};

use crate::policy::registry::ActivePolicy;
use crate::policy::resolver::Resolver;
use crate::request::check::{Checker, Claim, Claimed, OnEvicted, ResolvedCheck};
use crate::request::explanation::explain;
use crate::request::key_access::{KeyAccess, NotExecuted};
use crate::request::recorder::DecisionRecorder;
use crate::request::shadow::try_shadow_limits;
use crate::request::wait_queues::WaitQueues;
use crate::response::{CheckMode, CommitBarrier, PendingDecision, PendingResponse};
use crate::table::{
    AppliedUpdate, KeyUpdate, KeyUsage, RequestKind, ReservationRequest, Table, key,
};
use crate::telemetry::metrics::EngineCounters;

/// Resolves a command's policy and key, passes it on, and builds its response.
///
/// Reservations and leases include a check, so they go to the [`Checker`]. Everything else reaches
/// its key through [`KeyAccess`].
#[derive(Debug)]
pub struct CommandHandler<'a> {
    pub(crate) resolver: &'a Resolver,
    pub(crate) checker: &'a Checker,
    pub(crate) keys: &'a KeyAccess,
    pub(crate) table: &'a Table,
    pub(crate) counters: &'a EngineCounters,
    pub(crate) recorder: &'a DecisionRecorder,
    pub(crate) waiters: &'a WaitQueues,
}

impl CommandHandler<'_> {
    /// Executes a [command](RequestBody::command_target). Returns `None` if it was
    /// [deferred](NotExecuted::Deferred).
    ///
    /// An answer that was read from the slot without changing it, such as "unknown reservation",
    /// gets a barrier too: it is true only if this node still owns the slot.
    pub fn execute(
        &self,
        body: &RequestBody<'_>,
        on_evicted: OnEvicted,
    ) -> Option<PendingResponse> {
        let slot = body
            .command_target()
            .map(|target| self.resolver.slot_of_target(target));
        let Some(slot) = slot.filter(|&slot| self.table.replicated_slots.contains(slot)) else {
            return self.execute_unconfirmed(body, on_evicted);
        };

        let epoch = self.table.slots().position(slot).epoch;
        let response = self.execute_unconfirmed(body, on_evicted)?;
        let depends_on_slot = matches!(
            response.body,
            ResponseBody::Refunded { .. }
                | ResponseBody::Cleared(_)
                | ResponseBody::RefundIgnored
                | ResponseBody::Charged { .. }
                | ResponseBody::Usage { .. }
                | ResponseBody::Overrides { .. }
                | ResponseBody::Explanation(_)
                | ResponseBody::PreconditionFailed
                | ResponseBody::Failed(
                    WireError::UnknownReservation | WireError::TooManyReservations { .. }
                )
        );

        if !response.barriers().is_empty() || !depends_on_slot {
            return Some(response);
        }
        // If the slot has moved meanwhile, the command is deferred. It has changed nothing.
        let commit_seq = self.table.commits().confirm_epoch(slot, epoch).ok()?;
        let barrier = commit_seq.map(|seq| CommitBarrier::confirmation(seq, slot));
        Some(PendingResponse::new(response.body, barrier))
    }

    fn execute_unconfirmed(
        &self,
        body: &RequestBody<'_>,
        on_evicted: OnEvicted,
    ) -> Option<PendingResponse> {
        let result = self
            .check_single_key(body)
            .and_then(|()| self.run(body, on_evicted));
        match result {
            Ok(response) => {
                observe_leases(body, &response.body);
                Some(response)
            }
            Err(NotExecuted::Deferred) => None,
            Err(NotExecuted::Rejected(error)) => {
                // Only checks count as errors: settling an expired reservation, say, is routine.
                if body.claimed_check().is_some() {
                    self.counters.record_errors(1);
                }
                Some(PendingResponse::failed(error))
            }
        }
    }

    /// Refuses a range or a prefix as the key of a command that [needs a single
    /// key](RequestBody::needs_single_key). The commands of every protocol pass through here.
    fn check_single_key(&self, body: &RequestBody<'_>) -> Result<(), NotExecuted> {
        let is_checked = |target: &&PolicyKey<'_>| body.needs_single_key() && !target.is_by_hash();
        let Some(target) = body.command_target().filter(is_checked) else {
            return Ok(());
        };
        // The error quotes the key, so its length must be bounded.
        validate_key(target.key).map_err(WireError::from)?;
        let ipv6_prefix = self.resolver.ipv6_prefix();
        let is_secret = self.resolver.shown_hash(target).is_some();
        require_single_key(
            target.policy.name(),
            target.key,
            is_secret,
            ipv6_prefix,
            None,
        )
        .map_err(|reason| WireError::InvalidArgument { reason })?;
        Ok(())
    }

    fn run(
        &self,
        body: &RequestBody<'_>,
        on_evicted: OnEvicted,
    ) -> Result<PendingResponse, NotExecuted> {
        let apply = |target, update| {
            let (_, barrier) = self.update(target, update, on_evicted)?;
            Ok(PendingResponse::new(ResponseBody::Done, barrier))
        };
        match body {
            RequestBody::Refund {
                target,
                receipt,
                cost,
            } => self.refund(target, KeyUpdate::Refund(receipt.grant(*cost)), on_evicted),
            RequestBody::RefundOldest { target, cost } => {
                self.refund(target, KeyUpdate::RefundOldest(*cost), on_evicted)
            }
            RequestBody::Reserve {
                check,
                terms,
                if_needed,
            } => {
                let purpose = if *if_needed {
                    Purpose::ConcurrencyPermit
                } else {
                    Purpose::Estimate
                };
                self.reserve(check, *terms, purpose, on_evicted)
            }
            RequestBody::Lease { check, want } => self.lease(check, *want, on_evicted),
            RequestBody::Charge(check) => self.charge(check, on_evicted),
            RequestBody::Settle {
                target,
                reservation,
                actual,
            } => apply(
                target,
                KeyUpdate::Settle(ReservationId(*reservation), *actual),
            ),
            RequestBody::Cancel {
                target,
                reservation,
            } => apply(target, KeyUpdate::Settle(ReservationId(*reservation), 0)),
            RequestBody::Rollback {
                target,
                reservation,
            } => apply(target, KeyUpdate::Rollback(ReservationId(*reservation))),
            RequestBody::Renew {
                target,
                reservation,
            } => apply(target, KeyUpdate::Renew(ReservationId(*reservation))),
            RequestBody::Reset { target } => {
                self.update(target, KeyUpdate::Reset, on_evicted)
                    .map(|(applied, barrier)| {
                        PendingResponse::new(ResponseBody::Cleared(applied.cleared), barrier)
                    })
            }
            RequestBody::Usage { target } => self
                .usage(target, on_evicted)
                .map(|usage| PendingResponse::new(usage_response(usage), None)),
            RequestBody::SetUsage { target, used, .. } => self.set_usage(target, used, on_evicted),
            RequestBody::SetOverride { target, value } => {
                self.set_override(target, value, on_evicted)
            }
            RequestBody::PatchOverride { target, patch }
            | RequestBody::PatchOverrideIf { target, patch, .. } => {
                self.patch_override(target, patch, body.precondition(), on_evicted)
            }
            RequestBody::DeleteOverride {
                target,
                layer: OverrideLayer::Block,
            } if matches!(target.policy, PolicyRef::Inline { .. }) => {
                self.lift_inline_pause(target, on_evicted)
            }
            RequestBody::DeleteOverride { target, layer }
            | RequestBody::DeleteOverrideIf { target, layer, .. } => {
                self.delete_override(target, *layer, body.precondition(), on_evicted)
            }
            RequestBody::Explain { target } => self.explain(target, on_evicted),
            RequestBody::LiftDenialBlock { target } => self.lift_denial_block(target, on_evicted),
            RequestBody::Pause {
                target,
                duration_ms,
                ..
            } => self.pause(target, *duration_ms, on_evicted),
            RequestBody::GetOverride { target } => self
                .overrides(target, on_evicted)
                .map(|entries| PendingResponse::new(ResponseBody::Overrides { entries }, None)),
            // Too slow for a worker thread, even without disk I/O. See `Engine::list`.
            RequestBody::List(_) => Err(NotExecuted::Deferred),
            RequestBody::Check(_)
            | RequestBody::Peek(_)
            | RequestBody::ReplicaRoutes { .. }
            | RequestBody::Report(_)
            | RequestBody::Wait { .. }
            | RequestBody::Abandon { .. } => {
                let reason = "the request is not a command".into();
                Err(WireError::Malformed { reason }.into())
            }
        }
    }

    /// Decides `request` like a check. If permits were counted, also opens a reservation for them
    /// and returns its ID. See [`RequestBody::Reserve`] for repeated requests.
    fn reserve(
        &self,
        request: &CheckRequest<'_>,
        terms: ReservationTerms,
        purpose: Purpose,
        on_evicted: OnEvicted,
    ) -> Result<PendingResponse, NotExecuted> {
        let policy = self.served_policy(&request.target)?;
        let reservation = reservation_request(&policy.policy, terms, purpose)?;
        let claim = Claim::Reservation(reservation);
        let (pending, claimed) = self.decide_with_claim(&policy, request, claim, on_evicted)?;
        let response = match pending.decision {
            Ok(decision) => ResponseBody::Reserved {
                decision,
                reservation: granted_reservation(reservation, claimed.reservation),
            },
            Err(error) => ResponseBody::Failed(error),
        };
        Ok(PendingResponse::new(response, pending.barrier))
    }

    /// See [`RequestBody::Lease`].
    fn lease(
        &self,
        request: &CheckRequest<'_>,
        want: u64,
        on_evicted: OnEvicted,
    ) -> Result<PendingResponse, NotExecuted> {
        let policy = self.served_policy(&request.target)?;
        let claim = Claim::Lease(want.saturating_sub(request.cost));
        let (pending, claimed) = self.decide_with_claim(&policy, request, claim, on_evicted)?;
        let response = match pending.decision {
            Ok(decision) => ResponseBody::Leased {
                decision,
                extra: claimed.lease.extra,
                valid_for_ms: claimed.lease.valid_for_ms,
            },
            Err(error) => ResponseBody::Failed(error),
        };
        Ok(PendingResponse::new(response, pending.barrier))
    }

    fn decide_with_claim(
        &self,
        policy: &ActivePolicy,
        request: &CheckRequest<'_>,
        claim: Claim,
        on_evicted: OnEvicted,
    ) -> Result<(PendingDecision, Claimed), NotExecuted> {
        let query = self.resolver.check_query(policy, request)?;
        let context = self
            .checker
            .context(CheckMode::Consume, on_evicted)
            .with_claim(claim);
        let check = ResolvedCheck { query, policy };
        let mut pending = self
            .checker
            .decide(&check, &context)
            .ok_or(NotExecuted::Deferred)?;

        let claimed = context.claimed();
        let request_kind = match claim {
            Claim::Reservation(request) => RequestKind::reserving(request, claimed.reservation),
            Claim::Lease(_) => RequestKind::Lease {
                extra: claimed.lease.extra,
            },
        };
        try_shadow_limits(
            self.table,
            context.now(),
            &check,
            request_kind,
            &mut pending,
        );
        let decisions = slice::from_ref(&pending);
        self.recorder.record(&[Ok(check)], decisions, context.now());
        Ok((pending, claimed))
    }

    /// Finds the policy of a key whose slot is served here.
    pub(crate) fn served_policy(
        &self,
        target: &PolicyKey<'_>,
    ) -> Result<Arc<ActivePolicy>, NotExecuted> {
        // Before the policy lookup, because the owner may know policies that this node does not.
        if !self
            .table
            .slots()
            .is_served(self.resolver.slot_of_target(target))
        {
            return Err(NotExecuted::Deferred);
        }

        Ok(self.resolver.find_policy(&target.policy)?)
    }

    /// See [`RequestBody::Charge`].
    fn charge(
        &self,
        request: &CheckRequest<'_>,
        on_evicted: OnEvicted,
    ) -> Result<PendingResponse, NotExecuted> {
        let target = &request.target;
        self.check_available(target)?;
        let policy = &*self.resolver.find_policy(&target.policy)?;
        let query = self.resolver.check_query(policy, request)?;
        let applied = self.keys.with_loaded_key(query, on_evicted, key::charge)?;
        // Some waiters may no longer be able to get their turn in time.
        self.waiters.wake(query.id);

        let check = ResolvedCheck { query, policy };
        // The cost has been counted, so the rest only reports.
        let context = self.checker.context(CheckMode::Peek, on_evicted);
        let mut pending = self
            .checker
            .decide_from_outcome(&check, &context, applied.outcome)
            .ok_or(NotExecuted::Deferred)?;
        let now = context.now();
        try_shadow_limits(self.table, now, &check, RequestKind::Charge, &mut pending);
        self.recorder.record_charge(&check, &pending, now);

        let response = match pending.decision {
            Ok(decision) => ResponseBody::Charged {
                decision: WireDecision {
                    receipt: None,
                    ..decision
                },
            },
            Err(error) => ResponseBody::Failed(error),
        };
        let barrier = applied
            .commit_seq
            .map(|seq| policy.barrier(seq, applied.durability, query.id.slot()));
        Ok(PendingResponse::new(response, barrier))
    }

    /// See [`RequestBody::Refund`] and [`RequestBody::RefundOldest`].
    fn refund(
        &self,
        target: &PolicyKey<'_>,
        refund: KeyUpdate,
        on_evicted: OnEvicted,
    ) -> Result<PendingResponse, NotExecuted> {
        let (applied, barrier) = self.update(target, refund, on_evicted)?;
        let response = if applied.is_ignored {
            ResponseBody::RefundIgnored
        } else {
            ResponseBody::Refunded {
                permits: applied.permits,
            }
        };
        Ok(PendingResponse::new(response, barrier))
    }

    /// Applies a change other than a check. Returns its result, and the commit to wait for.
    pub(crate) fn update(
        &self,
        target: &PolicyKey<'_>,
        update: KeyUpdate,
        on_evicted: OnEvicted,
    ) -> Result<(AppliedUpdate, Option<CommitBarrier>), NotExecuted> {
        self.check_available(target)?;
        let policy = match update {
            KeyUpdate::Reset => self.resolver.find_policy_to_clear(target)?,
            _ => self.resolver.find_policy(&target.plain_policy())?,
        };
        let mut query = self.resolver.command_query(&policy, target)?;
        if update == KeyUpdate::Reset {
            query.journaled = self.keys.is_persistent();
        }
        if update == KeyUpdate::Reset && !policy.policy.fails_open() {
            if target.policy.has_unknown_limits() {
                self.keys.check_reset_without_limits(query, on_evicted)?;
            } else {
                self.keys.check_reset_allowed(query, on_evicted)?;
            }
        }

        let applied = self
            .keys
            .with_loaded_key(query, on_evicted, |key| key::update(key, update))?;
        if policy.trial_started_ms.is_some()
            && let Ok(mut key) = self.table.lock_key(self.checker.now(), &query)
        {
            key::update_shadow(&mut key, update);
        }
        self.waiters.wake(query.id);

        if let KeyUpdate::Settle(..) = update {
            simulation::observe(&simulation::SettlementEvent { state: query.id });
        }
        let barrier = applied
            .commit_seq
            .map(|seq| policy.barrier(seq, applied.durability, query.id.slot()));
        Ok((applied, barrier))
    }

    /// See [`RequestBody::SetUsage`].
    fn set_usage(
        &self,
        target: &PolicyKey<'_>,
        used: &[Option<u64>],
        on_evicted: OnEvicted,
    ) -> Result<PendingResponse, NotExecuted> {
        self.check_available(target)?;
        let policy = self.resolver.find_policy(&target.plain_policy())?;
        let query = self.resolver.command_query(&policy, target)?;
        let (replaced, barrier) = self.keys.set_usage(query, used, on_evicted)?;
        self.waiters.wake(query.id);
        policy.counters.record_usage_set();
        Ok(PendingResponse::new(
            ResponseBody::ReplacedUsage(replaced),
            barrier,
        ))
    }

    /// See [`RequestBody::SetOverride`].
    fn set_override(
        &self,
        target: &PolicyKey<'_>,
        value: &KeyOverride,
        on_evicted: OnEvicted,
    ) -> Result<PendingResponse, NotExecuted> {
        let policy = self.policy_for_override(target, value)?;
        let query = self.resolver.query_ignoring_limits(&policy, target)?;
        let (replaced, barrier) = self.keys.set_override(query, value, on_evicted)?;
        self.waiters.wake(query.id);
        policy.counters.record_override_change(true);
        Ok(PendingResponse::new(
            ResponseBody::ReplacedOverride(replaced),
            barrier,
        ))
    }

    /// See [`RequestBody::PatchOverride`].
    fn patch_override(
        &self,
        target: &PolicyKey<'_>,
        patch: &OverridePatch,
        expected: Option<&Precondition>,
        on_evicted: OnEvicted,
    ) -> Result<PendingResponse, NotExecuted> {
        let policy = self.policy_for_override(target, patch.value())?;
        let query = self.resolver.query_ignoring_limits(&policy, target)?;
        let by_hash = target.is_by_hash().then(|| patch.clone().literal(true));
        let patch = by_hash.as_ref().unwrap_or(patch);
        let applied = self
            .keys
            .patch_override(query, patch, expected, on_evicted)?;
        let Some((mut change, barrier)) = applied else {
            return Ok(PendingResponse::new(ResponseBody::PreconditionFailed, None));
        };
        change.key = query.name.shown_key().into_owned();
        self.waiters.wake(query.id);
        policy.counters.record_override_change(change.new.is_some());
        Ok(PendingResponse::new(
            ResponseBody::PatchedOverride(Box::new(change)),
            barrier,
        ))
    }

    /// Finds the configured policy of `target`, which must have the tier that `value` names.
    fn policy_for_override(
        &self,
        target: &PolicyKey<'_>,
        value: &KeyOverride,
    ) -> Result<Arc<ActivePolicy>, NotExecuted> {
        self.check_available(target)?;
        configured_name(&target.policy)?;
        let policy = self.resolver.find_policy(&target.plain_policy())?;
        if let Err(reason) = policy.policy.override_limits(value) {
            let policies = self.resolver.policies().current();
            let invalid = WireError::InvalidArgument { reason };
            return Err(policies.refusal(invalid).into());
        }
        Ok(policy)
    }

    /// See [`RequestBody::DeleteOverride`].
    fn delete_override(
        &self,
        target: &PolicyKey<'_>,
        layer: OverrideLayer,
        expected: Option<&Precondition>,
        on_evicted: OnEvicted,
    ) -> Result<PendingResponse, NotExecuted> {
        self.check_available(target)?;
        let name = configured_name(&target.plain_policy())?;
        let found = self.resolver.find_policy(&target.plain_policy());
        // Overrides outlive their policy. Any policy of the same name will do to delete one.
        let policy = found.clone().unwrap_or_else(|_| {
            let policies = self.resolver.policies();
            policies.new_inline(name, Policy::new(Limits::UNLIMITED))
        });

        let query = self.resolver.query_ignoring_limits(&policy, target)?;
        let applied = self
            .keys
            .lift_override(query, layer, expected, on_evicted)?;
        let Some((lifted, barrier)) = applied else {
            return Ok(PendingResponse::new(ResponseBody::PreconditionFailed, None));
        };
        // With neither a policy nor an override, the policy's name is probably misspelt.
        if let (Err(unknown_policy), None) = (found, &lifted) {
            return Err(unknown_policy.into());
        }
        self.waiters.wake(query.id);
        policy.counters.record_override_change(false);
        Ok(PendingResponse::new(
            ResponseBody::ReplacedOverride(lifted),
            barrier,
        ))
    }

    /// See [`RequestBody::LiftDenialBlock`].
    fn lift_denial_block(
        &self,
        target: &PolicyKey<'_>,
        on_evicted: OnEvicted,
    ) -> Result<PendingResponse, NotExecuted> {
        self.check_available(target)?;
        configured_name(&target.policy)?;
        let policy = self.resolver.find_policy(&target.plain_policy())?;
        let query = self.resolver.query_ignoring_limits(&policy, target)?;
        let (lifted, barrier) =
            self.keys
                .change_synced(query, on_evicted, key::lift_denial_block)?;
        self.waiters.wake(query.id);
        policy.counters.record_override_change(false);
        Ok(PendingResponse::new(
            ResponseBody::ReplacedOverride(lifted),
            barrier,
        ))
    }

    /// See [`RequestBody::Pause`]. The node that knows the caller's role has applied `max_pause`.
    fn pause(
        &self,
        target: &PolicyKey<'_>,
        duration_ms: u64,
        on_evicted: OnEvicted,
    ) -> Result<PendingResponse, NotExecuted> {
        self.check_available(target)?;
        let duration_ms = duration_ms.min(MAX_WINDOW_MS);
        let policy = self.resolver.find_policy(&target.plain_policy())?;
        let query = self.resolver.command_query(&policy, target)?;
        let (duration_ms, barrier) = self
            .keys
            .change_synced(query, on_evicted, |key| key::pause(key, duration_ms))?;
        self.waiters.wake(query.id);
        Ok(PendingResponse::new(
            ResponseBody::Paused { duration_ms },
            barrier,
        ))
    }

    /// Lifts the only kind of block that an inline key can have.
    fn lift_inline_pause(
        &self,
        target: &PolicyKey<'_>,
        on_evicted: OnEvicted,
    ) -> Result<PendingResponse, NotExecuted> {
        self.check_available(target)?;
        let policy = self.resolver.find_policy_to_clear(target)?;
        let query = self.resolver.command_query(&policy, target)?;
        let (pause, barrier) =
            self.keys
                .change_synced(query, on_evicted, key::lift_inline_pause)?;
        self.waiters.wake(query.id);
        Ok(PendingResponse::new(
            ResponseBody::ReplacedOverride(pause),
            barrier,
        ))
    }

    /// See [`RequestBody::GetOverride`].
    fn overrides(
        &self,
        target: &PolicyKey<'_>,
        on_evicted: OnEvicted,
    ) -> Result<Vec<OverrideEntry>, NotExecuted> {
        self.check_available(target)?;
        configured_name(&target.policy)?;
        let policy = self.resolver.find_policy(&target.plain_policy())?;
        let query = self.resolver.query_ignoring_limits(&policy, target)?;
        self.keys
            .with_loaded_key(query, on_evicted, |key| key::override_entries(key))
    }

    /// See [`RequestBody::Explain`].
    fn explain(
        &self,
        target: &PolicyKey<'_>,
        on_evicted: OnEvicted,
    ) -> Result<PendingResponse, NotExecuted> {
        self.check_available(target)?;
        let explanation = explain(self.resolver, self.keys, self.checker, target, on_evicted)?;
        let response = ResponseBody::Explanation(Box::new(explanation));
        Ok(PendingResponse::new(response, None))
    }

    /// Returns how much of each limit a key has used, and its block. Fails if its counts are
    /// unavailable.
    pub(crate) fn usage(
        &self,
        target: &PolicyKey<'_>,
        on_evicted: OnEvicted,
    ) -> Result<KeyUsage, NotExecuted> {
        self.check_available(target)?;
        let policy = self.resolver.find_policy(&target.plain_policy())?;
        let query = self.resolver.command_query(&policy, target)?;
        let usage = self.keys.with_loaded_key(query, on_evicted, key::usage)?;
        Ok(usage)
    }

    fn check_available(&self, target: &PolicyKey<'_>) -> Result<(), NotExecuted> {
        self.keys
            .check_slot_available(self.resolver.slot_of_target(target))
    }
}

fn usage_response(usage: KeyUsage) -> ResponseBody {
    ResponseBody::Usage {
        limits: usage.limits.into_iter().map(WireUsage::from).collect(),
        block: usage.block,
        tier: usage.tier,
    }
}

/// The name of a policy that can have overrides. Fails for an inline policy.
fn configured_name<'a>(policy: &PolicyRef<'a>) -> Result<&'a str, WireError> {
    let PolicyRef::Named(name) = policy else {
        let reason = "an inline policy cannot have overrides; send the key's own limits instead";
        return Err(WireError::InvalidArgument {
            reason: reason.to_owned(),
        });
    };
    Ok(name)
}

/// Returns the reservation that `terms` ask for under `policy`.
pub(crate) fn reservation_request(
    policy: &Policy,
    terms: ReservationTerms,
    purpose: Purpose,
) -> Result<ReservationRequest, WireError> {
    let ttl_ms = terms.ttl_ms.unwrap_or_else(|| default_ttl_ms(policy));
    Ok(ReservationRequest {
        id: ReservationId(terms.id),
        idempotency_key: terms.idempotency_key,
        ttl_ms: validate_ttl(policy, ttl_ms)?,
        purpose,
    })
}

/// Describes the reservation that `request` has opened or repeated, if any.
pub(crate) fn granted_reservation(
    request: ReservationRequest,
    id: Option<ReservationId>,
) -> Option<WireReservation> {
    id.map(|id| WireReservation {
        id: id.0,
        ttl_ms: request.ttl_ms,
    })
}

fn default_ttl_ms(policy: &Policy) -> u64 {
    let max_ttl = policy.max_ttl.unwrap_or(MAX_RESERVATION_TTL);
    let ttl = DEFAULT_RESERVATION_TTL.min(max_ttl);
    u64::try_from(ttl.as_millis()).expect("at most a minute")
}

/// Returns the time to live that a reservation gets. Clients know that it is capped at
/// [`MAX_RESERVATION_TTL`], but not the policy's `max_ttl`, so exceeding that is an error.
fn validate_ttl(policy: &Policy, ttl_ms: u64) -> Result<u64, WireError> {
    let ttl_ms = ttl_ms.clamp(1, MAX_RESERVATION_TTL.as_secs() * 1000);
    match policy.max_ttl {
        Some(max) if u128::from(ttl_ms) > max.as_millis() => Err(WireError::InvalidArgument {
            reason: format!(
                "the time to live exceeds the policy's max_ttl of {}; ask for a shorter one and \
                 renew it",
                HumanDuration(max)
            ),
        }),
        _ => Ok(ttl_ms),
    }
}

/// Shows the simulator a command that has leased or refunded permits.
fn observe_leases(request: &RequestBody<'_>, response: &ResponseBody) {
    if !simulation::is_active() {
        return;
    }
    let change = match (request, response) {
        (RequestBody::Refund { cost, .. } | RequestBody::RefundOldest { cost, .. }, _) => {
            LeaseChange::Refunded(*cost)
        }
        (
            _,
            &ResponseBody::Leased {
                ref decision,
                extra: extra @ 1..,
                valid_for_ms,
            },
        ) => LeaseChange::Granted {
            extra,
            remaining: decision.remaining,
            valid_for_ms,
        },
        _ => return,
    };
    if let Some(target) = request.command_target()
        && let PolicyRef::Named(policy) = target.policy
    {
        simulation::observe(&LeaseEvent {
            policy: policy.to_owned(),
            key: target.key.to_owned(),
            change,
        });
    }
}
