//! The time of the current step, and how long the roles wait before they give up or try again.

use std::time::Duration;

use ratelimit_core::types::{MonoTime, NodeId, SplitMix64};

use super::event::ConsensusEffect;
use super::message::ConsensusMessage;
use super::reply_timer::ReplyTimer;

/// The source of times, timeouts and jitter. Each role keeps its own deadlines.
#[derive(Debug)]
pub(super) struct Timers {
    now: MonoTime,
    replies: ReplyTimer,
    rng: SplitMix64,
    /// The backoff after a first failure, which bounds the jitter of a retry.
    min_backoff: Duration,
}

impl Timers {
    pub(super) fn new(min_backoff: Duration, seed: u64) -> Self {
        Self {
            now: MonoTime::default(),
            replies: ReplyTimer::default(),
            rng: SplitMix64::new(seed),
            min_backoff,
        }
    }

    pub(super) const fn now(&self) -> MonoTime {
        self.now
    }

    /// Sets the time of a new step. The time never goes back.
    pub(super) fn advance_to(&mut self, now: MonoTime) {
        self.now = self.now.max(now);
    }

    /// Starts to time the messages among `effects` that expect a reply.
    pub(super) fn time_requests(&mut self, effects: &[ConsensusEffect]) {
        for effect in effects {
            if let ConsensusEffect::Send { to, message } = effect {
                self.replies.on_sent(*to, message, self.now);
            }
        }
    }

    /// Measures how long `from` has taken, if `message` is a reply.
    pub(super) fn time_reply(&mut self, from: NodeId, message: &ConsensusMessage) {
        self.replies.on_received(from, message, self.now);
    }

    /// Stops timing the messages to `peer`, since no reply outlives its connection.
    pub(super) fn on_disconnected(&mut self, peer: NodeId) {
        self.replies.on_disconnected(peer);
    }

    /// How long to wait for a peer: `minimum`, or longer if recent replies were slow.
    pub(super) fn timeout(&self, minimum: Duration) -> Duration {
        self.replies.timeout(minimum, self.now)
    }

    /// A random duration below half of `wait`, which keeps nodes from retrying in lockstep.
    pub(super) fn jitter(&mut self, wait: Duration) -> Duration {
        let half_ms = u64::try_from(wait.as_millis() / 2).unwrap_or(u64::MAX);
        Duration::from_millis(self.rng.next().checked_rem(half_ms).unwrap_or(0))
    }

    /// Jitter for retries. Callers draw it once for many slots, so that they retry as one batch.
    pub(super) fn retry_jitter(&mut self) -> Duration {
        self.jitter(self.min_backoff)
    }
}
