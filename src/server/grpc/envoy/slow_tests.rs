//! What Envoy is answered in time although owners are silent or syncs take long, and what it is told of those.

use std::sync::Arc;
use std::time::Duration;

use envoy_types::pb::envoy::service::ratelimit::v3::RateLimitResponse;
use envoy_types::pb::envoy::service::ratelimit::v3::rate_limit_response::{Code, DescriptorStatus};
use envoy_types::pb::envoy::service::ratelimit::v3::rate_limit_service_server::RateLimitService;
use tokio::time::timeout;
use tonic::Request;

use super::tests::request;
use super::{EnvoyCounters, EnvoyService};
use crate::config::PolicyFile;
use crate::engine::clock::mono_now;
use crate::server::{Dispatcher, FakeBackend, Server, ServerLimits};

/// The toy knows the policies by their names.
const LIMITS: &str = r#"
    [policy.late]
    limit = "1/s"
    [policy.fsync]
    limit = "1/s"
    [policy.deny]
    limit = "1/s"
    [policy.degraded]
    limit = "1/s"

    [[envoy]]
    domain = "edge"
    [[envoy.rule]]
    match = [{ key = "late" }]
    policy = "late"
    [[envoy.rule]]
    match = [{ key = "fsync" }]
    policy = "fsync"
    [[envoy.rule]]
    match = [{ key = "deny" }]
    policy = "deny"
    [[envoy.rule]]
    match = [{ key = "degraded" }]
    policy = "degraded"
    [[envoy.rule]]
    match = [{ key = "bot" }]
    blocked = true
"#;

fn edge() -> (Arc<FakeBackend>, EnvoyService<FakeBackend>) {
    let toy = Arc::new(FakeBackend::default());
    let set = PolicyFile::parse("limits.toml", LIMITS).unwrap().value;
    *toy.rules.lock() = Arc::new(set.descriptors);
    let server = Server::new(Arc::clone(&toy), ServerLimits::default(), mono_now);
    let edge = EnvoyService::new(Dispatcher::new(server), Arc::new(EnvoyCounters::default()));
    (toy, edge)
}

/// What is answered to who waits for as long as `left`; `None` if nothing is.
async fn answer(
    edge: &EnvoyService<FakeBackend>,
    descriptors: &[&str],
    left: Duration,
) -> Option<RateLimitResponse> {
    let mut request = Request::new(request("edge", descriptors, 0));
    request.set_timeout(left);
    let answer = timeout(left, edge.should_rate_limit(request)).await.ok()?;
    Some(answer.ok()?.into_inner())
}

/// The same of the request as a whole.
async fn ask(
    edge: &EnvoyService<FakeBackend>,
    descriptors: &[&str],
    left: Duration,
) -> Option<Code> {
    Some(answer(edge, descriptors, left).await?.overall_code())
}

/// What is told of each descriptor.
async fn told(edge: &EnvoyService<FakeBackend>, descriptors: &[&str]) -> Vec<Code> {
    let answer = answer(edge, descriptors, Duration::from_secs(3)).await;
    let statuses = answer.unwrap().statuses;
    statuses.iter().map(DescriptorStatus::code).collect()
}

#[tokio::test]
async fn one_deadline_holds_for_all_that_is_asked_of_a_silent_owner() {
    let (_toy, edge) = edge();
    // What brings its own hits is counted first; then the others are looked at.
    let descriptors = ["bot=1", "late=a hits:1", "late=b", "late=c back"];
    let answer = ask(&edge, &descriptors, Duration::from_secs(3)).await;
    assert_eq!(answer, Some(Code::OverLimit));
}

#[tokio::test]
async fn who_is_denied_does_not_wait_for_a_silent_owner_as_others_do() {
    let (_toy, edge) = edge();
    // Two looks, one after the other, have half of the time together.
    let descriptors = ["bot=1", "late=a", "late=b back"];
    let denied = ask(&edge, &descriptors, Duration::from_secs(3));
    let others = ask(&edge, &["late=c"], Duration::from_millis(2250));
    tokio::select! {
        // After a standstill both may be there.
        biased;
        answer = denied => assert_eq!(answer, Some(Code::OverLimit)),
        answer = others => panic!("{answer:?} came first"),
    }
}

#[tokio::test]
async fn a_denial_does_not_wait_until_what_it_gives_back_is_kept() {
    for other in ["fsync=a", "late=a"] {
        let (toy, edge) = edge();
        toy.open_gate("a");
        // One sync ends in time. What is given back is in the next, or another node says nothing of it.
        toy.update_progress(|kept| kept.synced = 1);
        let left = Duration::from_millis(900);
        let answer = ask(&edge, &[other, "deny=b"], left).await;
        assert_eq!(answer, Some(Code::OverLimit), "{other}");
        assert_eq!(toy.commands().len(), 1, "given back: {other}");
    }
}

#[tokio::test]
async fn what_is_answered_without_the_counts_denies_only_what_is_to_be_counted() {
    let (_toy, edge) = edge();
    let (over, ok) = (Code::OverLimit, Code::Ok);
    assert_eq!(told(&edge, &["degraded=a"]).await, [over]);
    assert_eq!(told(&edge, &["bot=1", "degraded=a"]).await, [over, ok]);
    assert_eq!(told(&edge, &["degraded=a back"]).await, [ok]);
}
