//! Checks across keys: all or nothing, by reserve and undo.
//!
//! Every part is reserved at its owner, all at the same time: one round trip. Parallel rather than
//! in a fixed order, which would cost a round trip a part; the price is that two requests over the
//! same nearly spent keys may each get one key, and both be denied. Never more is granted than a
//! limit, since each part is counted before anything is answered.
//!
//! If all parts are granted they stay counted as they are; the settlements that close the
//! reservations change no count, and nobody waits for them. Else what was granted is cancelled: one
//! round trip more. The node gives back into the bucket that the part was counted in, and only while
//! it remembers the reservation: once. If the answer to a cancellation is lost, the part is taken for
//! counted. If the caller gives up meanwhile, it is sent anew, since it may only have been queued.
//!
//! A key has a bounded number of open reservations, and any number of requests may share one. Who finds
//! no place undoes all of its parts and comes again: places are free again after a round trip, and nobody
//! holds one while waiting for another. If none is free in time, the key is overloaded.

use std::time::Duration;

use futures_util::future::join_all;

use super::check::Check;
use super::client::Client;
use super::core::Core;
use super::error::Error;
use super::held::Held;
use super::reservation::reserve_one;
use super::rest::Rest;
use super::turn::Turn;
use crate::protocol::error::WireError;
use crate::transport::Backoff;
use crate::types::Decision;

/// Most parts of one [`Client::check_all`].
pub const MAX_ATOMIC_CHECKS: usize = 16;

/// What a reservation lives longer than both its round trips may take.
const TTL_MARGIN: Duration = Duration::from_secs(1);

/// Longest time to wait before coming again for a place.
const PLACE_WAIT_MAX: Duration = Duration::from_millis(100);

/// Least time to come again with: less could end with parts of which nobody knows whether they count.
const ROUND_TIME: Duration = Duration::from_millis(5);

/// The answer to a [`Client::check_all`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AtomicDecision {
    /// Whether all parts may pass: then each is counted. Else none is, but for
    /// [`AtomicDecision::left_counted`].
    pub allowed: bool,
    /// Which parts were denied, by their place in the request.
    pub denied: Vec<usize>,
    /// Zero if allowed; else the longest time to come back of those that were denied.
    pub retry_after: Duration,
    /// Whether a part was answered without the key's counts.
    pub degraded: bool,
    /// If denied, the permits of other parts that could not be given back for certain. Zero in
    /// normal operation.
    pub unrefunded: u64,
}

impl Client {
    /// Asks whether all of these may pass, and counts all of them if so, else none.
    ///
    /// The parts may have different owners. A part that stands there twice, with the same policy and
    /// key, is asked once, with the sum of the costs. At most [`MAX_ATOMIC_CHECKS`] parts; none are allowed.
    ///
    /// If a part is denied, or cannot be decided, what was counted for the others is given back, each
    /// at most once and in its own bucket. A part whose answer was lost stays counted, or may: that
    /// is told by [`AtomicDecision::left_counted`] and [`Error::RollbackIncomplete`]. Until it is given
    /// back, a part counts for everyone else, so that two such requests at the same moment may both
    /// be denied although one of them alone would have passed.
    ///
    /// One deadline holds for all of it. Dropped midway, what is known to be counted is given back,
    /// and what is on its way stays counted.
    ///
    /// # Errors
    /// [`Error`] of the first part that failed if none was denied; unless
    /// [`OnUnavailable`](super::OnUnavailable) answers for such a part.
    ///
    /// ```no_run
    /// # async fn example(client: distributed_rate_limiter::client::Client)
    /// # -> Result<(), distributed_rate_limiter::client::CheckError> {
    /// let decision = client
    ///     .check_all([
    ///         ("requests", "user-7", 1),
    ///         ("requests", "team-3", 1),
    ///         ("bytes", "user-7", 20_000),
    ///     ])
    ///     .await?;
    /// if !decision.allowed {
    ///     println!("denied by {:?}, come back in {:?}", decision.denied, decision.retry_after);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn check_atomic<'a>(
        &self,
        parts: impl IntoIterator<Item = impl Into<Check<'a>>>,
    ) -> Result<AtomicDecision, Error> {
        let parts = Part::all(parts.into_iter().map(Into::into))?;
        let asked = Asked {
            core: self.core(),
            client: self,
            until: self.core().now().saturating_add(self.settings().deadline),
        };
        if let Some(denied) = asked.known_denials(&parts) {
            // A loop around it is to let the client's own tasks run too.
            Turn::default().await;
            return Ok(denied);
        }
        let mut backoff = Backoff::up_to(PLACE_WAIT_MAX);
        let mut least_time = Duration::ZERO;
        loop {
            let rest = backoff.next_delay();
            let late = asked.until.saturating_sub(rest.saturating_add(ROUND_TIME));
            let round = parts
                .iter()
                .map(|part| asked.reserve(part, least_time, late));
            match asked.conclude(&parts, join_all(round).await).await {
                Err(error) if lacks_place(&error) => Rest::new(asked.core, rest).await,
                answer => return answer,
            }
            least_time = ROUND_TIME;
        }
    }
}

/// A check, and the places in the request that it stands for.
struct Part<'a> {
    check: Check<'a>,
    places: Vec<usize>,
}

impl<'a> Part<'a> {
    /// The parts of a request, those of one key and policy put together.
    fn all(checks: impl Iterator<Item = Check<'a>>) -> Result<Vec<Self>, Error> {
        let mut parts: Vec<Self> = Vec::new();
        let mut items: u32 = 0;
        for (n, check) in checks.enumerate() {
            items = items.saturating_add(1);
            if n >= MAX_ATOMIC_CHECKS {
                continue;
            }
            check.target()?;
            let same = parts.iter_mut().find(|part| part.check.is_of_same(&check));
            if let Some(part) = same {
                let cost = part.check.asked().saturating_add(check.asked());
                part.check.set_cost(cost);
                part.places.push(n);
            } else {
                parts.push(Self {
                    check,
                    places: vec![n],
                });
            }
        }
        let max = u32::try_from(MAX_ATOMIC_CHECKS).unwrap_or(u32::MAX);
        if items > max {
            return Err(WireError::BatchTooLarge { items, max }.into());
        }
        Ok(parts)
    }
}

/// What became of a part.
struct Outcome<'a> {
    answer: Result<Decision, Error>,
    /// What is to be undone if it comes to that.
    held: Option<Held<'a>>,
    /// Permits that may be counted, and cannot be given back.
    doubtful: u64,
}

/// A request on its way.
struct Asked<'a> {
    core: &'a Core,
    client: &'a Client,
    /// Its deadline, since the client's beginning.
    until: Duration,
}

impl<'a> Asked<'a> {
    /// The denial of those parts that earlier denials answer, if any are.
    fn known_denials(&self, parts: &[Part<'_>]) -> Option<AtomicDecision> {
        let now = self.core.now();
        let mut denied = AtomicDecision::allowed();
        for Part { check, places } in parts {
            if let Some(decision) = self.core.denial(check, self.core.aim(check), now) {
                denied.deny(places, &decision);
            }
        }
        (!denied.allowed).then_some(denied)
    }

    /// Reserves a part, if `least_time` is left for it. Who finds no place is to come again, unless it is
    /// `late`.
    async fn reserve(&self, part: &Part<'_>, least_time: Duration, late: Duration) -> Outcome<'a> {
        let settings = self.client.settings();
        let ttl = settings
            .deadline
            .saturating_mul(2)
            .saturating_add(TTL_MARGIN);
        let left = self.until.saturating_sub(self.core.now());
        let reserved = if left < least_time {
            Err(Error::Overloaded)
        } else {
            reserve_one(self.core, left, &part.check, ttl).await
        };
        let is_late = self.core.now() >= late;
        match reserved.map_err(|error| if is_late { for_good(error) } else { error }) {
            Ok((decision, id)) => {
                let held = |id| Held::new(self.client, &part.check, id);
                Outcome {
                    answer: Ok(decision),
                    held: id.and_then(held),
                    doubtful: 0,
                }
            }
            Err(error) => Outcome {
                doubtful: if error.maybe_counted() {
                    part.check.asked()
                } else {
                    0
                },
                answer: settings.settle_for(Err(error)),
                held: None,
            },
        }
    }

    /// Keeps what was reserved if all parts were granted; else undoes it.
    async fn conclude(
        &self,
        parts: &[Part<'_>],
        outcomes: Vec<Outcome<'a>>,
    ) -> Result<AtomicDecision, Error> {
        let mut decision = AtomicDecision::allowed();
        let (mut failed, mut held, mut left_counted) = (None, Vec::new(), 0_u64);
        for (part, outcome) in parts.iter().zip(outcomes) {
            held.extend(outcome.held);
            left_counted = left_counted.saturating_add(outcome.doubtful);
            match outcome.answer {
                Ok(answer) => {
                    decision.degraded |= answer.is_degraded();
                    if !answer.allowed {
                        decision.deny(&part.places, &answer);
                    }
                }
                Err(error) => {
                    failed.get_or_insert(error);
                }
            }
        }
        if decision.allowed && failed.is_none() {
            held.into_iter().for_each(Held::keep);
            return Ok(decision);
        }
        let undone = join_all(held.into_iter().map(|held| held.undo(self.until))).await;
        left_counted = undone.into_iter().fold(left_counted, u64::saturating_add);
        decision.unrefunded = left_counted;
        match failed {
            Some(error) if decision.allowed => Err(failure(error, left_counted)),
            Some(_) | None => Ok(decision),
        }
    }
}

/// Whether a key had too many open reservations: the request may come again.
const fn lacks_place(error: &Error) -> bool {
    matches!(error, Error::Refused(WireError::TooManyReservations { .. }))
}

/// The error of a request that does not come again. That others have all places is no mistake of the caller.
fn for_good(error: Error) -> Error {
    if lacks_place(&error) {
        Error::Overloaded
    } else {
        error
    }
}

/// The error for a part that failed, while so many permits may be counted.
fn failure(error: Error, left_counted: u64) -> Error {
    if left_counted == 0 {
        return error;
    }
    Error::RollbackIncomplete {
        permits: left_counted,
        source: for_good(error).into(),
    }
}

impl AtomicDecision {
    const fn allowed() -> Self {
        Self {
            allowed: true,
            denied: Vec::new(),
            retry_after: Duration::ZERO,
            degraded: false,
            unrefunded: 0,
        }
    }

    fn deny(&mut self, places: &[usize], decision: &Decision) {
        self.allowed = false;
        self.denied.extend_from_slice(places);
        self.denied.sort_unstable();
        self.retry_after = self.retry_after.max(decision.retry_after);
    }
}
