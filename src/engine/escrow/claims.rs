//! Rule E3: at most three processes use a slot's allowances within one window. Sans-IO.
//!
//! A node first *claims* the slots of which it is a replica, and the terms of its policies. Then it
//! holds a *survey*, in which every member says what it claims, and promises the reserve for
//! those terms. If at most two others claim a slot, the claim is *confirmed*. The node answers
//! from memory one window later.
//!
//! Of four nodes that answer within one window, the last to begin its survey would have seen the
//! other three claims. A node that has restarted has no claims, and so waits again. One that is
//! silent may still be answering, so no claim is confirmed until it replies or has been removed.
//!
//! A node that has been removed may still be running. It stops answering within [`MAX_SILENCE_MS`], so
//! every survey takes effect only after that time.

use std::collections::BTreeMap;

use ratelimit_core::policy::ALLOWANCES;
use ratelimit_core::types::{Slot, SlotArray, SlotSet, SlotTime};
use serde::{Deserialize, Serialize};

use super::terms::TermsByPolicy;
use crate::policy::terms::Terms;

/// How long a node may answer in a slot after its last contact with another of the slot's replicas.
pub const MAX_SILENCE_MS: u64 = 3000;

/// From the end of a survey until the nodes that it has left out have stopped answering. Their clocks
/// may be a little slower than this node's.
pub(super) const SURVEY_DELAY_MS: u64 = MAX_SILENCE_MS + 100;

/// Where and how a node is answering from memory, or means to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    #[serde(with = "as_list")]
    pub slots: SlotSet,
    pub terms: TermsByPolicy,
}

/// Since when each part of a claim has been confirmed, by the node's clock.
#[derive(Debug, Clone)]
pub(super) struct Confirmed {
    /// The slots of the claim, whether or not they are confirmed.
    claimed: SlotSet,
    slots: SlotArray<Option<SlotTime>>,
    policies: BTreeMap<String, (Terms, SlotTime)>,
    /// The slots in which this node is a replica, and in touch with the owner or a quorum.
    connected: SlotSet,
    /// When `connected` is too old to rely on.
    connected_until: SlotTime,
}

impl Default for Confirmed {
    fn default() -> Self {
        Self {
            claimed: SlotSet::EMPTY,
            slots: SlotArray::from_fn(|_| None),
            policies: BTreeMap::new(),
            connected: SlotSet::EMPTY,
            connected_until: SlotTime::ZERO,
        }
    }
}

impl Confirmed {
    #[inline]
    pub(super) const fn is_claimed(&self, slot: Slot) -> bool {
        self.claimed.contains(slot)
    }

    /// When the node's wait for a key in `slot` has begun, unless it still needs a survey.
    #[inline]
    pub(super) fn since(&self, slot: Slot, policy: &str, terms: Terms) -> Option<SlotTime> {
        let confirmed_at = self.slots[slot]?;
        let &(promised, promised_at) = self.policies.get(policy)?;
        (promised == terms).then(|| confirmed_at.max(promised_at))
    }

    /// The claimed slot whose wait ends first.
    pub(super) fn earliest_slot(&self) -> Option<Slot> {
        let since = |&slot: &Slot| self.slots[slot].unwrap_or(SlotTime::NEVER);
        self.claimed.iter().min_by_key(since)
    }

    #[inline]
    pub(super) fn is_connected(&self, slot: Slot, now: SlotTime) -> bool {
        self.connected.contains(slot) && now < self.connected_until
    }
}

/// A node's claim, and the parts of it that surveys have confirmed.
#[derive(Debug, Default)]
pub struct Claims {
    claim: Claim,
    confirmed: Confirmed,
    has_changed: bool,
}

impl Claims {
    pub(super) const fn claim(&self) -> &Claim {
        &self.claim
    }

    /// Replaces the claim, and gives up what it no longer includes. This must not be called
    /// during a survey.
    pub fn set_claim(&mut self, claim: Claim) {
        if claim == self.claim {
            return;
        }
        for slot in (&self.claim.slots - &claim.slots).iter() {
            self.confirmed.slots[slot] = None;
        }
        let is_claimed = |policy: &String, terms: &Terms| claim.terms.0.get(policy) == Some(terms);
        self.confirmed
            .policies
            .retain(|policy, (terms, _)| is_claimed(policy, terms));
        self.confirmed.claimed.clone_from(&claim.slots);
        self.claim = claim;
        self.has_changed = true;
    }

    /// Stops answering in all other slots, and at `until` in these too. The node keeps its claim, and
    /// need not wait again.
    pub fn set_connected(&mut self, slots: SlotSet, until: SlotTime) {
        self.has_changed |= !slots.is_empty() || !self.confirmed.connected.is_empty();
        self.confirmed.connected = slots;
        self.confirmed.connected_until = until;
    }

    /// Whether the whole claim has been confirmed.
    pub fn is_settled(&self) -> bool {
        let is_confirmed = |slot| self.confirmed.slots[slot].is_some();
        self.confirmed.policies.len() == self.claim.terms.0.len()
            && self.claim.slots.iter().all(is_confirmed)
    }

    /// Records a survey that has ended `now`, and in which all `others` have replied.
    pub fn on_survey(&mut self, others: &[Claim], now: SlotTime) {
        let since = now.plus_ms(SURVEY_DELAY_MS);
        for slot in self.claim.slots.iter() {
            let rivals = others.iter().filter(|other| other.slots.contains(slot));
            if (rivals.count() as u64) < ALLOWANCES {
                self.confirmed.slots[slot].get_or_insert(since);
            }
        }
        for (policy, &terms) in &self.claim.terms.0 {
            self.confirmed
                .policies
                .entry(policy.clone())
                .or_insert((terms, since));
        }
        self.has_changed = true;
    }

    pub(super) fn take_changed(&mut self) -> Option<Confirmed> {
        std::mem::take(&mut self.has_changed).then(|| self.confirmed.clone())
    }
}

mod as_list {
    use ratelimit_core::types::{Slot, SlotSet};
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    pub(super) fn serialize<S: Serializer>(slots: &SlotSet, to: S) -> Result<S::Ok, S::Error> {
        slots.iter().collect::<Vec<_>>().serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<SlotSet, D::Error> {
        Ok(Vec::<Slot>::deserialize(from)?.into_iter().collect())
    }
}
