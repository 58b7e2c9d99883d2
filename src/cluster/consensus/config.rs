//! Timeouts and batch sizes. None of them affects safety.

use std::time::Duration;

use ratelimit_core::types::Backoff;

/// Tuning parameters of [`super::Consensus`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ConsensusConfig {
    /// Maximum slots per hand-off or replica set change while the cluster holds keys. Small enough
    /// that the slots are frozen for a few milliseconds only, and that each message fits in one frame.
    pub(crate) max_batch_slots: usize,
    /// The same while the cluster holds no keys, and so no check waits for the frozen slots. Such a
    /// message takes several frames.
    pub(crate) max_batch_slots_without_keys: usize,
    /// The first batch of moves after a time without any.
    pub(crate) initial_batch_slots: usize,
    /// The batch of moves shrinks no further than this, and grows by this much after a quick round.
    pub(crate) min_batch_slots: usize,
    /// A round of moves that is delayed by more than this slows the following ones down.
    pub(crate) max_queueing_delay: Duration,
    /// So does any round that takes longer than this. It is half of a check's default timeout, and
    /// more than a round needs between distant zones.
    pub(crate) slow_round: Duration,
    /// How long moves wait for something that may never happen, before one batch goes ahead.
    pub(crate) max_hold: Duration,
    /// Maximum concurrent hand-offs to this node, each from a different owner.
    pub(crate) max_concurrent_moves: usize,
    /// Delay between a change of targets and the first move, because nodes often join or leave in
    /// groups.
    pub(crate) rebalance_delay: Duration,
    /// Timeout for a reply to `Prepare` or `Accept`. Allows for a few fsyncs on a busy disk. This,
    /// `owner_first_timeout` and `preempted_timeout` are minimums, which slow replies lengthen.
    pub(crate) reply_timeout: Duration,
    /// In a hand-off, how long to wait for the owner's promise before sending `Prepare` to the
    /// other replicas. Grants that the owner makes after they have promised cannot reach a quorum.
    /// Zero prepares all replicas at once.
    pub(crate) owner_first_timeout: Duration,
    /// The same for an unfit owner, whose promise can take seconds. The slots may be frozen for all
    /// that time, so the other replicas go ahead without it, as in a failover.
    pub(crate) unfit_owner_timeout: Duration,
    /// How long a slot with a quorum waits for the rest of its batch, in each phase. Longer than an
    /// fsync.
    pub(crate) batch_linger: Duration,
    /// How long an owner that was preempted by a higher ballot waits for a newer configuration
    /// before it re-elects itself.
    pub(crate) preempted_timeout: Duration,
    /// How long an owner that is not serving waits before it re-elects itself.
    pub(crate) reelection_delay: Duration,
    /// Backoff after the first failure. It doubles with each further failure.
    pub(crate) min_backoff: Duration,
    /// Upper limit of the backoff.
    pub(crate) max_backoff: Duration,
    /// How long a node may go without any heartbeat before it is suspected. It applies to nodes
    /// that cannot be pinged; a ping has a shorter, adaptive timeout.
    pub(crate) failure_timeout: Duration,
    /// Failover delay per replica rank, which gives the preceding replica time to finish.
    pub(crate) rank_delay: Duration,
    /// Replaces `rank_delay` while this node is unfit. The preceding replica needs this node's votes,
    /// which can take seconds, and preempting it would freeze the slots a second time.
    pub(crate) unfit_rank_delay: Duration,
    /// Added to `rank_delay` and `reply_timeout` for each slot beyond `max_batch_slots`. A slot
    /// takes about 500 bytes of messages, and a long, lossy path may carry only 25 kB/s.
    pub(crate) transmission_per_slot: Duration,
    /// Maximum slots per catch-up, unless the batch of moves is larger, as in an empty cluster.
    pub(crate) max_catch_up_slots: usize,
    /// Maximum concurrent catch-ups of this node, each from a different owner.
    pub(crate) max_concurrent_catch_ups: usize,
    /// Interval between anti-entropy digests. Each goes to one peer.
    pub(crate) digest_interval: Duration,
    /// Whether this node's truncated data may be served without a quarantine of all keys, as
    /// `after_power_loss` says.
    pub(crate) accepts_truncated_data: bool,
}

impl Default for ConsensusConfig {
    fn default() -> Self {
        Self {
            max_batch_slots: 64,
            max_batch_slots_without_keys: 512,
            initial_batch_slots: 8,
            min_batch_slots: 4,
            max_queueing_delay: Duration::from_millis(100),
            slow_round: Duration::from_millis(500),
            max_hold: Duration::from_secs(30),
            max_concurrent_moves: 4,
            rebalance_delay: Duration::from_millis(300),
            reply_timeout: Duration::from_secs(2),
            owner_first_timeout: Duration::from_secs(2),
            unfit_owner_timeout: Duration::from_millis(100),
            batch_linger: Duration::from_millis(30),
            preempted_timeout: Duration::from_secs(1),
            reelection_delay: Duration::from_millis(200),
            min_backoff: Duration::from_millis(250),
            max_backoff: Duration::from_secs(5),
            failure_timeout: Duration::from_secs(1),
            rank_delay: Duration::from_millis(500),
            unfit_rank_delay: Duration::from_secs(5),
            transmission_per_slot: Duration::from_millis(20),
            max_catch_up_slots: 128,
            max_concurrent_catch_ups: 4,
            digest_interval: Duration::from_secs(1),
            accepts_truncated_data: true,
        }
    }
}

impl ConsensusConfig {
    /// The backoff after `failures` consecutive failures.
    pub(super) fn backoff(&self, failures: u8) -> Duration {
        Backoff::new(self.min_backoff, self.max_backoff).delay_after(failures.into())
    }

    /// The extra time that messages about `slots` slots need, compared with one batch.
    pub(super) fn transmission_allowance(&self, slots: usize) -> Duration {
        let extra_slots = slots.saturating_sub(self.max_batch_slots);
        self.transmission_per_slot
            .saturating_mul(u32::try_from(extra_slots).unwrap_or(u32::MAX))
    }
}
