//! Measures how long peers take to reply, so that timeouts suit slow disks, CPUs and links.
//!
//! A fixed timeout that is shorter than a reply fails every round, however often it is repeated.
//! Replies count even if their round has timed out, because those are the ones that matter. A peer
//! that never replies lengthens no timeout.

use std::collections::VecDeque;
use std::time::Duration;

use ratelimit_core::types::{Epoch, MonoTime, NodeId};

use super::message::ConsensusMessage;

/// How long a slow reply lengthens the timeouts.
const PEAK_RETENTION: Duration = Duration::from_secs(30);

/// No timeout grows beyond this multiple of its minimum.
const MAX_FACTOR: u32 = 4;

/// Beyond this many unanswered messages, the oldest is forgotten.
const MAX_UNANSWERED: usize = 64;

/// The slowest recent reply, and the messages that still wait for one.
#[derive(Debug, Default)]
pub(super) struct ReplyTimer {
    unanswered: VecDeque<SentMessage>,
    peak: Duration,
    peak_expires_at: MonoTime,
}

#[derive(Debug)]
struct SentMessage {
    to: NodeId,
    ballot: Epoch,
    sent_at: MonoTime,
}

impl ReplyTimer {
    /// Starts to time a request. A promise is timed too: its sender stays frozen until the proposer
    /// continues.
    pub(super) fn on_sent(&mut self, to: NodeId, message: &ConsensusMessage, now: MonoTime) {
        let (ConsensusMessage::Prepare { ballot, .. }
        | ConsensusMessage::Promise { ballot, .. }
        | ConsensusMessage::AdoptEpoch { ballot, .. }
        | ConsensusMessage::Accept { ballot, .. }) = *message
        else {
            return;
        };
        if self.unanswered.len() == MAX_UNANSWERED {
            self.unanswered.pop_front();
        }
        self.unanswered.push_back(SentMessage {
            to,
            ballot,
            sent_at: now,
        });
    }

    /// Takes `message` as the reply to the oldest one that its sender was sent about its ballot.
    pub(super) fn on_received(&mut self, from: NodeId, message: &ConsensusMessage, now: MonoTime) {
        let (ConsensusMessage::Promise { ballot, .. }
        | ConsensusMessage::EpochAdopted { ballot, .. }
        | ConsensusMessage::Accept { ballot, .. }
        | ConsensusMessage::Accepted { ballot, .. }) = *message
        else {
            return;
        };
        let is_answered = |sent: &SentMessage| sent.to == from && sent.ballot == ballot;
        let index = self.unanswered.iter().position(is_answered);
        let Some(sent) = index.and_then(|index| self.unanswered.remove(index)) else {
            return;
        };

        // A reply that took longer than `PEAK_RETENTION` was delayed by an outage, and does not
        // predict the next one. Ignore it.
        let reply_time = now.since(sent.sent_at);
        if (self.peak(now)..=PEAK_RETENTION).contains(&reply_time) {
            self.peak = reply_time;
            self.peak_expires_at = now.plus(PEAK_RETENTION);
        }
    }

    /// Forgets the messages to `peer`, which will get no reply (R6).
    pub(super) fn on_disconnected(&mut self, peer: NodeId) {
        self.unanswered.retain(|sent| sent.to != peer);
    }

    /// `minimum` plus twice the slowest recent reply.
    pub(super) fn timeout(&self, minimum: Duration, now: MonoTime) -> Duration {
        (minimum + 2 * self.peak(now)).min(MAX_FACTOR * minimum)
    }

    fn peak(&self, now: MonoTime) -> Duration {
        if now < self.peak_expires_at {
            self.peak
        } else {
            Duration::ZERO
        }
    }
}
