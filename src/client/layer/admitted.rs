//! What the layer hands to the handler of a request that it has allowed.

use std::fmt;
use std::sync::Arc;

use futures_util::future::{OptionFuture, join, join_all};
use parking_lot::Mutex;
use ratelimit_core::api::{
    Admission, AtomicDecision, Check, Error, RateLimiter, Reservation, counts_check, take_permits,
};
use ratelimit_core::policy::Limits;
use ratelimit_core::types::Grant;

/// The decision on a request that [`RateLimitLayer`](crate::RateLimitLayer) has allowed, and the
/// request's concurrency permits.
///
/// The layer puts this into the request's extensions, unless it
/// [skips](crate::RateLimitLayer::skip_if) the request. The permits are held and renewed until the
/// response has ended **and** every clone has been dropped. So move a clone into any work that can
/// outlive the handler, which is cancelled when the caller hangs up:
///
/// ```
/// use axum::Extension;
/// use ratelimit_client::Admitted;
///
/// # fn render() -> String { String::new() }
/// async fn report(Extension(admitted): Extension<Admitted>) -> String {
///     let job = tokio::task::spawn_blocking(move || {
///         let _permit = admitted;
///         render()
///     });
///     job.await.expect("rendering does not panic")
/// }
/// ```
///
/// With nested layers, the handler gets the innermost layer's `Admitted`. It also holds the outer
/// layers' permits, but `decision` and `refund` cover only the innermost layer.
#[derive(Clone)]
pub struct Admitted(Arc<Shared>);

struct Shared {
    decision: AtomicDecision,
    /// One for each of the decisions.
    targets: Vec<Target>,
    limiter: Arc<dyn RateLimiter>,
    /// `None` once the request has been refunded.
    admission: Mutex<Option<Admission>>,
    _outer: Option<Admitted>,
}

/// What one check of a request is counted under.
pub(super) struct Target {
    pub(super) policy: String,
    pub(super) key: String,
    pub(super) is_credential: bool,
    /// The limits, if the policy is inline.
    pub(super) limits: Option<Limits>,
}

impl Target {
    pub(super) fn check(&self, cost: u64) -> Check<'_> {
        let mut check = Check::new(&self.policy, &self.key).cost(cost);
        if self.is_credential {
            check = check.credential();
        }
        match self.limits.clone() {
            Some(limits) => check.limits(limits),
            None => check,
        }
    }

    async fn refund(&self, limiter: &impl RateLimiter, grant: Grant) -> Result<u64, Error> {
        let refund = limiter.refund(&self.policy, &self.key, grant);
        match self.limits.clone() {
            Some(limits) => refund.limits(limits).await,
            None => refund.await,
        }
    }
}

impl Admitted {
    pub(super) fn new(
        admission: Admission,
        targets: Vec<Target>,
        limiter: Arc<dyn RateLimiter>,
        outer: Option<Self>,
    ) -> Self {
        Self(Arc::new(Shared {
            decision: admission.decision.clone(),
            targets,
            limiter,
            admission: Mutex::new(Some(admission)),
            _outer: outer,
        }))
    }

    /// Returns the decision. `decisions[0]` is for the layer's own policy. The rest are for the
    /// policies added with [`also`](crate::RateLimitLayer::also), in order.
    pub fn decision(&self) -> &AtomicDecision {
        &self.0.decision
    }

    /// Gives back the request's cost under all of the layer's policies, as for a login that has
    /// succeeded. That also releases its concurrency permits, so call it when the work is over.
    ///
    /// Only the first call has an effect. A degraded or leased decision has nothing to refund. The
    /// response's `RateLimit` header still shows the count from before the refund.
    ///
    /// # Errors
    /// If a key's owner is unavailable. That key's cost may then stay counted.
    pub async fn refund(&self) -> Result<(), Error> {
        let Some(mut admission) = self.0.admission.lock().take() else {
            return Ok(());
        };
        let reservation = take_permits(&mut admission);

        // A reserved check has a grant too, but refunding both would create a permit.
        let is_reserved = |index| {
            reservation
                .as_ref()
                .is_some_and(|it| counts_check(it, index))
        };
        let checks = self.0.targets.iter().zip(&self.0.decision.decisions);
        let unreserved = checks.enumerate().filter(|&(index, _)| !is_reserved(index));
        let refunds = join_all(unreserved.filter_map(|(_, (target, decision))| {
            Some(target.refund(&self.0.limiter, decision.grant?))
        }));
        let cancellation = OptionFuture::from(reservation.map(Reservation::cancel));

        let (cancelled, refunded) = join(cancellation, refunds).await;
        cancelled.transpose()?;
        refunded.into_iter().try_for_each(|result| result.map(drop))
    }

    pub(super) fn targets(&self) -> &[Target] {
        &self.0.targets
    }

    pub(super) fn holds_permit(&self) -> bool {
        let admission = self.0.admission.lock();
        admission.as_ref().is_some_and(Admission::holds_permit)
    }

    /// Releases the permits and waits for that, unless the application still has a clone.
    pub(super) async fn release(self) {
        let admission = Arc::into_inner(self.0).and_then(|last| last.admission.into_inner());
        if let Some(admission) = admission {
            admission.release().await;
        }
    }
}

/// Omits the keys.
impl fmt::Debug for Admitted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admitted")
            .field("decision", self.decision())
            .finish_non_exhaustive()
    }
}
