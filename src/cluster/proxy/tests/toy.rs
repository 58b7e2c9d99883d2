//! A limiter that grants everything in the slots that it serves, and remembers what it counted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crossbeam::channel::{Receiver, Sender, bounded};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::cluster::proxy::{
    BoxedTask, CommandResponse, DeferredCheck, DeferredResults, Hop, LocalLimiter, Router,
};
use crate::engine::{
    CheckMode, CheckResult, CommitBarrier, CommitOutcome, GrantTracker, OnEvicted, PendingDecision,
};
use crate::policy::descriptors::DescriptorRules;
use crate::policy::{Durability, Limits};
use crate::protocol::admin::{AdminRequest, AdminResponse};
use crate::protocol::client::{
    CheckRequest, PolicyKey, PolicyRef, RequestBody, ResponseBody, WireDecision, WireSource,
};
use crate::protocol::error::WireError;
use crate::protocol::hello::{VERSIONS, Welcome};
use crate::server::{Backend, Host};
use crate::types::Slot;

/// Under the policy `held` a change is kept once [`Toy::release`] was called; under `free` at once.
#[derive(Debug, Default)]
pub(super) struct Toy {
    served: Mutex<BTreeSet<u16>>,
    /// How often each key was counted, or a command carried out.
    counted: Mutex<BTreeMap<String, u32>>,
    released: watch::Sender<bool>,
    /// Slots of which everything is lost.
    pub(super) lost: Mutex<BTreeSet<u16>>,
    /// Keys whose states must be read first.
    cold: Mutex<BTreeSet<String>>,
    /// How many checks were decided together each time that something was read for them; one for a command.
    pub(super) read_for: Mutex<Vec<usize>>,
    pub(super) failed_later: Mutex<usize>,
    gate: Gate,
}

/// What reading waits for.
#[derive(Debug)]
struct Gate(Sender<()>, Receiver<()>);

impl Default for Gate {
    fn default() -> Self {
        let (open, opened) = bounded(8);
        Self(open, opened)
    }
}

pub(super) fn welcome() -> Welcome {
    Welcome {
        version: VERSIONS.0,
        node: 1,
        cluster: 2,
        slot_count: 4096,
        key_secret: [0; 16],
        max_in_flight: 8192,
    }
}

/// The limit in a decision is the key's length, so that answers can be told apart.
pub(super) fn decision(allowed: bool, key: &str) -> WireDecision {
    WireDecision {
        allowed,
        shadow_denied: false,
        limit: u64::try_from(key.len()).unwrap(),
        remaining: 0,
        reset_after_ms: 0,
        retry_after_ms: 0,
        source: WireSource::Owner,
        granted_at_ms: None,
    }
}

impl Toy {
    pub(super) fn serve(&self, slot: u16) {
        self.served.lock().insert(slot);
    }

    pub(super) fn seal(&self, slot: u16) {
        self.served.lock().remove(&slot);
    }

    /// From now on the state of `key` must be read first, which [`Toy::let_read`] lets happen.
    pub(super) fn chill(&self, key: &str) {
        self.cold.lock().insert(key.to_owned());
    }

    pub(super) fn let_read(&self) {
        self.gate.0.send(()).unwrap();
    }

    /// Reads all states; blocks until it may.
    fn read(&self) {
        if !self.cold.lock().is_empty() {
            let opened = self.gate.1.recv_timeout(Duration::from_secs(30));
            opened.expect("the thread that would open the gate reads itself");
            self.cold.lock().clear();
        }
    }

    pub(super) fn release(&self) {
        self.released.send_replace(true);
    }

    pub(super) fn counted(&self, what: &str) -> u32 {
        self.counted.lock().get(what).copied().unwrap_or(0)
    }

    pub(super) fn counted_in_all(&self) -> u32 {
        self.counted.lock().values().sum()
    }

    fn count(&self, what: &str) {
        *self.counted.lock().entry(what.to_owned()).or_default() += 1;
    }

    fn knows(&self, key: &str) -> bool {
        self.serves(self.slot_of(key)) && !self.cold.lock().contains(key)
    }

    fn answer(&self, ask: &CheckRequest<'_>, mode: CheckMode) -> PendingDecision {
        if mode == CheckMode::Consume {
            self.count(ask.target.key);
        }
        PendingDecision {
            decision: Ok(decision(true, ask.target.key)),
            barrier: self.wait(&ask.target),
        }
    }

    fn wait(&self, target: &PolicyKey<'_>) -> Option<CommitBarrier> {
        let held = target.policy == PolicyRef::Named("held");
        held.then(|| CommitBarrier {
            commit: 1,
            durability: Durability::Process,
            slot: self.slot_of(target.key),
        })
    }
}

impl LocalLimiter for Toy {
    fn slot_of(&self, key: &str) -> Slot {
        let number = key.split(':').next().unwrap().parse().unwrap();
        Slot::new(number).unwrap()
    }

    fn serves(&self, slot: Slot) -> bool {
        self.served.lock().contains(&slot.number())
    }

    fn check_batch(
        &self,
        asks: &[CheckRequest<'_>],
        mode: CheckMode,
        on_cold: OnEvicted,
        answers: &mut Vec<PendingDecision>,
    ) -> Vec<usize> {
        if on_cold == OnEvicted::Load {
            self.read_for.lock().push(asks.len());
            self.read();
        }
        let mut late = Vec::new();
        for (n, ask) in asks.iter().enumerate() {
            if self.knows(ask.target.key) {
                answers.push(self.answer(ask, mode));
            } else {
                late.push(n);
                answers.push(PendingDecision {
                    decision: Err(WireError::StorageFailed),
                    barrier: None,
                });
            }
        }
        late
    }

    fn execute(
        &self,
        body: &RequestBody<'_>,
        on_cold: OnEvicted,
    ) -> Option<(ResponseBody, Option<CommitBarrier>)> {
        if on_cold == OnEvicted::Load {
            self.read_for.lock().push(1);
            self.read();
        }
        let (target, what) = match body {
            RequestBody::Refund { target, .. } => (target, "refund"),
            RequestBody::Reserve { check: ask, .. } => (&ask.target, "reserve"),
            RequestBody::Reset { target } => (target, "reset"),
            other => panic!("{other:?}"),
        };
        if !self.knows(target.key) {
            return None;
        }
        self.count(what);
        let body = match what {
            "refund" => ResponseBody::Refunded { permits: 3 },
            "reserve" => ResponseBody::Reserved {
                decision: decision(true, target.key),
                reservation: Some(7),
            },
            _reset => ResponseBody::Done,
        };
        Some((body, self.wait(target)))
    }

    fn owner_unreachable(&self, ask: &CheckRequest<'_>) -> CheckResult {
        Ok(WireDecision {
            source: WireSource::Degraded,
            ..decision(false, ask.target.key)
        })
    }

    fn wait_durable(
        &self,
        _barrier: CommitBarrier,
    ) -> BoxFuture<'_, Result<CommitOutcome, WireError>> {
        Box::pin(async {
            let mut released = self.released.subscribe();
            let kept = released.wait_for(|released| *released).await;
            // What is lost is said by `is_lost` alone.
            kept.map(|_| CommitOutcome::PartlyInDoubt)
                .map_err(|_| WireError::StorageFailed)
        })
    }
}

/// Serves a [`Router`] to clients and peers.
#[derive(Debug)]
pub(super) struct RouterBackend {
    pub(super) router: Router,
    pub(super) limiter: Arc<Toy>,
}

impl Backend for RouterBackend {
    fn decide(
        &self,
        requests: &[CheckRequest<'_>],
        mode: CheckMode,
        decisions: &mut Vec<PendingDecision>,
    ) -> Vec<usize> {
        self.router.decide(requests, mode, decisions)
    }

    fn defer(
        self: &Arc<Self>,
        checks: &[DeferredCheck<'_>],
        hop: Hop,
    ) -> Vec<BoxedTask<DeferredResults>> {
        self.router.defer(checks, hop)
    }

    fn command(
        self: &Arc<Self>,
        body: &RequestBody<'_>,
        timeout: Duration,
        hop: Hop,
    ) -> CommandResponse {
        self.router.command(body, timeout, hop)
    }
}

impl Host for RouterBackend {
    fn welcome(&self, _version: u16) -> Welcome {
        welcome()
    }

    fn limits(&self, policy: &str, _key: &str) -> Result<Limits, WireError> {
        let name = policy.to_owned();
        Err(WireError::UnknownPolicy { name })
    }

    fn descriptor_rules(&self) -> Arc<DescriptorRules> {
        Arc::default()
    }

    async fn admin(self: &Arc<Self>, _request: &AdminRequest<'_>) -> AdminResponse {
        AdminResponse::Failed(WireError::Unavailable)
    }

    async fn wait_durable(&self, barrier: CommitBarrier) -> Result<CommitOutcome, WireError> {
        self.limiter.wait_durable(barrier).await
    }

    fn set_open_connections(&self, _open: usize) {}

    fn record_overload(&self) {}
}

impl GrantTracker for RouterBackend {
    fn is_in_doubt(&self, barrier: CommitBarrier) -> bool {
        self.limiter.is_in_doubt(barrier)
    }

    fn record_late_errors(&self, count: usize) {
        self.limiter.record_late_errors(count);
    }
}

impl GrantTracker for Toy {
    fn is_in_doubt(&self, wait: CommitBarrier) -> bool {
        self.lost.lock().contains(&wait.slot.number())
    }

    fn record_late_errors(&self, answers: usize) {
        *self.failed_later.lock() += answers;
    }
}
