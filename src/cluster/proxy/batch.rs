//! Checks that go the same way: those of one request to an owner, those that are read for together, or
//! those that wait for one slot.

use std::time::Duration;

use crate::client::deadline_slack;
use crate::client::peer_request::{EncodedChecks, EncodedRequest};
use crate::engine::clock;
use crate::protocol::client::CheckRequest;
use crate::protocol::error::WireError;
use crate::server::{CheckMode, CheckResult};
use crate::types::{MonoTime, NodeId, Slot};

/// Checks that are read for by one thread, one after the other: so many that to hand them to it costs
/// less than to read, so few that a slow disk is asked for several at a time.
const CHECKS_PER_READ: usize = 16;

/// A check on its way.
#[derive(Debug, Clone, Copy)]
pub(super) struct PendingCheck<'a> {
    /// Its place in the list that the server holds.
    pub(super) index: usize,
    pub(super) slot: Slot,
    pub(super) ask: &'a CheckRequest<'a>,
    pub(super) mode: CheckMode,
    /// When nobody waits for the answer any more.
    pub(super) deadline: MonoTime,
}

/// Checks that go the same way.
#[derive(Debug, Clone)]
pub(super) struct CheckBatch {
    pub(super) mode: CheckMode,
    /// The first check's.
    pub(super) slot: Slot,
    asks: EncodedChecks,
    /// Of each check its place in the server's list, and its slot.
    places: Vec<(usize, Slot)>,
    /// The first check's, which the others' are held against.
    first_deadline: MonoTime,
    /// The earliest of all.
    pub(super) deadline: MonoTime,
    /// When the first check came.
    since: MonoTime,
}

impl CheckBatch {
    fn new(first: &PendingCheck<'_>, now: MonoTime) -> Self {
        Self {
            mode: first.mode,
            slot: first.slot,
            asks: EncodedChecks::default(),
            places: Vec::new(),
            first_deadline: first.deadline,
            deadline: first.deadline,
            since: now,
        }
    }

    /// Adds a check; false if it belongs into another batch.
    fn push(&mut self, item: &PendingCheck<'_>) -> bool {
        let apart = item.deadline.since(self.first_deadline);
        let apart = apart.max(self.first_deadline.since(item.deadline));
        let slack = deadline_slack(self.first_deadline.since(self.since));
        if item.mode != self.mode || apart > slack || !self.asks.push(item.ask) {
            return false;
        }
        self.places.push((item.index, item.slot));
        self.deadline = self.deadline.min(item.deadline);
        true
    }

    /// Checks in it.
    pub(super) const fn len(&self) -> usize {
        self.places.len()
    }

    /// Time left until nobody waits for the answers any more.
    pub(super) fn remaining(&self) -> Duration {
        self.deadline.since(clock::mono_now())
    }

    /// The request that has all of it decided.
    pub(super) fn request(&self) -> EncodedRequest {
        self.asks.to_request(self.mode == CheckMode::Peek)
    }

    /// The checks, in order.
    pub(super) fn asks(&self) -> Vec<CheckRequest<'_>> {
        self.asks.decode()
    }

    /// Of each check its place in the server's list, and its slot.
    pub(super) fn places(&self) -> &[(usize, Slot)] {
        &self.places
    }

    /// The `n`th check as it came.
    pub(super) fn item<'a>(&self, n: usize, ask: &'a CheckRequest<'a>) -> Option<PendingCheck<'a>> {
        let &(place, slot) = self.places.get(n)?;
        Some(PendingCheck {
            index: place,
            slot,
            ask,
            mode: self.mode,
            deadline: self.deadline,
        })
    }

    /// The same answer to all of them.
    pub(super) fn fail_all(&self, error: &WireError) -> Vec<(usize, CheckResult)> {
        let places = self.places.iter();
        places.map(|&(n, _)| (n, Err(error.clone()))).collect()
    }
}

/// Checks sorted by where they go.
#[derive(Debug, Default)]
pub(super) struct RoutedChecks {
    /// To owners.
    pub(super) owners: Vec<(NodeId, CheckBatch)>,
    /// Served here, but to be read for from the store: numbered groups, one thread for each.
    pub(super) reads: Vec<(usize, CheckBatch)>,
    /// How many checks are in `reads`.
    reading: usize,
    /// Nowhere yet: each slot by itself.
    pub(super) waits: Vec<(Slot, CheckBatch)>,
    /// Answered already.
    pub(super) decided: Vec<(usize, CheckResult)>,
}

impl RoutedChecks {
    pub(super) fn send(&mut self, owner: NodeId, item: &PendingCheck<'_>, now: MonoTime) {
        if !add(&mut self.owners, owner, item, now) {
            self.too_long(item);
        }
    }

    pub(super) fn read(&mut self, item: &PendingCheck<'_>, now: MonoTime) {
        if !add(&mut self.reads, self.reading / CHECKS_PER_READ, item, now) {
            self.too_long(item);
        }
        self.reading = self.reading.saturating_add(1);
    }

    pub(super) fn hold(&mut self, item: &PendingCheck<'_>, now: MonoTime) {
        if !add(&mut self.waits, item.slot, item, now) {
            self.too_long(item);
        }
    }

    /// No check that a policy was found for is so long.
    fn too_long(&mut self, item: &PendingCheck<'_>) {
        let reason = "the check is too long to be passed on".to_owned();
        self.decided
            .push((item.index, Err(WireError::Malformed { reason })));
    }
}

fn add<K: Copy + PartialEq>(
    batches: &mut Vec<(K, CheckBatch)>,
    way: K,
    item: &PendingCheck<'_>,
    now: MonoTime,
) -> bool {
    // The last one is the one with room.
    let last = batches
        .iter_mut()
        .rev()
        .find(|(other, batch)| *other == way && batch.mode == item.mode);
    if let Some((_, batch)) = last
        && batch.push(item)
    {
        return true;
    }
    let mut batch = CheckBatch::new(item, now);
    let added = batch.push(item);
    if added {
        batches.push((way, batch));
    }
    added
}
