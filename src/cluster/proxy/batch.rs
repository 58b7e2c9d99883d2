//! Groups deferred checks into batches that share a destination, a mode and roughly a deadline.

use std::time::Duration;

use crate::client::{EncodedChecks, EncodedRequest, deadline_slack};
use crate::engine::{CheckMode, CheckResult, clock};
use crate::protocol::client::CheckRequest;
use crate::protocol::error::WireError;
use crate::types::{MonoTime, Slot};

/// A deferred check that is being routed.
#[derive(Debug, Clone, Copy)]
pub(super) struct PendingCheck<'a> {
    /// Index in the server's list of deferred checks.
    pub(super) index: usize,
    pub(super) slot: Slot,
    pub(super) request: &'a CheckRequest<'a>,
    pub(super) mode: CheckMode,
    pub(super) deadline: MonoTime,
}

/// One or more checks that are handled together. It owns their encoded requests.
#[derive(Debug, Clone)]
pub(super) struct CheckBatch {
    mode: CheckMode,
    encoded: EncodedChecks,
    /// [`PendingCheck::index`] and slot of each check.
    entries: Vec<(usize, Slot)>,
    /// A check joins the batch only if its deadline is within `slack` of the first check's.
    first_deadline: MonoTime,
    slack: Duration,
    earliest_deadline: MonoTime,
}

impl CheckBatch {
    /// Returns `None` if the check is too large to encode.
    fn new(first: &PendingCheck<'_>, now: MonoTime) -> Option<Self> {
        let mut batch = Self {
            mode: first.mode,
            encoded: EncodedChecks::default(),
            entries: Vec::new(),
            first_deadline: first.deadline,
            slack: deadline_slack(first.deadline.since(now)),
            earliest_deadline: first.deadline,
        };
        batch.try_push(first).then_some(batch)
    }

    fn try_push(&mut self, check: &PendingCheck<'_>) -> bool {
        let later_by = check.deadline.since(self.first_deadline);
        let earlier_by = self.first_deadline.since(check.deadline);
        if later_by.max(earlier_by) > self.slack || !self.encoded.push(check.request) {
            return false;
        }
        self.entries.push((check.index, check.slot));
        self.earliest_deadline = self.earliest_deadline.min(check.deadline);
        true
    }

    pub(super) const fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) const fn mode(&self) -> CheckMode {
        self.mode
    }

    pub(super) fn first_slot(&self) -> Slot {
        self.entries[0].1
    }

    pub(super) fn slots(&self) -> impl Iterator<Item = Slot> {
        self.entries.iter().map(|&(_, slot)| slot)
    }

    pub(super) fn entries(&self) -> &[(usize, Slot)] {
        &self.entries
    }

    pub(super) const fn deadline(&self) -> MonoTime {
        self.earliest_deadline
    }

    pub(super) fn remaining(&self) -> Duration {
        self.earliest_deadline.since(clock::mono_now())
    }

    pub(super) fn to_request(&self) -> EncodedRequest {
        self.encoded.to_request(self.mode == CheckMode::Peek)
    }

    pub(super) fn decode(&self) -> Vec<CheckRequest<'_>> {
        self.encoded.decode()
    }

    /// The check at `position` in this batch. `requests` must come from [`CheckBatch::decode`].
    pub(super) fn check_at<'a>(
        &self,
        position: usize,
        requests: &'a [CheckRequest<'a>],
    ) -> PendingCheck<'a> {
        let (index, slot) = self.entries[position];
        PendingCheck {
            index,
            slot,
            request: &requests[position],
            mode: self.mode,
            deadline: self.earliest_deadline,
        }
    }

    pub(super) fn fail_all(&self, error: &WireError) -> Vec<(usize, CheckResult)> {
        let indices = self.entries.iter().map(|&(index, _)| index);
        indices.map(|index| (index, Err(error.clone()))).collect()
    }
}

/// Builds batches of checks that have the same key `K`, such as an owner or a slot.
#[derive(Debug)]
pub(super) struct Batcher<K> {
    batches: Vec<(K, CheckBatch)>,
    now: MonoTime,
}

impl<K: Copy + PartialEq> Batcher<K> {
    pub(super) const fn new(now: MonoTime) -> Self {
        Self {
            batches: Vec::new(),
            now,
        }
    }

    /// Adds `check` to the newest matching batch, or starts a new one.
    ///
    /// # Errors
    /// If the check is too large to encode, which a valid key and policy name never are.
    pub(super) fn add(&mut self, key: K, check: &PendingCheck<'_>) -> Result<(), WireError> {
        let mut batches = self.batches.iter_mut();
        let newest = batches.rfind(|(other, batch)| *other == key && batch.mode == check.mode);
        if newest.is_some_and(|(_, batch)| batch.try_push(check)) {
            return Ok(());
        }
        let batch = CheckBatch::new(check, self.now).ok_or_else(|| WireError::Malformed {
            reason: "the check is too large to forward".to_owned(),
        })?;
        self.batches.push((key, batch));
        Ok(())
    }

    pub(super) fn finish(self) -> Vec<(K, CheckBatch)> {
        self.batches
    }
}
