//! A limiter that decides by the policy's name and keeps what it granted when the test says so.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

use crate::policy::descriptors::DescriptorRules;
use crate::policy::{Durability, Limits};
use crate::protocol::admin::{AdminRequest, AdminResponse, NodeStatus, PolicySummary};
use crate::protocol::client::{
    CheckRequest, PolicyRef, RequestBody, ResponseBody, WireDecision, WireSource,
};
use crate::protocol::error::WireError;
use crate::protocol::hello::Welcome;
use crate::server::service::{
    BoxedTask, CheckMode, CheckResult, CommandResponse, CommitBarrier, CommitOutcome,
    DeferredCheck, DeferredResults, Hop, PendingDecision,
};
use crate::server::{Backend, Host};
use crate::types::Slot;

/// What is kept: numbers of commits, or that the storage failed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CommitProgress {
    pub(crate) committed: u64,
    pub(crate) synced: u64,
    pub(crate) failed: bool,
}

/// Policies: `late` is decided when the gate named like the key is open, and fails once two thirds of its
/// caller's time are over; `free` and `deny` need no wait, `process` and `fsync` do, `degraded` denies without
/// the counts, others are unknown; those that requests bring along are refused with many words, `late` as late,
/// `above` for any cost but 0.
#[derive(Debug)]
pub(crate) struct FakeBackend {
    pub(in crate::server) progress: watch::Sender<CommitProgress>,
    /// Numbers of slots, as long as the answer's key, of which everything is lost.
    pub(super) in_doubt_slots: Mutex<BTreeSet<u16>>,
    /// Number of checks in each batch.
    pub(crate) batches: Mutex<Vec<usize>>,
    pub(super) commands: Mutex<Vec<String>>,
    pub(crate) overloads: Mutex<usize>,
    pub(super) late_errors: Mutex<usize>,
    pub(super) connections: watch::Sender<usize>,
    pub(super) policies: Mutex<Vec<PolicySummary>>,
    /// How often it still says how it is; who asks once more waits.
    pub(in crate::server) status_permits: Semaphore,
    /// Keys, and commands, that what was deferred may be answered for.
    pub(super) open_gates: watch::Sender<BTreeSet<String>>,
    /// What Envoy's descriptors are held to.
    pub(in crate::server) rules: Mutex<Arc<DescriptorRules>>,
}

impl Default for FakeBackend {
    /// Everything is kept at once.
    fn default() -> Self {
        Self {
            in_doubt_slots: Mutex::default(),
            progress: watch::Sender::new(CommitProgress {
                committed: u64::MAX,
                synced: u64::MAX,
                failed: false,
            }),
            batches: Mutex::default(),
            commands: Mutex::default(),
            overloads: Mutex::default(),
            late_errors: Mutex::default(),
            connections: watch::Sender::new(0),
            policies: Mutex::default(),
            status_permits: Semaphore::new(Semaphore::MAX_PERMITS),
            open_gates: watch::Sender::default(),
            rules: Mutex::default(),
        }
    }
}

pub(super) fn decision(allowed: bool, limit: u64) -> WireDecision {
    WireDecision {
        allowed,
        shadow_denied: false,
        limit,
        remaining: 0,
        reset_after_ms: 0,
        retry_after_ms: 0,
        source: WireSource::Owner,
        granted_at_ms: allowed.then_some(1),
    }
}

impl FakeBackend {
    pub(crate) fn update_progress(&self, change: impl FnOnce(&mut CommitProgress)) {
        self.progress.send_modify(change);
    }

    /// Resolves when the last batch had `checks` checks.
    pub(crate) async fn wait_for_batch(&self, checks: usize) {
        while self.batches.lock().last() != Some(&checks) {
            tokio::task::yield_now().await;
        }
    }

    /// The commands until now.
    pub(in crate::server) fn commands(&self) -> Vec<String> {
        self.commands.lock().clone()
    }

    /// The sizes of all batches until now.
    pub(in crate::server) fn batches(&self) -> Vec<usize> {
        self.batches.lock().clone()
    }

    /// Opens the gate that tasks of this name wait for.
    pub(crate) fn open_gate(&self, gate: &str) {
        self.open_gates
            .send_modify(|open| open.extend([gate.to_owned()]));
    }

    fn deferred_places(asks: &[CheckRequest<'_>]) -> Vec<usize> {
        let policies = asks.iter().map(|ask| &ask.target.policy).enumerate();
        policies
            .filter(|(_, policy)| {
                matches!(
                    policy,
                    PolicyRef::Named("late") | PolicyRef::Inline { name: "late", .. }
                )
            })
            .map(|(n, _)| n)
            .collect()
    }

    /// The limit in a decision is the key's length, so that answers can be told apart.
    fn answer(ask: &CheckRequest<'_>) -> PendingDecision {
        let policy = match &ask.target.policy {
            PolicyRef::Named(name) => *name,
            PolicyRef::Inline { name, .. } => {
                let cost = ask.cost;
                let error = if *name == "above" && cost > 0 {
                    WireError::CostAboveLimit { cost, limit: 0 }
                } else {
                    WireError::InvalidInlineLimit {
                        name: (*name).to_owned(),
                        reason: "a reason that is longer than the limit was".to_owned(),
                    }
                };
                return PendingDecision {
                    decision: Err(error),
                    barrier: None,
                };
            }
        };
        let limit = u64::try_from(ask.target.key.len()).unwrap();
        let wait = |durability| CommitBarrier {
            commit: 1,
            durability,
            slot: Slot::new(u16::try_from(limit).unwrap()).unwrap(),
        };
        let (decision, wait) = match policy {
            "free" | "late" => (Ok(decision(true, limit)), None),
            "deny" => (Ok(decision(false, limit)), None),
            "degraded" => {
                let mut denied = decision(false, limit);
                denied.source = WireSource::Degraded;
                (Ok(denied), None)
            }
            "process" => (Ok(decision(true, limit)), Some(wait(Durability::Process))),
            "fsync" => (Ok(decision(true, limit)), Some(wait(Durability::Fsync))),
            name => {
                let name = name.to_owned();
                (Err(WireError::UnknownPolicy { name }), None)
            }
        };
        PendingDecision {
            decision,
            barrier: wait,
        }
    }
}

impl Backend for FakeBackend {
    fn decide(
        &self,
        asks: &[CheckRequest<'_>],
        mode: CheckMode,
        answers: &mut Vec<PendingDecision>,
    ) -> Vec<usize> {
        match mode {
            CheckMode::Consume => {
                self.batches.lock().push(asks.len());
                answers.extend(asks.iter().map(Self::answer));
            }
            CheckMode::Peek => answers.extend(asks.iter().map(|ask| PendingDecision {
                barrier: None,
                ..Self::answer(ask)
            })),
        }
        Self::deferred_places(asks)
    }

    fn defer(
        self: &Arc<Self>,
        asks: &[DeferredCheck<'_>],
        via: Hop,
    ) -> Vec<BoxedTask<DeferredResults>> {
        let mut by_key = BTreeMap::new();
        for (n, asked) in asks.iter().enumerate() {
            let key = asked.request.target.key.to_owned();
            let decided = match (via, asked.mode) {
                (Hop::Client | Hop::Relayed, _) => Self::answer(asked.request).decision,
                (Hop::Forwarded, _) => Err(WireError::NotOwner {
                    slot: 1,
                    epoch: 2,
                    owner: 3,
                }),
            };
            by_key
                .entry(key)
                .or_insert_with(Vec::new)
                .push((n, decided));
        }
        let left = asks.first().map_or(Duration::ZERO, |asked| asked.timeout);
        let in_time = left.saturating_sub(left / 3);
        let task = |(key, mut decided): (String, Vec<(usize, CheckResult)>)| -> BoxedTask<_> {
            let mut gates = self.open_gates.subscribe();
            Box::pin(async move {
                let open = gates.wait_for(|open| open.contains(&key));
                let is_over = timeout(in_time, open).await.is_err();
                if is_over {
                    for (_, answer) in &mut decided {
                        *answer = Err(WireError::Unavailable);
                    }
                }
                DeferredResults {
                    results: decided,
                    remaining: Vec::new(),
                }
            })
        };
        by_key.into_iter().map(task).collect()
    }

    fn command(
        self: &Arc<Self>,
        body: &RequestBody<'_>,
        left: Duration,
        via: Hop,
    ) -> CommandResponse {
        self.commands.lock().push(format!("{body:?}"));
        let task = |gate: &'static str, answer| -> BoxedTask<ResponseBody> {
            let mut gates = self.open_gates.subscribe();
            Box::pin(async move {
                drop(gates.wait_for(|open| open.contains(gate)).await);
                answer
            })
        };
        let wait = |ticket| CommitBarrier {
            commit: ticket,
            durability: Durability::Fsync,
            slot: Slot::new(0).unwrap(),
        };
        match body {
            RequestBody::ReplicaRoutes { .. } => {
                let done = ResponseBody::Refunded {
                    permits: u64::try_from(left.as_millis()).unwrap(),
                };
                CommandResponse::LongPoll(task("routes", done))
            }
            RequestBody::Cancel { .. } if via == Hop::Client => {
                CommandResponse::Deferred(task("cancel", ResponseBody::Done))
            }
            RequestBody::Refund { target, cost, .. } => {
                let done = ResponseBody::Refunded { permits: *cost };
                if target.policy == PolicyRef::Named("late") {
                    return CommandResponse::Deferred(task("refund", done));
                }
                // In the commit behind that of the grant.
                CommandResponse::Ready(done, Some(wait(2)))
            }
            _ => CommandResponse::Ready(ResponseBody::Done, Some(wait(1))),
        }
    }
}

impl Host for FakeBackend {
    fn welcome(&self, version: u16) -> Welcome {
        Welcome {
            version,
            node: 1,
            cluster: 2,
            slot_count: 4096,
            key_secret: [0; 16],
            max_in_flight: 0,
        }
    }

    fn limits(&self, policy: &str, _key: &str) -> Result<Limits, WireError> {
        let name = policy.to_owned();
        Err(WireError::UnknownPolicy { name })
    }

    fn descriptor_rules(&self) -> Arc<DescriptorRules> {
        Arc::clone(&self.rules.lock())
    }

    async fn admin(self: &Arc<Self>, request: &AdminRequest<'_>) -> AdminResponse {
        match request {
            AdminRequest::NodeStatus => {
                self.status_permits.acquire().await.unwrap().forget();
                let status = NodeStatus {
                    disk_is_slow: true,
                    ..NodeStatus::default()
                };
                AdminResponse::NodeStatus(Box::new(status))
            }
            AdminRequest::Policies => AdminResponse::Policies(self.policies.lock().clone()),
            AdminRequest::Inspect(_)
            | AdminRequest::RingStatus
            | AdminRequest::KeyOwner(_)
            | AdminRequest::Node(_)
            | AdminRequest::ActivePolicies
            | AdminRequest::PolicyApply(_)
            | AdminRequest::PolicyReplace(..)
            | AdminRequest::Hot
            | AdminRequest::Slot(_) => AdminResponse::Failed(WireError::Unavailable),
        }
    }

    async fn wait_durable(&self, wait: CommitBarrier) -> Result<CommitOutcome, WireError> {
        // As a node does: others decide first, so that one commit is for all.
        tokio::task::yield_now().await;
        let mut kept = self.progress.subscribe();
        let reached = kept.wait_for(|kept| {
            let number = match wait.durability {
                Durability::None => u64::MAX,
                Durability::Process => kept.committed,
                Durability::Fsync => kept.synced,
            };
            kept.failed || number >= wait.commit
        });
        match reached.await {
            Ok(kept) if !kept.failed && self.in_doubt_slots.lock().is_empty() => {
                Ok(CommitOutcome::Durable)
            }
            Ok(kept) if !kept.failed => Ok(CommitOutcome::PartlyInDoubt),
            Ok(_) | Err(_) => Err(WireError::StorageFailed),
        }
    }

    fn set_open_connections(&self, open: usize) {
        self.connections.send_replace(open);
    }

    fn record_overload(&self) {
        *self.overloads.lock() += 1;
    }
}

impl crate::engine::GrantTracker for FakeBackend {
    fn is_in_doubt(&self, wait: CommitBarrier) -> bool {
        self.in_doubt_slots.lock().contains(&wait.slot.number())
    }

    fn record_late_errors(&self, answers: usize) {
        *self.late_errors.lock() += answers;
    }
}
