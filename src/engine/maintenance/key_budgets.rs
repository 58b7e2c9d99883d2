//! Keeps each policy's [`KeyBudget`](crate::table::KeyBudget) up to date, from a census of the keys
//! and from the free disk space.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::telemetry::LogThrottle;
use ratelimit_core::types::{Slot, SlotSet, policy_tag};

use crate::clock;
use crate::engine::Engine;
use crate::maintenance::pace::Pace;
use crate::policy::registry::PolicyBounds;
use crate::state::disk_space::KeyRoom;
use crate::storage::store::DiskUsage;
use crate::table::Census;

/// With room for fewer new keys than this, the disk is about to refuse those of the largest
/// policies. An old estimate would take a policy with many short-lived keys for one of them.
const SCARCE_DISK_ROOM: u64 = 200_000;

/// Runs on the maintenance thread, once per tick of about a second.
#[derive(Debug)]
pub(crate) struct BudgetUpdater {
    min_free_bytes: u64,
    running: Option<RunningCensus>,
    /// The scope of the census that the estimates rest on, if any.
    last_scope: Option<CensusScope>,
    /// The number of refusals that have been logged.
    logged_refusals: u64,
    log: LogThrottle,
}

#[derive(Debug)]
struct RunningCensus {
    census: Census,
    pace: Pace,
    scope: CensusScope,
    /// The policies that it will correct.
    estimates: Vec<Estimate>,
}

/// The slots and policies that a census covers.
///
/// Between two censuses, checks count the keys that they create. That misses the keys that arrive
/// with a slot, and those of a policy without a bound. So if the scope changes, an estimate may be
/// far too low.
#[derive(Debug, PartialEq, Eq)]
struct CensusScope {
    served: SlotSet,
    /// The hashes of the policies whose keys are bounded, by `max_keys` or by the disk.
    bounded_policies: BTreeSet<u64>,
}

impl CensusScope {
    fn current(engine: &Engine, is_disk_limited: bool) -> Self {
        let slots = engine.table().slots();
        let policies = engine.policies().current();
        let bounded = policies
            .all()
            .filter(|active| is_disk_limited || active.policy.max_keys.is_some());
        Self {
            served: Slot::all().filter(|&slot| slots.is_served(slot)).collect(),
            bounded_policies: bounded.map(|active| active.hash).collect(),
        }
    }
}

/// A policy's estimated number of keys at the start of a census.
#[derive(Debug)]
struct Estimate {
    /// `None` for the inline policies, which come last and get all keys that are left.
    tag: Option<u32>,
    bounds: Arc<PolicyBounds>,
    keys: u64,
}

impl BudgetUpdater {
    pub(crate) fn new(min_free_bytes: u64) -> Self {
        Self {
            min_free_bytes,
            running: None,
            last_scope: None,
            logged_refusals: 0,
            log: LogThrottle::default(),
        }
    }

    /// Blocks on the store if keys are evicted.
    pub(crate) fn tick(&mut self, engine: &Engine, disk: Option<DiskUsage>) {
        let unsaved_keys = engine.table().unsaved_count();
        let monitor = engine.disk_space();
        let room =
            disk.map_or_default(|disk| monitor.update(disk, self.min_free_bytes, unsaved_keys));

        let policies = Arc::clone(&engine.policies().current());
        let has_max_keys = policies
            .all()
            .any(|active| active.policy.max_keys.is_some());
        let is_disk_limited = room != KeyRoom::default();
        if has_max_keys || is_disk_limited {
            let scope = CensusScope::current(engine, is_disk_limited);
            let must_hurry = self.last_scope.as_ref() != Some(&scope)
                || is_any_policy_half_full(engine)
                || room
                    .large_policy
                    .is_some_and(|keys| keys < SCARCE_DISK_ROOM);
            let pace = if must_hurry {
                Pace::Hurried
            } else {
                Pace::Steady
            };
            self.advance_census(engine, scope, pace);
        } else {
            // Nothing is counted, and an old count must not apply to a bound that is set later.
            self.running = None;
            self.last_scope = None;
            for estimate in estimates(engine) {
                estimate.bounds.key_budget.correct(estimate.keys, 0);
            }
        }

        let estimates = estimates(engine);
        let most_keys = estimates
            .iter()
            .map(|estimate| estimate.keys)
            .max()
            .unwrap_or(0);
        for estimate in &estimates {
            // A policy with half as many keys as the largest is large too. Otherwise a flood that
            // is spread over several policies would be stopped in only one of them.
            let is_large = 2 * estimate.keys >= most_keys;
            let new_keys = if is_large {
                room.large_policy
            } else {
                room.small_policy
            };
            estimate.bounds.key_budget.set_disk_room(new_keys);
        }
        self.log_refusals(engine);
    }

    fn advance_census(&mut self, engine: &Engine, scope: CensusScope, pace: Pace) {
        if pace == Pace::Hurried {
            // What a steady census has counted so far may be minutes old.
            self.running.take_if(|running| running.pace == Pace::Steady);
        }
        let mut running = self.running.take().unwrap_or_else(|| RunningCensus {
            census: Census::default(),
            pace,
            scope,
            estimates: estimates(engine),
        });

        let table = engine.table();
        let visits = running.pace.visits_per_tick(table);
        let complete = running
            .census
            .advance(table, engine.now(), engine.states(), visits);
        let Some(mut keys_by_tag) = complete else {
            self.running = Some(running);
            return;
        };

        self.last_scope = Some(running.scope);
        for estimate in running.estimates {
            let counted = match estimate.tag {
                Some(tag) => keys_by_tag.remove(&tag).unwrap_or(0),
                None => keys_by_tag.values().sum(),
            };
            estimate.bounds.key_budget.correct(estimate.keys, counted);
        }
    }

    fn log_refusals(&mut self, engine: &Engine) {
        let policies = engine.policies().current();
        let configured = policies.all().map(|policy| &policy.counters);
        let refusals: u64 = configured
            .chain([engine.policies().inline_counters()])
            .map(|counters| counters.new_keys_refused())
            .sum();
        let now = Duration::from_nanos(clock::mono_now().as_ns());
        if refusals > self.logged_refusals && self.log.check(now).is_some() {
            tracing::warn!(
                checks = refusals - self.logged_refusals,
                disk_free_bytes = engine.disk_space().latest().map(|space| space.free_bytes),
                "refused new keys, because a policy has reached max_keys or a disk is nearly full; \
                 ratelimit_new_keys_refused_total names the policy"
            );
            self.logged_refusals = refusals;
        }
        // The total falls when a policy is removed.
        self.logged_refusals = self.logged_refusals.min(refusals);
    }
}

/// Whether some policy seems to have half of its `max_keys`. The estimate includes keys that have
/// expired since the last census, and must be corrected before they cause a refusal.
fn is_any_policy_half_full(engine: &Engine) -> bool {
    engine.policies().current().all().any(|active| {
        let keys = active.bounds.key_budget.keys();
        let max_keys = active.policy.max_keys;
        max_keys.is_some_and(|max_keys| keys >= max_keys / 2)
    })
}

/// The current estimates of all configured policies, followed by that of the inline ones.
fn estimates(engine: &Engine) -> Vec<Estimate> {
    let estimate = |tag, bounds: &Arc<PolicyBounds>| Estimate {
        tag,
        bounds: Arc::clone(bounds),
        keys: bounds.key_budget.keys(),
    };
    let policies = engine.policies().current();
    let configured = policies
        .all()
        .map(|policy| estimate(Some(policy_tag(policy.hash)), &policy.bounds));
    let inline = estimate(None, engine.policies().inline_bounds());
    configured.chain([inline]).collect()
}

#[cfg(test)]
mod tests {
    use ratelimit_config::PolicyFile;
    use ratelimit_core::protocol::admin::DiskSpace;
    use ratelimit_core::protocol::client::{CheckRequest, RequestBody, ResponseBody};
    use ratelimit_core::protocol::error::{KeyRefusal, WireError};

    use super::*;
    use crate::test_util::{open_engine, options};
    use crate::{NodeRole, OnEvicted};

    const MIB: u64 = 1 << 20;

    const POLICIES: &str = "\
        policy.flood = { limit = '9/hour', on_failure = 'allow' }\n\
        policy.other = { limit = '9/hour' }\n\
        policy.bounded = { limit = '9/hour', on_failure = 'allow', max_keys = 50 }";

    /// Opens an engine that evicts all but 16 keys.
    fn open(dir: &tempfile::TempDir) -> Arc<Engine> {
        let mut options = options(Some(dir.path()), NodeRole::Standalone);
        options.max_keys = 16;
        let policies = PolicyFile::parse("limits.toml", POLICIES).unwrap().value;
        open_engine(&options, &policies).unwrap()
    }

    async fn check(engine: &Engine, policy: &str, key: u32) -> Result<(), KeyRefusal> {
        let pending = engine.check_one(policy, &key.to_string(), 1);
        engine.committer().flush().await.unwrap();
        match pending.decision {
            Ok(decision) => assert!(decision.allowed && decision.is_counted()),
            Err(WireError::NewKeyRefused { cause }) => return Err(cause),
            Err(error) => panic!("{error}"),
        }
        Ok(())
    }

    fn execute(engine: &Engine, command: &RequestBody<'_>) {
        let response = engine
            .commands()
            .execute(command, OnEvicted::Load)
            .unwrap()
            .body;
        assert!(!matches!(response, ResponseBody::Failed(_)), "{response:?}");
    }

    #[tokio::test]
    async fn max_keys_counts_evicted_keys_and_survives_an_edit_and_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(&dir);
        for key in 0..50 {
            assert_eq!(check(&engine, "bounded", key).await, Ok(()));
        }
        let edited = POLICIES.replace("9/hour", "8/hour");
        let edited = PolicyFile::parse("limits.toml", &edited).unwrap().value;
        engine.activate_policies(&edited).unwrap();
        assert_eq!(
            check(&engine, "bounded", 50).await,
            Err(KeyRefusal::MaxKeys)
        );
        engine.close().await.unwrap();
        drop(engine);

        let engine = open(&dir);
        BudgetUpdater::new(0).tick(&engine, None);
        assert_eq!(
            check(&engine, "bounded", 50).await,
            Err(KeyRefusal::MaxKeys)
        );
        assert_eq!(check(&engine, "bounded", 7).await, Ok(()));
        assert_eq!(check(&engine, "other", 50).await, Ok(()));
        assert_eq!(
            engine
                .policies()
                .current()
                .named("bounded")
                .unwrap()
                .bounds
                .key_budget
                .keys(),
            50
        );
    }

    #[tokio::test]
    async fn low_disk_space_refuses_the_largest_policy_first_and_spares_existing_keys() {
        const REFUSED: Result<(), KeyRefusal> = Err(KeyRefusal::DiskSpace);
        let dir = tempfile::tempdir().unwrap();
        let engine = open(&dir);
        for key in 0..100 {
            check(&engine, "flood", key).await.unwrap();
        }
        // The watermark is a quarter of the disk: 16 MiB.
        let mut updater = BudgetUpdater::new(1024 * MIB);
        let cases = [
            (60, None, Ok(()), Ok(())),
            (30, None, REFUSED, Ok(())),
            (15, None, REFUSED, REFUSED),
            (60, Some(30), REFUSED, Ok(())),
            (60, Some(15), REFUSED, REFUSED),
            (60, None, Ok(()), Ok(())),
        ];
        for (key, (free_mib, peer_mib, flood, other)) in (100..).zip(cases) {
            let disk = DiskUsage {
                free_bytes: free_mib * MIB,
                total_bytes: 64 * MIB,
            };
            let peer = peer_mib.map(|mib| DiskSpace {
                free_bytes: mib * MIB,
                watermark_bytes: 16 * MIB,
            });
            engine.disk_space().set_needed_peers(Vec::from_iter(peer));
            updater.tick(&engine, Some(disk));
            assert_eq!(check(&engine, "flood", key).await, flood, "{key}");
            assert_eq!(check(&engine, "other", key).await, other, "{key}");
            assert_eq!(check(&engine, "flood", 0).await, Ok(()), "an existing key");

            let admins_key = format!("set by an admin {key}");
            let target = CheckRequest::named("flood", &admins_key, 0).target;
            let used = vec![Some(3)];
            execute(
                &engine,
                &RequestBody::SetUsage {
                    target,
                    used,
                    literal: false,
                },
            );
        }
    }
}
