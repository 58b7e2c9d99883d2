//! The record of recent denials: how often each key was denied in each minute, and why.
//!
//! The record is in memory only, and takes at most [`BUDGET_BYTES`]. Three rules keep it there:
//!
//! 1. A minute is forgotten after a day.
//! 2. Once a policy has denied very many keys in one minute, further keys are [sampled](log).
//! 3. When the budget is used up, a policy loses its oldest minutes: a flooded policy if there is
//!    one, and otherwise the policy that takes the most room.
//!
//! Whatever is left out moves the time from which that policy's record is complete.
//!
//! A policy's would-be denials have a log of their own, to which these rules apply separately. So a
//! trial that would deny very many keys does not cause real denials to be sampled.
//!
//! Times are readings of the boot clock, which runs like the wall clock but never steps. The wall
//! clock only says where a minute ends, so that a minute here is one on an operator's watch.

mod log;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use crossbeam::utils::CachePadded;
use parking_lot::Mutex;
use ratelimit_algorithm::KeyNameRef;
use ratelimit_core::policy::DenialCause;
use ratelimit_core::protocol::admin::{DenialKind, HotKeys, NodeDenials};
use ratelimit_core::types::StateId;

use self::log::PolicyLog;
use crate::clock;

/// Enough for about 100,000 entries, each of which is one key with one cause in one minute.
const BUDGET_BYTES: usize = 16 << 20;

/// Keys are spread over this many locks, each with an equal part of the budget.
const SHARDS: usize = 16;

/// A full shard frees one part in this many at once, because choosing what to displace visits all
/// of its policies.
const EVICTION_DIVISOR: usize = 32;

const MINUTE_MS: u64 = 60_000;

/// How long a minute is kept after its end.
const RETENTION_MS: u64 = 24 * 60 * MINUTE_MS;

/// Where a key's denials are recorded.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DenialKey {
    /// All inline policies share one log. Otherwise a caller could claim the whole budget by
    /// inventing names.
    log: u32,
    /// Half of the state ID, which is plenty for the number of entries that fit.
    id: u64,
}

impl DenialKey {
    /// No policy has the tag 0.
    const INLINE_LOG: u32 = 0;

    #[expect(clippy::cast_possible_truncation, reason = "see `Self::id`")]
    pub(crate) const fn new(id: StateId, is_inline: bool) -> Self {
        let log = if is_inline {
            Self::INLINE_LOG
        } else {
            id.policy_tag()
        };
        Self {
            log,
            id: id.0 as u64,
        }
    }

    fn shard(self) -> usize {
        usize::from(self.id.to_le_bytes()[0]) % SHARDS
    }
}

/// One denied check, or one would-be denial.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Denial<'a> {
    pub(crate) key: DenialKey,
    pub(crate) name: &'a KeyNameRef<'a>,
    pub(crate) kind: DenialKind,
    pub(crate) cause: &'a DenialCause,
}

/// The recent denials of the checks that this node has decided.
#[derive(Debug)]
pub(crate) struct DenialRecord {
    started_ms: u64,
    wall_ms: fn() -> u64,
    shards: Box<[CachePadded<Mutex<Shard>>]>,
}

impl DenialRecord {
    pub(crate) fn new() -> Self {
        Self::with(BUDGET_BYTES, clock::boot_now_ms(), clock::wall_now_ms)
    }

    fn with(budget_bytes: usize, now_ms: u64, wall_ms: fn() -> u64) -> Self {
        let new_shard = |_| {
            let shard = Shard {
                budget_bytes: budget_bytes / SHARDS,
                ..Shard::default()
            };
            CachePadded::new(Mutex::new(shard))
        };
        Self {
            started_ms: now_ms,
            wall_ms,
            shards: (0..SHARDS).map(new_shard).collect(),
        }
    }

    /// Counts a denial. It allocates only for a key's first denial with this cause in this minute.
    #[inline]
    pub(crate) fn record(&self, denial: &Denial<'_>, now_ms: u64) {
        let mut shard = self.shards[denial.key.shard()].lock();
        if now_ms >= shard.minute_end_ms {
            let left_ms = MINUTE_MS - (self.wall_ms)() % MINUTE_MS;
            shard.begin_minute(now_ms, now_ms + left_ms);
        }
        shard.record(denial);
    }

    /// Returns the denials of one key. The caller fills in the key's name and the cluster's size.
    pub(crate) fn look_up(&self, key: DenialKey, now_ms: u64) -> NodeDenials {
        let mut shard = self.shards[key.shard()].lock();
        shard.expire(now_ms);
        let empty = PolicyLog::new(shard.complete_since_ms);
        let log_of = |kind| shard.logs.get(&(key.log, kind)).unwrap_or(&empty);
        let enforced = log_of(DenialKind::Enforced);
        let shadow = log_of(DenialKind::Shadow);

        let mut minutes = enforced.denials_of(key.id, DenialKind::Enforced, now_ms);
        minutes.extend(shadow.denials_of(key.id, DenialKind::Shadow, now_ms));
        minutes.sort_by_key(|minute| Reverse(minute.age_ms));

        // Completeness serves to rule out a denial, so missing would-be denials do not affect it.
        let complete_since_ms = enforced.complete_since_ms().max(self.started_ms);
        let complete_for_ms = now_ms.checked_sub(complete_since_ms);
        NodeDenials {
            complete_for_ms: complete_for_ms.map(|ms| ms.min(RETENTION_MS)),
            estimated: enforced.has_gaps() || shadow.has_gaps(),
            minutes,
            ..NodeDenials::default()
        }
    }

    /// Returns the most denied keys of each policy in each shard, to be [merged](HotKeys::merge).
    /// With `policy`, it returns only the keys of that one.
    pub(crate) fn most_denied(&self, policy: Option<&str>, now_ms: u64) -> HotKeys {
        let since_ms = now_ms.saturating_sub(HotKeys::MAX_DENIED_SPAN_MS);
        let mut keys = HotKeys {
            denied_span_ms: now_ms.saturating_sub(since_ms.max(self.started_ms)),
            ..HotKeys::default()
        };
        for shard in &self.shards {
            let shard = shard.lock();
            for (&(_, kind), log) in &shard.logs {
                let list = match kind {
                    DenialKind::Enforced => &mut keys.denied,
                    DenialKind::Shadow => &mut keys.shadow_denied,
                };
                list.extend(log.most_denied(policy, since_ms));
            }
        }
        keys
    }
}

/// The logs of all policies, for a part of their keys.
#[derive(Debug, Default)]
struct Shard {
    logs: BTreeMap<(u32, DenialKind), PolicyLog>,
    /// The memory that `logs` take.
    bytes: usize,
    budget_bytes: usize,
    /// The end of the minute in which denials are being counted.
    minute_end_ms: u64,
    /// Stands in for [`PolicyLog::complete_since_ms`] of the logs that were displaced entirely.
    complete_since_ms: u64,
}

impl Shard {
    #[cold]
    fn begin_minute(&mut self, now_ms: u64, end_ms: u64) {
        self.minute_end_ms = end_ms;
        self.expire(now_ms);
    }

    fn expire(&mut self, now_ms: u64) {
        let horizon_ms = now_ms.saturating_sub(RETENTION_MS);
        self.logs.retain(|_, log| {
            while log.oldest_end_ms().is_some_and(|end| end <= horizon_ms) {
                log.drop_oldest_minute();
            }
            log.oldest_end_ms().is_some() || log.complete_since_ms() > horizon_ms
        });
        self.bytes = self.logs.values().map(PolicyLog::bytes).sum();
    }

    #[inline]
    fn record(&mut self, denial: &Denial<'_>) {
        let log_id = (denial.key.log, denial.kind);
        let log = self.logs.entry(log_id).or_insert_with(|| {
            let log = PolicyLog::new(self.complete_since_ms);
            self.bytes += log.bytes();
            log
        });
        self.bytes += log.record(denial, self.minute_end_ms);
        if self.bytes > self.budget_bytes {
            self.make_room();
        }
    }

    #[cold]
    fn make_room(&mut self) {
        // A flooded policy goes first, but keeps the current minute, which shows who floods it.
        let minute_end_ms = self.minute_end_ms;
        let rank = |log: &PolicyLog| {
            let has_past = log.oldest_end_ms().is_some_and(|end| end < minute_end_ms);
            (log.has_gaps() && has_past, log.bytes())
        };
        let ranked = self.logs.iter().map(|(&log_id, log)| (rank(log), log_id));
        let mut victims: BinaryHeap<_> = ranked.collect();

        let goal_bytes = self.budget_bytes - self.budget_bytes / EVICTION_DIVISOR;
        while self.bytes > goal_bytes
            && let Some((_, log_id)) = victims.pop()
            && let Some(log) = self.logs.get_mut(&log_id)
        {
            self.bytes -= log.bytes();
            if log.oldest_end_ms().is_some() {
                log.drop_oldest_minute();
                self.bytes += log.bytes();
                victims.push((rank(log), log_id));
            } else {
                self.complete_since_ms = self.complete_since_ms.max(log.complete_since_ms());
                self.logs.remove(&log_id);
            }
        }
    }
}
