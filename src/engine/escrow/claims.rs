//! Rule E3: at most three processes use a slot's allowances within one window. Sans-IO.
//!
//! A node first *claims* the slots of which it is a replica, and the terms of its policies. Then it
//! holds a *roll call*, in which every member says what it claims, and promises the reserve for
//! those terms. If at most two others claim a slot, the node has a *seat* there. It answers from
//! memory one window later.
//!
//! Of four nodes that answer within one window, the last to begin its roll call would have seen the
//! other three claims. A node that has restarted has no claims, and so waits again. One that is
//! silent may still be answering, so nobody gets a seat until it replies or has been removed.

use std::collections::BTreeMap;

use ratelimit_core::policy::ALLOWANCES;
use ratelimit_core::types::{Slot, SlotArray, SlotSet, SlotTime};
use serde::{Deserialize, Serialize};

use super::terms::{Terms, TermsByPolicy};

/// Where and how a node is answering from memory, or means to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    #[serde(with = "as_list")]
    pub slots: SlotSet,
    pub terms: TermsByPolicy,
}

/// Since when each part of a claim has been confirmed, by the node's clock.
#[derive(Debug, Clone)]
pub(super) struct Seats {
    slots: SlotArray<Option<SlotTime>>,
    policies: BTreeMap<String, (Terms, SlotTime)>,
    /// The slots in which this node is a replica, and in touch with the owner or a quorum.
    connected: SlotSet,
}

impl Default for Seats {
    fn default() -> Self {
        Self {
            slots: SlotArray::from_fn(|_| None),
            policies: BTreeMap::new(),
            connected: SlotSet::EMPTY,
        }
    }
}

impl Seats {
    /// When the node's wait for a key in `slot` has begun, unless it must not answer at all.
    #[inline]
    pub(super) fn since(&self, slot: Slot, policy: &str, terms: Terms) -> Option<SlotTime> {
        let seated_at = self.slots[slot].filter(|_| self.connected.contains(slot))?;
        let &(promised, promised_at) = self.policies.get(policy)?;
        (promised == terms).then(|| seated_at.max(promised_at))
    }
}

/// A node's claim, and the seats that roll calls have given it.
#[derive(Debug, Default)]
pub struct Claims {
    claim: Claim,
    seats: Seats,
    have_seats_changed: bool,
}

impl Claims {
    pub(super) const fn claim(&self) -> &Claim {
        &self.claim
    }

    /// Replaces the claim, and gives up the seats that it no longer includes. This must not be called
    /// during a roll call.
    pub fn set_claim(&mut self, claim: Claim) {
        if claim == self.claim {
            return;
        }
        for slot in (&self.claim.slots - &claim.slots).iter() {
            self.seats.slots[slot] = None;
        }
        let is_claimed = |policy: &String, terms: &Terms| claim.terms.0.get(policy) == Some(terms);
        self.seats
            .policies
            .retain(|policy, (terms, _)| is_claimed(policy, terms));
        self.claim = claim;
        self.have_seats_changed = true;
    }

    /// Suspends the seats of all other slots. The node keeps them, and need not wait again.
    pub fn set_connected(&mut self, slots: SlotSet) {
        self.have_seats_changed |= slots != self.seats.connected;
        self.seats.connected = slots;
    }

    /// Whether the whole claim has been confirmed.
    pub fn is_settled(&self) -> bool {
        let has_seat = |slot| self.seats.slots[slot].is_some();
        self.seats.policies.len() == self.claim.terms.0.len()
            && self.claim.slots.iter().all(has_seat)
    }

    /// Records a roll call that has ended `now`, and in which all `others` have replied.
    pub fn on_roll_call(&mut self, others: &[Claim], now: SlotTime) {
        for slot in self.claim.slots.iter() {
            let rivals = others.iter().filter(|other| other.slots.contains(slot));
            if (rivals.count() as u64) < ALLOWANCES {
                self.seats.slots[slot].get_or_insert(now);
            }
        }
        for (policy, &terms) in &self.claim.terms.0 {
            self.seats
                .policies
                .entry(policy.clone())
                .or_insert((terms, now));
        }
        self.have_seats_changed = true;
    }

    pub(super) fn take_changed_seats(&mut self) -> Option<Seats> {
        std::mem::take(&mut self.have_seats_changed).then(|| self.seats.clone())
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
