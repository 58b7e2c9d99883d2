//! A client that uses token buckets, calendar quotas, concurrency limits, overrides, blocks,
//! wait queues and charges, and records what it sees.

use std::cell::{Cell, RefMut};
use std::fmt::Write as _;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use rand::seq::IndexedRandom;
use rand::{random_bool, random_range};
use ratelimit_client::internal::avoid_owners;
use ratelimit_client::{Client, ClientBuilder};
use ratelimit_core::api::{Error, Reservation};
use ratelimit_core::decision::Decision;
use ratelimit_core::policy::{KeyOverride, OverrideLayer, OverrideLimits, OverridePatch};
use ratelimit_core::types::{Grant, Source};

use super::windows::{count_result, key};
use crate::invariants::{Guarantee, KeyHistory, LimitSpec};
use crate::machine::Environment;
use crate::recorder;
use crate::time::{Millis, SECOND, now, sleep};
use crate::world::{CALL_TIMEOUT, World};

pub(crate) const BUCKET: LimitSpec = LimitSpec {
    name: "bucket",
    fields: r#"limit = "2/s burst 4""#,
    guarantees: &[Guarantee::Bucket {
        burst: 4,
        per_second: 2,
    }],
};

/// Overrides change its type and its rate. See [`MORPHS`].
pub(crate) const MORPHING: LimitSpec = LimitSpec {
    name: "morphing",
    fields: r#"limit = "4/5s""#,
    guarantees: &[Guarantee::Bucket {
        burst: 4,
        per_second: 1,
    }],
};

/// Limits with different windows, each of which grants no more than [`MORPHING`] guarantees.
pub(crate) const MORPHS: [&str; 3] = ["1/s burst 4", "1/2s burst 4", "4/5s"];

pub(crate) const QUOTA: LimitSpec = LimitSpec {
    name: "quota",
    fields: r#"limit = "12/calendar-minute""#,
    guarantees: &[per_calendar_minute(12)],
};

pub(crate) const CONCURRENT: LimitSpec = LimitSpec {
    name: "concurrent",
    fields: "limit = \"2 concurrent\"\nmax_ttl = \"3s\"",
    guarantees: &[Guarantee::Concurrency { limit: 2 }],
};

pub(crate) const MIXED: LimitSpec = LimitSpec {
    name: "mixed",
    fields: r#"limits = ["3 concurrent", "2/s burst 4", "6/2s", "15/calendar-minute"]
max_ttl = "3s""#,
    guarantees: &[
        Guarantee::Concurrency { limit: 3 },
        BUCKET.guarantees[0],
        Guarantee::Window {
            limit: 6,
            window: 2 * SECOND,
        },
        per_calendar_minute(15),
    ],
};

/// Its overrides differ in their limits, so a decision reveals which one it has applied.
pub(crate) const PLAN: LimitSpec = LimitSpec {
    name: "plan",
    fields: r#"limit = "3/4s"
tier = { pro = "5/4s" }
override = { "key-*" = "4/4s" }"#,
    guarantees: &[Guarantee::Overrides {
        default: 4,
        window: 4 * SECOND,
    }],
};

const PRO_LIMIT: u64 = 5;

pub(crate) const LOGIN: LimitSpec = LimitSpec {
    name: "login",
    fields: "limit = \"2/s\"\nblock_for = \"3s\"",
    guarantees: &[
        Guarantee::Window {
            limit: 2,
            window: SECOND,
        },
        Guarantee::Block {
            duration: 3 * SECOND,
        },
    ],
};

/// Charges take its keys beyond the window about half of the time, and beyond the quota in the end.
pub(crate) const CHARGED: LimitSpec = LimitSpec {
    name: "charged",
    fields: r#"limits = ["10/2s", "120/calendar-minute"]"#,
    guarantees: &[
        Guarantee::Window {
            limit: 10,
            window: 2 * SECOND,
        },
        per_calendar_minute(120),
    ],
};

pub(crate) const POLICIES: [LimitSpec; 8] = [
    BUCKET, MORPHING, QUOTA, CONCURRENT, MIXED, PLAN, LOGIN, CHARGED,
];

/// The longest that a key takes to recover: the time to refill the slowest of [`MORPHS`].
const MAX_RECOVERY: Millis = 8 * SECOND;

/// How late a client may notice a deadline.
const TIMER_ROUNDING: Duration = Duration::from_millis(5);

/// The number of keys per policy. They are few, so that each reaches its limits.
pub(crate) const KEYS: u32 = 3;

pub(crate) const fn per_calendar_minute(limit: u64) -> Guarantee {
    Guarantee::Quota {
        limit,
        period: 60 * SECOND,
        utc_offset: 0,
    }
}

pub(crate) fn policy_file(policies: &[LimitSpec]) -> String {
    let mut text = String::new();
    for LimitSpec { name, fields, .. } in policies {
        writeln!(text, "[policy.{name}]\n{fields}").expect("writing to a string cannot fail");
    }
    text
}

/// Starts a client that runs until the returned flag is cleared.
pub(crate) fn start(world: &World) -> Rc<Cell<bool>> {
    let is_running = Rc::new(Cell::new(true));
    let is_forwarded = choose(&[false, true]);
    let mut builder = world.client();
    if is_forwarded {
        builder = avoid_owners(builder);
    }
    let environment = Rc::clone(world.environment());
    let keeps_running = Rc::clone(&is_running);
    world.spawn(async move {
        let caller = LimitCaller::new(builder, environment);
        while keeps_running.get() {
            let is_in_burst = caller.environment.is_in_burst();
            if random_bool(if is_in_burst { 0.5 } else { 0.08 }) {
                let caller = if random_bool(0.25) {
                    caller.waiting(choose(&[0, 300, SECOND]))
                } else {
                    caller.clone()
                };
                tokio::task::spawn_local(async move { caller.random_request().await });
            }
            if random_bool(if is_in_burst { 0.1 } else { 0.02 }) {
                let caller = caller.clone();
                tokio::task::spawn_local(async move { caller.random_charged_request().await });
            }
            sleep(2).await;
        }
    });
    is_running
}

/// Checks that a healthy, idle cluster grants every key again. It does not wait for the end of a
/// calendar period, but sets the usage as an admin would.
pub(crate) fn check_liveness(world: &mut World) {
    let builder = world.client();
    let environment = Rc::clone(world.environment());
    world.run_task(async move {
        let caller = LimitCaller::new(builder.timeout(Duration::from_secs(5)), environment);
        let keys = |policy| (0..KEYS).map(move |number| (policy, key(number)));
        let keys: Vec<_> = POLICIES.into_iter().flat_map(keys).collect();
        let recoveries = keys
            .iter()
            .map(|(policy, key)| caller.await_recovery(*policy, key));
        join_all(recoveries).await;
    });
}

pub(crate) fn choose<T: Copy>(items: &[T]) -> T {
    *items.choose(&mut rand::rng()).expect("not empty")
}

/// An override with its own `limits`.
pub(crate) fn override_with(limits: &str) -> KeyOverride {
    KeyOverride::limits(limits.parse().expect("the limits are valid"))
}

/// A client that checks each decision against the history of its key.
#[derive(Clone)]
pub(crate) struct LimitCaller {
    pub(crate) client: Client,
    environment: Rc<Environment>,
    /// If set, checks and reservations are waiters.
    max_wait: Option<Duration>,
}

/// A grant, and its index in the key's history.
pub(crate) struct RecordedGrant {
    grant: Grant,
    index: usize,
}

/// A reservation that its holder relies on, and the index of its grant.
pub(crate) struct Permit {
    pub(crate) reservation: Reservation,
    pub(crate) grant: usize,
}

impl LimitCaller {
    /// Must be called on the clients' machine.
    pub(crate) fn new(builder: ClientBuilder, environment: Rc<Environment>) -> Self {
        Self {
            client: builder.connect_lazy().expect("the options are valid"),
            environment,
            max_wait: None,
        }
    }

    /// The same client, but its checks and reservations wait for up to `max_wait`.
    pub(crate) fn waiting(&self, max_wait: Millis) -> Self {
        Self {
            max_wait: Some(Duration::from_millis(max_wait)),
            ..self.clone()
        }
    }

    async fn random_request(&self) {
        let key = &key(random_range(0..KEYS));
        let cost = random_range(1..=2);
        match random_range(0..100) {
            0..30 => {
                let policy = choose(&[BUCKET, MORPHING, QUOTA]);
                let grant = self.check(policy, key, cost).await;
                if let Some(grant) = grant.filter(|_| random_bool(0.2)) {
                    sleep(random_range(0..SECOND)).await;
                    self.refund(policy, key, grant).await;
                }
            }
            30..65 => {
                let policy = choose(&[BUCKET, QUOTA, CONCURRENT, CONCURRENT, MIXED, MIXED]);
                self.random_work(policy, key, cost).await;
            }
            65..70 => self.read_override(PLAN, key).await,
            70..90 => {
                self.check(choose(&[PLAN, PLAN, LOGIN]), key, 1).await;
            }
            90..93 if random_bool(0.2) => self.lift(MORPHING, key, OverrideLayer::Permanent).await,
            90..93 => {
                self.set_override(MORPHING, key, override_with(choose(&MORPHS)))
                    .await;
            }
            93..99 => self.change_plan(key).await,
            // Only one key, because its usage can no longer be checked.
            _ => self.reset(PLAN, "key-0").await,
        }
    }

    /// Charges a key, or makes a request that reveals whether its charges still count.
    async fn random_charged_request(&self) {
        let key = &key(random_range(0..KEYS));
        match random_range(0..10) {
            0..3 => {
                // The highest cost exceeds the window's whole limit.
                let cost = choose(&[0, 1, 2, 3, 5, 12]);
                self.charge(CHARGED, key, cost).await;
            }
            3..7 => {
                self.check(CHARGED, key, random_range(1..=2)).await;
            }
            _ => {
                self.read_usage(CHARGED, key).await;
            }
        }
    }

    /// Blocks are lifted more often than set, so that the layers beneath them mostly decide.
    async fn change_plan(&self, key: &str) {
        match random_range(0..10) {
            0 | 1 => self.lift(PLAN, key, OverrideLayer::Block).await,
            2 | 3 => {
                self.lift(PLAN, key, choose(&OverrideLayer::ALL)).await;
            }
            4 => self.pause(PLAN, key, choose(&[200, SECOND])).await,
            _ => self.set_override(PLAN, key, random_plan()).await,
        }
    }

    /// Holds a reservation, often for long enough to renew it, and then settles or abandons it.
    async fn random_work(&self, policy: LimitSpec, key: &str, estimate: u64) {
        let ttl = choose(&[600, 2 * SECOND]);
        let Some(permit) = self.reserve(policy, key, estimate, ttl).await else {
            return;
        };
        let duration = random_range(0..2 * SECOND);
        self.hold(policy, key, &permit, duration).await;
        if random_bool(0.2) {
            recorder::count("holder: abandoned");
            self.abandon(permit);
            return;
        }
        let actual = random_range(0..=estimate + 1);
        self.history(policy, key)
            .record_refund(permit.grant, estimate.saturating_sub(actual));
        count_result("settle", &permit.reservation.settle(actual).await);
    }

    async fn await_recovery(&self, policy: LimitSpec, key: &str) {
        let is_quota = |guarantee: &Guarantee| matches!(guarantee, Guarantee::Quota { .. });
        let has_quota = policy.guarantees.iter().any(is_quota);
        if has_quota && self.environment.history.borrow().has_wrong_clock() {
            return;
        }

        // The last holders take two seconds, and their permits may take two more to expire.
        let deadline = now() + 4 * SECOND + MAX_RECOVERY;
        let mut needs_reset = has_quota;
        for attempt in 0.. {
            if let Some(permit) = self.reserve(policy, key, 1, SECOND).await {
                return self.hold(policy, key, &permit, 0).await;
            }
            if now() > deadline {
                let result = self.client.peek(policy.name, key).await;
                let details = format!("{}/{key}: {result:?}", policy.name);
                recorder::violation("liveness", details);
                return;
            }
            if attempt == 0 && policy.name == PLAN.name {
                self.lift(PLAN, key, OverrideLayer::Block).await;
            }
            if needs_reset {
                let limits = policy.guarantees.iter();
                let used: Vec<_> = limits.map(|it| is_quota(it).then_some(0)).collect();
                self.history(policy, key).record_lowered_usage();
                let result = self.client.set_usage(policy.name, key, &used).await;
                count_result("set usage", &result);
                needs_reset = result.is_err();
            }
            sleep(SECOND / 2).await;
        }
    }

    /// Returns the grant, if the check was allowed.
    pub(crate) async fn check(
        &self,
        policy: LimitSpec,
        key: &str,
        cost: u64,
    ) -> Option<RecordedGrant> {
        let requested = now();
        let result = match self.max_wait {
            Some(max_wait) => {
                let call = self.client.wait(policy.name, key).cost(cost);
                call.max_wait(max_wait)
                    .await
                    .map(|granted| granted.decision)
            }
            None => self.client.check(policy.name, key).cost(cost).await,
        };
        let index = self.record(policy, key, cost, requested, result.as_ref())?;
        let grant = result.ok()?.grant?;
        Some(RecordedGrant { grant, index })
    }

    /// Returns whether the charge was acknowledged.
    pub(crate) async fn charge(&self, policy: LimitSpec, key: &str, cost: u64) -> bool {
        let requested = now();
        let result = self.client.charge(policy.name, key).cost(cost).await;
        count_result("charge", &result);
        let Ok(charge) = result else {
            return false;
        };
        if !charge.within_limit {
            recorder::count("charge: beyond the limit");
        }
        self.history(policy, key).record_charge(requested, cost);
        true
    }

    /// Checks the key's usage against its history. Returns whether it could be read.
    pub(crate) async fn read_usage(&self, policy: LimitSpec, key: &str) -> bool {
        let requested = now();
        let result = self.client.usage(policy.name, key).await;
        count_result("read usage", &result);
        let Ok(report) = result else {
            return false;
        };
        let faults = self.environment.history.borrow();
        self.history(policy, key)
            .check_usage(requested, &report.limits, &faults);
        true
    }

    /// A check that may be decided from a lease.
    pub(crate) async fn decide(&self, policy: LimitSpec, key: &str, cost: u64) -> Option<Decision> {
        // The key needs a history before its owner grants a lease.
        drop(self.history(policy, key));
        let requested = now();
        let result = self.client.check(policy.name, key).cost(cost).await;
        let grant = self.record(policy, key, cost, requested, result.as_ref());
        if grant.is_some() {
            recorder::count(match &result {
                Ok(decision) if decision.source == Source::Leased => "lease: spent locally",
                _ => "lease: granted by the owner",
            });
        }
        result.ok()
    }

    pub(crate) async fn refund(
        &self,
        policy: LimitSpec,
        key: &str,
        RecordedGrant { grant, index }: RecordedGrant,
    ) {
        self.history(policy, key)
            .record_refund(index, grant.permits());
        count_result("refund", &self.client.refund(policy.name, key, grant).await);
    }

    /// The permit counts as held until [`Self::hold`] returns.
    pub(crate) async fn reserve(
        &self,
        policy: LimitSpec,
        key: &str,
        estimate: u64,
        ttl: Millis,
    ) -> Option<Permit> {
        let requested = now();
        let mut call = self.client.reserve(policy.name, key, estimate);
        if let Some(max_wait) = self.max_wait {
            call = call.max_wait(max_wait);
        }
        let result = call.ttl(Duration::from_millis(ttl)).await;

        // The response may have taken longer than the time to live.
        if let Ok(reserved) = &result
            && is_lost_within(&reserved.reservation, 1).await
        {
            return None;
        }
        let decision = match &result {
            Err(Error::RateLimitExceeded { decisions, .. }) if self.max_wait.is_none() => {
                Ok(&decisions[0])
            }
            result => result.as_ref().map(|reserved| &reserved.decision),
        };
        let grant = self.record(policy, key, estimate, requested, decision)?;
        let reservation = result.ok()?.reservation;
        Some(Permit { reservation, grant })
    }

    /// Relies on `permit` for `duration`, or until the client reports its loss.
    pub(crate) async fn hold(
        &self,
        policy: LimitSpec,
        key: &str,
        permit: &Permit,
        duration: Millis,
    ) {
        if is_lost_within(&permit.reservation, duration).await {
            recorder::count("holder: lost");
        }
        self.history(policy, key).record_release(permit.grant);
    }

    /// Stops renewing a reservation but leaves it open, as a crash would. Returns its token.
    pub(crate) fn abandon(&self, permit: Permit) -> String {
        self.client.detach(permit.reservation)
    }

    /// Renews an abandoned reservation. If that succeeds, its holder relies on it again.
    pub(crate) async fn resume(&self, policy: LimitSpec, key: &str, token: &str, grant: usize) {
        let reservation = self
            .client
            .reservation_from_token(token)
            .expect("the token is valid");
        if reservation.renew().await.is_ok() {
            let faults = self.environment.history.borrow();
            self.history(policy, key).record_renewal(grant, &faults);
        }
    }

    pub(crate) async fn set_override(&self, policy: LimitSpec, key: &str, value: KeyOverride) {
        let layer = value.layer();
        let limit = Some(limit_of(&value));
        let change = self
            .history(policy, key)
            .record_override(layer, limit, value.expires_in_ms);
        let patch = OverridePatch::replace(value);
        let result = self.client.set_override(policy.name, key, patch).await;
        count_result("override", &result);
        if result.is_ok() {
            self.history(policy, key)
                .record_override_acknowledged(change);
        }
    }

    pub(crate) async fn pause(&self, policy: LimitSpec, key: &str, duration: Millis) {
        let change = self.history(policy, key).record_pause(duration);
        let duration = Duration::from_millis(duration);
        let result = self.client.pause(policy.name, key, duration).await;
        count_result("pause", &result);
        if result.is_ok() {
            self.history(policy, key)
                .record_override_acknowledged(change);
        }
    }

    pub(crate) async fn lift(&self, policy: LimitSpec, key: &str, layer: OverrideLayer) {
        let change = self.history(policy, key).record_override(layer, None, None);
        let result = self.client.delete_override(policy.name, key, layer).await;
        count_result("override", &result);
        if result.is_ok() {
            self.history(policy, key)
                .record_override_acknowledged(change);
        }
    }

    async fn read_override(&self, policy: LimitSpec, key: &str) {
        let requested = now();
        let layer = choose(&OverrideLayer::ALL);
        let result = self
            .client
            .get_override_layer(policy.name, key, layer)
            .await;
        count_result("read override", &result);
        if let Ok(value) = result {
            let faults = self.environment.history.borrow();
            let history = self.history(policy, key);
            history.check_read_override(requested, layer, value.as_ref().map(limit_of), &faults);
        }
    }

    pub(crate) async fn reset(&self, policy: LimitSpec, key: &str) {
        let reset = self.history(policy, key).record_reset();
        let result = self.client.reset(policy.name, key).await;
        count_result("reset", &result);
        if result.is_ok() {
            self.history(policy, key).record_reset_acknowledged(reset);
        }
    }

    fn record(
        &self,
        policy: LimitSpec,
        key: &str,
        cost: u64,
        requested: Millis,
        result: Result<&Decision, &Error>,
    ) -> Option<usize> {
        let outcome = match result {
            Ok(decision) if decision.allowed => "granted",
            Ok(_) | Err(Error::RateLimitExceeded { .. }) => "denied",
            Err(error) => {
                tracing::debug!("{}/{key}: {error}", policy.name);
                "failed"
            }
        };
        recorder::count(&format!("{}: {outcome}", policy.name));
        if let Some(max_wait) = self.max_wait {
            recorder::count(&format!("waiter: {outcome}"));
            let waited = Duration::from_millis(now() - requested);
            if waited > max_wait + CALL_TIMEOUT + TIMER_ROUNDING {
                let details = format!("{}/{key}: {result:?} after {waited:?}", policy.name);
                recorder::violation("W1: a waiter is answered by its deadline", details);
            }
        }

        let decision = result.ok().filter(|decision| !decision.is_degraded())?;
        let decided_since = match self.max_wait {
            None => requested,
            Some(_) => self.first_counted(policy, key, cost, requested),
        };
        let faults = self.environment.history.borrow();
        self.history(policy, key)
            .record_decision(decided_since, cost, decision, &faults)
    }

    /// The earliest time at which a waiter can have been granted. The time of its request will not
    /// do: a grant that took longer than a window would count towards no window at all.
    fn first_counted(&self, policy: LimitSpec, key: &str, cost: u64, requested: Millis) -> Millis {
        let verdicts = self.environment.denials.borrow();
        let mut grants = verdicts.counted(policy.name, key).iter();
        let first = grants.find(|grant| grant.cost == cost && grant.decided >= requested);
        first.expect("an owner has counted the grant").decided
    }

    fn history(&self, policy: LimitSpec, key: &str) -> RefMut<'_, KeyHistory> {
        let history = self.environment.limit_history.borrow_mut();
        RefMut::map(history, |history| history.key(policy, key))
    }
}

/// The limit by which the history identifies an override: 0 for a block.
fn limit_of(value: &KeyOverride) -> u64 {
    match value.limits.as_ref().expect("every override has limits") {
        OverrideLimits::Limits(limits) => limits.as_slice().first().map_or(0, |it| it.permits()),
        OverrideLimits::Tier(_) => PRO_LIMIT,
    }
}

fn random_plan() -> KeyOverride {
    let value = match random_range(0..6) {
        0 => KeyOverride::blocked(),
        1 => KeyOverride::tier("pro"),
        _ => override_with(&format!("{}/4s", random_range(PRO_LIMIT + 1..30))),
    };
    if random_bool(0.4) {
        value.expires_in(Duration::from_secs(choose(&[1, 3])))
    } else {
        value
    }
}

async fn is_lost_within(reservation: &Reservation, span: Millis) -> bool {
    let span = Duration::from_millis(span);
    let loss = tokio::time::timeout(span, reservation.renewal_failed());
    loss.await.is_ok()
}
