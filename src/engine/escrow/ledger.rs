//! Rule E2: the [`Ledger`] of the permits that this node has granted, and that its copy lacks.
//!
//! A permit is *missing* until a quorum has counted it and the copy has reached that position, or
//! else until it has left its key's longest window. The ledger is apart from the table, so a snapshot
//! or a change of role does not affect it.
//!
//! A key whose reports will never be confirmed is *stuck* for a whole window, which may be a day. All
//! policies share the ledger, so it forgets such keys if they are many, and *closes* their slots for
//! their policy instead. Keys that it does not have then go to their owners until that window is over.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use crossbeam::utils::CachePadded;
use parking_lot::{Mutex, MutexGuard};
use ratelimit_core::protocol::client::CheckRequest;
use ratelimit_core::protocol::report::{Report, ReportOutcome};
use ratelimit_core::types::{Position, Slot, SlotTime, StateId};
use smallvec::SmallVec;
use tokio::sync::Notify;

use crate::state::state_store::StateStore;

const STRIPES: usize = 16;

/// Further keys go to their owners. A key stays for about two reports, so that takes over a million
/// keys a second, or reports that fail.
const MAX_KEYS_PER_STRIPE: usize = 4096;

/// The rest of a stripe is kept for the keys whose reports succeed.
const MAX_STUCK_KEYS_PER_STRIPE: usize = MAX_KEYS_PER_STRIPE / 4;

/// Once a stripe has so many unreported grants, all stripes together about fill the batches. Waiting
/// for more would save nothing, and counting them all at once would hold up the owners' checks.
const URGENT_GRANTS_PER_STRIPE: u64 = 32;

/// A key with so many reports that are unconfirmed, or that the copy lacks, goes to its owner.
const MAX_REPORTS_PER_KEY: usize = 32;

#[derive(Debug, Default)]
struct Stripe {
    /// Ids are keyed hashes already, and the simulator needs the same order in every run.
    keys: HashMap<StateId, KeyEntry, BuildHasherDefault<DefaultHasher>>,
    /// By the hash of a policy and a slot, until when forgotten keys may have missing permits.
    closed: BTreeMap<(u64, Slot), SlotTime>,
    /// The checks that have ever been added.
    grants: u64,
    /// The value of `grants` at the last [`Ledger::take_due`].
    reported_grants: u64,
    /// Whether a key has asked for an [early report](LockedLedger::hurry) since then.
    is_hurried: bool,
}

impl Stripe {
    /// If too many keys are stuck, forgets those of the policy that has the most.
    fn forget_stuck_keys(&mut self, now: SlotTime) {
        self.closed.retain(|_, until| *until > now);
        let Some(policy) = self.policy_to_close() else {
            return;
        };
        self.keys.retain(|key, entry| {
            if entry.policy != policy || !entry.is_stuck() {
                return true;
            }
            let until = self.closed.entry((policy, key.slot())).or_default();
            *until = entry.lapses_at.max(*until);
            false
        });
    }

    fn policy_to_close(&self) -> Option<u64> {
        if self.keys.len() <= MAX_STUCK_KEYS_PER_STRIPE {
            return None;
        }
        let mut stuck = BTreeMap::<u64, usize>::new();
        for entry in self.keys.values().filter(|entry| entry.is_stuck()) {
            *stuck.entry(entry.policy).or_default() += 1;
        }
        let total: usize = stuck.values().sum();
        let (policy, _) = stuck.into_iter().max_by_key(|&(_, keys)| keys)?;
        (total > MAX_STUCK_KEYS_PER_STRIPE).then_some(policy)
    }

    fn is_closed(&self, policy: u64, slot: Slot, now: SlotTime) -> bool {
        let until = self.closed.get(&(policy, slot));
        until.is_some_and(|&until| until > now)
    }
}

/// The missing permits of all keys.
#[derive(Debug)]
pub struct Ledger {
    states: Arc<StateStore>,
    stripes: [CachePadded<Mutex<Stripe>>; STRIPES],
    in_use: Notify,
}

/// The grants of one key whose permits may still be missing.
#[derive(Debug)]
struct KeyEntry {
    /// The hash of the policy's name.
    policy: u64,
    /// Its permits are those that have not been sent.
    unsent: Report,
    /// When the latest grant leaves its window, by the node's clock.
    lapses_at: SlotTime,
    sent: SmallVec<SentReport, 2>,
}

#[derive(Debug)]
struct SentReport {
    round: u64,
    permits: u64,
    lapses_at: SlotTime,
    stored_at: Option<Position>,
    /// Whether its outcome was [`ReportOutcome::Unconfirmed`].
    is_given_up: bool,
}

impl KeyEntry {
    /// Forgets what a copy at `position` has, and what no longer counts. Returns the number of
    /// permits that are left.
    fn refresh(&mut self, position: Position, now: SlotTime) -> u64 {
        self.sent.retain(|sent| {
            let is_copied = sent
                .stored_at
                .is_some_and(|stored_at| stored_at <= position);
            !is_copied && sent.lapses_at > now
        });
        if self.lapses_at <= now {
            self.unsent.permits = 0;
        }
        self.unsent.permits + self.sent.iter().map(|sent| sent.permits).sum::<u64>()
    }

    /// Whether only time can free its permits.
    fn is_stuck(&self) -> bool {
        self.unsent.permits == 0 && self.sent.iter().all(|sent| sent.is_given_up)
    }
}

/// Names a report that has been sent.
#[derive(Debug, Clone, Copy)]
pub struct ReportId {
    key: StateId,
    round: u64,
}

impl ReportId {
    pub fn slot(self) -> Slot {
        self.key.slot()
    }
}

/// A report to send. Its outcome belongs in [`Ledger::settle`].
#[derive(Debug)]
pub struct DueReport {
    pub id: ReportId,
    pub report: Report,
}

impl Ledger {
    pub(super) fn new(states: &Arc<StateStore>) -> Self {
        Self {
            states: Arc::clone(states),
            stripes: Default::default(),
            in_use: Notify::new(),
        }
    }

    /// Locks the part of the ledger that has these keys.
    #[inline]
    pub(super) fn lock(&self, keys: impl Iterator<Item = StateId>) -> LockedLedger<'_> {
        let mut indices: SmallVec<usize, 4> = keys.map(stripe_index).collect();
        // Always in the same order, so that two atomic checks cannot wait for each other.
        indices.sort_unstable();
        indices.dedup();
        let lock = |index: usize| (index, self.stripes[index].lock());
        LockedLedger {
            stripes: indices.into_iter().map(lock).collect(),
            in_use: &self.in_use,
        }
    }

    pub(super) fn grants(&self) -> u64 {
        self.stripes.iter().map(|stripe| stripe.lock().grants).sum()
    }

    /// Resolves once any permit is missing. For one waiter. Cancel safe.
    pub async fn wait_until_in_use(&self) {
        while self
            .stripes
            .iter()
            .all(|stripe| stripe.lock().keys.is_empty())
        {
            self.in_use.notified().await;
        }
    }

    /// Whether the next reports should be sent now, instead of waiting for more grants.
    pub fn is_urgent(&self) -> bool {
        self.stripes.iter().any(|stripe| {
            let stripe = stripe.lock();
            stripe.is_hurried || stripe.grants - stripe.reported_grants >= URGENT_GRANTS_PER_STRIPE
        })
    }

    /// Takes the permits that have not been sent, and forgets the keys without missing permits.
    /// `round` must differ between calls.
    pub fn take_due(&self, round: u64) -> Vec<DueReport> {
        let slots = self.states.table().slots();
        let mut due = Vec::new();
        for stripe in &self.stripes {
            let mut stripe = stripe.lock();
            stripe.reported_grants = stripe.grants;
            stripe.is_hurried = false;
            let now = self.states.now();
            stripe.keys.retain(|&key, entry| {
                let is_still_needed = entry.refresh(slots.position(key.slot()), now) > 0;
                if entry.unsent.permits > 0 {
                    let report = entry.unsent.clone();
                    entry.sent.push(SentReport {
                        round,
                        permits: std::mem::take(&mut entry.unsent.permits),
                        lapses_at: entry.lapses_at,
                        stored_at: None,
                        is_given_up: false,
                    });
                    let id = ReportId { key, round };
                    due.push(DueReport { id, report });
                }
                is_still_needed
            });
            stripe.forget_stuck_keys(now);
        }
        due
    }

    /// Records what has become of a report.
    pub fn settle(&self, id: ReportId, outcome: ReportOutcome) {
        let mut stripe = self.stripes[stripe_index(id.key)].lock();
        let Some(entry) = stripe.keys.get_mut(&id.key) else {
            return;
        };
        let Some(index) = entry.sent.iter().position(|sent| sent.round == id.round) else {
            return;
        };
        match outcome {
            ReportOutcome::Stored(position) => entry.sent[index].stored_at = Some(position),
            ReportOutcome::NotCounted => {
                entry.unsent.permits += entry.sent.remove(index).permits;
            }
            // It stays missing for its whole window.
            ReportOutcome::Unconfirmed => entry.sent[index].is_given_up = true,
        }
    }
}

/// A grant from memory.
#[derive(Debug, Clone, Copy)]
pub(super) struct NewGrant<'a> {
    pub(super) id: StateId,
    /// The hash of the policy's name.
    pub(super) policy: u64,
    pub(super) request: &'a CheckRequest<'a>,
    /// See [`Report::windows`].
    pub(super) windows: u64,
    pub(super) lapses_at: SlotTime,
}

/// Exclusive access to the missing permits of some keys. It is taken before any lock of the table.
pub(super) struct LockedLedger<'a> {
    stripes: SmallVec<(usize, MutexGuard<'a, Stripe>), 1>,
    in_use: &'a Notify,
}

impl LockedLedger<'_> {
    /// The number of the key's permits that a copy at `position` lacks.
    pub(super) fn missing_permits(
        &mut self,
        key: StateId,
        position: Position,
        now: SlotTime,
    ) -> u64 {
        let entry = self.stripe(key).keys.get_mut(&key);
        entry.map_or(0, |entry| entry.refresh(position, now))
    }

    /// Whether there is room for a grant under these `windows`. One report cannot cover two plans.
    pub(super) fn accepts(
        &mut self,
        policy: u64,
        key: StateId,
        windows: u64,
        now: SlotTime,
    ) -> bool {
        let stripe = self.stripe(key);
        match stripe.keys.get(&key) {
            Some(entry) => {
                entry.unsent.windows == windows && entry.sent.len() < MAX_REPORTS_PER_KEY
            }
            None => {
                stripe.keys.len() < MAX_KEYS_PER_STRIPE
                    && !stripe.is_closed(policy, key.slot(), now)
            }
        }
    }

    /// Makes the next reports [urgent](Ledger::is_urgent).
    pub(super) fn hurry(&mut self, key: StateId) {
        self.stripe(key).is_hurried = true;
    }

    pub(super) fn add(&mut self, grant: NewGrant<'_>) {
        let in_use = self.in_use;
        let stripe = self.stripe(grant.id);
        if stripe.keys.is_empty() {
            in_use.notify_one();
        }
        stripe.grants += 1;
        let request = grant.request;
        let entry = stripe.keys.entry(grant.id).or_insert_with(|| KeyEntry {
            policy: grant.policy,
            unsent: Report {
                policy: request.target.policy.name().to_owned(),
                key: request.target.key.to_owned(),
                is_credential: false,
                permits: 0,
                windows: grant.windows,
            },
            lapses_at: grant.lapses_at,
            sent: SmallVec::new(),
        });
        entry.unsent.is_credential |= request.is_credential;
        entry.unsent.permits += request.cost;
        entry.lapses_at = grant.lapses_at;
    }

    fn stripe(&mut self, key: StateId) -> &mut Stripe {
        let index = stripe_index(key);
        let locked = self.stripes.iter_mut().find(|(locked, _)| *locked == index);
        &mut locked.expect("the key has been locked").1
    }
}

fn stripe_index(key: StateId) -> usize {
    key.slot().index() % STRIPES
}
