//! A part of a request that stays counted if all parts may pass, and else is given back.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, FutureExt, select};

use super::aim::Aim;
use super::attempt::Attempt;
use super::check::{Check, encode_body};
use super::client::Client;
use super::error::{Error, unfitting};
use super::rest::Rest;
use crate::protocol::client::{RequestBody, ResponseBody};

/// A part that is counted. Dropped, it is undone, and nobody waits for that.
pub(super) struct Held<'a> {
    client: &'a Client,
    aim: Option<Aim>,
    cost: u64,
    settle: Bytes,
    /// `None` once it need not be sent any more. Until then who is dropped sends it, be it for the second
    /// time: the node gives a reservation back once.
    cancel: Option<Bytes>,
}

impl<'a> Held<'a> {
    /// `None` if its requests cannot be written, which no part that was sent can cause.
    pub(super) fn new(client: &'a Client, check: &Check<'_>, id: u64) -> Option<Self> {
        let (target, cost) = (check.target().ok()?, check.asked());
        let settle = RequestBody::Settle {
            target: target.clone(),
            reservation: id,
            actual: cost,
        };
        let cancel = RequestBody::Cancel {
            target,
            reservation: id,
        };
        Some(Self {
            client,
            aim: client.core().aim(check),
            cost,
            settle: encode_body(&settle).ok()?,
            cancel: Some(encode_body(&cancel).ok()?),
        })
    }

    /// It stays counted: closes the reservation, and does not wait.
    pub(super) fn keep(mut self) {
        self.cancel = None;
        let attempt = attempt(self.client, self.aim);
        let queued = self.client.core().queue_request(&attempt, &self.settle, 1);
        match queued {
            Ok(waiting) => waiting.detach(),
            Err(error) => tracing::debug!(%error, "a reservation stays open until it expires"),
        }
    }

    /// Gives it back. Returns the permits of which that is not certain by `until`.
    pub(super) async fn undo(mut self, until: Duration) -> u64 {
        let Some(body) = self.cancel.clone() else {
            return self.cost;
        };
        let core = self.client.core();
        let late = Rest::new(core, until.saturating_sub(core.now()));
        let undone = give_back(self.client.clone(), self.aim, body).boxed();
        let ended = select(undone, late).await;
        self.cancel = None;
        match ended {
            Either::Left((Ok(()), _)) => 0,
            Either::Left((Err(_), _)) => self.cost,
            Either::Right(((), undone)) => {
                self.client.spawn(undone);
                self.cost
            }
        }
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        if let Some(body) = self.cancel.take() {
            let undone = give_back(self.client.clone(), self.aim, body);
            self.client.begin(undone);
        }
    }
}

/// Has this cancellation carried out. What denied the key before its answer is forgotten then.
async fn give_back(client: Client, aim: Option<Aim>, cancel: Bytes) -> Result<(), Error> {
    let core = client.core();
    let _given_back = core.giving_back(aim);
    match core.ask(&mut attempt(&client, aim), &cancel, 1).await? {
        ResponseBody::Done => Ok(()),
        other => Err(unfitting(other)),
    }
}

fn attempt(client: &Client, aim: Option<Aim>) -> Attempt {
    let mut attempt = Attempt::new(client.core().now(), aim, 1, client.settings().deadline);
    attempt.gives_back = true;
    attempt
}
