//! Rule E1: the reserves that this node keeps whenever it decides a key.
//!
//! They do not follow the node's own policies, which may be older or newer than those of the node
//! that answers from memory. A node holds a reserve because a [survey](super::claims) has asked
//! for it, and stores that promise. A new node inherits the promises of a member.
//!
//! A node lowers a reserve one window after a survey of its own has shown that nobody claims
//! those terms any more. The grants that were never reported have then left the window. That
//! time is stored too, or a node that restarts more often than the window is long would never reach it.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use ratelimit_core::types::{ClusterVersion, SlotTime};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::claims::{Claim, SURVEY_DELAY_MS};
use super::terms::TermsByPolicy;
use crate::policy::registry::PolicyRegistry;
use crate::policy::terms::Terms;
use crate::state::state_store::StateStore;
use crate::state::version_gate::VersionGate;
use crate::storage::fail_stop::StorageFailed;
use crate::storage::store::StoreError;

/// The [`TermsByPolicy`] that the node holds, in `postcard`.
const HELD_KEY: &str = "reserves";

/// The [`Releases`], in `postcard`. It needs cluster version 3.
const RELEASES_KEY: &str = "reserve_releases";

/// By policy, the reserves that seem larger than they need to be.
type Releases = BTreeMap<String, Release>;

/// The promises of this node, which survive a restart.
#[derive(Debug)]
pub struct Reserves {
    states: Arc<StateStore>,
    versions: Arc<VersionGate>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    held: TermsByPolicy,
    releases: Releases,
    stored_releases: Releases,
}

/// A reserve that is about to be lowered.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Release {
    /// What any node has claimed or asked for since just before the survey.
    needed: Option<Terms>,
    /// By the node's clock, which a restart never puts ahead. `None` until the survey has ended.
    due: Option<SlotTime>,
}

impl Release {
    /// Keeps what `claimed` needs for `policy`.
    fn keep(&mut self, policy: &str, claimed: &TermsByPolicy) {
        if let Some(&terms) = claimed.0.get(policy) {
            self.needed = Some(self.needed.map_or(terms, |needed| needed.join(terms)));
        }
    }
}

impl Reserves {
    pub(super) fn load(
        states: &Arc<StateStore>,
        versions: &Arc<VersionGate>,
    ) -> Result<Self, StoreError> {
        let held: TermsByPolicy = read(states, HELD_KEY)?;
        let stored_releases: Releases = read(states, RELEASES_KEY)?;
        let mut releases = stored_releases.clone();
        let now = states.now();
        releases.retain(|policy, release| {
            let Some(&terms) = held.0.get(policy) else {
                return false;
            };
            // A reboot can put the clock back by as long as the node had been idle.
            release.due = release.due.map(|due| due.min(release_time(terms, now)));
            true
        });
        let state = State {
            held,
            releases,
            stored_releases,
        };
        Ok(Self {
            states: Arc::clone(states),
            versions: Arc::clone(versions),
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
        for (policy, release) in &mut state.releases {
            release.keep(policy, terms);
        }
        let mut held = state.held.clone();
        held.join(terms);
        self.store(&mut state, held, policies)
    }

    /// Prepares to lower the reserves that exceed the node's `own` terms. Returns whether that needs
    /// a survey, which must begin after this call.
    pub fn begin_releases(&self, own: &TermsByPolicy) -> bool {
        let State { held, releases, .. } = &mut *self.state.lock();
        for (policy, &terms) in &held.0 {
            if !own.covers(policy, terms) && !releases.contains_key(policy) {
                releases.insert(policy.clone(), Release::default());
            }
        }
        releases.values().any(|release| release.due.is_none())
    }

    /// Records a survey that has ended `now`, with the `claims` of all members.
    pub fn on_survey(&self, claims: &[Claim], now: SlotTime) {
        let State { held, releases, .. } = &mut *self.state.lock();
        releases.retain(|policy, release| {
            if release.due.is_some() {
                return true;
            }
            for claim in claims {
                release.keep(policy, &claim.terms);
            }
            let terms = held.0[policy];
            release.due = Some(release_time(terms, now));
            release.needed.is_none_or(|needed| !needed.covers(terms))
        });
    }

    /// Lowers the reserves that are due, and stores the other releases. Blocks for a synced write if
    /// anything has changed.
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
            match release.needed {
                Some(terms) => held.0.insert(policy.clone(), terms),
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
        // The releases come first, so that no stored release ever undoes a stored promise.
        let may_store_releases = self.versions.active() >= ClusterVersion::V3;
        if may_store_releases && state.releases != state.stored_releases {
            write(&self.states, RELEASES_KEY, &state.releases)?;
            state.stored_releases.clone_from(&state.releases);
        }
        if held != state.held {
            write(&self.states, HELD_KEY, &held)?;
            publish(&held, policies);
            state.held = held;
        }
        Ok(())
    }
}

fn read<T: DeserializeOwned + Default>(states: &StateStore, name: &str) -> Result<T, StoreError> {
    let Some(bytes) = states.store().meta(name)? else {
        return Ok(T::default());
    };
    postcard::from_bytes(&bytes).map_err(|_| StoreError::MetaUndecodable {
        name: name.to_owned(),
    })
}

fn write(states: &StateStore, name: &str, value: &impl Serialize) -> Result<(), StorageFailed> {
    let bytes = postcard::to_vec(value).expect("a vector grows as needed");
    states.put_meta(name, &bytes)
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

#[cfg(test)]
mod tests {
    use ratelimit_golden::SerdeFormats;

    use super::Releases;

    #[test]
    fn releases_match_their_golden_vector() {
        SerdeFormats::default()
            .check::<Releases>("disk/reserve-releases")
            .assert_complete();
    }
}
