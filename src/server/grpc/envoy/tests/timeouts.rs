//! Envoy gets its response in time even if an owner is unresponsive or an fsync is slow.

use std::sync::Arc;
use std::time::Duration;

use ratelimit_config::PolicyFile;
use ratelimit_core::protocol::error::WireError;
use ratelimit_engine::OWNER_UNREACHABLE;
use ratelimit_engine::clock::mono_now;
use tokio::time::timeout;
use tonic::Request;

use super::request;
use crate::auth::Authenticator;
use crate::dispatch::backend::Backend as _;
use crate::grpc::envoy::messages::{Code, DescriptorStatus, RateLimitResponse};
use crate::grpc::envoy::{EnvoyCounters, EnvoyService};
use crate::tests::fake_backend::{FakeBackend, Script};
use crate::{Dispatcher, ServerLimits};

/// The limits have no effect, because [`service`] scripts the answers.
const LIMITS: &str = r#"
    [policy.deferred]
    limit = "1/s"
    [policy.fsync]
    limit = "1/s"
    [policy.deny]
    limit = "1/s"
    [policy.degraded]
    limit = "1/s"
    [policy.lost]
    limit = "1/s"
    [policy.open]
    limit = "1/s"
    on_failure = "allow"
    [policy.failed-open]
    limit = "1/s"
    on_failure = "allow"

    [[envoy]]
    domain = "edge"
    [[envoy.rule]]
    match = [{ key = "deferred" }]
    policy = "deferred"
    allow_refunds = true
    [[envoy.rule]]
    match = [{ key = "fsync" }]
    policy = "fsync"
    [[envoy.rule]]
    match = [{ key = "deny" }]
    policy = "deny"
    [[envoy.rule]]
    match = [{ key = "degraded" }]
    policy = "degraded"
    allow_refunds = true
    [[envoy.rule]]
    match = [{ key = "lost" }]
    policy = "lost"
    [[envoy.rule]]
    match = [{ key = "failed-open" }]
    policy = "failed-open"
    [[envoy.rule]]
    match = [{ key = "open" }]
    policy = "open"
    [[envoy.rule]]
    match = [{ key = "bot" }]
    blocked = true
"#;

fn service() -> (Arc<FakeBackend>, EnvoyService) {
    let backend = FakeBackend::granting("free");
    let set = PolicyFile::parse("limits.toml", LIMITS).unwrap().value;
    backend.configure(|active| *active = set);
    backend.script("deny", Script::Deny);
    backend.script("fsync", Script::GrantAfterSync);
    backend.script("open", Script::GrantAfterSync);
    backend.script("deferred", Script::Defer);
    backend.script("degraded", Script::Fail(OWNER_UNREACHABLE));
    backend.script("lost", Script::Fail(WireError::ResponseLost));
    backend.script("failed-open", Script::GrantDegraded);
    let dispatcher = Dispatcher::new(Arc::clone(&backend), ServerLimits::default(), mono_now);
    let service = EnvoyService::new(dispatcher.clone(), Arc::new(EnvoyCounters::default()));
    (backend, service)
}

/// Calls the service with `timeout`. Returns `None` if the call fails or times out.
async fn response(
    service: &EnvoyService,
    descriptors: &[&str],
    deadline: Duration,
) -> Option<RateLimitResponse> {
    let mut request = Request::new(request("edge", descriptors, 0));
    request.set_timeout(deadline);
    let caller = Authenticator::default()
        .authenticate(None, crate::tests::LOCALHOST)
        .unwrap();
    request.extensions_mut().insert(caller);
    let response = timeout(deadline, service.should_rate_limit(request))
        .await
        .ok()?;
    Some(response.ok()?.into_inner())
}

/// Returns the overall code of the response.
async fn overall_code(
    service: &EnvoyService,
    descriptors: &[&str],
    deadline: Duration,
) -> Option<Code> {
    Some(
        response(service, descriptors, deadline)
            .await?
            .overall_code(),
    )
}

/// Returns the code of each descriptor.
async fn descriptor_codes(service: &EnvoyService, descriptors: &[&str]) -> Vec<Code> {
    let response = response(service, descriptors, Duration::from_secs(3)).await;
    let statuses = response.unwrap().statuses;
    statuses.iter().map(DescriptorStatus::code).collect()
}

#[tokio::test]
async fn all_steps_share_one_deadline_with_an_unresponsive_owner() {
    let (_backend, service) = service();
    // The descriptor with its own hits is counted first, and the others are then peeked at.
    let descriptors = [
        "bot=1",
        "deferred=a hits:1",
        "deferred=b",
        "deferred=c refund",
    ];
    let response = overall_code(&service, &descriptors, Duration::from_secs(3)).await;
    assert_eq!(response, Some(Code::OverLimit));
}

#[tokio::test]
async fn denied_request_waits_less_for_an_unresponsive_owner() {
    let (_backend, service) = service();
    // The two consecutive peeks share half of the timeout.
    let descriptors = ["bot=1", "deferred=a", "deferred=b refund"];
    let denied = overall_code(&service, &descriptors, Duration::from_secs(3));
    let others = overall_code(&service, &["deferred=c"], Duration::from_millis(2250));
    tokio::select! {
        // If the process was paused, both may be ready.
        biased;
        response = denied => assert_eq!(response, Some(Code::OverLimit)),
        response = others => panic!("{response:?} came first"),
    }
}

#[tokio::test]
async fn denial_does_not_wait_for_its_rollback_to_be_durable() {
    for other in ["fsync=a", "deferred=a"] {
        let (backend, service) = service();
        backend.open_gate("a");
        // Only the first fsync completes. The rollback is in the next commit, or its owner never
        // responds.
        backend.update_progress(|progress| progress.synced = 1);
        let deadline = Duration::from_millis(900);
        let response = overall_code(&service, &[other, "deny=b"], deadline).await;
        assert_eq!(response, Some(Code::OverLimit), "{other}");
        assert_eq!(backend.commands().len(), 1, "one rollback: {other}");
    }
}

#[tokio::test]
async fn degraded_denial_applies_only_to_descriptors_that_consume() {
    let (_backend, service) = service();
    let over = Code::OverLimit;
    let ok = Code::Ok;
    assert_eq!(descriptor_codes(&service, &["degraded=a"]).await, [over]);
    assert_eq!(
        descriptor_codes(&service, &["bot=1", "degraded=a"]).await,
        [over, ok]
    );
    assert_eq!(
        descriptor_codes(&service, &["degraded=a refund"]).await,
        [ok]
    );
}

#[tokio::test]
async fn an_outage_follows_on_failure_and_is_marked_in_the_metadata() {
    let (_backend, service) = service();
    for (descriptors, code, is_marked) in [
        (&["degraded=a"][..], Code::OverLimit, true),
        (&["lost=a"], Code::OverLimit, true),
        (&["lost=a hits:1"], Code::OverLimit, true),
        (&["failed-open=a", "lost=a"], Code::OverLimit, true),
        (&["failed-open=a"], Code::Ok, true),
        (&["failed-open=a hits:1"], Code::Ok, true),
        (&["degraded=a hits:1"], Code::OverLimit, true),
        (&["deny=a"], Code::OverLimit, false),
    ] {
        let response = response(&service, descriptors, Duration::from_secs(3));
        let response = response.await.unwrap();
        assert_eq!(response.overall_code(), code, "{descriptors:?}");
        let metadata = response.dynamic_metadata.unwrap_or_default().fields;
        assert_eq!(
            metadata.contains_key("degraded"),
            is_marked,
            "{descriptors:?}"
        );
    }
}

#[tokio::test]
async fn hits_whose_charge_is_not_durable_pass_only_if_their_policy_fails_open() {
    for (descriptor, code) in [
        ("open=a hits:1", Code::Ok),
        ("fsync=a hits:1", Code::OverLimit),
    ] {
        let (backend, service) = service();
        backend.update_progress(|progress| progress.failed = true);
        let response = response(&service, &[descriptor], Duration::from_secs(3)).await;
        let response = response.unwrap();
        assert_eq!(response.overall_code(), code, "{descriptor}");
        assert!(response.dynamic_metadata.is_some(), "{descriptor}");
        assert_eq!(backend.commands().len(), 1, "one charge: {descriptor}");
    }
}

#[tokio::test(start_paused = true)]
async fn hits_whose_charge_times_out_do_not_pass_at_an_overloaded_node() {
    let (backend, service) = service();
    backend.update_progress(|progress| progress.synced = 0);
    let code = || overall_code(&service, &["open=a hits:1"], Duration::from_secs(60));
    assert_eq!(code().await, Some(Code::Ok));

    let after_the_test = mono_now().plus(Duration::from_hours(1));
    backend
        .engine()
        .enter(|it| it.load().record_shedding(after_the_test));
    assert_eq!(code().await, Some(Code::OverLimit));
}
