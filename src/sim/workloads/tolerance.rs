//! Clients that keep a few keys at the brim of a policy with a tolerance, through every node at once.

use std::cell::Cell;
use std::rc::Rc;

use futures_util::future::join_all;
use rand::{random_bool, random_range};
use ratelimit_client::{Client, Routing};
use ratelimit_core::api::{Check, Error};
use ratelimit_core::decision::Decision;
use ratelimit_core::policy::Durability;

use super::limit_types::choose;
use super::windows::key;
use crate::hardware::network::MachineId;
use crate::invariants::{GrantRecord, PolicySpec};
use crate::machine::Environment;
use crate::recorder;
use crate::time::{Millis, SECOND, now, sleep};
use crate::world::World;

/// The window is short, so that a node that has restarted answers from memory again within a run.
const TOLERANT: PolicySpec = PolicySpec {
    name: "tolerant",
    limit: 20,
    window: SECOND,
    durability: Durability::Process,
};

const KEYS: u32 = 4;

/// A version of the policy, which may lack a tolerance.
pub(crate) fn policy_file() -> String {
    let tolerance = choose(&[Some(30), Some(30), Some(45), Some(15), None]);
    policy_text(TOLERANT, tolerance)
}

pub(crate) fn policy_text(policy: PolicySpec, percent: Option<u8>) -> String {
    let PolicySpec { name, limit, .. } = policy;
    let seconds = policy.window / SECOND;
    let tolerance = percent.map_or_else(String::new, |it| format!("tolerance = \"{it}%\"\n"));
    format!(
        "[policy.{name}]\nlimit = \"{limit}/{seconds}s\"\ndurability = \"process\"\n{tolerance}"
    )
}

/// Sends bursts until `is_running` is cleared.
pub(crate) fn start(world: &World, is_running: &Rc<Cell<bool>>) {
    let machines = world.machines().into_iter();
    let callers: Vec<_> = machines
        .map(|id| PinnedCaller::prepare(world, id, TOLERANT))
        .collect();
    let is_running = Rc::clone(is_running);
    world.spawn(async move {
        let callers: Rc<[_]> = callers.into_iter().map(|connect| connect()).collect();
        while is_running.get() {
            sleep(random_range(10..300)).await;
            let callers = Rc::clone(&callers);
            tokio::task::spawn_local(async move { random_burst(&callers).await });
        }
    });
}

async fn random_burst(callers: &[PinnedCaller]) {
    let number = random_range(0..KEYS);
    let keys = [key(number), key((number + 1) % KEYS)];
    let count = choose(&[1, 2, 3, TOLERANT.limit]);
    let ask = async |caller: &PinnedCaller| {
        if random_bool(0.1) {
            caller.check_both(&keys).await;
        } else if random_bool(0.8) {
            caller.check(&keys[..1], count).await;
        }
    };
    join_all(callers.iter().map(ask)).await;
}

/// A client that sends everything to one node, and records its grants.
pub(crate) struct PinnedCaller {
    client: Client,
    environment: Rc<Environment>,
    policy: PolicySpec,
}

/// What a batch of checks has got.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Tally {
    pub(crate) granted: u64,
    /// The part of `granted` that has no receipt.
    pub(crate) from_memory: u64,
}

impl PinnedCaller {
    /// Returns a function that creates the caller. Call that on the clients' machine.
    pub(crate) fn prepare(
        world: &World,
        id: MachineId,
        policy: PolicySpec,
    ) -> impl FnOnce() -> Self + use<> {
        let builder = world.client_of(&[id]).routing(Routing::Endpoints);
        let environment = Rc::clone(world.environment());
        move || Self {
            client: builder
                .denial_cache_size(0)
                .connect_lazy()
                .expect("the options are valid"),
            environment,
            policy,
        }
    }

    /// Returns once the client is connected, or has failed to.
    pub(crate) async fn warm_up(&self) {
        drop(self.client.peek(self.policy.name, "other").await);
    }

    /// Returns once the owner of `key` has room for another permit.
    pub(crate) async fn wait_for_room(&self, key: &str) {
        let peeked = self.client.peek(self.policy.name, key).await;
        tokio::time::sleep(peeked.expect("nothing has failed").retry_after).await;
    }

    /// Sends `count` checks for each of `keys`, in one batch.
    pub(crate) async fn check(&self, keys: &[String], count: u64) -> Tally {
        let repeated = || keys.iter().flat_map(|key| (0..count).map(move |_| key));
        let requested = now();
        let checks = repeated().map(|key| Check::new(self.policy.name, key));
        let results = self.client.check_batch(checks).await;

        let mut tally = Tally::default();
        for (key, result) in repeated().zip(results) {
            if let Some(grant) = self.record(key, requested, result) {
                tally.granted += 1;
                tally.from_memory += u64::from(grant.grant.is_none());
            }
        }
        tally
    }

    async fn check_both(&self, keys: &[String; 2]) {
        let requested = now();
        let checks = keys.iter().map(|key| Check::new(self.policy.name, key));
        if let Ok(atomic) = self.client.check_all(checks).await
            && atomic.allowed
        {
            for (key, decision) in keys.iter().zip(atomic.decisions) {
                self.record(key, requested, Ok(decision));
            }
        }
    }

    fn record(
        &self,
        key: &str,
        requested: Millis,
        result: Result<Decision, Error>,
    ) -> Option<Decision> {
        let decision = result.ok().filter(|decision| decision.allowed)?;
        recorder::count(match decision.grant {
            Some(_) => "tolerance: granted by the owner",
            None => "tolerance: granted from memory",
        });
        let grant = GrantRecord {
            policy: self.policy,
            key: key.to_owned(),
            requested,
            acknowledged: now(),
            cost: 1,
            used: decision.limit - decision.remaining,
            slot_time: None,
            refund: None,
        };
        self.environment
            .history
            .borrow_mut()
            .record_tolerant_grant(grant);
        Some(decision)
    }
}
