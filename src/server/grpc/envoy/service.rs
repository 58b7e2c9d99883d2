//! `ShouldRateLimit`: counts all of a request or none, gives back, and answers.
//!
//! First, and each by itself, what brings its own hits: it may be Envoy's report of what a response has
//! used. Nobody reads the answer then, and only later requests can be denied; so it stays counted.
//!
//! The rest in this order: what is over its limit ends it and nothing of the rest stays counted; what
//! fails ends it with an error, and nothing stays counted that is known to be; only then is given back
//! what the request wants given back. That is taken from what still counts, the oldest first, and never
//! below nothing: hits that were granted longer than a window ago should not be given back, as they
//! would be taken from others.

use std::sync::Arc;
use std::time::Duration;

use envoy_types::pb::envoy::service::ratelimit::v3::rate_limit_service_server::RateLimitService;
use envoy_types::pb::envoy::service::ratelimit::v3::{RateLimitRequest, RateLimitResponse};
use futures_util::future::join_all;
use tonic::{Request, Response, Status};

use super::answer::{Told, blocked, counted, is_unknown, passing, response, unlimited};
use super::counts::EnvoyCounters;
use super::plan::{Planned, plan};
use crate::policy::descriptors::DomainRules;
use crate::protocol::client::{MAX_BATCH_SIZE, WireDecision};
use crate::protocol::error::WireError;
use crate::server::Dispatcher;
use crate::server::grpc::all::{count_all, is_over};
use crate::server::grpc::ask::{Part, one};
use crate::server::grpc::deadline;
use crate::server::grpc::status::status;
use crate::server::service::{Backend, CheckMode, CheckResult};
use crate::types::{HeaderStyle, MonoTime};

/// Most characters of a domain's name that are logged.
const LOGGED_CHARS_MAX: usize = 64;

/// Answers Envoy.
#[derive(Debug)]
pub(in crate::server::grpc) struct EnvoyService<S> {
    desk: Dispatcher<S>,
    counts: Arc<EnvoyCounters>,
}

impl<S: Backend> EnvoyService<S> {
    /// Asks at `desk`, and counts what no policy decides.
    pub(in crate::server::grpc) const fn new(
        desk: Dispatcher<S>,
        counts: Arc<EnvoyCounters>,
    ) -> Self {
        Self { desk, counts }
    }

    async fn answer(
        &self,
        request: &RateLimitRequest,
        end: MonoTime,
    ) -> Result<RateLimitResponse, Status> {
        check_form(request)?;
        let rules = self.desk.descriptors();
        let Some(domain) = rules.domain(&request.domain) else {
            if self.counts.unknown_domains.add() {
                let domain: String = request.domain.chars().take(LOGGED_CHARS_MAX).collect();
                tracing::warn!(domain, "no rules for this domain; its requests pass");
            }
            let all = request.descriptors.iter().map(|_| passing()).collect();
            return Ok(response(all, HeaderStyle::None));
        };
        let planned = self.plan(request, domain)?;
        let told = self.told(planned, end).await?;
        Ok(response(told, domain.headers()))
    }

    fn plan(
        &self,
        request: &RateLimitRequest,
        domain: &DomainRules,
    ) -> Result<Vec<Planned>, Status> {
        let domain = (request.domain.as_str(), domain);
        let planned = request.descriptors.iter().map(|descriptor| {
            let planned = plan(domain, descriptor, request.hits_addend)?;
            if planned == Planned::Unmatched && self.counts.unmatched.add() {
                let domain: String = request.domain.chars().take(LOGGED_CHARS_MAX).collect();
                tracing::info!(domain, "no rule for a descriptor; it passes");
            }
            if planned == Planned::Blocked {
                self.counts.blocked.add();
            }
            Ok(planned)
        });
        planned.collect()
    }

    /// Carries out what was planned, one step after the other in the time that is left until `end`, and
    /// tells of each descriptor in order.
    async fn told(&self, planned: Vec<Planned>, mut end: MonoTime) -> Result<Vec<Told>, Status> {
        let (mut own, mut parts, mut back) = (Vec::new(), Vec::new(), Vec::new());
        for planned in &planned {
            match planned {
                Planned::Own(part) => own.push(part.clone()),
                Planned::Count(part) => parts.push(part.clone()),
                Planned::GiveBack(part) => back.push(part.clone()),
                Planned::Unmatched | Planned::Unlimited | Planned::Blocked => {}
            }
        }
        let alone = join_all(own.iter().map(|part| self.alone(part, end))).await;
        let mut over = planned.contains(&Planned::Blocked) || alone.iter().any(is_over);
        if !over && let Some(error) = alone.iter().find_map(|answer| answer.as_ref().err()) {
            return Err(status(error));
        }
        let mut mode = CheckMode::Consume;
        if over {
            (mode, end) = (CheckMode::Peek, self.end_once_denied(end));
        }
        let mut decided = self.decide(&parts, mode, self.left(end)).await?;
        if !over && decided.iter().any(is_over) {
            (over, end) = (true, self.end_once_denied(end));
        }
        if over {
            self.look_above(&parts, &mut decided, self.left(end)).await;
        } else {
            for part in &back {
                let given = part.give_back(&self.desk, self.left(end)).await;
                given.map_err(|error| status(&error))?;
            }
        }
        let costless: Vec<Part> = back.iter().map(|part| part.costing(0)).collect();
        let after = self
            .decide(&costless, CheckMode::Peek, self.left(end))
            .await?;
        let mut alone = own.iter().zip(&alone);
        let mut decided = parts.iter().zip(&decided);
        let mut after = back.iter().zip(&after);
        let told = planned.iter().map(|planned| {
            let (next, only_looked) = match planned {
                Planned::Unmatched => return Ok(passing()),
                Planned::Unlimited => return Ok(unlimited()),
                Planned::Blocked => return Ok(blocked()),
                Planned::Own(_) => (alone.next(), false),
                Planned::Count(_) => (decided.next(), mode == CheckMode::Peek),
                Planned::GiveBack(_) => (after.next(), true),
            };
            let (part, answer) = next.ok_or_else(|| Status::internal("an answer is missing"))?;
            if only_looked && is_unknown(answer) {
                // The request is decided without it: it must not seem to be what denies.
                return Ok(passing());
            }
            Ok(counted(&self.desk, part, answer))
        });
        told.collect()
    }

    /// Asks what is left where more than a whole limit was wanted: of that there is no decision.
    async fn look_above(&self, parts: &[Part], decided: &mut [CheckResult], left: Duration) {
        let above = parts
            .iter()
            .zip(decided)
            .filter(|(_, answer)| matches!(answer, Err(WireError::CostAboveLimit { .. })));
        let looks = above.map(|(part, answer)| async move {
            if let Ok(now) = part.look(&self.desk, left).await {
                *answer = Ok(denied(now));
            }
        });
        join_all(looks).await;
    }

    fn left(&self, end: MonoTime) -> Duration {
        end.since(self.desk.now())
    }

    /// When a request that is denied now must have its answer: all looks that follow have this one deadline.
    fn end_once_denied(&self, end: MonoTime) -> MonoTime {
        let left = deadline::once_denied(self.left(end));
        self.desk.now().plus(left)
    }

    /// Decides a descriptor that brings its own hits. 0 asks whether anything is left. If they are more
    /// than is left, all that is left is counted, so that who comes next is denied.
    async fn alone(&self, part: &Part, end: MonoTime) -> CheckResult {
        let left = self.left(end);
        if part.cost == 0 {
            let any = part.costing(1);
            return one(self.desk.decide(&[any.ask()], CheckMode::Peek, left).await);
        }
        let mut answer = one(self
            .desk
            .decide(&[part.ask()], CheckMode::Consume, left)
            .await);
        let leaves_some = match &answer {
            // In shadow mode as well: a trial tells what would be.
            Ok(decision) => (!decision.allowed || decision.shadow_denied) && decision.remaining > 0,
            Err(error) => matches!(error, WireError::CostAboveLimit { .. }),
        };
        // Looked at anew: of several limits another may have less left than the one that denied.
        if leaves_some && let Ok(mut now) = part.look(&self.desk, self.left(end)).await {
            if now.remaining > 0 {
                let (rest, left) = (part.costing(now.remaining), self.left(end));
                let counted = one(self
                    .desk
                    .decide(&[rest.ask()], CheckMode::Consume, left)
                    .await);
                now = counted.unwrap_or(now);
            }
            match &mut answer {
                Ok(answer) => answer.remaining = now.remaining,
                Err(_) => answer = Ok(denied(now)),
            }
        }
        answer
    }

    /// Decides all of them together. If any that was to be counted failed and none is over its limit,
    /// that is the answer.
    async fn decide(
        &self,
        parts: &[Part],
        mode: CheckMode,
        left: Duration,
    ) -> Result<Vec<CheckResult>, Status> {
        let decided = match (mode, parts.len()) {
            (CheckMode::Peek, _) => {
                let asks: Vec<_> = parts.iter().map(Part::ask).collect();
                self.desk.decide(&asks, mode, left).await
            }
            // There is nothing to undo.
            (CheckMode::Consume, 0 | 1) => count_all(&self.desk, parts, left).await,
            (CheckMode::Consume, _) => {
                let (desk, parts) = (self.desk.clone(), parts.to_vec());
                // In a task of its own: who goes away does not keep it from giving back.
                let all = tokio::spawn(async move { count_all(&desk, &parts, left).await });
                let failed = |_| Status::internal("the check did not come to its end");
                all.await.map_err(failed)?
            }
        };
        let failed = decided.iter().find_map(|answer| answer.as_ref().err());
        match failed {
            Some(error) if mode == CheckMode::Consume && !decided.iter().any(is_over) => {
                Err(status(error))
            }
            Some(_) | None => Ok(decided),
        }
    }
}

#[tonic::async_trait]
impl<S: Backend> RateLimitService for EnvoyService<S> {
    async fn should_rate_limit(
        &self,
        request: Request<RateLimitRequest>,
    ) -> Result<Response<RateLimitResponse>, Status> {
        let left = deadline::left(request.metadata());
        let end = deadline::end(self.desk.now(), left);
        let answer = self.answer(request.get_ref(), end).await?;
        Ok(Response::new(answer))
    }
}

/// What is told where more than a whole limit was wanted and a look found `now`: of that there is no decision.
const fn denied(now: WireDecision) -> WireDecision {
    WireDecision {
        allowed: false,
        ..now
    }
}

/// Refuses what Envoy's own service refuses, and more than is decided at once.
fn check_form(request: &RateLimitRequest) -> Result<(), Status> {
    if request.domain.is_empty() {
        return Err(Status::invalid_argument(
            "rate limit domain must not be empty",
        ));
    }
    let count = request.descriptors.len();
    if count == 0 {
        return Err(Status::invalid_argument(
            "rate limit descriptor list must not be empty",
        ));
    }
    if count > MAX_BATCH_SIZE {
        return Err(Status::invalid_argument(format!(
            "the request holds {count} descriptors, at most {MAX_BATCH_SIZE} are allowed"
        )));
    }
    Ok(())
}
