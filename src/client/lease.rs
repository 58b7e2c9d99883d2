//! Leases: permits that a node has already counted, and that this client spends on its own.
//!
//! A bucket counts until a window after its end, so a permit is covered if it is spent before the
//! bucket in which it was counted ends. The node says how long that is. The client measures it
//! from before it sent the request, with a margin for drift, and then refunds what is left.
//!
//! Suppose that the bucket has 500 ms left, and that the response takes 20 ms. The lease expires
//! 450 ms after the request was sent, so the client can spend it for 430 ms.
//!
//! This module decides what a check does next, and the driver sends the requests.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fmt, iter};

use arc_swap::{ArcSwap, ArcSwapOption};
use crossbeam_utils::CachePadded;
use parking_lot::Mutex;
use ratelimit_core::api::{Check, to_target};
use ratelimit_core::decision::Decision;
use ratelimit_core::protocol::client::Receipt;
use ratelimit_core::runtime::lease_clock;
use ratelimit_core::types::{Backoff, Grant, Source};
use tokio::sync::{SetOnce, watch};

use super::denial_cache::DenialId;

/// The maximum number of keys with leases. Further hot keys use ordinary checks.
const MAX_HOT_KEYS: usize = 1024;

/// A key is hot once it has needed a node for this many checks within one second.
const HOT_CHECKS: u64 = 8;

/// The size of [`HeatSketch`].
const HEAT_CELLS: usize = 4096;

/// A key that has not needed a node for this long may be forgotten. No lease lasts as long.
const IDLE_TIME: Duration = Duration::from_secs(2);

/// The factor by which leases grow while they run out. The smallest is this many times the cost.
const GROWTH: u64 = 4;

/// The pause after a lease that was of no use.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(1), MAX_BACKOFF);
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// Checks do not start to wait for a request that is older than this, because its node may be down.
const MAX_JOIN_AGE: Duration = Duration::from_millis(50);

/// The leases of one client.
pub(crate) struct LeaseTable {
    /// Sorted by name. Replaced only while `swept_at` is locked.
    keys: ArcSwap<Vec<Arc<LeasedKey>>>,
    swept_at: Mutex<Duration>,
    heat: HeatSketch,
    closed: AtomicBool,
    /// Has one receiver for each [`LeaseHolder`].
    holders: watch::Sender<()>,
}

/// What a check does if it has found no leased permits.
pub(crate) enum LeaseStep {
    /// Nothing more: a lease has arrived meanwhile.
    Spent(Decision),
    /// Request a lease along with the check.
    Request(LeaseHolder),
    /// Wait for another check's request, which ends before this check's deadline.
    Wait(Arc<Lease>),
    /// Send an ordinary check.
    Bypass,
}

/// What happens to the unspent permits of a lease that is revoked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Revocation {
    Refund,
    /// The key's counts are being replaced, so a refund would remove permits of later grants.
    Forfeit,
}

impl LeaseTable {
    /// Returns `None` if the system has no suitable clock.
    pub(crate) fn new() -> Option<Self> {
        lease_clock().map(|_| Self {
            keys: ArcSwap::default(),
            swept_at: Mutex::default(),
            heat: HeatSketch::new(),
            closed: AtomicBool::new(false),
            holders: watch::Sender::default(),
        })
    }

    /// Grants `check` from its key's lease, if possible.
    #[inline]
    pub(crate) fn spend(&self, check: &Check<'_>) -> Option<Decision> {
        let keys = self.keys.load();
        let index = position(&keys, check).ok()?;
        let lease = keys[index].lease.load();
        lease.as_ref()?.spend(check.permits(), lease_clock()?)
    }

    /// Decides how to go on with a check for which [`Self::spend`] has failed. `now` and `deadline`
    /// are on the client's stopwatch.
    pub(crate) fn next_step(
        &self,
        check: &Check<'_>,
        id: DenialId,
        now: Duration,
        deadline: Duration,
    ) -> LeaseStep {
        let is_hot = self.heat.record(id, now);
        let Some(key) = self.find(check, is_hot, now) else {
            return LeaseStep::Bypass;
        };

        let mut demand = key.demand.lock();
        if demand.is_evicted || self.closed.load(Ordering::SeqCst) {
            return LeaseStep::Bypass;
        }

        let Some(clock) = lease_clock() else {
            return LeaseStep::Bypass;
        };
        demand.last_seen = now;

        // The key may have a lease that is still being requested, has just arrived, or is over.
        let mut was_used = false;
        if let Some(lease) = key.lease.load_full() {
            if !lease.answered.initialized() {
                let joins = lease.deadline <= deadline && now <= lease.started_at + MAX_JOIN_AGE;
                return if joins {
                    LeaseStep::Wait(lease)
                } else {
                    LeaseStep::Bypass
                };
            }
            if let Some(decision) = lease.spend(check.permits(), clock) {
                return LeaseStep::Spent(decision);
            }
            key.lease.store(None);
            was_used = demand.adapt(&lease, clock, now);
        }

        // `is_hot` counts only the checks that needed a node, so it misses those that a lease has
        // granted. Also request a new lease if the last one was used.
        let is_in_demand = is_hot || was_used;
        if now < demand.resume_at || !is_in_demand {
            return LeaseStep::Bypass;
        }

        let lease = Arc::new(Lease {
            id,
            started_at: now,
            deadline,
            requested_at: clock,
            ..Lease::default()
        });
        key.lease.store(Some(Arc::clone(&lease)));
        let cost = check.permits();
        let extra = demand.size.max(cost.saturating_mul(GROWTH));
        LeaseStep::Request(LeaseHolder {
            lease,
            want: cost.saturating_add(extra),
            _registration: self.holders.subscribe(),
        })
    }

    /// Looks up the check's key, and adds it if it is hot and there is room.
    fn find(&self, check: &Check<'_>, is_hot: bool, now: Duration) -> Option<Arc<LeasedKey>> {
        let keys = self.keys.load();
        if let Ok(index) = position(&keys, check) {
            return Some(Arc::clone(&keys[index]));
        }

        // Validation bounds the length of the names.
        if !is_hot || to_target(check).is_err() {
            return None;
        }

        let mut swept_at = self.swept_at.lock();
        if now >= *swept_at + IDLE_TIME {
            *swept_at = now;
            let mut keys = Vec::clone(&self.keys.load());
            keys.retain(|key| !key.evict_if_idle(now));
            self.keys.store(Arc::new(keys));
        }

        // Search again, because another thread may have added the key before the lock was taken.
        let keys = self.keys.load();
        let index = match position(&keys, check) {
            Ok(index) => return Some(Arc::clone(&keys[index])),
            Err(_) if keys.len() >= MAX_HOT_KEYS => return None,
            Err(index) => index,
        };
        let key = Arc::new(LeasedKey {
            policy: check.policy().into(),
            key: check.key().into(),
            lease: ArcSwapOption::empty(),
            demand: Mutex::new(Demand {
                last_seen: now,
                ..Demand::default()
            }),
        });
        let mut keys = Vec::clone(&keys);
        keys.insert(index, Arc::clone(&key));
        self.keys.store(Arc::new(keys));
        Some(key)
    }

    /// Ends the leases on the counts `id`, including any that is still being requested. Several
    /// keys can share their counts, as the addresses of an IPv6 prefix do.
    pub(crate) fn revoke(&self, id: DenialId, revocation: Revocation) {
        for lease in self.leases().iter().filter(|lease| lease.id == id) {
            if revocation == Revocation::Forfeit {
                lease.is_forfeited.store(true, Ordering::SeqCst);
            }
            lease.ended.set(()).ok();
        }
    }

    /// Ends all leases and refuses new ones. Resolves once their holders have finished.
    pub(crate) async fn close(&self) {
        self.closed.store(true, Ordering::SeqCst);
        for lease in self.leases() {
            lease.ended.set(()).ok();
        }
        self.holders.closed().await;
    }

    fn leases(&self) -> Vec<Arc<Lease>> {
        let keys = self.keys.load();
        let leases = keys.iter().filter_map(|key| {
            // Waits for a lease that is being created.
            let _demand = key.demand.lock();
            key.lease.load_full()
        });
        leases.collect()
    }
}

impl fmt::Debug for LeaseTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaseTable")
            .field("keys", &self.keys.load().len())
            .finish_non_exhaustive()
    }
}

#[inline]
fn position(keys: &[Arc<LeasedKey>], check: &Check<'_>) -> Result<usize, usize> {
    keys.binary_search_by(|key| (&*key.key, &*key.policy).cmp(&(check.key(), check.policy())))
}

struct LeasedKey {
    policy: Box<str>,
    key: Box<str>,
    /// Replaced only while `demand` is locked, and never while its request is in flight.
    lease: ArcSwapOption<Lease>,
    demand: Mutex<Demand>,
}

impl LeasedKey {
    fn evict_if_idle(&self, now: Duration) -> bool {
        let mut demand = self.demand.lock();
        let lease = self.lease.load();
        demand.is_evicted = now >= demand.last_seen + IDLE_TIME
            && lease.as_ref().is_none_or(|lease| lease.ended.initialized());
        demand.is_evicted
    }
}

/// What a key's past leases say about its next one. Times are on the client's stopwatch.
#[derive(Debug, Default)]
struct Demand {
    /// The number of extra permits to ask for.
    size: u64,
    /// The number of leases in a row that were of no use, although the key was within its limit.
    useless_leases: u32,
    /// No lease is requested before this time.
    resume_at: Duration,
    last_seen: Duration,
    is_evicted: bool,
}

impl Demand {
    /// Ends `lease` and learns from it. Returns whether any of it was spent.
    fn adapt(&mut self, lease: &Lease, clock: Duration, now: Duration) -> bool {
        let unspent = lease.end();
        let terms = lease.terms.get();
        let spent = terms.map_or(0, |terms| terms.extra - unspent);
        if let Some(terms) = terms.filter(|terms| terms.extra > 0) {
            // Grow after a lease that did not last, and shrink after one that expired with permits
            // left.
            let ran_out = unspent == 0 || clock < terms.expires_at;
            self.size = if ran_out {
                self.size.max(spent.saturating_mul(GROWTH))
            } else {
                (self.size / 2).max(spent.saturating_mul(2))
            };
        }

        // After a lease that was of no use, pause: until the retry time if the key is over its
        // limit, and otherwise for twice as long as the last time.
        if spent > 0 {
            self.useless_leases = 0;
        } else if let Some(terms) = terms.filter(|terms| !terms.decision.allowed) {
            self.resume_at = lease.started_at + terms.decision.retry_after.min(MAX_BACKOFF);
        } else {
            self.useless_leases = self.useless_leases.saturating_add(1);
            self.resume_at = now + BACKOFF.delay_after(self.useless_leases);
        }
        spent > 0
    }
}

/// One lease, from its request to its refund.
#[derive(Debug, Default)]
pub(crate) struct Lease {
    id: DenialId,
    /// When the request started and when it times out, on the client's stopwatch.
    started_at: Duration,
    deadline: Duration,
    /// A time before the request was sent, on the lease clock.
    requested_at: Duration,
    terms: OnceLock<Terms>,
    /// The permits that can be spent, if positive. It is the only field that a local check writes.
    left: CachePadded<AtomicI64>,
    /// What was left when the lease ended.
    unspent: OnceLock<u64>,
    /// The request has succeeded or failed.
    answered: SetOnce<()>,
    ended: SetOnce<()>,
    is_forfeited: AtomicBool,
    fork_guard: forkguard::Guard,
}

#[derive(Debug)]
struct Terms {
    /// The decision on the check that requested the lease.
    decision: Decision,
    extra: u64,
    /// On the lease clock.
    expires_at: Duration,
}

impl Lease {
    #[inline]
    fn spend(&self, cost: u64, clock: Duration) -> Option<Decision> {
        let terms = self.terms.get()?;
        if clock >= terms.expires_at || self.ended.initialized() || self.is_inherited() {
            return None;
        }
        let left = self.take(i64::try_from(cost).ok()?)?;
        let age = clock.saturating_sub(self.requested_at);
        let mut decision = terms.decision;
        decision.remaining = decision.remaining.saturating_add(left);
        decision.reset_after = decision.reset_after.saturating_sub(age);
        decision.replenish_after = decision.replenish_after.saturating_sub(age);
        decision.source = Source::Leased;
        decision.grant = decision.grant.map(|grant| Receipt::of(grant).grant(cost));
        Some(decision)
    }

    /// Whether this is a copy made by `fork`. Its permits are the parent's to spend or refund.
    #[inline]
    fn is_inherited(&self) -> bool {
        // A guard reports each fork only once, so keep the original as it is.
        self.fork_guard.clone().detected_fork()
    }

    /// Takes `cost` permits or none, and returns how many are left.
    #[inline]
    fn take(&self, cost: i64) -> Option<u64> {
        let before = if cost == 1 {
            // Faster under contention. It fails only if nothing is left, so it loses no permits.
            self.left.fetch_sub(1, Ordering::Relaxed)
        } else {
            let subtract = |left| (left >= cost).then(|| left - cost);
            self.left
                .try_update(Ordering::Relaxed, Ordering::Relaxed, subtract)
                .ok()?
        };
        u64::try_from(before - cost).ok()
    }

    /// Ends a lease that has been answered, and returns how many permits were not spent. The swap
    /// and [`Self::take`] modify the same atomic, so each permit goes to exactly one of them.
    fn end(&self) -> u64 {
        self.ended.set(()).ok();
        let swap = || u64::try_from(self.left.swap(0, Ordering::Relaxed)).unwrap_or(0);
        *self.unspent.get_or_init(swap)
    }

    /// Resolves once the request has succeeded or failed. Cancel safe.
    pub(crate) async fn answered(&self) {
        self.answered.wait().await;
    }
}

/// The duty to request a lease and to refund its unspent permits. Dropping the holder ends the
/// lease, and wakes the checks that wait for it.
#[derive(Debug)]
pub(crate) struct LeaseHolder {
    lease: Arc<Lease>,
    want: u64,
    _registration: watch::Receiver<()>,
}

impl LeaseHolder {
    /// The number of permits to request, including the check's cost.
    pub(crate) const fn want(&self) -> u64 {
        self.want
    }

    /// Makes the node's response available to other checks. Returns when the lease expires, on the
    /// client's stopwatch.
    pub(crate) fn activate(&self, decision: Decision, extra: u64, valid_for_ms: u64) -> Duration {
        let lease = &self.lease;
        // Give up a tenth, in case this machine's clock is slower than the node's.
        let valid_for = Duration::from_millis(valid_for_ms) * 9 / 10;
        let extra = decision.grant.map_or(0, |_| extra);
        let left = i64::try_from(extra).unwrap_or(i64::MAX);
        lease.left.store(left, Ordering::Relaxed);
        lease.terms.get_or_init(|| Terms {
            decision,
            extra,
            expires_at: lease.requested_at + valid_for,
        });
        lease.answered.set(()).ok();
        lease.started_at + valid_for
    }

    /// Resolves if the lease is ended before it expires. Cancel safe.
    pub(crate) async fn ended(&self) {
        self.lease.ended.wait().await;
    }

    /// Ends the lease, and returns the permits to refund.
    pub(crate) fn finish(&self) -> Option<Grant> {
        let cost = self.lease.end();
        let grant = self.lease.terms.get()?.decision.grant?;
        let is_forfeited = self.lease.is_forfeited.load(Ordering::SeqCst);
        let is_due = cost > 0 && !is_forfeited && !self.lease.is_inherited();
        is_due.then_some(Receipt::of(grant).grant(cost))
    }
}

impl Drop for LeaseHolder {
    fn drop(&mut self) {
        self.lease.ended.set(()).ok();
        self.lease.answered.set(()).ok();
    }
}

/// Counts the checks of each key in the current second, approximately and in fixed memory.
///
/// Each cell holds a tag of 32 bits for a key, 24 bits of the second, and a count of 8 bits. Keys
/// that share a cell compete for it by majority vote (Boyer and Moore). An error or a lost update
/// only changes when a key starts to use leases.
struct HeatSketch(Box<[AtomicU64]>);

impl HeatSketch {
    fn new() -> Self {
        let cells = iter::repeat_with(AtomicU64::default);
        Self(cells.take(HEAT_CELLS).collect())
    }

    /// Counts a check, and returns whether its key is hot.
    fn record(&self, id: DenialId, now: Duration) -> bool {
        const COUNT: u64 = 0xff;
        const SECOND: u64 = 0xffff_ff00;

        let cell = &self.0[(id % HEAT_CELLS as u128) as usize];
        let tag = ((id >> 32) & 0xffff_ffff) as u64;
        let label = (tag << 32) | ((now.as_secs() << 8) & SECOND);

        let old = cell.load(Ordering::Relaxed);
        let count = old & COUNT;
        let new = if old & !COUNT == label {
            // The cell already counts this key in this second.
            label | (count + 1).min(COUNT)
        } else if old & SECOND == label & SECOND && count > 1 {
            // The cell counts another key in this second: vote against that key.
            old - 1
        } else {
            // The cell is out of date or outvoted: take it over.
            label | 1
        };
        cell.store(new, Ordering::Relaxed);
        new & !COUNT == label && new & COUNT >= HOT_CHECKS
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::os::unix::process::CommandExt;
    use std::process::Command;
    use std::{io, thread};

    use futures_util::FutureExt;
    use ratelimit_core::runtime::isolate_test;
    use ratelimit_core::types::{RefundTag, SlotTime};

    use super::*;

    const CHECK: Check<'static> = Check::new("api", "hot");
    const ID: DenialId = 7;
    const MS: Duration = Duration::from_millis(1);
    const TIMEOUT: Duration = Duration::from_secs(1);
    /// Long enough that the real clock never ends a lease.
    const VALID_FOR_MS: u64 = 1_000_000;

    fn grant(cost: u64) -> Grant {
        let at = SlotTime::from_ms(5);
        let tag = RefundTag([7; 4]);
        Receipt::new(at, tag).grant(cost)
    }

    fn granted() -> Decision {
        let mut decision = Decision::allow(1000, 500);
        decision.grant = Some(grant(1));
        decision
    }

    fn request(table: &LeaseTable, check: &Check<'_>, now: Duration) -> Option<LeaseHolder> {
        match table.next_step(check, ID, now, now + TIMEOUT) {
            LeaseStep::Request(holder) => Some(holder),
            _ => None,
        }
    }

    /// Returns a table in which `CHECK` has just become hot, and its first request.
    fn hot_table() -> (LeaseTable, LeaseHolder) {
        let table = LeaseTable::new().unwrap();
        for _ in 1..HOT_CHECKS {
            assert!(request(&table, &CHECK, Duration::ZERO).is_none());
        }
        assert!(table.keys.load().is_empty());
        let holder = request(&table, &CHECK, Duration::ZERO).unwrap();
        (table, holder)
    }

    fn leased(extra: u64) -> (LeaseTable, LeaseHolder) {
        let (table, holder) = hot_table();
        holder.activate(granted(), extra, VALID_FOR_MS);
        (table, holder)
    }

    #[test]
    fn a_lease_grants_its_own_key_until_it_is_finished() {
        let (table, holder) = leased(10);
        let decision = table.spend(&CHECK.cost(3)).unwrap();
        assert_eq!((decision.source, decision.remaining), (Source::Leased, 507));
        assert_eq!(decision.grant, Some(grant(3)));
        assert_eq!(table.spend(&CHECK.cost(8)), None);
        assert_eq!(table.spend(&Check::new("other", "hot")), None);
        assert_eq!(table.spend(&Check::new("api", "other")), None);
        assert_eq!(holder.finish(), Some(grant(7)));
        assert_eq!(table.spend(&CHECK), None);
    }

    #[test]
    fn a_lease_expires_a_tenth_early_measured_from_its_request() {
        let (_table, holder) = hot_table();
        assert_eq!(holder.activate(granted(), 10, 500), MS * 450);
        let end = holder.lease.requested_at + MS * 450;
        assert!(holder.lease.spend(1, end.saturating_sub(MS)).is_some());
        assert!(holder.lease.spend(1, end).is_none());
    }

    #[test]
    fn each_permit_is_either_spent_or_refunded() {
        const EXTRA: u64 = 200_000;
        let (table, holder) = leased(EXTRA);
        let spend_all = |cost| {
            let grants = iter::from_fn(|| table.spend(&CHECK.cost(cost)));
            grants.count() as u64 * cost
        };
        thread::scope(|scope| {
            let spenders = [1, 1, 3].map(|cost| scope.spawn(move || spend_all(cost)));
            while holder.lease.left.load(Ordering::Relaxed) > 150_000 {
                thread::yield_now();
            }
            let refunded = holder.finish().map_or(0, |rest| rest.permits());
            let spent: u64 = spenders.into_iter().map(|it| it.join().unwrap()).sum();
            assert_eq!(spent + refunded, EXTRA);
        });
    }

    #[test]
    fn a_forked_process_neither_spends_nor_refunds_its_parents_lease() {
        // A child would briefly keep the files and sockets of other tests open.
        if !isolate_test("a_forked_process_neither_spends") {
            return;
        }
        let (_table, holder) = leased(10);
        let lease = Arc::clone(&holder.lease);
        let clock = holder.lease.requested_at;
        let in_child = move || {
            if holder.lease.spend(1, clock).is_some() || holder.finish().is_some() {
                return Err(io::ErrorKind::Other.into());
            }
            Ok(())
        };
        let mut command = Command::new("true");
        #[expect(unsafe_code, reason = "the test must run between fork and exec")]
        // SAFETY: the closure does not allocate, and takes no lock that another thread uses.
        unsafe {
            command.pre_exec(in_child);
        }
        assert!(command.status().unwrap().success());
        assert!(lease.spend(10, clock).is_some());
    }

    #[test]
    fn checks_wait_for_a_recent_request_that_ends_before_their_deadline() {
        let (table, holder) = hot_table();
        let step = |now, deadline| table.next_step(&CHECK, ID, now, deadline);
        assert!(matches!(step(MS, TIMEOUT / 2), LeaseStep::Bypass));
        assert!(matches!(step(MS * 51, TIMEOUT * 2), LeaseStep::Bypass));
        let LeaseStep::Wait(lease) = step(MS, TIMEOUT) else {
            panic!("the check does not wait");
        };
        assert!(lease.answered().now_or_never().is_none());
        drop(holder);
        assert!(lease.answered().now_or_never().is_some());
    }

    #[test]
    fn leases_grow_when_they_run_out_and_shrink_when_they_expire() {
        let (table, _first) = leased(100);
        assert!(table.spend(&CHECK.cost(100)).is_some());
        let second = request(&table, &CHECK, MS).unwrap();
        assert_eq!(second.want(), 401);
        second.activate(granted(), 400, 0);
        assert!(request(&table, &CHECK, MS).is_none());
        assert_eq!(request(&table, &CHECK, MS * 2).unwrap().want(), 201);
    }

    #[test]
    fn a_key_that_gets_nothing_extra_backs_off_exponentially() {
        let (table, _first) = leased(0);
        let requests = (0..100).filter(|&ms| {
            let holder = request(&table, &CHECK, MS * ms);
            holder.map(|it| it.activate(granted(), 0, 0)).is_some()
        });
        assert_eq!(requests.collect::<Vec<_>>(), [1, 4, 9, 18, 35, 68]);
    }

    #[test]
    fn revoking_ends_a_lease_even_before_it_arrives() {
        for (revocation, rest) in [
            (Revocation::Refund, Some(grant(10))),
            (Revocation::Forfeit, None),
        ] {
            let (table, holder) = hot_table();
            table.revoke(ID + 1, revocation);
            assert!(holder.ended().now_or_never().is_none());
            table.revoke(ID, revocation);
            holder.activate(granted(), 10, VALID_FOR_MS);
            assert_eq!(table.spend(&CHECK), None);
            assert_eq!(holder.finish(), rest);
        }
    }

    #[test]
    fn closing_waits_for_the_holders_and_refuses_new_leases() {
        let (table, holder) = leased(10);
        assert!(table.close().now_or_never().is_none());
        assert_eq!(table.spend(&CHECK), None);
        drop(holder);
        assert!(table.close().now_or_never().is_some());
        assert!(request(&table, &CHECK, MS).is_none());
    }

    #[test]
    fn the_table_is_bounded_and_forgets_idle_keys() {
        let table = LeaseTable::new().unwrap();
        let add = |key: &str, now| table.find(&Check::new("api", key), true, now).is_some();
        assert!((0..MAX_HOT_KEYS).all(|n| add(&n.to_string(), MS)));
        assert!(!add("more", MS));
        assert!(add("more", IDLE_TIME * 2));
        assert_eq!(table.keys.load().len(), 1);
    }
}
