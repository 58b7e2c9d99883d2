//! A cache of denials, so that a key that is over its limit does not reach the server. It is off
//! by default, because it hides those denials from the nodes' statistics.
//!
//! A denial answers only checks of the same cost: a higher one has a later retry time, or can never
//! be granted. It holds until its `retry_after` has passed, but for at most [`MAX_TTL`]. Both are
//! measured from the start of the call, which precedes the node's decision, so a cached denial
//! never outlives the real one by more than that.
//!
//! A denial can end early if permits are refunded or the key's limits change. This client's own
//! commands invalidate the key, and a policy change clears the cache. Those of other clients are
//! not announced. The denials of a concurrency limit are never cached, because ending early is
//! their normal case.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quick_cache::sync::Cache;
use ratelimit_core::decision::Decision;
use ratelimit_core::policy::DenialCause;
use ratelimit_core::types::Source;

/// The longest time for which a denial is served without contacting the node, and so the longest
/// that the cache can hide a raised limit, a lifted block or a refund.
const MAX_TTL: Duration = Duration::from_secs(1);

/// How long after one node has activated new policies another may still use the old ones. A busy
/// node can take seconds to fetch them.
const POLICY_PROPAGATION_TIME: Duration = Duration::from_secs(10);

/// The size of [`Validity::invalidated_at`].
const INVALIDATION_BUCKETS: usize = 1024;

/// The hash of a policy name and key under the cluster's secret.
pub(crate) type DenialId = u128;

#[derive(Debug, Clone, Copy)]
struct CachedDenial {
    cost: u64,
    expires_at: Duration,
    retry_at: Duration,
    reset_at: Duration,
    replenish_at: Duration,
    limit: u64,
    window: Duration,
    remaining: u64,
    cause: Option<DenialCause>,
}

#[derive(Debug)]
pub(crate) struct DenialCache {
    /// `None` if the cache is disabled.
    entries: Option<Cache<DenialId, CachedDenial>>,
    /// Whether the client is being notified of policy changes. If not, the cache is bypassed.
    /// Written only while `validity` is locked.
    active: AtomicBool,
    /// Locked across every insertion and invalidation, but not for lookups.
    validity: Mutex<Validity>,
}

/// Determines whether a response that was in flight is still valid when it arrives.
#[derive(Debug)]
struct Validity {
    /// The hash of the policy set to which the entries belong.
    policy_hash: Option<u64>,
    /// Denials of calls that started at or before this time are not cached.
    cutoff: Duration,
    /// The same for individual keys, by hash bucket. A collision only costs a cache miss.
    invalidated_at: Vec<Duration>,
    /// [`MAX_TTL`], except in tests.
    max_ttl: Duration,
}

impl DenialCache {
    /// Creates a cache for about `capacity` denials; 0 disables it. It is inactive until
    /// [`DenialCache::set_policy_hash`] is called.
    pub(crate) fn new(capacity: usize) -> Self {
        Self {
            entries: (capacity > 0).then(|| Cache::new(capacity)),
            active: AtomicBool::new(false),
            validity: Mutex::new(Validity {
                policy_hash: None,
                cutoff: Duration::ZERO,
                invalidated_at: vec![Duration::ZERO; INVALIDATION_BUCKETS],
                max_ttl: MAX_TTL,
            }),
        }
    }

    /// Lets tests on a real clock rely on a denial staying cached until its retry time.
    #[cfg(test)]
    pub(crate) fn disable_max_ttl(&self) {
        self.validity.lock().max_ttl = Duration::MAX;
    }

    /// Returns the cached denial that applies to a check of `cost`.
    pub(crate) fn get(&self, id: DenialId, cost: u64, now: Duration) -> Option<Decision> {
        let entries = self.entries.as_ref()?;
        let denial = entries.get(&id)?;
        if denial.expires_at <= now {
            entries.remove(&id);
            return None;
        }
        if !self.active.load(Ordering::SeqCst) || cost != denial.cost {
            return None;
        }
        let mut decision = Decision::new(false, denial.limit, denial.remaining, Source::Cached);
        decision.window = denial.window;
        decision.cause = denial.cause;
        decision.reset_after = denial.reset_at.saturating_sub(now);
        decision.replenish_after = denial.replenish_at.saturating_sub(now);
        decision.retry_after = denial.retry_at.saturating_sub(now);
        Some(decision)
    }

    /// Caches the decision on a check of `cost` that started at `started_at`, if it is a denial
    /// based on the key's counts and nothing has invalidated it since. A window of zero marks a
    /// concurrency limit.
    pub(crate) fn insert(
        &self,
        id: DenialId,
        cost: u64,
        started_at: Duration,
        decision: &Decision,
    ) {
        let is_cacheable = !decision.allowed
            && !decision.retry_after.is_zero()
            && !decision.window.is_zero()
            && !decision.cause.is_some_and(DenialCause::is_reserved)
            && cost > 0
            && matches!(decision.source, Source::Owner | Source::Forwarded);
        if !is_cacheable {
            return;
        }

        let Some(entries) = &self.entries else {
            return;
        };

        // Suppose that a check is denied, and that this client refunds permits of the key before
        // the response arrives. That denial is out of date, and must not be cached.
        let validity = self.validity.lock();
        let cutoff = validity.cutoff.max(validity.invalidated_at[bucket(id)]);
        if started_at <= cutoff || !self.active.load(Ordering::SeqCst) {
            return;
        }

        let denial = CachedDenial {
            cost,
            expires_at: started_at.saturating_add(decision.retry_after.min(validity.max_ttl)),
            retry_at: started_at.saturating_add(decision.retry_after),
            reset_at: started_at.saturating_add(decision.reset_after),
            replenish_at: started_at.saturating_add(decision.replenish_after),
            limit: decision.limit,
            window: decision.window,
            remaining: decision.remaining,
            cause: decision.cause,
        };
        entries.insert(id, denial);
    }

    /// Drops the key's denial, including any that is still in flight.
    pub(crate) fn invalidate(&self, id: DenialId, now: Duration) {
        if let Some(entries) = &self.entries {
            let mut validity = self.validity.lock();
            let invalidated_at = &mut validity.invalidated_at[bucket(id)];
            *invalidated_at = now.max(*invalidated_at);
            entries.remove(&id);
        }
    }

    /// Records the hash of the active policy set and activates the cache. A changed hash clears it.
    pub(crate) fn set_policy_hash(&self, hash: u64, now: Duration) {
        let mut validity = self.validity.lock();
        let previous = validity.policy_hash.replace(hash);
        if previous != Some(hash) {
            // After a change, other nodes may deny by the old policies for a while. The first hash
            // that the client learns is not a change.
            let propagation = previous.map_or(Duration::ZERO, |_| POLICY_PROPAGATION_TIME);
            validity.cutoff = validity.cutoff.max(now + propagation);
            if let Some(entries) = &self.entries {
                entries.clear();
            }
        }
        self.active.store(true, Ordering::SeqCst);
    }

    /// Bypasses the cache until the next [`DenialCache::set_policy_hash`], because the policies
    /// could change unnoticed.
    pub(crate) fn suspend(&self, now: Duration) {
        let mut validity = self.validity.lock();
        validity.cutoff = validity.cutoff.max(now);
        self.active.store(false, Ordering::SeqCst);
    }

    /// Suspends the cache and discards it on reactivation, because it belongs to another cluster.
    pub(crate) fn reset(&self, now: Duration) {
        self.suspend(now);
        self.validity.lock().policy_hash = None;
    }
}

/// Uses the low bits of the id, because the high ones select the slot.
const fn bucket(id: DenialId) -> usize {
    (id % INVALIDATION_BUCKETS as u128) as usize
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn denial(retry_ms: u32) -> Decision {
        let mut decision = Decision::new(false, 100, 3, Source::Owner);
        decision.window = MS * 60_000;
        decision.cause = Some(DenialCause::BlockFor);
        decision.retry_after = MS * retry_ms;
        decision.reset_after = MS * (retry_ms + 5);
        decision
    }

    /// Returns a cache that was activated at time 0.
    fn active_cache(capacity: usize) -> DenialCache {
        let cache = DenialCache::new(capacity);
        cache.set_policy_hash(1, Duration::ZERO);
        cache
    }

    fn len(cache: &DenialCache) -> usize {
        cache.entries.as_ref().map_or(0, Cache::len)
    }

    fn retry_ms(cache: &DenialCache, id: DenialId, cost: u64, now_ms: u32) -> Option<u128> {
        Some(cache.get(id, cost, MS * now_ms)?.retry_after.as_millis())
    }

    #[test]
    fn a_denial_is_served_with_its_remaining_time_until_it_expires() {
        let cache = active_cache(10);
        cache.insert(7, 5, MS * 100, &denial(50));
        let mut expected = denial(30);
        expected.source = Source::Cached;
        assert_eq!(cache.get(7, 5, MS * 120), Some(expected));
        for (id, cost, now_ms, expected) in [
            (7, 4, 120, None),
            (7, 6, 120, None),
            (8, 5, 120, None),
            (7, 5, 149, Some(1)),
            (7, 5, 150, None),
        ] {
            assert_eq!(retry_ms(&cache, id, cost, now_ms), expected);
        }
        assert_eq!(len(&cache), 0, "the expired entry is removed");
    }

    #[test]
    fn a_long_denial_is_served_for_one_second_with_its_real_retry_time() {
        let cache = active_cache(10);
        cache.insert(7, 1, MS, &denial(86_400_000));
        assert_eq!(retry_ms(&cache, 7, 1, 1000), Some(86_399_001));
        assert_eq!(retry_ms(&cache, 7, 1, 1001), None);
    }

    #[test]
    fn only_denials_based_on_counts_and_with_a_retry_time_are_cached() {
        let cache = active_cache(10);
        let from = |source| {
            let mut decision = denial(9);
            decision.source = source;
            decision
        };
        let mut concurrency = denial(9);
        concurrency.window = Duration::ZERO;
        for (cost, decision) in [
            (1, Decision::allow(100, 3)),
            (1, concurrency),
            (1, denial(0)),
            (1, from(Source::Degraded)),
            (1, from(Source::Cached)),
            (0, denial(9)),
        ] {
            cache.insert(7, cost, MS, &decision);
            assert_eq!(len(&cache), 0, "cost {cost}: {decision:?}");
        }
        cache.insert(7, 1, MS, &from(Source::Forwarded));
        assert_eq!(len(&cache), 1);
    }

    #[test]
    fn a_policy_change_clears_the_cache_until_all_nodes_have_the_new_policies() {
        let cache = active_cache(10);
        cache.insert(7, 1, MS, &denial(100));
        cache.set_policy_hash(1, MS * 2);
        assert_eq!(retry_ms(&cache, 7, 1, 2), Some(99), "unchanged policies");
        cache.set_policy_hash(2, MS * 3);
        assert_eq!(retry_ms(&cache, 7, 1, 3), None);
        for started_ms in [1, 4, 10_003] {
            cache.insert(7, 1, MS * started_ms, &denial(100));
            assert_eq!(len(&cache), 0, "the node may have used the old policies");
        }
        cache.insert(7, 1, MS * 10_004, &denial(100));
        assert_eq!(retry_ms(&cache, 7, 1, 10_005), Some(99));
    }

    #[test]
    fn an_inactive_cache_neither_serves_nor_stores_denials() {
        let never_activated = DenialCache::new(10);
        never_activated.insert(7, 1, MS, &denial(100));
        assert_eq!(len(&never_activated), 0);

        let cache = active_cache(10);
        cache.insert(7, 1, MS, &denial(100));
        cache.suspend(MS);
        assert_eq!(retry_ms(&cache, 7, 1, 2), None);
        cache.insert(8, 1, MS * 2, &denial(100));
        cache.set_policy_hash(1, MS * 2);
        assert_eq!(retry_ms(&cache, 7, 1, 2), Some(99), "unchanged policies");
        assert_eq!(retry_ms(&cache, 8, 1, 2), None);

        cache.reset(MS * 2);
        cache.set_policy_hash(1, MS * 2);
        assert_eq!(retry_ms(&cache, 7, 1, 2), None, "another cluster");
    }

    #[test]
    fn a_response_in_flight_does_not_restore_an_invalidated_denial() {
        let cache = active_cache(1000);
        cache.insert(7, 1, MS, &denial(100));
        cache.invalidate(7, MS * 10);
        assert_eq!(retry_ms(&cache, 7, 1, 11), None);
        for id in 100..5000 {
            cache.invalidate(id * 1024 + 100, MS * 10);
        }
        cache.insert(7, 1, MS * 9, &denial(100));
        assert_eq!(retry_ms(&cache, 7, 1, 11), None);
        cache.insert(8, 1, MS * 9, &denial(100));
        assert_eq!(retry_ms(&cache, 8, 1, 11), Some(98), "another key");
        cache.insert(7, 1, MS * 11, &denial(100));
        assert_eq!(retry_ms(&cache, 7, 1, 12), Some(99), "a later call");
    }

    #[test]
    fn a_full_cache_evicts_unused_denials_first() {
        let cache = active_cache(20);
        for id in 0..200 {
            cache.insert(id, 1, MS, &denial(100));
            assert!(retry_ms(&cache, 0, 1, 2).is_some());
            assert!(len(&cache) <= 20);
        }
        let disabled = active_cache(0);
        disabled.insert(1, 1, MS, &denial(100));
        assert_eq!(retry_ms(&disabled, 1, 1, 2), None);
    }

    #[derive(Debug, Clone)]
    enum Step {
        /// Starts a call whose denial arrives `latency` steps later.
        Deny {
            id: DenialId,
            cost: u64,
            retry_ms: u32,
            latency: usize,
        },
        Get {
            id: DenialId,
            cost: u64,
        },
        Advance(u32),
        Invalidate(DenialId),
        SetPolicyHash(u64),
        Suspend,
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let deny = (0..6_u128, 1..5_u64, 0..40_u32, 0..4_usize);
        let step = prop_oneof![
            6 => deny.prop_map(|(id, cost, retry_ms, latency)| {
                Step::Deny { id, cost, retry_ms, latency }
            }),
            8 => (0..6_u128, 1..5_u64).prop_map(|(id, cost)| Step::Get { id, cost }),
            4 => (1..20_u32).prop_map(Step::Advance),
            1 => Just(Step::Advance(10_001)),
            1 => (0..6_u128).prop_map(Step::Invalidate),
            1 => (1..3_u64).prop_map(Step::SetPolicyHash),
            1 => Just(Step::Suspend),
        ];
        prop::collection::vec(step, 0..120)
    }

    /// A denial in the model, which never evicts and drops a denial only when it is invalidated.
    #[derive(Debug)]
    struct ModelDenial {
        id: DenialId,
        cost: u64,
        started_at: Duration,
        retry_ms: u32,
        arrival_step: usize,
        invalidated: bool,
    }

    proptest! {
        #[test]
        fn every_cached_denial_was_received_and_is_still_valid(
            capacity in 0..5_usize,
            steps in steps(),
        ) {
            let cache = active_cache(capacity);
            let mut now = MS * 1000;
            let mut policy_hash = 1;
            let mut suspended = false;
            let mut model: Vec<ModelDenial> = Vec::new();
            for (n, step) in steps.into_iter().enumerate() {
                match step {
                    Step::Deny { id, cost, retry_ms, latency } => model.push(ModelDenial {
                        id, cost, retry_ms,
                        started_at: now,
                        arrival_step: n + latency,
                        invalidated: false,
                    }),
                    Step::Get { id, cost } => if let Some(cached) = cache.get(id, cost, now) {
                        prop_assert!(!suspended && !cached.retry_after.is_zero());
                        prop_assert!(!cached.allowed && cached.source == Source::Cached);
                        let is_justified = model.iter().any(|real| {
                            real.id == id
                                && real.cost == cost
                                && real.arrival_step <= n
                                && !real.invalidated
                                && real.started_at + MS * real.retry_ms == now + cached.retry_after
                        });
                        prop_assert!(is_justified, "{:?} at {:?}", cached, now);
                    },
                    Step::Advance(ms) => now += MS * ms,
                    Step::Invalidate(id) => {
                        cache.invalidate(id, now);
                        for real in &mut model {
                            real.invalidated |= real.id == id;
                        }
                    }
                    Step::SetPolicyHash(hash) => {
                        cache.set_policy_hash(hash, now);
                        for real in &mut model {
                            real.invalidated |= hash != policy_hash;
                        }
                        (policy_hash, suspended) = (hash, false);
                    }
                    Step::Suspend => {
                        cache.suspend(now);
                        suspended = true;
                    }
                }
                for real in model.iter().filter(|real| real.arrival_step == n) {
                    cache.insert(real.id, real.cost, real.started_at, &denial(real.retry_ms));
                }
                prop_assert!(len(&cache) <= capacity);
            }
        }

        #[test]
        fn the_latest_denial_of_each_key_is_served_while_there_is_capacity(
            denials in prop::collection::vec((0..8_u128, 1..5_u64, 1..40_u32), 1..40),
        ) {
            let cache = active_cache(8);
            for &(id, cost, retry_ms) in &denials {
                cache.insert(id, cost, MS, &denial(retry_ms));
            }
            for id in 0..8 {
                let latest = denials.iter().rev().find(|denial| denial.0 == id);
                for cost in 1..5 {
                    let expected = latest.filter(|denial| denial.1 == cost);
                    let expected = expected.map(|denial| u128::from(denial.2));
                    prop_assert_eq!(retry_ms(&cache, id, cost, 1), expected);
                }
            }
        }
    }
}
