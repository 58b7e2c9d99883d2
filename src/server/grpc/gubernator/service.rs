//! Asks and answers, item by item in their order: what is counted in a row is one batch.

use std::convert::Infallible;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Context, Poll, http};
use tonic::server::{Grpc, NamedService, UnaryService};
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

use super::messages::{
    GetRateLimitsReq, GetRateLimitsResp, HealthCheckReq, HealthCheckResp, LimitStatus,
    RateLimitReq, RateLimitResp,
};
use super::plan::{Planned, error, plan};
use crate::protocol::error::WireError;
use crate::server::Dispatcher;
use crate::server::grpc::ask::{Part, Policy, one};
use crate::server::grpc::deadline;
use crate::server::grpc::health::is_ready;
use crate::server::grpc::routes::MAX_MESSAGE_BYTES;
use crate::server::service::{Backend, CheckMode, CheckResult};
use crate::types::MonoTime;

/// The service's full name.
pub(in crate::server::grpc) const SERVICE: &str = "pb.gubernator.V1";

/// Most items of one request, as Gubernator has it.
const ITEMS_MAX: usize = 1000;

/// Answers Gubernator's clients.
#[derive(Debug)]
pub(in crate::server::grpc) struct GubernatorService<S> {
    desk: Dispatcher<S>,
    ready: watch::Receiver<Option<bool>>,
    wall_ms: fn() -> u64,
}

impl<S> Clone for GubernatorService<S> {
    fn clone(&self) -> Self {
        Self {
            desk: self.desk.clone(),
            ready: self.ready.clone(),
            wall_ms: self.wall_ms,
        }
    }
}

impl<S: Backend> GubernatorService<S> {
    /// Asks at `desk`; healthy as `ready` says, and `wall_ms` is the time of day.
    pub(in crate::server::grpc) const fn new(
        desk: Dispatcher<S>,
        ready: watch::Receiver<Option<bool>>,
        wall_ms: fn() -> u64,
    ) -> Self {
        Self {
            desk,
            ready,
            wall_ms,
        }
    }

    /// Answers each item.
    pub(super) async fn get_rate_limits(
        &self,
        requests: &[RateLimitReq],
        left: Duration,
    ) -> Result<Vec<RateLimitResp>, Status> {
        if requests.len() > ITEMS_MAX {
            return Err(Status::out_of_range(format!(
                "Requests.RateLimits list too large; max size is '{ITEMS_MAX}'"
            )));
        }
        let now_ms = i64::try_from((self.wall_ms)()).unwrap_or(i64::MAX);
        let items = requests.iter().map(|request| {
            let created = request.created_at.filter(|ms| *ms != 0);
            let now_ms = created.unwrap_or(now_ms);
            (plan(request, now_ms), now_ms)
        });
        let items: Vec<_> = items.collect();
        let end = deadline::end(self.desk.now(), left);
        let all = timeout(left, self.answers(&items, end));
        all.await
            .map_err(|_| Status::deadline_exceeded(WireError::ResponseLost.to_string()))
    }

    /// Has one batch decided after the other, each in the time that those before it have left: where an
    /// owner is silent, that is little.
    async fn answers(&self, items: &[(Planned, i64)], end: MonoTime) -> Vec<RateLimitResp> {
        let mut answers = Vec::with_capacity(items.len());
        for run in items.chunk_by(|(one, _), (next, _)| goes_on(one, next)) {
            let mode = match run {
                [(Planned::Look { .. }, _), ..] => CheckMode::Peek,
                _ => CheckMode::Consume,
            };
            let asks: Vec<_> = run.iter().filter_map(|(item, _)| item.ask()).collect();
            let decided = self.desk.decide(&asks, mode, self.left(end)).await;
            let mut decided = decided.into_iter();
            for (item, now_ms) in run {
                let decided = decided.next().unwrap_or(Err(WireError::Unavailable));
                answers.push(self.answer(item, decided, *now_ms, end).await);
            }
        }
        answers
    }

    fn left(&self, end: MonoTime) -> Duration {
        end.since(self.desk.now())
    }

    /// The answer to an item; `decided` is said of it if it is a check.
    async fn answer(
        &self,
        item: &Planned,
        decided: CheckResult,
        now_ms: i64,
        end: MonoTime,
    ) -> RateLimitResp {
        match item {
            Planned::Known(answer) => answer.clone(),
            Planned::Count { part, drain } => {
                self.settled(part, (decided, *drain), now_ms, end).await
            }
            Planned::Look { part, tells } => {
                let nothing_left = decided.as_ref().is_ok_and(|it| it.remaining == 0);
                let over = (*tells && nothing_left).then_some(LimitStatus::OverLimit);
                told(part, &decided, over, now_ms)
            }
            Planned::GiveBack(part) => match part.give_back(&self.desk, self.left(end)).await {
                Ok(_) => {
                    let now = part.look(&self.desk, self.left(end)).await;
                    told(part, &now, Some(LimitStatus::UnderLimit), now_ms)
                }
                Err(why) => error(&why.to_string()),
            },
            Planned::Reset(part) => match part.reset(&self.desk, self.left(end)).await {
                Ok(()) => {
                    let (limit, _) = limit_of(part);
                    RateLimitResp {
                        limit,
                        remaining: limit,
                        ..RateLimitResp::default()
                    }
                }
                Err(why) => error(&why.to_string()),
            },
        }
    }

    /// The answer to hits that were decided.
    async fn settled(
        &self,
        part: &Part,
        (answer, drain): (CheckResult, bool),
        now_ms: i64,
        end: MonoTime,
    ) -> RateLimitResp {
        let (over, mut answer) = match answer {
            Ok(decision) => (!decision.allowed, Ok(decision)),
            Err(WireError::CostAboveLimit { .. }) => {
                (true, part.look(&self.desk, self.left(end)).await)
            }
            Err(error) => (false, Err(error)),
        };
        if over
            && drain
            && let Ok(decision) = &answer
            && decision.remaining > 0
        {
            let rest = part.costing(decision.remaining);
            let left = self.left(end);
            answer = one(self
                .desk
                .decide(&[rest.ask()], CheckMode::Consume, left)
                .await);
        }
        let known = over.then_some(LimitStatus::OverLimit);
        told(part, &answer, known, now_ms)
    }

    /// How the node is.
    pub(super) async fn health(&self) -> HealthCheckResp {
        let (status, message) = if is_ready(self.ready.clone()).await {
            ("healthy", "")
        } else {
            ("unhealthy", "the node does not serve now; ask another node")
        };
        HealthCheckResp {
            status: status.to_owned(),
            message: message.to_owned(),
            // This one: where the others are is no matter to who asks.
            peer_count: 1,
            advertise_address: String::new(),
        }
    }
}

/// Whether an item is answered in one batch with the one before it: what is drained comes before what
/// follows.
const fn goes_on(one: &Planned, next: &Planned) -> bool {
    matches!(
        (one, next),
        (Planned::Count { drain: false, .. }, Planned::Count { .. })
            | (Planned::Look { .. }, Planned::Look { .. })
    )
}

/// The answer to an item, by the last decision about it. What is `known` already is told even if that one failed,
/// with as little left as there may be: after an error clients ask again, and would give back twice.
fn told(part: &Part, last: &CheckResult, known: Option<LimitStatus>, now_ms: i64) -> RateLimitResp {
    let (limit, window_ms) = limit_of(part);
    let (remaining, reset_after_ms) = match (last, known) {
        (Ok(decision), _) => (decision.remaining, decision.reset_after_ms),
        (Err(_), Some(_)) => (0, window_ms),
        (Err(why), None) => return error(&why.to_string()),
    };
    let reset_after_ms = i64::try_from(reset_after_ms).unwrap_or(i64::MAX);
    RateLimitResp {
        status: known.unwrap_or(LimitStatus::UnderLimit) as i32,
        limit,
        remaining: i64::try_from(remaining).unwrap_or(i64::MAX),
        reset_time: now_ms.saturating_add(reset_after_ms),
        error: String::new(),
    }
}

/// Its permits, and its window in milliseconds.
fn limit_of(part: &Part) -> (i64, u64) {
    match &part.policy {
        Policy::Carried { limit, .. } => (i64::try_from(limit.0).unwrap_or(i64::MAX), limit.1),
        Policy::Named(_) => (0, 0),
    }
}

impl<S> NamedService for GubernatorService<S> {
    const NAME: &'static str = SERVICE;
}

impl<S: Backend> tonic::codegen::Service<http::Request<Body>> for GubernatorService<S> {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Self::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let this = self.clone();
        Box::pin(async move {
            let method = request.uri().path().rsplit('/').next();
            Ok(match method {
                Some("GetRateLimits") => {
                    bounded::<GetRateLimitsResp, GetRateLimitsReq>()
                        .unary(this, request)
                        .await
                }
                Some("HealthCheck") => {
                    bounded::<HealthCheckResp, HealthCheckReq>()
                        .unary(this, request)
                        .await
                }
                Some(_) | None => {
                    Status::unimplemented("pb.gubernator.V1 has GetRateLimits and HealthCheck")
                        .into_http()
                }
            })
        })
    }
}

/// Reads and writes messages of a bounded size.
fn bounded<E, D>() -> Grpc<ProstCodec<E, D>>
where
    E: prost::Message + 'static,
    D: prost::Message + Default + 'static,
{
    Grpc::new(ProstCodec::default()).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

impl<S: Backend> UnaryService<GetRateLimitsReq> for GubernatorService<S> {
    type Response = GetRateLimitsResp;
    type Future = BoxFuture<Response<Self::Response>, Status>;

    fn call(&mut self, request: Request<GetRateLimitsReq>) -> Self::Future {
        let edge = self.clone();
        Box::pin(async move {
            let left = deadline::left(request.metadata());
            let requests = &request.get_ref().requests;
            let responses = edge.get_rate_limits(requests, left).await?;
            Ok(Response::new(GetRateLimitsResp { responses }))
        })
    }
}

impl<S: Backend> UnaryService<HealthCheckReq> for GubernatorService<S> {
    type Response = HealthCheckResp;
    type Future = BoxFuture<Response<Self::Response>, Status>;

    fn call(&mut self, _: Request<HealthCheckReq>) -> Self::Future {
        let edge = self.clone();
        Box::pin(async move { Ok(Response::new(edge.health().await)) })
    }
}
