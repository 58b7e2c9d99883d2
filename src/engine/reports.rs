//! The owner's part in the [escrow](crate::escrow): counting what replicas have granted from memory.

use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::protocol::client::CheckRequest;
use ratelimit_core::protocol::report::{Report, ReportOutcome};
use ratelimit_core::runtime::spawn_blocking;
use ratelimit_core::types::Slot;

use crate::engine::Engine;
use crate::request::check::OnEvicted;
use crate::request::key_access::NotExecuted;
use crate::response::{CommitBarrier, CommitStatus, GrantTracker as _};
use crate::table::key;

/// What counting one report has done.
#[derive(Debug, Clone, Copy)]
enum Counted {
    /// It counts under its windows once this commit is durable.
    In(CommitBarrier),
    /// The key's slot is served, but its state is on disk.
    NeedsDisk,
    Final(ReportOutcome),
}

/// Counts `reports` in full, even beyond the limits, and waits up to `timeout` for a quorum to have
/// them. Returns one outcome for each.
pub async fn receive_reports(
    engine: Arc<Engine>,
    reports: Vec<Report>,
    timeout: Duration,
) -> Vec<ReportOutcome> {
    let in_memory = |report| count(&engine, report, OnEvicted::Defer);
    let mut counted: Vec<_> = reports.iter().map(in_memory).collect();
    if counted.iter().any(|it| matches!(it, Counted::NeedsDisk)) {
        let engine = Arc::clone(&engine);
        let unconfirmed = vec![Counted::Final(ReportOutcome::Unconfirmed); reports.len()];
        let loaded = spawn_blocking(move || {
            for (counted, report) in counted.iter_mut().zip(&reports) {
                if let Counted::NeedsDisk = counted {
                    *counted = count(&engine, report, OnEvicted::Load);
                }
            }
            counted
        });
        counted = loaded.await.unwrap_or(unconfirmed);
    }

    let barrier = |counted: &Counted| match counted {
        Counted::In(barrier) => Some(*barrier),
        Counted::NeedsDisk | Counted::Final(_) => None,
    };
    let barriers: Vec<_> = counted.iter().filter_map(barrier).collect();
    let durable = tokio::time::timeout(timeout, engine.wait_durable(&barriers, None));
    let are_all_durable = durable.await == Ok(true);

    let outcome = |counted| match counted {
        Counted::In(barrier) => {
            let is_durable =
                are_all_durable || engine.commit_status(barrier) == CommitStatus::Durable;
            // This may be later than the report's own commit, which only delays the replica.
            let position = engine.table().slots().served_position(barrier.slot);
            let position = position.filter(|_| is_durable);
            position.map_or(ReportOutcome::Unconfirmed, ReportOutcome::Stored)
        }
        Counted::NeedsDisk => ReportOutcome::NotCounted,
        Counted::Final(outcome) => outcome,
    };
    counted.into_iter().map(outcome).collect()
}

fn count(engine: &Engine, report: &Report, on_evicted: OnEvicted) -> Counted {
    let request = CheckRequest {
        is_credential: report.is_credential,
        ..CheckRequest::named(&report.policy, &report.key, report.permits)
    };
    let resolver = engine.resolver();
    let policies = resolver.policies().current();
    let resolve = || {
        let policy = policies.named(&report.policy).ok()?;
        Some((policy, resolver.check_query(policy, &request).ok()?))
    };
    let Some((policy, query)) = resolve() else {
        return Counted::Final(ReportOutcome::Unconfirmed);
    };

    let slot: Slot = query.id.slot();
    let keys = engine.keys();
    if keys.check_slot_available(slot).is_err() {
        return Counted::Final(ReportOutcome::NotCounted);
    }
    match keys.with_loaded_key(query, on_evicted, |key| {
        key::count_report(key, report.windows)
    }) {
        Ok(Some((commit_seq, durability))) => {
            // Some waiters may no longer be able to get their turn in time.
            engine.waiters().wake(query.id);
            Counted::In(policy.barrier(commit_seq, durability, slot))
        }
        Err(NotExecuted::Deferred) => Counted::NeedsDisk,
        Ok(None) | Err(NotExecuted::Rejected(_)) => Counted::Final(ReportOutcome::Unconfirmed),
    }
}
