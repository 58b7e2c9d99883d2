//! Who is let in: counts of what is in progress, node-wide, and what is turned away because of
//! them.
//!
//! Counts go down by dropping what was handed out, so that no path can forget it.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::bounds::ServerLimits;
use super::places::{Place, Places};
use super::service::{Backend, CheckMode, PendingDecision, fail_checks};
use super::shares::{Share, Shares};
use crate::protocol::client::CheckRequest;
use crate::protocol::error::WireError;

/// The error for who comes when there is too much; to try again a few syncs or commits later.
pub(super) const OVERLOADED: WireError = WireError::Overloaded { retry_ms: 20 };

/// What is in progress on a node, over all its runtimes.
#[derive(Debug)]
pub(super) struct Admission {
    pub(super) bounds: ServerLimits,
    pub(super) handshakes: Places,
    tcp_connections: Places,
    client_connections: Places,
    cluster_connections: Count,
    in_flight: Count,
    /// What waits for another node or the disk; not in `in_flight`.
    deferred: Count,
    /// All answers of the requests in which something waits so, also those that are there already.
    held: Count,
    unread_bytes: Count,
    unread_tcp: Shares,
}

type Count = Arc<AtomicUsize>;

/// What to do with somebody who knocks.
#[derive(Debug)]
pub(super) enum Knock {
    /// Let it say who it is.
    Come(Place),
    /// Ask to come again from an address that was shown to be real.
    ComeAgain,
    /// Turn away.
    Refuse,
}

/// A number that is counted until it is dropped.
#[derive(Debug)]
pub(super) struct Counted {
    count: Count,
    number: usize,
}

impl Counted {
    /// Counts so many less from now on.
    pub(super) fn give_back(&mut self, number: usize) {
        let number = number.min(self.number);
        self.number = self.number.saturating_sub(number);
        self.count.fetch_sub(number, Ordering::Relaxed);
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.count.fetch_sub(self.number, Ordering::Relaxed);
    }
}

impl Admission {
    pub(super) fn new(bounds: ServerLimits) -> Self {
        Self {
            bounds,
            handshakes: Places::default(),
            tcp_connections: Places::default(),
            client_connections: Places::default(),
            cluster_connections: Count::default(),
            in_flight: Count::default(),
            deferred: Count::default(),
            held: Count::default(),
            unread_bytes: Count::default(),
            unread_tcp: Shares::default(),
        }
    }

    /// Decides about a newcomer over QUIC; `validated` if its address was shown to be real.
    pub(super) fn knock(&self, from: IpAddr, validated: bool) -> Knock {
        if !validated && self.handshakes.count() >= self.bounds.handshakes_before_retry {
            return Knock::ComeAgain;
        }
        let handshake = self.handshakes.take(from, self.bounds.max_handshakes);
        handshake.map_or(Knock::Refuse, Knock::Come)
    }

    /// The place of a client's connection over QUIC; `None` if there are too many.
    pub(super) fn connect_client(&self, from: IpAddr) -> Option<Place> {
        self.client_connections
            .take(from, self.bounds.max_connections)
    }

    /// Counts a connection of another node or an admin; `None` if there are too many. They are counted
    /// apart, so that clients never keep a node out of its cluster.
    pub(super) fn connect_cluster(&self) -> Option<Counted> {
        let max = self.bounds.max_cluster_connections;
        take(&self.cluster_connections, 1, max)
    }

    /// The place of a connection over TCP; `None` if there are too many. Whose it is, is not known yet, so
    /// that these are counted apart too: who has shown a certificate is not kept out by strangers.
    pub(super) fn connect_tcp(&self, from: IpAddr) -> Option<Place> {
        self.tcp_connections
            .take(from, self.bounds.max_tcp_connections)
    }

    /// Open connections.
    pub(super) fn connections(&self) -> usize {
        let clients = self.client_connections.count();
        clients
            .saturating_add(self.cluster_connections.load(Ordering::Relaxed))
            .saturating_add(self.tcp_connections.count())
    }

    /// Whether answers to more checks may be made to wait.
    pub(super) fn has_capacity(&self) -> bool {
        let deferred = self.deferred.load(Ordering::Relaxed);
        let waiting = self.in_flight.load(Ordering::Relaxed);
        waiting.saturating_add(deferred) < self.bounds.max_total_in_flight
    }

    /// Whether more may wait for another node or the disk.
    pub(super) fn can_defer(&self) -> bool {
        self.deferred.load(Ordering::Relaxed) < self.bounds.max_deferred()
            && self.held.load(Ordering::Relaxed) < self.bounds.max_buffered_decisions()
    }

    /// Has `service` decide a batch, as [`Backend::decide`] does, into `answers`, which is empty. What it
    /// leaves over is turned away if no more may be deferred.
    pub(super) fn decide<S: Backend>(
        &self,
        service: &Arc<S>,
        asks: &[CheckRequest<'_>],
        mode: CheckMode,
        answers: &mut Vec<PendingDecision>,
    ) -> Vec<usize> {
        let deferred_places = service.decide(asks, mode, answers);
        // To send the answers to other checks would be worse than to stop.
        assert_eq!(answers.len(), asks.len(), "one answer a check");
        if deferred_places.is_empty() || self.can_defer() {
            return deferred_places;
        }
        service.record_overload();
        fail_checks(answers, &deferred_places, &OVERLOADED);
        Vec::new()
    }

    /// Counts checks whose answers have to wait, although there may be too many by now: they are
    /// decided already.
    pub(super) fn track_in_flight(&self, checks: usize) -> Counted {
        add(&self.in_flight, checks).1
    }

    /// The same for checks and commands that wait for another node or the disk.
    pub(super) fn deferring(&self, checks: usize) -> Counted {
        add(&self.deferred, checks).1
    }

    /// Counts all answers of a request in which something waits so. None if there is a single one, which holds
    /// up no others: most requests write to no more memory that all threads share.
    pub(super) fn holding(&self, answers: usize) -> Option<Counted> {
        (answers > 1).then(|| add(&self.held, answers).1)
    }

    /// Counts bytes of answers over QUIC that their reader does not take; `None` if there are too many.
    pub(super) fn reserve_unread_quic(&self, bytes: usize) -> Option<Counted> {
        take(&self.unread_bytes, bytes, self.bounds.max_unread_bytes)
    }

    /// The same over TCP, where nobody has to show a certificate; `None` also if the reader's host would have
    /// more than it leaves to others.
    pub(super) fn unread_tcp(&self, reader: IpAddr, bytes: usize) -> Option<Share> {
        let mut share = self.unread_tcp.begin(reader);
        let has_room = share.add(bytes, self.bounds.max_unread_bytes);
        has_room.then_some(share)
    }
}

/// Adds `number`; returns what was counted before as well.
fn add(count: &Count, number: usize) -> (usize, Counted) {
    let before = count.fetch_add(number, Ordering::Relaxed);
    let count = Arc::clone(count);
    (before, Counted { count, number })
}

/// Adds `number` unless that makes more than `max`.
fn take(count: &Count, number: usize, max: usize) -> Option<Counted> {
    let (before, counted) = add(count, number);
    (before.saturating_add(number) <= max).then_some(counted)
}
