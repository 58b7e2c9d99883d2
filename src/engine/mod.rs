//! The engine: finds each check's policy, hashes its key, asks the table, and knows what must be
//! kept before the answer may leave. It never waits but in [`Engine::kept`].

pub(crate) mod batch;
pub mod clock;
pub(crate) mod clock_stamp;
pub(crate) mod commands;
pub(crate) mod data_dir;
pub(crate) mod decide;
#[cfg(test)]
mod eviction_tests;
pub(crate) mod follow;
pub(crate) mod hot_keys;
pub(crate) mod incomplete;
pub(crate) mod limiter;
#[cfg(test)]
mod limiter_tests;
pub(crate) mod loader;
pub(crate) mod maintenance;
pub(crate) mod metrics;
pub(crate) mod policies;
pub(crate) mod quarantine;
pub(crate) mod repair;
pub(crate) mod reserve;
pub(crate) mod slots;
#[cfg(test)]
pub(crate) mod slots_tests;
pub(crate) mod startup;
pub(crate) mod state_store;
pub(crate) mod wal_source;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use hot_keys::HotKeySampler;
use incomplete::IncompleteSlots;
use maintenance::MaintenanceSignal;
use parking_lot::Mutex;
use policies::{ActivePolicy, PolicyRegistry};
use quarantine::NodeQuarantine;
use wal_source::WalSource;

use crate::algorithm::reservation::MAX_RESERVATIONS;
use crate::algorithm::{SlotClock, Verdict, slot_to_real_ms};
use crate::cluster::controller::ClusterHandle;
use crate::cluster::replication::replicator::Replicator;
use crate::policy::{Durability, Limits, OnFailure};
use crate::protocol::client::{WireDecision, WireSource};
use crate::protocol::error::WireError;
pub(crate) use crate::server::CheckMode;
use crate::server::{CommitBarrier, CommitOutcome, DegradedReason, PendingDecision};
use crate::storage::committer::Committer;
use crate::storage::fail_stop::{FailStop, StorageFailed};
use crate::storage::row_writer::{RowLock, RowWriter};
use crate::storage::store::Store;
use crate::table::slot_clocks::SlotClocks;
use crate::table::{CheckOutcome, KeyQuery, Table};
use crate::telemetry::LogThrottle;
use crate::types::{MonoTime, NodeId, Slot, SlotTime, StateId, validate_key};

/// Everything that decides, behind one door.
pub(crate) struct Engine {
    pub(crate) table: Arc<Table>,
    pub(crate) clock: SlotClock,
    pub(crate) policies: PolicyRegistry,
    pub(crate) store: Arc<dyn Store>,
    pub(crate) committer: Committer<WalSource, dyn Store>,
    pub(crate) fail_stop: Arc<FailStop>,
    pub(crate) maintenance: MaintenanceSignal,
    pub(crate) counters: EngineCounters,
    pub(crate) info: NodeInfo,
    /// Which commits are on a majority of their slots' replicas.
    pub(crate) replication: Arc<Replicator>,
    /// The cluster that the node is part of; none for a limiter in process.
    pub(crate) cluster: OnceLock<Arc<ClusterHandle>>,
    pub(crate) quarantine: NodeQuarantine,
    /// The slots' clocks as the store's compactions see them.
    pub(crate) slot_clocks: Arc<SlotClocks>,
    /// Held by whoever writes rows of states.
    pub(crate) row_lock: RowLock,
    /// The registers that the start found, in order of their slots; none on a new directory, and
    /// where no cluster ever was.
    pub(crate) stored_acceptor_states: Vec<(Slot, Vec<u8>)>,
    /// The slots held with other nodes whose state here may lack something (R5): their registers must
    /// say so, synced, before anything else is done. Then [`Engine::incomplete_is_stored`].
    pub(crate) incomplete_slots: IncompleteSlots,
}

/// What the node is, for answers.
#[derive(Debug, Clone)]
pub(crate) struct NodeInfo {
    pub(crate) node: NodeId,
    pub(crate) cluster: u128,
    pub(crate) key_secret: [u8; 16],
    /// Whether it created its cluster, and so owns all slots of which nothing else is known.
    pub(crate) is_bootstrap_node: bool,
    pub(crate) boot_counter: u64,
    pub(crate) started: MonoTime,
    pub(crate) data_dir: String,
    pub(crate) max_in_flight: u32,
    /// Whether anything is kept on disk; if not, all policies count in memory only.
    pub(crate) persistent: bool,
}

/// What the table does not count by itself.
#[derive(Debug, Default)]
pub(crate) struct EngineCounters {
    pub(crate) degraded: AtomicU64,
    pub(crate) errors: AtomicU64,
    pub(crate) overloaded: AtomicU64,
    pub(crate) connections: AtomicU64,
    /// Which keys are asked for most.
    pub(crate) hot_keys: HotKeySampler,
    /// When it was last told that states cannot be read.
    pub(crate) read_error_log: Mutex<LogThrottle>,
}

impl EngineCounters {
    pub(crate) fn add(counter: &AtomicU64) {
        counter.fetch_add(1, Ordering::Relaxed);
    }
}

impl Engine {
    /// The node's clock now; each slot's is this, moved by its offset.
    pub(crate) fn now(&self) -> SlotTime {
        self.clock.read(clock::mono_now())
    }

    /// Writes rows of states, in turn with all others who do.
    pub(crate) fn row_writer(&self) -> RowWriter<'_> {
        RowWriter {
            store: &*self.store,
            lock: &self.row_lock,
            fail_stop: &self.fail_stop,
        }
    }

    /// As [`Store::put_meta`].
    ///
    /// # Errors
    /// [`StorageFailed`]; the fence is then closed.
    pub(crate) fn put_meta(&self, name: &str, value: &[u8]) -> Result<(), StorageFailed> {
        let put = self.store.put_meta(name, value);
        put.map_err(|error| self.fail_stop.trip(error))
    }

    /// Whether the slot was served here a moment ago. What counts is what the table says under its
    /// lock.
    pub(crate) fn serves(&self, slot: Slot) -> bool {
        self.table.is_served(slot)
    }

    /// The slot of a key.
    pub(crate) fn slot_of(&self, key: &str) -> Slot {
        self.policies.hasher().key(key).slot()
    }

    /// The question about a key's state under a policy.
    #[inline]
    pub(crate) fn key_query<'a>(
        &self,
        policy: &'a ActivePolicy,
        key: &str,
        cost: u64,
    ) -> Result<KeyQuery<'a>, WireError> {
        validate_key(key)?;
        let plan = policy.limits_for(key);
        let id = self.state_id(policy, key);
        Ok(KeyQuery {
            id,
            limits: &plan.limits,
            layout: plan.shape,
            cost,
            journaled: self.info.persistent && policy.policy.durability != Durability::None,
            absent_at: None,
        })
    }

    /// What the change under `ticket` of a policy's key waits for. What is journaled is waited for:
    /// `none` is kept like `process` where a slot has several replicas.
    pub(crate) fn barrier_for(ticket: u64, policy: &ActivePolicy, slot: Slot) -> CommitBarrier {
        CommitBarrier {
            commit: ticket,
            durability: policy.policy.durability.max(Durability::Process),
            slot,
        }
    }

    /// The name of a key's state under a policy.
    pub(crate) fn state_id(&self, policy: &ActivePolicy, key: &str) -> StateId {
        self.policies.hasher().key(key).state_id(policy.hash)
    }

    /// The answer to an outcome.
    pub(crate) fn answer(
        &self,
        (asked, outcome): (&KeyQuery<'_>, CheckOutcome),
        policy: &ActivePolicy,
        mode: CheckMode,
    ) -> PendingDecision {
        match outcome {
            CheckOutcome::Decided {
                verdict,
                at,
                commit_seq: ticket,
            } => decided((verdict, at, ticket), policy, asked.id.slot(), mode),
            CheckOutcome::CostAboveLimit(error) if policy.policy.shadow => {
                self.above_limit_in_shadow((asked, error.limit), policy, mode)
            }
            // It counts as denied, as in shadow mode: the node did not fail.
            CheckOutcome::CostAboveLimit(error) => PendingDecision {
                decision: Err(WireError::CostAboveLimit {
                    cost: error.cost,
                    limit: error.limit,
                }),
                barrier: None,
            },
            CheckOutcome::NotServed => placeholder(),
            CheckOutcome::Quarantined { retry_after_ms } => self.degraded_decision(
                policy,
                asked.limits,
                (DegradedReason::Quarantine, retry_after_ms),
            ),
            CheckOutcome::NotLoaded { .. } | CheckOutcome::Full => self.reject(self.no_room()),
            CheckOutcome::TooManyReservations => self.reject(WireError::TooManyReservations {
                max: u32::try_from(MAX_RESERVATIONS).unwrap_or(u32::MAX),
            }),
        }
    }

    /// What shadow mode answers to a cost above `limit`: the same as to any other that would be denied.
    #[cold]
    fn above_limit_in_shadow(
        &self,
        (asked, limit): (&KeyQuery<'_>, u64),
        policy: &ActivePolicy,
        mode: CheckMode,
    ) -> PendingDecision {
        let (now, nothing) = (self.now(), KeyQuery { cost: 0, ..*asked });
        let verdict = if let CheckOutcome::Decided { verdict, .. } = self.table.peek(now, &nothing)
        {
            Verdict {
                granted: false,
                ..verdict
            }
        } else {
            // The store was asked already, and has no counts of the key.
            Verdict {
                granted: false,
                limit,
                remaining: limit,
                reset_after_ms: 0,
                retry_after_ms: 0,
            }
        };
        decided((verdict, now, None), policy, asked.id.slot(), mode)
    }

    #[inline(never)]
    pub(crate) fn reject(&self, error: WireError) -> PendingDecision {
        EngineCounters::add(&self.counters.errors);
        PendingDecision {
            decision: Err(error),
            barrier: None,
        }
    }

    /// What the policy's `on_failure` says, since `lack` keeps the counts from deciding; `limits` are those
    /// that hold for the key.
    #[inline(never)]
    pub(crate) fn degraded_decision(
        &self,
        policy: &ActivePolicy,
        limits: &Limits,
        (lack, retry_after_ms): (DegradedReason, u64),
    ) -> PendingDecision {
        EngineCounters::add(&self.counters.degraded);
        let retry_after_ms = slot_to_real_ms(retry_after_ms);
        let allowed = policy.policy.fails_open();
        policy.counters.without_counts(lack, allowed);
        let decision = WireDecision {
            allowed,
            shadow_denied: policy.policy.shadow && policy.policy.on_failure == OnFailure::Deny,
            limit: limits.min_permits(),
            remaining: 0,
            reset_after_ms: retry_after_ms,
            retry_after_ms: if allowed { 0 } else { retry_after_ms },
            source: WireSource::Degraded,
            granted_at_ms: None,
        };
        PendingDecision {
            decision: Ok(decision),
            barrier: None,
        }
    }

    /// Resolves when `wait` holds: here, and on a majority of the replicas of each slot that has
    /// several. Cancel safe.
    pub(crate) async fn wait_durable(
        &self,
        wait: CommitBarrier,
    ) -> Result<CommitOutcome, StorageFailed> {
        // Before the commit is taken, so that the replicas sync it while this node does.
        let wants_sync = self.replication.is_active() && wait.durability == Durability::Fsync;
        let _wanted = wants_sync.then(|| self.replication.register_sync_waiter());
        self.committer
            .wait_durable(wait.commit, wait.durability)
            .await?;
        Ok(self.replication.wait_replicated(wait).await)
    }

    /// Whether nothing may be granted in the slot: it has several replicas, and too few of them can be
    /// reached. What is looked at may still be denied.
    pub(crate) fn lacks_quorum(&self, slot: Slot) -> bool {
        self.replication.any_slot_without_quorum() && !self.replication.has_quorum(slot)
    }
}

/// The answer when the limits decided.
#[inline]
pub(crate) fn decided(
    (verdict, at, ticket): (Verdict, SlotTime, Option<u64>),
    policy: &ActivePolicy,
    slot: Slot,
    mode: CheckMode,
) -> PendingDecision {
    let shadow_denied = policy.policy.shadow && !verdict.granted;
    let counted = verdict.granted && mode == CheckMode::Consume;
    let retry_after_ms = if shadow_denied {
        0
    } else {
        slot_to_real_ms(verdict.retry_after_ms)
    };
    PendingDecision {
        decision: Ok(WireDecision {
            allowed: verdict.granted || shadow_denied,
            shadow_denied,
            limit: verdict.limit,
            remaining: verdict.remaining,
            reset_after_ms: slot_to_real_ms(verdict.reset_after_ms),
            retry_after_ms,
            source: WireSource::Owner,
            granted_at_ms: counted.then(|| at.as_ms()),
        }),
        barrier: ticket.map(|ticket| Engine::barrier_for(ticket, policy, slot)),
    }
}

/// Stands where a check is decided elsewhere.
pub(crate) const fn placeholder() -> PendingDecision {
    PendingDecision {
        decision: Err(WireError::Unavailable),
        barrier: None,
    }
}

impl std::fmt::Debug for Engine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Engine")
            .field("about", &self.info)
            .finish_non_exhaustive()
    }
}
