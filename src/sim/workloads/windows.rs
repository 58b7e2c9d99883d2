//! Clients that use every kind of request at random, and record the grants that they receive.

use std::cell::Cell;
use std::convert::identity;
use std::fmt::Write as _;
use std::rc::Rc;
use std::time::Duration;

use rand::seq::IndexedRandom;
use rand::{random_bool, random_range};
use ratelimit_client::Client;
use ratelimit_client::internal::avoid_owners;
use ratelimit_core::api::{AtomicDecision, Check, Error, Reservation};
use ratelimit_core::decision::Decision;
use ratelimit_core::policy::{Durability, Limit};
use ratelimit_core::protocol::client::Receipt;
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::types::Source;

use crate::invariants::{GrantId, GrantRecord, PolicySpec};
use crate::machine::{Environment, variant_name};
use crate::recorder;
use crate::time::{Millis, SECOND, now, sleep};
use crate::world::World;

/// Rarely denies, so every grant reveals whether an earlier one was lost.
const COUNTER: PolicySpec = policy("counter", 5000, 12 * SECOND, Durability::Process);
const SYNCED: PolicySpec = policy("synced", 5000, 12 * SECOND, Durability::Fsync);
const VOLATILE: PolicySpec = policy("volatile", 60, 5 * SECOND, Durability::None);
/// Mostly denies.
const TIGHT: PolicySpec = policy("tight", 4, 2 * SECOND, Durability::Process);
/// Its limit and window change during a run.
const CHANGING: PolicySpec = policy("changing", 6, 2 * SECOND, Durability::Process);

/// Fails open, and rarely denies. Only calls with several keys use it.
const OPEN: PolicySpec = policy("open", 5000, 12 * SECOND, Durability::Process);
/// Like [`TIGHT`], for calls that wait. A queue denies newcomers, which H1 does not allow for.
const QUEUED: PolicySpec = policy("queued", 4, 2 * SECOND, Durability::Process);

const POLICIES: [PolicySpec; 5] = [COUNTER, SYNCED, VOLATILE, TIGHT, CHANGING];

/// Nothing is asserted about these. Their keys are reset, settled above their limits, or allowed
/// without being counted.
const SCRATCH_POLICIES: &str = r#"
allow_inline_limits = true

[policy.scratch]
limits = ["20/s", "300/min", "5/s shadow"]

[policy.lenient]
limit = "3/s"
on_failure = "allow"
override = { "key-0" = "unlimited", "key-1*" = "blocked" }

[policy.shadow]
limit = "3/s"
shadow = true
"#;

/// The longest window of any policy.
const MAX_WINDOW: Millis = COUNTER.window;

const RESERVATION_TTL: Millis = 2 * SECOND;

/// The number of keys per policy.
const KEYS: u32 = 24;

const fn policy(
    name: &'static str,
    limit: u64,
    window: Millis,
    durability: Durability,
) -> PolicySpec {
    PolicySpec {
        name,
        limit,
        window,
        durability,
    }
}

/// A random version of the policy file.
pub(crate) fn policy_file() -> String {
    let changing = PolicySpec {
        limit: random_range(3..=CHANGING.limit),
        window: CHANGING.window * random_range(1..=2),
        ..CHANGING
    };
    let mut text = SCRATCH_POLICIES.to_owned();
    for policy in [COUNTER, SYNCED, VOLATILE, TIGHT, OPEN, QUEUED, changing] {
        let PolicySpec {
            name,
            limit,
            window,
            durability,
        } = policy;
        let seconds = window / SECOND;
        let durability = variant_name(&durability).to_lowercase();
        let mut fields = format!("limit = \"{limit}/{seconds}s\"\ndurability = \"{durability}\"");
        if name == OPEN.name {
            fields.push_str("\non_failure = \"allow\"");
        }
        writeln!(text, "[policy.{name}]\n{fields}").expect("writing to a string cannot fail");
    }
    text
}

/// Starts a client with the default routing and one whose requests are all forwarded. They run
/// until the returned flag is cleared.
pub(crate) fn start(world: &World) -> Rc<Cell<bool>> {
    let is_running = Rc::new(Cell::new(true));
    for route in [identity, avoid_owners] {
        let builder = route(world.client());
        let environment = Rc::clone(world.environment());
        let is_running = Rc::clone(&is_running);
        world.spawn(async move {
            let client = builder.connect_lazy().expect("the options are valid");
            let caller = Rc::new(Caller {
                client,
                environment,
            });
            while is_running.get() {
                sleep(2).await;
                let chance = if caller.environment.is_in_burst() {
                    0.6
                } else {
                    0.02
                };
                if !random_bool(chance) {
                    continue;
                }

                for _ in 0..random_range(1..=4) {
                    let caller = Rc::clone(&caller);
                    tokio::task::spawn_local(async move { caller.random_request().await });
                }
            }
        });
    }
    is_running
}

/// Checks that a healthy, idle cluster grants every key within one window, after which all earlier
/// grants and quarantines have expired.
pub(crate) fn check_liveness(world: &mut World) {
    let builder = world.client();
    let environment = Rc::clone(world.environment());
    world.run_task(async move {
        let client = builder
            .timeout(Duration::from_secs(5))
            .connect_lazy()
            .expect("the options are valid");
        let caller = Caller {
            client,
            environment,
        };
        let keys = |policy| (0..KEYS).map(move |number| (policy, key(number)));
        let mut waiting: Vec<_> = POLICIES.into_iter().flat_map(keys).collect();
        let deadline = now() + MAX_WINDOW + 2 * SECOND;
        while !waiting.is_empty() {
            let checks = waiting
                .iter()
                .map(|(policy, key)| Check::new(policy.name, key));
            let requested = now();
            let mut results = caller.client.check_batch(checks).await.into_iter();
            waiting.retain(|(policy, key)| {
                let result = results.next().expect("there is one result per check");
                let grant = caller.record(*policy, key, 1, requested, result.as_ref());
                if grant.is_none() && requested > deadline {
                    recorder::violation("liveness", format!("{}/{key}: {result:?}", policy.name));
                }
                grant.is_none()
            });
            if !waiting.is_empty() {
                sleep(SECOND).await;
            }
        }
    });
}

pub(crate) fn key(number: u32) -> String {
    format!("key-{number}")
}

/// Half of the requests go to a few hot keys. The others are cold, so that a later commit does not
/// make up for a lost one.
fn random_key() -> String {
    let candidates = if random_bool(0.5) { 2 } else { KEYS };
    key(random_range(0..candidates))
}

/// One key of a call with several.
#[derive(Debug)]
struct Part {
    policy: PartPolicy,
    key: String,
}

#[derive(Debug, Clone, Copy)]
enum PartPolicy {
    /// Its grants go into the history.
    Recorded(PolicySpec),
    /// Fails open, and has blocked and unlimited keys.
    Lenient,
    Shadow,
}

impl PartPolicy {
    const fn name(self) -> &'static str {
        match self {
            Self::Recorded(policy) => policy.name,
            Self::Lenient => "lenient",
            Self::Shadow => "shadow",
        }
    }

    fn may_fail_open(self) -> bool {
        match self {
            Self::Recorded(policy) => policy.name == OPEN.name,
            Self::Lenient | Self::Shadow => true,
        }
    }
}

/// One to four different keys.
fn random_parts(will_wait: bool) -> Vec<Part> {
    use PartPolicy::{Lenient, Recorded, Shadow};
    let recorded = if will_wait {
        [OPEN, OPEN, OPEN, OPEN, QUEUED]
    } else {
        [COUNTER, COUNTER, TIGHT, TIGHT, OPEN]
    };
    let policies = [&recorded.map(Recorded)[..], &[Lenient, Shadow]].concat();

    let count = random_range(1..=4);
    let mut parts: Vec<Part> = Vec::new();
    while parts.len() < count {
        let policy = *policies.choose(&mut rand::rng()).expect("not empty");
        let key = random_key();
        let is_same = |other: &Part| other.policy.name() == policy.name() && other.key == key;
        if !parts.iter().any(is_same) {
            parts.push(Part { policy, key });
        }
    }
    parts
}

/// M1. Whether a recorded grant was really counted shows in the key's later grants (I2).
fn check_allowed_part(part: &Part, decision: &Decision) {
    check_cause(decision);
    if decision.is_degraded() {
        recorder::count("atomic check: failed open");
    }
    if decision.shadow_denied {
        recorder::count("atomic check: denied in shadow mode");
    }
    if !decision.allowed || (decision.is_degraded() && !part.policy.may_fail_open()) {
        let details = format!("{part:?} got {decision:?}");
        recorder::violation("M1: an allowed call has every key", details);
    }
}

/// H3.
fn check_cause(decision: &Decision) {
    let is_denial = !decision.allowed || decision.shadow_denied;
    if decision.cause.is_some() != (is_denial && !decision.is_degraded()) {
        let details = format!("{decision:?}");
        recorder::violation("H3: exactly the denials have a cause", details);
    }
}

struct Caller {
    client: Client,
    environment: Rc<Environment>,
}

impl Caller {
    async fn random_request(&self) {
        let policies = [
            COUNTER, COUNTER, COUNTER, SYNCED, SYNCED, TIGHT, TIGHT, CHANGING, VOLATILE,
        ];
        let policy = *policies.choose(&mut rand::rng()).expect("not empty");
        let key = random_key();
        let cost = random_range(1..=2);
        match random_range(0..110) {
            0..70 => self.check(policy, &key, cost).await,
            70..80 => self.reserve(policy, &key, cost).await,
            80..90 => self.atomic_call(cost, None).await,
            90..100 => {
                let max_wait = Duration::from_millis(random_range(1..=1000));
                self.atomic_call(cost, Some(max_wait)).await;
            }
            _ => self.scratch_request(&key).await,
        }
    }

    async fn check(&self, policy: PolicySpec, key: &str, cost: u64) {
        let requested = now();
        let result = self.client.check(policy.name, key).cost(cost).await;
        if let Some(id) = self.record(policy, key, cost, requested, result.as_ref())
            && let Ok(Decision {
                grant: Some(grant), ..
            }) = result
            && random_bool(0.1)
        {
            sleep(random_range(0..500)).await;
            self.environment
                .history
                .borrow_mut()
                .record_refund(id, cost);
            count_result("refund", &self.client.refund(policy.name, key, grant).await);
        }
    }

    async fn reserve(&self, policy: PolicySpec, key: &str, estimate: u64) {
        let requested = now();
        let call = self.client.reserve(policy.name, key, estimate);
        let result = call.ttl(Duration::from_millis(RESERVATION_TTL)).await;
        let decision = match &result {
            Err(Error::RateLimitExceeded { decisions, .. }) => Ok(&decisions[0]),
            result => result.as_ref().map(|reserved| &reserved.decision),
        };
        let Some(id) = self.record(policy, key, estimate, requested, decision) else {
            return;
        };
        let reservation = result.ok().map(|reserved| reserved.reservation);

        // Some reservations are abandoned, and some last long enough to be renewed.
        let Some(reservation) = reservation.filter(|_| random_bool(0.8)) else {
            return;
        };
        sleep(random_range(0..1000)).await;
        let actual = random_range(0..=estimate);
        self.environment
            .history
            .borrow_mut()
            .record_refund(id, estimate - actual);
        let sent = now();
        let (request, result) = if actual == 0 {
            ("cancel", reservation.cancel().await)
        } else {
            ("settle", reservation.settle(actual).await)
        };
        count_result(request, &result);
        let refusal = result
            .as_ref()
            .err()
            .and_then(|failure| failure.error().refusal());
        // The client resends after a lost response, and its first attempt may have closed it.
        let denials = self.environment.denials.borrow();
        if refusal == Some(&WireError::UnknownReservation)
            && !denials.was_settled_since(policy.name, key, sent)
        {
            let history = self.environment.history.borrow();
            history.check_reservation_is_gone(id, RESERVATION_TTL);
        }
    }

    /// Checks or reserves one to four keys at once, and may hang up before the answer. If one key
    /// is denied, the others are rolled back.
    async fn atomic_call(&self, cost: u64, max_wait: Option<Duration>) {
        let parts = random_parts(max_wait.is_some());
        let checks = parts
            .iter()
            .map(|part| Check::new(part.policy.name(), &part.key).cost(cost));
        let patience = if random_bool(0.1) {
            Duration::from_millis(random_range(0..100))
        } else {
            Duration::MAX
        };

        let requested = now();
        let call = self.decide_all(checks.collect(), max_wait);
        let Ok(result) = tokio::time::timeout(patience, call).await else {
            return recorder::count("atomic check: hung up");
        };
        count_result("atomic check", &result);
        let (atomic, reservation) = match result {
            Ok((atomic, reservation)) if atomic.allowed => (atomic, reservation),
            Ok(_) => return recorder::count("atomic check: rolled back"),
            Err(_) => return,
        };

        recorder::count(&format!("atomic check: allowed with {} keys", parts.len()));
        if max_wait.is_some() {
            recorder::count("atomic check: allowed after waiting");
        }
        assert_eq!(atomic.decisions.len(), parts.len(), "{atomic:?}");
        let mut grants = Vec::new();
        for (part, decision) in parts.iter().zip(&atomic.decisions) {
            check_allowed_part(part, decision);
            if let PartPolicy::Recorded(policy) = part.policy {
                grants.extend(self.record(policy, &part.key, cost, requested, Ok(decision)));
            }
        }

        if let Some(reservation) = reservation {
            sleep(random_range(0..500)).await;
            let actual = random_range(0..=cost);
            for id in grants {
                let mut history = self.environment.history.borrow_mut();
                history.record_refund(id, cost - actual);
            }
            let result = reservation.settle_all(vec![actual; parts.len()]).await;
            count_result("settle", &result);
        }
    }

    async fn decide_all(
        &self,
        checks: Vec<Check<'_>>,
        max_wait: Option<Duration>,
    ) -> Result<(AtomicDecision, Option<Reservation>), Error> {
        if random_bool(0.25) {
            let mut call = self.client.reserve_all(checks);
            if let Some(max_wait) = max_wait {
                call = call.max_wait(max_wait);
            }
            let reserved = call.ttl(Duration::from_millis(RESERVATION_TTL)).await?;
            return Ok((reserved.decision, Some(reserved.reservation)));
        }

        let decision = match max_wait {
            Some(max_wait) => {
                self.client
                    .wait_all(checks)
                    .max_wait(max_wait)
                    .await?
                    .decision
            }
            None => self.client.check_all(checks).await?,
        };
        Ok((decision, None))
    }

    /// Requests whose results are not checked, but which must not disturb other keys.
    async fn scratch_request(&self, key: &str) {
        let client = &self.client;
        match random_range(0..10) {
            0 => count_result("reset", &client.reset("scratch", key).await),
            1 => count_result("usage", &client.usage(COUNTER.name, key).await),
            2 => count_result("peek", &client.peek(COUNTER.name, key).await),
            3 => {
                let reserved = client.reserve("scratch", key, 1).await.ok();
                if let Some(reservation) = reserved.map(|reserved| reserved.reservation) {
                    count_result("settle", &reservation.settle(random_range(2..30)).await);
                }
            }
            4 | 5 => {
                let policy = if random_bool(0.5) {
                    "lenient"
                } else {
                    "shadow"
                };
                let result = client.check(policy, key).cost(random_range(1..=4)).await;
                count_result("lenient check", &result);
            }
            6 => {
                let limit = Limit::new(3, Duration::from_secs(random_range(1..=3)));
                let check = Check::new("inline", key).limits(limit.expect("the limit is valid"));
                let results = client.check_batch([check.clone(), check]).await;
                count_result("inline check", &results[0]);
            }
            _ => count_result("scratch check", &client.check("scratch", key).await),
        }
    }

    /// Adds the result to the history if it is a grant.
    fn record(
        &self,
        policy: PolicySpec,
        key: &str,
        cost: u64,
        requested: Millis,
        result: Result<&Decision, &Error>,
    ) -> Option<GrantId> {
        recorder::count(&match result {
            Ok(decision) if decision.allowed => {
                format!("check: allowed by {}", decision.source.as_str())
            }
            Ok(decision) => format!("check: denied by {}", decision.source.as_str()),
            Err(Error::Refused(error)) => format!("check: {}", variant_name(error)),
            Err(error) => format!("check: {}", variant_name(error)),
        });
        if let Ok(denial) = result
            && !denial.allowed
            && policy.name != CHANGING.name
        {
            let mut denials = self.environment.denials.borrow_mut();
            denials.check(policy, key, cost, requested, denial);
        }

        let decision = result.ok()?;
        check_cause(decision);
        if !decision.allowed || decision.source == Source::Degraded {
            return None;
        }

        let grant = GrantRecord {
            policy,
            key: key.to_owned(),
            requested,
            acknowledged: now(),
            cost,
            used: decision.limit - decision.remaining,
            slot_time: decision.grant.map(|grant| Receipt::of(grant).at()),
            refund: None,
        };
        Some(self.environment.history.borrow_mut().record_grant(grant))
    }
}

pub(crate) fn count_result<T, E>(request: &str, result: &Result<T, E>) {
    let outcome = if result.is_ok() { "done" } else { "failed" };
    recorder::count(&format!("{request}: {outcome}"));
}
