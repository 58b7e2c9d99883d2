//! Reservations: checks whose cost is known only afterwards.

use super::commands::NotExecuted;
use super::decide::OnEvicted;
use super::metrics::CounterBatch;
use super::{CheckMode, Engine};
use crate::protocol::client::{CheckRequest, ResponseBody};
use crate::server::CommitBarrier;
use crate::table::ReservationRequest;
use crate::types::ReservationId;

/// Longest time that a reservation may stay open: a day.
const TTL_MS_MAX: u64 = 24 * 3_600_000;

impl Engine {
    /// Counts an estimate under an id, or answers as a check would that is not granted.
    pub(crate) fn reserve(
        &self,
        ask: &CheckRequest<'_>,
        ttl_ms: u64,
        on_cold: OnEvicted,
    ) -> Result<(ResponseBody, Option<CommitBarrier>), NotExecuted> {
        // Its owner may know policies that this node does not.
        if !self.serves(self.slot_of(ask.target.key)) {
            return Err(NotExecuted::Deferred);
        }
        let policy = self.find_policy(&ask.target.policy)?;
        let asked = self.key_query(&policy, ask.target.key, ask.cost)?;
        let id = ReservationId(rand::random());
        let mut moment = self.moment(CheckMode::Consume, on_cold);
        moment.reserve = Some(ReservationRequest {
            id,
            ttl_ms: ttl_ms.clamp(1, TTL_MS_MAX),
        });
        let answer = self.decide_one(&asked, &policy, &moment);
        let answer = answer.ok_or(NotExecuted::Deferred)?;
        let mut run = CounterBatch::default();
        run.add(&policy, &answer.decision);
        run.tell();
        let body = match answer.decision {
            Ok(decision) => ResponseBody::Reserved {
                decision,
                reservation: decision.granted_at_ms.map(|_counted| id.0),
            },
            // Not as `NotExecuted`: it is counted already.
            Err(error) => ResponseBody::Failed(error),
        };
        Ok((body, answer.barrier))
    }
}
