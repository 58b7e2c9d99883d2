//! Sends the grants that this node has made from memory to their keys' owners, in batches.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ratelimit_client::internal::{EncodedRequest, ForwardError};
use ratelimit_core::protocol::client::{MAX_BATCH_SIZE, RequestBody, ResponseBody};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::report::{Report, ReportOutcome};
use ratelimit_core::types::{NodeId, Slot};
use ratelimit_engine::escrow::{DueReport, MAX_REPORT_DELAY_MS};
use ratelimit_engine::{Engine, clock, receive_reports};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::proxy::Forwarder;
use crate::proxy::forwarder::ForwardRequest;

/// The time between urgent reports. A key that uses up its allowance within it goes to its owner.
const INTERVAL_MS: u64 = 20;

/// After this long, the permits of a report stay missing for their whole window.
const TIMEOUT: Duration = Duration::from_secs(3);

/// So many reports with the longest names fit into a request.
const MAX_REPORTS: usize = 128;
const _: () = assert!(MAX_REPORTS <= MAX_BATCH_SIZE);

pub(super) async fn run(engine: Arc<Engine>, forwarder: Arc<Forwarder>) {
    let ledger = engine.escrow().ledger();
    // The ledger bounds these too.
    let mut requests = JoinSet::new();
    for round in 0..=u64::MAX {
        ledger.wait_until_in_use().await;
        for _ in 0..MAX_REPORT_DELAY_MS / INTERVAL_MS {
            sleep(Duration::from_millis(INTERVAL_MS)).await;
            if ledger.is_urgent() {
                break;
            }
        }
        while requests.try_join_next().is_some() {}

        let mut by_owner = BTreeMap::<NodeId, Vec<DueReport>>::new();
        for due in ledger.take_due(round) {
            match forwarder.map().owner(due.id.slot()) {
                Some(owner) => by_owner.entry(owner).or_default().push(due),
                None => ledger.settle(due.id, ReportOutcome::NotCounted),
            }
        }
        for (owner, mut due) in by_owner {
            while !due.is_empty() {
                let batch = due.split_off(due.len().saturating_sub(MAX_REPORTS));
                requests.spawn(deliver(
                    Arc::clone(&engine),
                    Arc::clone(&forwarder),
                    owner,
                    batch,
                ));
            }
        }
    }
}

async fn deliver(
    engine: Arc<Engine>,
    forwarder: Arc<Forwarder>,
    owner: NodeId,
    batch: Vec<DueReport>,
) {
    let (ids, reports): (Vec<_>, Vec<_>) =
        batch.into_iter().map(|due| (due.id, due.report)).unzip();
    let outcomes = if owner == engine.info().node {
        receive_reports(Arc::clone(&engine), reports, TIMEOUT).await
    } else {
        send(&forwarder, owner, ids[0].slot(), reports).await
    };
    for (id, outcome) in ids.into_iter().zip(outcomes) {
        engine.escrow().ledger().settle(id, outcome);
    }
}

/// Returns one outcome for each of `reports`.
async fn send(
    forwarder: &Forwarder,
    owner: NodeId,
    slot: Slot,
    reports: Vec<Report>,
) -> Vec<ReportOutcome> {
    let count = reports.len();
    let encoded = EncodedRequest::command(&RequestBody::Report(reports));
    let request = ForwardRequest {
        encoded: encoded.expect("the reports fit into a request"),
        slot,
        deadline: clock::mono_now().plus(TIMEOUT),
        load: 1,
    };
    let outcome = match forwarder
        .forward(owner, &request, std::future::pending())
        .await
    {
        Ok(ResponseBody::Reported(outcomes)) if outcomes.len() == count => return outcomes,
        Ok(ResponseBody::Failed(WireError::Unavailable | WireError::Overloaded { .. }))
        | Err(ForwardError::NotSent { .. } | ForwardError::Overloaded) => ReportOutcome::NotCounted,
        Ok(_) | Err(ForwardError::InDoubt) => ReportOutcome::Unconfirmed,
    };
    vec![outcome; count]
}
