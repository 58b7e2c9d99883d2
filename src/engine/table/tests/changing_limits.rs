//! A key whose limits change, compared with an exact log in both directions.

use std::time::Duration;

use proptest::prelude::*;
use proptest::sample::subsequence;
use ratelimit_algorithm::real_to_slot_ms;
use ratelimit_algorithm::reservation::Purpose;
use ratelimit_core::policy::{
    Algorithm, KeyOverride, Limit, LimitKind, Limits, OverrideLayer, RefillRate,
};
use ratelimit_core::protocol::client::Receipt;
use ratelimit_core::types::ReservationId;

use super::harness::{TestNode, capacity, is_granted, limits, ms};
use crate::table::{KeyUpdate, LayerChange, ReservationRequest, key};

const SECOND: u64 = 1000;
const MINUTE: u64 = 60 * SECOND;
const DAY: u64 = 24 * 60 * MINUTE;

/// One key on a node whose clocks move only when the test says so.
struct Customer {
    node: TestNode,
    unix_ms: u64,
}

impl Customer {
    /// Starts at the midnight before 10 January.
    fn new(file_limits: Limits) -> Self {
        let node = TestNode::standalone(file_limits, capacity(100));
        let mut customer = Self { node, unix_ms: 0 };
        customer.wait(9 * DAY);
        customer
    }

    fn wait(&mut self, real_ms: u64) {
        self.unix_ms += real_ms;
        self.node.set_wall_time(Some(self.unix_ms));
        self.node.now = ms(real_to_slot_ms(self.unix_ms));
    }

    fn check(&mut self, cost: u64) -> bool {
        is_granted(self.node.check(0, cost))
    }

    fn change(&mut self, change: LayerChange<'_>) {
        let changed = self.node.command(0, |it| key::change_override(it, change));
        changed.unwrap();
    }

    fn join_tier(&mut self, limits: Limits) {
        self.node.policy.tiers.insert("pro".to_owned(), limits);
        self.change(LayerChange::Set(&KeyOverride::tier("pro")));
    }

    fn leave_tier(&mut self) {
        self.change(LayerChange::Lift(OverrideLayer::Permanent));
    }

    fn used(&mut self) -> Vec<u64> {
        let usage = self.node.command(0, key::usage).unwrap();
        usage.limits.iter().map(|limit| limit.used).collect()
    }
}

#[test]
fn a_short_window_beside_a_long_one_does_not_deny_a_key_within_it() {
    let mut customer = Customer::new(limits("10000/day"));
    for request in 0..120 {
        if request == 60 {
            customer.node.limits = limits("10000/day, 30/min");
        }
        assert!(customer.check(1), "request {request}");
        customer.wait(3 * SECOND);
    }
}

#[test]
fn an_upgrade_from_a_spent_quota_is_usable_at_once() {
    for tier in ["1000/2s", "1000/day", "1000/calendar-day", "1/s burst 1000"] {
        let mut customer = Customer::new(limits("1000/calendar-month"));
        assert!(customer.check(1000));
        customer.wait(12 * SECOND);
        customer.join_tier(limits(tier));
        assert!(customer.check(1000), "{tier}");
    }
}

#[test]
fn a_new_reset_day_does_not_make_a_quotas_permits_look_recent() {
    let mut customer = Customer::new(limits("1000/calendar-month"));
    assert!(customer.check(1000));
    customer.wait(2 * DAY);
    let plan = KeyOverride::limits(limits("1000/day")).reset_day(12);
    customer.change(LayerChange::Set(&plan));
    assert!(customer.check(1000));
}

#[test]
fn a_quota_that_returns_in_a_later_period_counts_the_permits_of_that_period() {
    let mut customer = Customer::new(limits("100/calendar-minute"));
    customer.wait(50 * SECOND);
    assert!(customer.check(1));
    customer.join_tier(limits("100/min"));
    customer.wait(15 * SECOND);
    assert!(customer.check(98));
    customer.leave_tier();
    assert_eq!(customer.used(), [98]);
}

#[test]
fn a_small_retired_window_stays_exact_under_heavy_traffic() {
    let mut customer = Customer::new(limits("30/min"));
    assert!(customer.check(1));
    customer.join_tier(limits("1000/hour"));
    for _ in 0..400 {
        customer.wait(10);
        assert!(customer.check(1));
    }
    customer.wait(50 * SECOND);
    assert!(customer.check(1));
    customer.leave_tier();
    customer.wait(11 * SECOND);
    assert_eq!(customer.used(), [1]);
}

#[test]
fn a_retired_quota_is_not_extended_by_another_plans_calendar() {
    let plan = KeyOverride::limits(limits("100/calendar-month")).reset_day(15);
    let mut customer = Customer::new(limits("2/hour"));
    customer.change(LayerChange::Set(&plan));
    assert!(customer.check(100));
    customer.leave_tier();
    for _ in 0..2 {
        customer.wait(3 * DAY);
        assert!(customer.check(1));
    }
    customer.change(LayerChange::Set(&plan));
    assert_eq!(customer.used(), [1]);
}

#[test]
fn the_permits_of_an_overfull_window_keep_nearly_their_times() {
    let mut customer = Customer::new(limits("50/day"));
    assert!(customer.check(1));
    customer.join_tier(limits("10000/day"));
    for _ in 0..20 * 60 {
        customer.wait(MINUTE);
        assert!(customer.check(1));
    }
    customer.leave_tier();
    customer.join_tier(limits("135/2h"));
    assert!(customer.check(1));
}

#[test]
fn a_token_bucket_continues_another_although_a_window_is_closer_to_its_period() {
    let mut customer = Customer::new(limits("100/s, 60/min burst 600"));
    assert!(customer.check(100));
    customer.wait(10 * SECOND);
    assert!(customer.check(1));
    customer.join_tier(limits("2/s burst 600"));
    assert_eq!(customer.used(), [92]);
}

#[test]
fn a_detour_through_a_smaller_burst_sheds_no_usage() {
    let mut customer = Customer::new(limits("1/s burst 100"));
    assert!(customer.check(100));
    customer.join_tier(limits("10/min"));
    customer.join_tier(limits("1/s burst 5"));
    customer.leave_tier();
    assert!(!customer.check(1));
}

#[test]
fn what_is_returned_across_a_change_in_the_same_millisecond_frees_no_other_permits() {
    let reservation = ReservationRequest {
        id: ReservationId(1),
        idempotency_key: None,
        ttl_ms: MINUTE,
        purpose: Purpose::Estimate,
    };
    for tier in ["10/min", "10/calendar-day", "1/s burst 10"] {
        let mut customer = Customer::new(limits("1000/calendar-month"));
        let checked = customer.node.check(0, 3).unwrap();
        assert!(is_granted(customer.node.reserve(0, 4, reservation)));
        customer.join_tier(limits(tier));
        assert!(customer.check(3));

        let refund = KeyUpdate::Refund(Receipt::new(checked.at, checked.tag.unwrap()).grant(3));
        for update in [refund, KeyUpdate::Settle(reservation.id, 0)] {
            customer.node.update(0, update).unwrap();
        }
        assert!(!customer.check(8), "{tier}");
    }
}

/// They need eight different counters, which is as many as a key retires.
const LIMITS: [&str; 9] = [
    "20/min",
    "100/min",
    "70/70s",
    "200/hour",
    "30/calendar-minute",
    "300/calendar-hour",
    "1/s burst 40",
    "1/s burst 12",
    "1/5s burst 15",
];

/// Converting between slot time and real time rounds.
const CLOCK_ROUNDING_MS: u64 = 2;

#[derive(Debug, Clone)]
enum Event {
    Idle(u64),
    Check(u64),
    Charge(u64),
    ChangeFile(Limits),
    JoinTier(Limits),
    LeaveTier,
    Override(Limits, u64),
    Restart,
}

fn any_limits() -> impl Strategy<Value = Limits> {
    subsequence(LIMITS.to_vec(), 1..=2).prop_map(|texts| limits(&texts.join(",")))
}

fn any_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        20 => (0..3 * SECOND).prop_map(Event::Idle),
        15 => (0..MINUTE).prop_map(Event::Idle),
        1 => (0..70 * MINUTE).prop_map(Event::Idle),
        80 => (1..=12_u64).prop_map(Event::Check),
        2 => (1..100_u64).prop_map(Event::Charge),
        4 => any_limits().prop_map(Event::ChangeFile),
        8 => any_limits().prop_map(Event::JoinTier),
        8 => Just(Event::LeaveTier),
        4 => (any_limits(), 1..MINUTE).prop_map(|(limits, ms)| Event::Override(limits, ms)),
        1 => Just(Event::Restart),
    ]
}

/// Permits, and a time on the slot's clock.
type Permits = (u64, u64);

#[derive(Debug)]
struct LogEntry {
    unix_ms: u64,
    cost: u64,
    /// The limits that have granted it. A charge has none.
    granted_under: Vec<Limit>,
}

impl LogEntry {
    const fn permits(&self) -> Permits {
        (self.cost, real_to_slot_ms(self.unix_ms))
    }
}

/// The model: every permit with its exact time, and the key's layers.
#[derive(Debug, Default)]
struct ExactLog {
    entries: Vec<LogEntry>,
    tier: Option<Limits>,
    /// With the slot time of its expiry.
    temporary: Option<(Limits, u64)>,
    /// The limits that the key had when it was last used, and the first entry under them.
    current: Vec<Limit>,
    first_current_entry: usize,
    /// All limits that the key has ever had.
    seen: Vec<Limit>,
}

impl ExactLog {
    fn play(&mut self, event: Event, customer: &mut Customer) {
        match event {
            Event::Idle(ms) => customer.wait(ms),
            Event::Check(cost) => self.check(cost, customer),
            Event::Charge(cost) => {
                self.follow_change(customer);
                customer.node.charge(0, cost).unwrap().unwrap();
                self.push(customer, cost, Vec::new());
            }
            Event::ChangeFile(new) => customer.node.limits = new,
            Event::JoinTier(limits) => {
                customer.join_tier(limits.clone());
                self.tier = Some(limits);
                self.follow_change(customer);
            }
            Event::LeaveTier => {
                customer.leave_tier();
                self.tier = None;
                self.follow_change(customer);
            }
            Event::Override(limits, ms) => {
                let value = KeyOverride::limits(limits.clone());
                let value = value.expires_in(Duration::from_millis(ms));
                customer.change(LayerChange::Set(&value));
                self.temporary = Some((limits, customer.node.now.as_ms() + ms));
                self.follow_change(customer);
            }
            Event::Restart => {
                customer.node.commit();
                customer.node.restart();
            }
        }
    }

    fn push(&mut self, customer: &Customer, cost: u64, granted_under: Vec<Limit>) {
        self.entries.push(LogEntry {
            unix_ms: customer.unix_ms,
            cost,
            granted_under,
        });
    }

    fn check(&mut self, cost: u64, customer: &mut Customer) {
        self.follow_change(customer);
        let unix_ms = customer.unix_ms;
        if !customer.check(cost) {
            let is_full = |&limit: &Limit| self.most_used(limit, unix_ms) + cost > limit.permits();
            assert!(self.current.iter().any(is_full), "a false denial");
            return;
        }

        self.push(customer, cost, self.current.clone());
        for &limit in &self.current {
            let entries = self.entries.iter();
            let own = entries.filter(|entry| entry.granted_under.contains(&limit));
            let granted = exact_usage(limit, own.map(LogEntry::permits), unix_ms);
            assert!(granted <= limit.permits(), "{granted} under {limit}");
        }
    }

    /// The most that `limit` may count: the whole log, with the rounding that is allowed.
    fn most_used(&self, limit: Limit, unix_ms: u64) -> u64 {
        // A change between windows of one length keeps the rounding of the old one.
        let has_twin = |&&one: &&Limit| {
            let mut others = self.seen.iter().filter(|&&other| other != one);
            others.any(|&other| are_windows_of_one_length(one, other))
        };
        let twins = self.seen.iter().filter(has_twin);
        let kept_rounding_ms = twins.map(|twin| twin.bucket_ms()).max().unwrap_or(0);
        let own_rounding_ms = match limit.kind() {
            LimitKind::SlidingWindow => limit.bucket_ms(),
            _ => 0,
        };
        let rounding_ms = own_rounding_ms + kept_rounding_ms + CLOCK_ROUNDING_MS;

        let now_ms = real_to_slot_ms(unix_ms);
        let permits = self.entries.iter().map(LogEntry::permits);
        let rounded = permits.map(|(cost, at_ms)| (cost, (at_ms + rounding_ms).min(now_ms)));

        // A change between token buckets keeps the usage, which has refilled at the old rate.
        let seen = self.seen.iter().copied();
        let judges = seen.filter(|&other| other == limit || (is_bucket(limit) && is_bucket(other)));
        let usage = judges.map(|judge| exact_usage(judge, rounded.clone(), unix_ms));
        usage.max().unwrap()
    }

    /// If the key has other limits than at its last use, checks what they have inherited.
    fn follow_change(&mut self, customer: &mut Customer) {
        let now_ms = customer.node.now.as_ms();
        self.temporary.take_if(|(_, expiry)| *expiry <= now_ms);
        let temporary = self.temporary.as_ref().map(|(limits, _)| limits);
        let limits = temporary.or(self.tier.as_ref());
        let limits = limits.unwrap_or(&customer.node.limits).as_slice().to_vec();
        if limits == self.current {
            return;
        }

        self.seen.extend(&limits);
        for (&limit, used) in limits.iter().zip(customer.used()) {
            let most = self.most_used(limit, customer.unix_ms);
            assert!(used <= most, "{limit} counts {used}, not at most {most}");
            let least = self.least_inherited(limit, customer.unix_ms);
            assert!(used >= least, "{limit} counts {used}, not at least {least}");
        }
        self.current = limits;
        self.first_current_entry = self.entries.len();
    }

    /// The permits of the current limits whose whole range lies in the window of `heir`.
    fn least_inherited(&self, heir: Limit, unix_ms: u64) -> u64 {
        if is_bucket(heir) && self.current.iter().copied().any(is_bucket) {
            return 0;
        }
        let inherited = self.current.iter().map(|&source| {
            let dated = self.range_starts(source, unix_ms).into_iter();
            let dated = dated.map(|(cost, at_ms)| (cost, at_ms - CLOCK_ROUNDING_MS));
            match heir.algorithm() {
                Algorithm::TokenBucket(rate) => bucket_usage(rate, heir.permits(), dated, unix_ms),
                _ => exact_usage(heir, dated, unix_ms),
            }
        });
        inherited.max().unwrap_or(0)
    }

    /// What `source` still counts of the current entries, dated at the start of their ranges.
    fn range_starts(&self, source: Limit, unix_ms: u64) -> Vec<Permits> {
        let entries = self.entries[self.first_current_entry..].iter();
        let permits = entries.map(LogEntry::permits);
        let start_ms = window_start_ms(source, unix_ms);
        match source.kind() {
            LimitKind::SlidingWindow => permits
                .filter(|&(_, at_ms)| at_ms >= start_ms)
                .map(|(cost, at_ms)| (cost, at_ms - at_ms % source.bucket_ms()))
                .collect(),
            LimitKind::TokenBucket if self.may_have_had_debt(source) => Vec::new(),
            _ => vec![(exact_usage(source, permits, unix_ms), start_ms)],
        }
    }

    /// Whether the permits in `bucket` can be older than `burst / rate`.
    fn may_have_had_debt(&self, bucket: Limit) -> bool {
        let was_overdrawn = |last: usize| {
            let permits = self.entries[..=last].iter().map(LogEntry::permits);
            exact_usage(bucket, permits, self.entries[last].unix_ms) >= bucket.permits()
        };
        let is_other_bucket = |&limit: &Limit| is_bucket(limit) && limit != bucket;
        self.seen.iter().any(is_other_bucket) || (0..self.entries.len()).any(was_overdrawn)
    }
}

fn is_bucket(limit: Limit) -> bool {
    limit.kind() == LimitKind::TokenBucket
}

fn are_windows_of_one_length(one: Limit, other: Limit) -> bool {
    [one.kind(), other.kind()] == [LimitKind::SlidingWindow; 2]
        && one.window_ms() == other.window_ms()
}

/// The slot time at which the window or period of `limit` starts.
fn window_start_ms(limit: Limit, unix_ms: u64) -> u64 {
    match limit.kind() {
        LimitKind::CalendarQuota => real_to_slot_ms(unix_ms - unix_ms % limit.window_ms()),
        _ => real_to_slot_ms(unix_ms) - limit.window_ms(),
    }
}

/// How many of `permits` are in use under `limit`, by its definition.
fn exact_usage(limit: Limit, permits: impl Iterator<Item = Permits>, unix_ms: u64) -> u64 {
    if let Algorithm::TokenBucket(rate) = limit.algorithm() {
        return bucket_usage(rate, u32::MAX.into(), permits, unix_ms);
    }
    let start_ms = window_start_ms(limit, unix_ms);
    let inside = permits.filter(|&(_, at_ms)| at_ms >= start_ms);
    inside.map(|(cost, _)| cost).sum()
}

/// What has not refilled yet in a bucket whose usage never rises above `max_used`.
fn bucket_usage(
    rate: RefillRate,
    max_used: u64,
    permits: impl Iterator<Item = Permits>,
    unix_ms: u64,
) -> u64 {
    let ms_per_permit = rate.period_ms.get() / rate.permits;
    let mut full_at_ms = 0;
    for (cost, at_ms) in permits {
        full_at_ms = full_at_ms.max(at_ms) + cost * ms_per_permit;
        full_at_ms = full_at_ms.min(at_ms + max_used * ms_per_permit);
    }
    let left_ms = full_at_ms.saturating_sub(real_to_slot_ms(unix_ms));
    left_ms.div_ceil(ms_per_permit)
}

proptest! {
    #[test]
    fn no_limit_is_exceeded_and_every_denial_is_justified(
        file_limits in any_limits(),
        events in prop::collection::vec(any_event(), 1..200),
    ) {
        let mut customer = Customer::new(file_limits);
        let mut log = ExactLog::default();
        for event in events {
            log.play(event, &mut customer);
        }
    }
}
