//! Tests of token buckets, calendar quotas, concurrency limits and their combinations.

mod backlog;
mod calendar;
mod charge;
mod concurrency;
mod extended;
mod replenish;
mod token_bucket;

use proptest::prelude::*;
use proptest::sample::Index;
use ratelimit_core::policy::{Limits, TimeZone};
use ratelimit_core::types::{ByteReader, GrantedPermits, ReservationId, SlotTime};

use super::encoding::{put_state, read_state};
use super::reservation::{Purpose, ReservationRequest, Reservations};
use super::{CalendarTime, Dating, KeyState, LimitContext, Verdict, WallTime};

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

fn unix_ms(rfc3339: &str) -> u64 {
    let time: jiff::Timestamp = rfc3339.parse().unwrap();
    time.as_millisecond().try_into().unwrap()
}

#[derive(Debug, Clone)]
struct Clocks {
    now: SlotTime,
    wall: WallTime,
    zone: TimeZone,
    reset_day: u8,
}

impl Clocks {
    fn context(&self, open: &Reservations) -> LimitContext<'_> {
        let calendar = CalendarTime {
            wall: self.wall,
            zone: &self.zone,
            reset_day: self.reset_day,
        };
        LimitContext {
            now: self.now,
            calendar: Some(calendar),
            open: open.summary(self.now),
            tolerance: None,
            retired_capacity: crate::RetiredCapacity::Small,
        }
    }
}

/// One key, driven the way the table drives it.
#[derive(Debug, Clone)]
struct Key {
    state: KeyState,
    open: Reservations,
    limits: Limits,
    clocks: Clocks,
}

impl Key {
    /// A new key at noon on 10 January 2024, UTC.
    fn new(limits: &str) -> Self {
        Self::at("2024-01-10T12:00Z", limits)
    }

    fn at(time: &str, limits: &str) -> Self {
        Self {
            state: KeyState::new(),
            open: Reservations::new(),
            limits: limits.parse().unwrap(),
            clocks: Clocks {
                now: SlotTime::from_ms(1000),
                wall: WallTime {
                    unix_ms: unix_ms(time),
                    max_error_ms: 0,
                    is_confirmed: false,
                },
                zone: TimeZone::UTC,
                reset_day: 1,
            },
        }
    }

    /// Advances both clocks, and forgets the state if it has expired.
    fn wait(&mut self, ms: u64) {
        self.clocks.now = self.clocks.now.plus_ms(ms);
        self.clocks.wall.unix_ms += ms;
        if self.state.expires_at() <= self.clocks.now {
            self.state = KeyState::new();
            self.state
                .change_limits(&self.limits, false, Dating::START, &self.clocks.now.into());
        }
    }

    fn wait_until(&mut self, time: &str) {
        self.wait(unix_ms(time) - self.clocks.wall.unix_ms);
    }

    fn check(&mut self, cost: u64) -> Verdict {
        let context = self.clocks.context(&self.open);
        self.state.check(&self.limits, cost, context).unwrap()
    }

    fn peek(&self, cost: u64) -> Verdict {
        let context = self.clocks.context(&self.open);
        self.state.peek(&self.limits, cost, context).unwrap()
    }

    fn reserve(&mut self, id: u64, cost: u64, ttl_ms: u64) -> Verdict {
        let verdict = self.check(cost);
        if verdict.granted {
            let request = ReservationRequest {
                id: ReservationId(id),
                idempotency_key: None,
                ttl_ms,
                purpose: Purpose::Estimate,
            };
            let at = self.clocks.now;
            self.open
                .open(&mut self.state, request, GrantedPermits::new(at, cost));
        }
        verdict
    }

    /// Returns whether the reservation was open.
    fn settle(&mut self, id: u64, actual: u64) -> bool {
        let id = ReservationId(id);
        let limits = &self.limits;
        let context = self.clocks.context(&self.open);
        let settled = self
            .open
            .settle(&mut self.state, limits, id, actual, context);
        settled.is_ok()
    }

    fn charge(&mut self, cost: u64) -> Verdict {
        let context = self.clocks.context(&self.open);
        self.state.charge(&self.limits, cost, context)
    }

    fn used(&self) -> Vec<u64> {
        let context = self.clocks.context(&self.open);
        let usage = self.state.usage(&self.limits, &context);
        usage.iter().map(|usage| usage.used).collect()
    }

    fn change_limits(&mut self, limits: &str) {
        self.limits = limits.parse().unwrap();
        let context = self.clocks.context(&self.open);
        self.state
            .change_limits(&self.limits, false, Dating::START, &context);
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        put_state(&mut bytes, &self.state);
        bytes
    }

    /// Replaces the state. Returns whether `bytes` were valid.
    fn load(&mut self, bytes: &[u8]) -> bool {
        let decoded = read_state(&mut ByteReader::new(bytes));
        let loaded = decoded.map(|state| self.state = state);
        loaded.is_ok()
    }

    /// Asserts that a request is denied for exactly `ms`, and is told so.
    #[track_caller]
    fn assert_denied_for(&self, cost: u64, ms: u64) {
        assert_eq!(self.peek(cost).retry_after_ms, ms, "{self:?}");
        let granted = [ms - 1, ms].map(|ms| {
            let mut later = self.clone();
            later.wait(ms);
            later.peek(cost).granted
        });
        assert_eq!(granted, [false, true], "{self:?}");
    }
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Reserve(u64),
    /// Settles one of the earlier reservations for this cost.
    Settle(Index, u64),
}

/// Steps whose estimates and actual costs are at most 10.
fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        2 => (1..=10u64).prop_map(Step::Reserve),
        1 => (any::<Index>(), 0..=10u64).prop_map(|(index, actual)| Step::Settle(index, actual)),
    ]
}

/// The model of a limit: everything that was counted, and when.
#[derive(Debug, Default)]
struct GrantLog {
    entries: Vec<LogEntry>,
    /// The entries that are open reservations. Their ids are their indices.
    open: Vec<usize>,
}

#[derive(Debug, Clone, Copy)]
struct LogEntry {
    at_ms: u64,
    /// The cost less all refunds.
    net: u64,
    /// The cost less only those refunds that came in the same millisecond.
    gross: u64,
}

impl GrantLog {
    fn push(&mut self, at_ms: u64, cost: u64) {
        self.entries.push(LogEntry {
            at_ms,
            net: cost,
            gross: cost,
        });
    }

    /// Makes a reservation, and logs it if it is granted. A denial must have an exact retry time.
    fn reserve(&mut self, key: &mut Key, cost: u64, now_ms: u64) -> bool {
        let verdict = key.reserve(self.entries.len() as u64, cost, DAY);
        if verdict.granted {
            self.open.push(self.entries.len());
            self.push(now_ms, cost);
        } else {
            key.assert_denied_for(cost, verdict.retry_after_ms);
        }
        verdict.granted
    }

    fn settle(&mut self, key: &mut Key, which: Index, actual: u64, now_ms: u64) {
        if self.open.is_empty() {
            return;
        }
        let id = self.open.remove(which.index(self.open.len()));
        assert!(key.settle(id as u64, actual));
        let entry = &mut self.entries[id];
        let overrun = actual.saturating_sub(entry.net);
        entry.net = entry.net.min(actual);
        if entry.at_ms == now_ms {
            entry.gross = entry.net;
        }
        self.push(now_ms, overrun);
    }

    fn sum(&self, times: std::ops::Range<u64>, cost: fn(&LogEntry) -> u64) -> u64 {
        let entries = self.entries.iter();
        let entries = entries.filter(|entry| times.contains(&entry.at_ms));
        entries.map(cost).sum()
    }
}
