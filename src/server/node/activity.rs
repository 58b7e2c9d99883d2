//! Moves the server's counts of checks into the node's history at regular intervals.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use ratelimit_cluster::activity::SAMPLE_INTERVAL;
use ratelimit_core::protocol::admin::{ActivitySample, FailureReason};
use ratelimit_core::telemetry::LogThrottle;
use ratelimit_core::types::{MonoTime, escape};
use ratelimit_engine::clock;
use tokio::time::timeout;

use super::backend::NodeBackend;
use crate::Dispatcher;

/// Runs until the server shuts down. Each sample visits only the policies that have had checks.
pub(super) async fn sample_activity(backend: Arc<NodeBackend>, dispatcher: Dispatcher) {
    let mut shutdown = pin!(dispatcher.lifecycle().shutdown_signal().triggered());
    let mut throttle = LogThrottle::default();
    let mut start = clock::mono_now();
    while timeout(SAMPLE_INTERVAL, &mut shutdown).await.is_err() {
        let end = clock::mono_now();
        let sample = dispatcher.recorder().take_activity();
        log_unknown_policies(&sample, &mut throttle, end);
        let admin = backend.admin_api();
        admin.enter(|admin| admin.activity().push(start, end, sample));
        start = end;
    }
}

/// Names the caller that has sent an unknown policy most often. The other failures that name their
/// caller are logged where they happen.
fn log_unknown_policies(sample: &ActivitySample, throttle: &mut LogThrottle, now: MonoTime) {
    let mut callers = sample.failing_callers.iter();
    if let Some(failing) = callers.find(|it| it.reason == FailureReason::UnknownPolicy)
        && let Some(suppressed) = throttle.check(Duration::from_nanos(now.as_ns()))
    {
        tracing::warn!(
            policy = escape(&failing.policy),
            caller = escape(&failing.caller),
            checks = failing.checks,
            suppressed,
            "a caller checks a policy that does not exist; correct the name, or add the policy"
        );
    }
}
