//! Rule E1: the reserves that this node keeps whenever it decides a key.
//!
//! They do not follow the node's own policies, which may be older or newer than those of the node
//! that answers from memory. A node holds a reserve because a [survey](super::claims) has asked
//! for it, and stores that promise. A new node inherits the promises of a member.
//!
//! A node lowers a reserve one window after a survey of its own has shown that nobody claims
//! those terms any more. The grants that were never reported have then left the window.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use ratelimit_core::types::SlotTime;

use super::claims::{Claim, SURVEY_DELAY_MS};
use super::terms::TermsByPolicy;
use crate::policy::registry::PolicyRegistry;
use crate::policy::terms::Terms;
use crate::state::state_store::StateStore;
use crate::storage::fail_stop::StorageFailed;
use crate::storage::store::StoreError;

/// The [`TermsByPolicy`] that the node holds, in `postcard`.
const META_KEY: &str = "reserves";

/// The promises of this node, which survive a restart.
#[derive(Debug)]
pub struct Reserves {
    states: Arc<StateStore>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    held: TermsByPolicy,
    /// By policy, the reserves that seem larger than they need to be.
    releases: BTreeMap<String, Release>,
}

/// A reserve that is about to be lowered.
#[derive(Debug, Default)]
struct Release {
    /// What any node has claimed or asked for since just before the survey.
    needed: TermsByPolicy,
    /// `None` until the survey has ended.
    due: Option<SlotTime>,
}

impl Reserves {
    pub(super) fn load(states: &Arc<StateStore>) -> Result<Self, StoreError> {
        let stored: Option<Vec<u8>> = states.store().meta(META_KEY)?;
        let held = stored.map(|bytes| postcard::from_bytes(&bytes)).transpose();
        let held = held.map_err(|_| StoreError::MetaUndecodable {
            name: META_KEY.to_owned(),
        })?;
        let state = State {
            held: held.unwrap_or_default(),
            releases: BTreeMap::new(),
        };
        Ok(Self {
            states: Arc::clone(states),
            state: Mutex::new(state),
        })
    }

    pub fn held(&self) -> TermsByPolicy {
        self.state.lock().held.clone()
    }

    /// Makes the decisions under `policies` keep the reserves that the node has stored.
    pub(crate) fn apply_to(&self, policies: &PolicyRegistry) {
        publish(&self.state.lock().held, policies);
    }

    /// Keeps at least the reserves of `terms` from now on. Blocks for a synced write if any is new.
    pub fn promise(
        &self,
        terms: &TermsByPolicy,
        policies: &PolicyRegistry,
    ) -> Result<(), StorageFailed> {
        let mut state = self.state.lock();
        for release in state.releases.values_mut() {
            release.needed.join(terms);
        }
        let mut held = state.held.clone();
        held.join(terms);
        self.store(&mut state, held, policies)
    }

    /// Prepares to lower the reserves that exceed the node's `own` terms. Returns whether that needs
    /// a survey, which must begin after this call.
    pub fn begin_releases(&self, own: &TermsByPolicy) -> bool {
        let State { held, releases } = &mut *self.state.lock();
        for (policy, &terms) in &held.0 {
            if !own.covers(policy, terms) && !releases.contains_key(policy) {
                releases.insert(policy.clone(), Release::default());
            }
        }
        releases.values().any(|release| release.due.is_none())
    }

    /// Records a survey that has ended `now`, with the `claims` of all members.
    pub fn on_survey(&self, claims: &[Claim], now: SlotTime) {
        let State { held, releases } = &mut *self.state.lock();
        releases.retain(|policy, release| {
            if release.due.is_some() {
                return true;
            }
            for claim in claims {
                release.needed.join(&claim.terms);
            }
            let terms = held.0[policy];
            release.due = Some(release_time(terms, now));
            !release.needed.covers(policy, terms)
        });
    }

    /// Lowers the reserves that are due. Blocks for a synced write if there are any.
    pub fn finish_releases(
        &self,
        now: SlotTime,
        policies: &PolicyRegistry,
    ) -> Result<(), StorageFailed> {
        let mut state = self.state.lock();
        let mut held = state.held.clone();
        state.releases.retain(|policy, release| {
            if release.due.is_none_or(|due| due > now) {
                return true;
            }
            match release.needed.0.get(policy) {
                Some(&terms) => held.0.insert(policy.clone(), terms),
                None => held.0.remove(policy),
            };
            false
        });
        self.store(&mut state, held, policies)
    }

    fn store(
        &self,
        state: &mut State,
        held: TermsByPolicy,
        policies: &PolicyRegistry,
    ) -> Result<(), StorageFailed> {
        if held != state.held {
            let bytes = postcard::to_vec(&held).expect("a vector grows as needed");
            self.states.put_meta(META_KEY, &bytes)?;
            publish(&held, policies);
            state.held = held;
        }
        Ok(())
    }
}

/// When no grant under `terms` can count any more, if a survey that has ended `now` has found no claim.
fn release_time(terms: Terms, now: SlotTime) -> SlotTime {
    let last_answer = now.plus_ms(SURVEY_DELAY_MS);
    last_answer.plus_ms(terms.window_ms + 1)
}

fn publish(held: &TermsByPolicy, policies: &PolicyRegistry) {
    let tolerances = held
        .0
        .iter()
        .map(|(name, terms)| (name.clone(), terms.tolerance));
    policies.set_held_tolerances(tolerances.collect());
}
