//! Keeps a reservation open in the background.
//!
//! The holder measures the time to live from before it sent the last request that succeeded. The
//! owner measures it from later, on the slot clock, which never runs fast. So the holder gives up
//! before the owner can hand its concurrency permit to another caller.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::backend::{KeyBackend, SharedBackend};
use super::error::Error;
use super::handle::ReservationHandle;
use super::stopwatch::Stopwatch;
use crate::policy::MAX_RESERVATION_TTL;

/// The shortest time between renewals, so that a tiny time to live cannot make the task spin.
const MIN_INTERVAL: Duration = Duration::from_millis(10);

/// How early the holder gives up. The time to live, the owner's clock and the holder's timer are
/// each rounded to a millisecond, and each can err against the holder.
const ROUNDING_MARGIN: Duration = Duration::from_millis(3);

/// Returns how often a reservation is renewed.
pub(super) fn renewal_interval(ttl: Duration) -> Duration {
    ttl.min(MAX_RESERVATION_TTL) / 3
}

/// The validity of the last successful request, or why the renewals have ended.
type State = Result<Validity, Error>;

/// A task that renews a reservation. It ends when this is dropped.
pub(super) struct Renewal {
    state: watch::Receiver<State>,
}

impl Renewal {
    /// `since_request` was started before the reservation was requested.
    pub(super) fn start(
        backend: &SharedBackend<Error>,
        handle: ReservationHandle,
        max_hold: Duration,
        since_request: Stopwatch,
        timeout: Duration,
    ) -> Self {
        let validity = Validity::new(handle.ttl().min(MAX_RESERVATION_TTL), since_request);

        // A response that took longer than the time to live has expired already.
        if validity.is_over() {
            let (_, state) = watch::channel(Err(validity.timeout_error()));
            return Self { state };
        }

        let since_grant = Stopwatch::start();
        let (sender, state) = watch::channel(Ok(validity));
        // Weak, so that a sleeping task does not keep a dropped limiter's files open.
        let weak = Arc::downgrade(backend);
        backend.spawn(Box::pin(async move {
            tokio::select! {
                biased;
                () = sender.closed() => {}
                () = sleep(max_hold.saturating_sub(since_grant.now())) => {
                    _ = sender.send_replace(Err(Error::MaxHoldReached { max_hold }));
                }
                error = renew_until_failure(&weak, handle, validity, timeout, &sender) => {
                    if let Some(backend) = weak.upgrade() {
                        backend.report_lost_reservation(&error);
                    }
                    _ = sender.send_replace(Err(error));
                }
            }
        }));
        Self { state }
    }

    /// Resolves once the task has given up or has been dropped by its runtime, or the validity ends.
    pub(super) async fn failed(&self) -> Error {
        let mut state = self.state.clone();
        let mut task_end = pin!(async { while state.changed().await.is_ok() {} });
        poll_fn(|cx| {
            let has_ended = task_end.as_mut().poll(cx).is_ready();
            match &*self.state.borrow() {
                Err(error) => Poll::Ready(error.clone()),
                Ok(_) if has_ended => Poll::Ready(Error::Closed),
                // The task cannot report this while the holder blocks its thread.
                Ok(validity) if validity.is_over() => Poll::Ready(validity.timeout_error()),
                Ok(_) => Poll::Pending,
            }
        })
        .await
    }
}

/// The time for which one successful request lets the holder rely on its reservation.
#[derive(Clone, Copy)]
struct Validity {
    ttl: Duration,
    age: Stopwatch,
}

impl Validity {
    fn new(ttl: Duration, since_request: Stopwatch) -> Self {
        Self {
            ttl,
            age: since_request,
        }
    }

    fn remaining(&self) -> Duration {
        self.ttl.saturating_sub(self.age.now() + ROUNDING_MARGIN)
    }

    fn is_over(&self) -> bool {
        self.remaining().is_zero()
    }

    fn until_renewal(&self) -> Duration {
        renewal_interval(self.ttl).saturating_sub(self.age.now())
    }

    const fn timeout_error(&self) -> Error {
        Error::Timeout {
            after: self.ttl,
            may_have_counted: true,
        }
    }
}

async fn renew_until_failure(
    backend: &Weak<dyn KeyBackend<Error>>,
    handle: ReservationHandle,
    mut validity: Validity,
    request_timeout: Duration,
    state: &watch::Sender<State>,
) -> Error {
    let mut outage = None;
    loop {
        // During an outage, retry four times as often as a reservation is normally renewed.
        let delay = match outage {
            None => validity.until_renewal(),
            Some(_) => validity.ttl / 12,
        };
        let attempt = async {
            sleep(delay.max(MIN_INTERVAL)).await;
            let backend = backend.upgrade()?;
            let since_request = Stopwatch::start();
            let result = handle.renew(&*backend, request_timeout).await;
            Some(result.map(|()| since_request))
        };
        match timeout(validity.remaining(), attempt).await {
            // The holder may have been told of the loss already.
            Ok(Some(Ok(_))) if validity.is_over() => return validity.timeout_error(),
            Ok(Some(Ok(since_request))) => {
                validity = Validity::new(validity.ttl, since_request);
                _ = state.send_replace(Ok(validity));
                outage = None;
            }
            Ok(Some(Err(error))) if error.is_unavailable() => outage = Some(error),
            Ok(Some(Err(error))) => return error,
            Ok(None) => return Error::Closed,
            Err(_elapsed) => return outage.unwrap_or_else(|| validity.timeout_error()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::future::pending;

    use futures_util::future::FutureExt;
    use parking_lot::Mutex;

    use super::*;
    use crate::api::reserving::ReserveOptions;
    use crate::api::{BoxFuture, Check, DenialHints, Reservation};
    use crate::decision::Decision;
    use crate::protocol::batch::CheckKind;
    use crate::protocol::client::{
        CheckRequest, RequestBody, ResponseBody, WireDecision, WireReservation,
    };
    use crate::protocol::error::WireError;

    const SECOND: Duration = Duration::from_secs(1);
    const TTL: Duration = Duration::from_secs(60);

    /// The seconds that a response takes, and its error, if any.
    type Reply = (u32, Option<WireError>);

    /// Responds to requests as scripted, and to no further ones.
    struct ScriptedOwner {
        replies: Mutex<VecDeque<Reply>>,
        clock: Stopwatch,
        /// The second at which each request arrived.
        requests: Mutex<Vec<u64>>,
        hints: DenialHints,
    }

    impl KeyBackend<Error> for ScriptedOwner {
        fn decide_batch<'a>(
            &'a self,
            _: &'a [CheckRequest<'a>],
            _: CheckKind,
            _: Duration,
        ) -> BoxFuture<'a, Vec<Result<WireDecision, Error>>> {
            unreachable!()
        }

        fn execute<'a>(
            &'a self,
            command: &'a RequestBody<'a>,
            _: Duration,
        ) -> BoxFuture<'a, Result<ResponseBody, Error>> {
            self.requests.lock().push(self.clock.now().as_secs());
            let Some((seconds, error)) = self.replies.lock().pop_front() else {
                return Box::pin(pending());
            };
            let open = |id| WireReservation { id, ttl_ms: 60_000 };
            let response = match (error, command) {
                (Some(error), _) => Err(error.into()),
                (None, RequestBody::Reserve { terms, .. }) => Ok(ResponseBody::Reserved {
                    decision: WireDecision::from(&Decision::allow(1, 0)),
                    reservation: Some(open(terms.id)),
                }),
                (
                    None,
                    RequestBody::Wait {
                        request: waiter, ..
                    },
                ) => Ok(ResponseBody::Reserved {
                    decision: WireDecision::from(&Decision::allow(1, 0)),
                    reservation: waiter.reservation.map(|terms| open(terms.id)),
                }),
                (None, _) => Ok(ResponseBody::Done),
            };
            Box::pin(sleep(SECOND * seconds).map(|()| response))
        }

        fn denial_hints(&self) -> &DenialHints {
            &self.hints
        }
    }

    /// Makes a reservation that gets the first of `replies`.
    async fn reserve_with(
        replies: &[Reply],
        mut options: ReserveOptions<'_>,
    ) -> (Arc<ScriptedOwner>, Reservation) {
        let owner = Arc::new(ScriptedOwner {
            replies: Mutex::new(replies.iter().cloned().collect()),
            clock: Stopwatch::start(),
            requests: Mutex::default(),
            hints: DenialHints::default(),
        });
        let backend = Arc::<ScriptedOwner>::clone(&owner);
        let checks = vec![Check::new("api", "user")];
        options.ttl = Some(TTL);
        let reserved =
            crate::api::reserving::reserve(backend, Duration::MAX, checks, options).await;
        (owner, reserved.unwrap().reservation)
    }

    async fn reserve(replies: &[Reply]) -> (Arc<ScriptedOwner>, Reservation) {
        reserve_with(replies, ReserveOptions::default()).await
    }

    /// Asserts that the renewal fails just before `deadline_s`, and returns its error.
    async fn assert_lost_at(deadline_s: u32, replies: &[Reply], requests: &[u64]) -> Error {
        let (owner, reservation) = reserve(replies).await;
        let error = reservation.renewal_failed().await;
        let lost_at = owner.clock.now();
        let deadline = SECOND * deadline_s;
        assert!(
            lost_at < deadline && deadline < lost_at + SECOND,
            "{lost_at:?}"
        );
        assert_eq!(*owner.requests.lock(), requests);
        error
    }

    #[tokio::test(start_paused = true)]
    async fn the_time_to_live_runs_from_the_reserve_request_even_while_a_renewal_hangs() {
        let error = assert_lost_at(60, &[(15, None)], &[0, 20]).await;
        assert!(matches!(error, Error::Timeout { after: TTL, .. }));
    }

    #[tokio::test(start_paused = true)]
    async fn a_renewal_extends_the_time_to_live_from_its_request() {
        let replies = [(0, None), (1, None), (30, None)];
        assert_lost_at(100, &replies, &[0, 20, 40, 70]).await;
    }

    #[tokio::test(start_paused = true)]
    async fn an_outage_is_retried_sooner_and_only_within_the_time_to_live() {
        let outage = (10, Some(WireError::Unavailable));
        let replies = [(0, None), outage.clone(), outage.clone(), outage.clone()];
        let error = assert_lost_at(60, &replies, &[0, 20, 35, 50]).await;
        assert_eq!(error.refusal(), Some(&WireError::Unavailable));

        let replies = [(0, None), outage, (0, None)];
        let error = assert_lost_at(95, &replies, &[0, 20, 35, 55]).await;
        assert!(matches!(error, Error::Timeout { .. }), "the outage ended");
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_uses_up_neither_the_time_to_live_nor_max_hold() {
        for (waited_s, requests) in [(10, [0, 20].as_slice()), (300, &[0, 300, 320])] {
            let options = ReserveOptions {
                max_wait: Some(Duration::MAX),
                max_hold: 25 * SECOND,
                ..ReserveOptions::default()
            };
            let replies = [(waited_s, None), (0, None), (0, None)];
            let (owner, reservation) = reserve_with(&replies, options).await;
            let error = reservation.renewal_failed().await;
            assert!(matches!(error, Error::MaxHoldReached { max_hold } if max_hold == 25 * SECOND));
            assert_eq!(owner.clock.now().as_secs(), u64::from(waited_s) + 25);
            assert_eq!(*owner.requests.lock(), requests);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_forgotten_reservation_is_renewed_for_an_hour() {
        let (owner, reservation) = reserve(&vec![(0, None); 1000]).await;
        let error = reservation.renewal_failed().await;
        assert!(matches!(error, Error::MaxHoldReached { .. }), "{error:?}");
        sleep(TTL).await;
        assert_eq!(owner.requests.lock().last(), Some(&3580));
    }

    #[tokio::test(start_paused = true)]
    async fn a_holder_that_never_yields_sees_the_expiry() {
        let (_owner, reservation) = reserve(&[(0, None)]).await;
        let mut failed = pin!(reservation.renewal_failed());
        // The first poll moves the clock, and no other task runs.
        let block = |time| _ = tokio::time::advance(time).now_or_never();

        block(59 * SECOND);
        assert!(failed.as_mut().now_or_never().is_none());
        block(SECOND);
        assert!(matches!(failed.now_or_never(), Some(Error::Timeout { .. })));
    }

    #[tokio::test(start_paused = true)]
    async fn an_unknown_reservation_is_reported_at_once() {
        let unknown = WireError::UnknownReservation;
        let (owner, reservation) = reserve(&[(0, None), (0, Some(unknown.clone()))]).await;
        assert_eq!(reservation.renewal_failed().await.refusal(), Some(&unknown));
        assert_eq!(owner.clock.now().as_secs(), 20);
    }

    #[tokio::test(start_paused = true)]
    async fn a_reservation_whose_response_outlasts_its_time_to_live_is_lost_from_the_start() {
        let (_owner, reservation) = reserve(&[(60, None)]).await;
        let error = reservation.renewal_failed().now_or_never();
        assert!(matches!(error, Some(Error::Timeout { .. })));
    }
}
