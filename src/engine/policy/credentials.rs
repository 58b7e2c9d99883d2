//! Remembers the policies under which this node has checked a credential from a request's header.
//!
//! The policy file does not say which those are, because a proxy chooses the policy. A check says
//! whether its key is a credential, but an admin's command cannot. So under these policies, the key
//! of a command is assumed to be one, even if that key has never been checked.

use std::collections::BTreeSet;
use std::sync::Arc;

use arc_swap::ArcSwap;
use parking_lot::Mutex;

use crate::state::state_store::StateStore;
use crate::storage::store::StoreError;

/// The names of the policies, one on each line.
const META_KEY: &str = "credential_policies";

/// A set of names of configured policies, which survives a restart.
#[derive(Debug)]
pub(crate) struct CredentialPolicies {
    names: ArcSwap<BTreeSet<String>>,
    write_lock: Mutex<()>,
    states: Arc<StateStore>,
}

impl CredentialPolicies {
    pub(crate) fn load(states: &Arc<StateStore>) -> Result<Self, StoreError> {
        let stored = states.store().meta(META_KEY)?.unwrap_or_default();
        let names = String::from_utf8_lossy(&stored);
        Ok(Self {
            names: ArcSwap::from_pointee(names.lines().map(str::to_owned).collect()),
            write_lock: Mutex::default(),
            states: Arc::clone(states),
        })
    }

    pub(crate) fn contains(&self, policy: &str) -> bool {
        self.names.load().contains(policy)
    }

    /// Blocks for a synced write if `policy` is new.
    pub(crate) fn insert(&self, policy: &str) {
        if self.contains(policy) {
            return;
        }
        let _guard = self.write_lock.lock();
        let mut names = BTreeSet::clone(&self.names.load());
        if names.insert(policy.to_owned()) {
            let lines: Vec<&str> = names.iter().map(String::as_str).collect();
            let stored = lines.join("\n");
            self.names.store(Arc::new(names));
            // The fail-stop latch logs any failure, and the check then reports it.
            self.states.put_meta(META_KEY, stored.as_bytes()).ok();
        }
    }
}
