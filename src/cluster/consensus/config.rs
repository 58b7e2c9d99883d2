//! The bounds and waits of ownership, each with its reason; and jitter.

use std::time::Duration;

use crate::types::SplitMix64;

/// Most answers that are owed at a time, while they wait for the disk; beyond, a request is refused
/// unheard and its sender tries again.
pub(super) const MAX_PENDING_REPLIES: usize = 1024;
/// No honest counter gets so far, so up to here a node takes any, also one that has just joined and seen none.
/// What raises them most is the operator's word: by 2^28 at most for each node that is removed.
pub(super) const MAX_PLAUSIBLE_COUNTER: u64 = 1 << 48;
/// Beyond that, how far above all that was seen a counter in a message may be: a liar shall not use up the
/// numbers.
pub(super) const MAX_COUNTER_JUMP: u64 = 1 << 32;

/// How long and how much.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ConsensusConfig {
    /// Most slots that move in one batch: small enough that a seal lasts a few milliseconds, and that
    /// each of its messages is one frame.
    pub(crate) max_batch_slots: usize,
    /// Most batches that move to this node at a time, each from another owner.
    pub(crate) max_concurrent_moves: usize,
    /// After a change of targets, until the first move: several nodes often come and go at once.
    pub(crate) rebalance_delay: Duration,
    /// How long the answer to a seal or accept may take: a few synced writes of a busy disk.
    pub(crate) reply_timeout: Duration,
    /// How long in a move the owner alone is asked to seal, before the other replicas are too: as long as
    /// its answer may take, since what it grants after they have promised is lost. Zero asks all at once.
    pub(crate) owner_first_timeout: Duration,
    /// How long a slot that has its answers waits for others of its batch, in each phase: together less than
    /// checks wait for a sealed slot, and longer than a node takes for a synced write.
    pub(crate) batch_linger: Duration,
    /// How long an owner stays sealed without a newer configuration before it takes the slot back.
    pub(crate) preempted_timeout: Duration,
    /// How long an owner that does not serve waits before it runs the procedure.
    pub(crate) reelection_delay: Duration,
    /// Wait after a first failure; doubled at each further one.
    pub(crate) min_backoff: Duration,
    /// Longest such wait.
    pub(crate) max_backoff: Duration,
    /// How long an owner of which this node is a replica may be silent, before others are asked.
    pub(crate) failure_timeout: Duration,
    /// How long those who are asked about a silent owner may take.
    pub(crate) pre_vote_timeout: Duration,
    /// How much later the next replica by rank takes over: time for the one before to be done.
    pub(crate) rank_delay: Duration,
    /// How much longer that, or an answer, may take for each slot beyond a batch: what nodes say of one is
    /// some 500 bytes, and a long path that loses packets may carry 25 KB a second.
    pub(crate) transmission_per_slot: Duration,
    /// Most slots of one copy to a replica.
    pub(crate) max_catch_up_slots: usize,
    /// Most copies to this node at a time, each from another owner.
    pub(crate) max_concurrent_catch_ups: usize,
    /// How often one peer is told what this node knows.
    pub(crate) digest_interval: Duration,
}

impl Default for ConsensusConfig {
    fn default() -> Self {
        Self {
            max_batch_slots: 64,
            max_concurrent_moves: 4,
            rebalance_delay: Duration::from_millis(300),
            reply_timeout: Duration::from_secs(2),
            owner_first_timeout: Duration::from_secs(2),
            batch_linger: Duration::from_millis(30),
            preempted_timeout: Duration::from_secs(1),
            reelection_delay: Duration::from_millis(200),
            min_backoff: Duration::from_millis(250),
            max_backoff: Duration::from_secs(5),
            failure_timeout: Duration::from_secs(1),
            pre_vote_timeout: Duration::from_millis(300),
            rank_delay: Duration::from_millis(300),
            transmission_per_slot: Duration::from_millis(20),
            max_catch_up_slots: 128,
            max_concurrent_catch_ups: 4,
            digest_interval: Duration::from_secs(1),
        }
    }
}

impl ConsensusConfig {
    /// The wait after so many failures in a row.
    pub(super) fn backoff(&self, failures: u8) -> Duration {
        let doubled = 1u32
            .checked_shl(u32::from(failures.saturating_sub(1)))
            .unwrap_or(u32::MAX);
        self.min_backoff
            .saturating_mul(doubled)
            .min(self.max_backoff)
    }

    /// How much longer than for a batch to wait where so many slots are taken at once.
    pub(super) fn transmission_allowance(&self, slots: usize) -> Duration {
        let beyond = slots.saturating_sub(self.max_batch_slots);
        let beyond = u32::try_from(beyond).unwrap_or(u32::MAX);
        self.transmission_per_slot.saturating_mul(beyond)
    }
}

/// Keeps nodes from trying at the same time.
#[derive(Debug, Clone)]
pub(super) struct Jitter(SplitMix64);

impl Jitter {
    pub(super) const fn new(seed: u64) -> Self {
        Self(SplitMix64::new(seed))
    }

    /// `wait` and up to half as much again.
    pub(super) fn add_to(&mut self, wait: Duration) -> Duration {
        let half_ms = u64::try_from(wait.as_millis() / 2).unwrap_or(u64::MAX);
        let extra_ms = self.0.next().checked_rem(half_ms).unwrap_or(0);
        wait.saturating_add(Duration::from_millis(extra_ms))
    }
}
