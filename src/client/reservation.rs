//! Work whose cost is known only afterwards: reserve an estimate, then settle or cancel it.

use std::fmt;
use std::future::IntoFuture;
use std::pin::Pin;
use std::time::Duration;

use futures_util::future::{BoxFuture, Fuse, FusedFuture, FutureExt};
use parking_lot::Mutex;

use super::check::Check;
use super::client::Client;
use super::core::Core;
use super::error::{Error, unfitting};
use super::turn::Turn;
use crate::protocol::client::{PolicyKey, RequestBody, ResponseBody};
use crate::protocol::error::WireError;
use crate::types::{Decision, ReservationId};

/// How long a reservation stays open unless told.
pub const DEFAULT_RESERVATION_TTL: Duration = Duration::from_secs(60);

/// A reservation to be awaited; see [`Client::reserve`].
#[derive(Clone)]
#[must_use = "nothing is asked until it is awaited"]
pub struct ReserveCall<'a> {
    client: &'a Client,
    policy: &'a str,
    key: &'a str,
    estimate: u64,
    ttl: Duration,
}

impl fmt::Debug for ReserveCall<'_> {
    /// Without the key, which may be personal.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReserveCall")
            .field("policy", &self.policy)
            .field("estimate", &self.estimate)
            .field("ttl", &self.ttl)
            .finish_non_exhaustive()
    }
}

impl<'a> ReserveCall<'a> {
    pub(super) const fn new(
        client: &'a Client,
        policy: &'a str,
        key: &'a str,
        estimate: u64,
    ) -> Self {
        Self {
            client,
            policy,
            key,
            estimate,
            ttl: DEFAULT_RESERVATION_TTL,
        }
    }

    /// How long it may stay open, at most a day: a longer time is cut to that.
    /// [`DEFAULT_RESERVATION_TTL`] unless told. What is settled later stays counted in full.
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    async fn reserve(self) -> Result<Reserved, Error> {
        let (client, estimate, ttl) = (self.client.clone(), self.estimate, self.ttl);
        let (policy, key) = (self.policy.to_owned(), self.key.to_owned());
        let asked = async move {
            let settings = client.settings();
            let check = Check::new(&policy, &key).cost(estimate);
            let answer = reserve_one(client.core(), settings.deadline, &check, ttl).await;
            let (decision, id) = match answer {
                Ok((decision, id)) => (Ok(decision), id),
                Err(error) => (Err(error), None),
            };
            Ok(Reserved {
                decision: settings.settle_for(decision)?,
                reservation: id.map(|id| Reservation {
                    client,
                    policy,
                    key,
                    id: ReservationId(id),
                    open: Mutex::new(Some(estimate)),
                }),
            })
        };
        let mut asked = Asked {
            client: self.client,
            call: asked.boxed().fuse(),
        };
        (&mut asked.call).await
    }
}

/// A request that was begun. Dropped, it goes on, and what it reserves is given back: nobody works by that.
struct Asked<'a> {
    client: &'a Client,
    call: Fuse<BoxFuture<'static, Result<Reserved, Error>>>,
}

impl Drop for Asked<'_> {
    fn drop(&mut self) {
        let call = std::mem::replace(&mut self.call, Fuse::terminated());
        if !call.is_terminated() {
            self.client.spawn(async move {
                match call.await?.reservation {
                    Some(reservation) => reservation.cancel().await,
                    None => Ok(()),
                }
            });
        }
    }
}

impl<'a> IntoFuture for ReserveCall<'a> {
    type Output = Result<Reserved, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send + 'a>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.reserve())
    }
}

/// Reserves the cost of `check` at its owner, unless an earlier denial answers it. Never sent twice.
pub(super) async fn reserve_one(
    core: &Core,
    deadline: Duration,
    check: &Check<'_>,
    ttl: Duration,
) -> Result<(Decision, Option<u64>), Error> {
    let (aim, now) = (core.aim(check), core.now());
    if let Some(denial) = core.denial(check, aim, now) {
        // A loop around it is to let the client's own tasks run too.
        Turn::default().await;
        return Ok((denial, None));
    }
    let asked = core.denials.asked(now);
    let body = RequestBody::Reserve {
        check: check.ask()?,
        ttl_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX),
    };
    match core.request(aim, &body, deadline).await? {
        ResponseBody::Reserved {
            decision,
            reservation,
        } => {
            let decision = decision.decision(check.asked());
            core.keep_denial(check, aim, asked, &decision);
            Ok((decision, reservation))
        }
        other => Err(unfitting(other)),
    }
}

/// The answer to a reservation.
#[derive(Debug)]
#[non_exhaustive]
pub struct Reserved {
    /// Whether the work may be done.
    pub decision: Decision,
    /// What to settle or cancel; `None` if nothing was counted. That does not mean that the work may not be
    /// done: a policy in shadow mode allows it over the limit, and
    /// [`OnUnavailable::Allow`](super::OnUnavailable::Allow) while no node can be asked.
    pub reservation: Option<Reservation>,
}

/// An open reservation.
///
/// Dropped without [`Reservation::settle`] or [`Reservation::cancel`], or not settled within its
/// time to live, its estimate stays counted in full. After any failure, either call may be repeated: the
/// first that is carried out ends the reservation, and a node refuses those after it. If it is dropped
/// before one has succeeded, the last one is sent once more in the background.
#[must_use = "settle or cancel it, or its estimate stays counted in full"]
pub struct Reservation {
    client: Client,
    policy: String,
    key: String,
    id: ReservationId,
    /// What is to stay counted if it is dropped now; `None` once it has ended.
    open: Mutex<Option<u64>>,
}

impl fmt::Debug for Reservation {
    /// Without the key, which may be personal.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reservation")
            .field("policy", &self.policy)
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

impl Reservation {
    /// Its number among the key's reservations.
    pub const fn id(&self) -> ReservationId {
        self.id
    }

    /// Replaces the estimate by the permits that were really used: gives the rest back, or counts
    /// the excess, even above the limit.
    ///
    /// It borrows the reservation. To settle it in a task, move it there:
    /// `tokio::spawn(async move { reservation.settle(used).await })`.
    ///
    /// # Errors
    /// [`Error::Refused`] with [`UnknownReservation`](crate::WireError::UnknownReservation) if
    /// it has expired, or an earlier call has ended it; else as for a check.
    pub async fn settle(&self, actual: u64) -> Result<(), Error> {
        let body = RequestBody::Settle {
            target: self.target(),
            reservation: self.id.0,
            actual,
        };
        self.end(actual, &body).await
    }

    /// Gives all of it back: the work was not done.
    ///
    /// # Errors
    /// As for [`Reservation::settle`].
    pub async fn cancel(&self) -> Result<(), Error> {
        let body = RequestBody::Cancel {
            target: self.target(),
            reservation: self.id.0,
        };
        self.end(0, &body).await
    }

    /// Has `body` sent, after which so much is to stay counted.
    async fn end(&self, actual: u64, body: &RequestBody<'_>) -> Result<(), Error> {
        *self.open.lock() = Some(actual);
        let answer = self.client.give_back(&self.policy, &self.key, body).await;
        if let Ok(()) | Err(Error::Refused(WireError::UnknownReservation)) = answer {
            *self.open.lock() = None;
        }
        answer
    }

    fn target(&self) -> PolicyKey<'_> {
        PolicyKey::named(&self.policy, &self.key)
    }
}

impl Drop for Reservation {
    /// Gives up its place, of which a key has few: after many drops it would have none until they expire.
    fn drop(&mut self) {
        let Some(actual) = self.open.get_mut().take() else {
            return;
        };
        let (client, reservation) = (self.client.clone(), self.id.0);
        let [policy, key] = [&mut self.policy, &mut self.key].map(std::mem::take);
        self.client.begin(async move {
            let body = RequestBody::Settle {
                target: PolicyKey::named(&policy, &key),
                reservation,
                actual,
            };
            // Less may stay counted than was reserved.
            client.give_back(&policy, &key, &body).await
        });
    }
}
