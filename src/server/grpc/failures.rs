//! Counts and logs the calls that no limit has decided. Callers tend to hide those: Envoy, for
//! one, allows the request after an error and logs nothing.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ratelimit_core::runtime::containment::Mutex;
use ratelimit_core::telemetry::LogThrottle;
use ratelimit_engine::clock::mono_now;
use tonic::Status;

/// The failures of the Envoy service, including its JSON form.
#[derive(Debug, Default)]
pub(crate) struct Failures {
    refusals: AtomicU64,
    errors: AtomicU64,
    /// By outcome and status code, so that a frequent failure does not hide a rare one.
    logs: Mutex<BTreeMap<(&'static str, i32), LogThrottle>>,
}

impl Failures {
    pub(crate) fn refusals(&self) -> u64 {
        self.refusals.load(Ordering::Relaxed)
    }

    pub(crate) fn errors(&self) -> u64 {
        self.errors.load(Ordering::Relaxed)
    }

    /// Records a failure that is answered with a marked `OVER_LIMIT`.
    pub(super) fn record_refusal(&self, status: &Status) {
        self.refusals.fetch_add(1, Ordering::Relaxed);
        self.log("answered OVER_LIMIT", status);
    }

    /// Records a call that ends in an error.
    pub(super) fn record_error(&self, status: &Status) {
        self.errors.fetch_add(1, Ordering::Relaxed);
        self.log(
            "answered with an error, so the caller may fail open",
            status,
        );
    }

    /// Records a body that is not the expected JSON. The parser's message may quote a key, so it is
    /// not logged.
    pub(super) fn record_invalid_json(&self) {
        self.record_error(&Status::invalid_argument("the JSON body is invalid"));
    }

    fn log(&self, outcome: &'static str, status: &Status) {
        let now = Duration::from_nanos(mono_now().as_ns());
        let kind = (outcome, status.code() as i32);
        let due = self.logs.lock().entry(kind).or_default().check(now);
        if let Some(suppressed) = due {
            tracing::warn!(
                code = ?status.code(),
                reason = status.message(),
                suppressed,
                "cannot decide an Envoy request; {outcome}"
            );
        }
    }
}
