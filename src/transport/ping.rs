//! Failure detection by datagrams that the other end echoes.
//!
//! Only an echo counts as a sign of life, because it proves that the path works in both directions.
//! Other packets do not: a node that cannot receive keeps retransmitting, old ACKs included.
//! Datagrams also do not queue behind a stream's lost or unread data.
#![expect(
    clippy::disallowed_methods,
    reason = "the node's clock belongs to the engine crate"
)]

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use quinn::Connection;
use tokio::time::{Instant, timeout};

/// The interval between two calls of [`Pinger::ping`] for a failover in about half a second.
pub const PING_INTERVAL: Duration = Duration::from_millis(100);

/// The timeout on a fast and steady path. Longer than the scheduling delays of a busy machine.
const MIN_TIMEOUT: Duration = Duration::from_millis(200);

const MAX_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a ping is sent within its timeout. With 1 % loss, about one ping in 10^13 gets no echo
/// at all.
const ATTEMPTS: u32 = 8;

/// How long a slow echo lengthens the timeout.
const PEAK_RETENTION: Duration = Duration::from_secs(30);

/// Timeouts after which a connection is given up: one to five seconds, unless the caller is late.
const TIMEOUTS_UNTIL_DEAD: u32 = 5;

/// Finds out whether the other end of a connection responds. It must be the only reader of the
/// connection's datagrams.
#[derive(Debug)]
pub struct Pinger<'a> {
    connection: &'a Connection,
    /// The payload of the next datagram. Each has its own, so an echo shows which ones were lost.
    sequence: u64,
    unanswered: Option<UnansweredPing>,
    timeout: AdaptiveTimeout,
}

#[derive(Debug, Clone, Copy)]
struct UnansweredPing {
    /// The payload of its first datagram. Echoes of earlier ones are ignored.
    first_sequence: u64,
    first_sent_at: Instant,
    timeouts: u32,
}

/// The result of [`Pinger::ping`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PingOutcome {
    /// An echo has arrived within the first timeout.
    Echoed {
        /// Whether the first datagram, or its echo, was lost. A peer that is only slow echoes that
        /// one first.
        was_lost: bool,
    },
    /// The first echo after a timeout. An outage says nothing about the loss on a working path.
    Recovered,
    /// No echo has arrived.
    TimedOut,
}

impl PingOutcome {
    /// Whether an echo has arrived.
    pub const fn is_responsive(self) -> bool {
        !matches!(self, Self::TimedOut)
    }
}

impl<'a> Pinger<'a> {
    /// Creates a pinger, which sends nothing until [`Pinger::ping`] is called.
    pub fn new(connection: &'a Connection) -> Self {
        Self {
            connection,
            sequence: 0,
            unanswered: None,
            timeout: AdaptiveTimeout::default(),
        }
    }

    /// Finds out whether the other end responds within the timeout, which is stretched by the
    /// caller's [local health `multiplier`](ratelimit_core::telemetry::Lateness). Cancel safe.
    ///
    /// This counts attempts, not elapsed time, so a pause of the calling thread uses up only one.
    pub async fn ping(&mut self, multiplier: u32) -> PingOutcome {
        let ping = self.unanswered.get_or_insert_with(|| UnansweredPing {
            first_sequence: self.sequence,
            first_sent_at: Instant::now(),
            timeouts: 0,
        });
        let wait = self.timeout.get(self.connection.rtt(), Instant::now()) / ATTEMPTS;
        for _ in 0..ATTEMPTS * multiplier {
            let payload = Bytes::copy_from_slice(&self.sequence.to_le_bytes());
            self.sequence += 1;
            // The owner of the connection notices if it is closed.
            self.connection.send_datagram(payload).ok();

            let echo = next_echo(self.connection, ping.first_sequence..self.sequence);
            if let Ok(sequence) = timeout(wait, echo).await {
                self.timeout
                    .record(ping.first_sent_at.elapsed(), Instant::now());
                let was_lost = sequence != ping.first_sequence;
                let has_timed_out = ping.timeouts > 0;
                self.unanswered = None;
                return if has_timed_out {
                    PingOutcome::Recovered
                } else {
                    PingOutcome::Echoed { was_lost }
                };
            }
        }
        ping.timeouts += 1;
        PingOutcome::TimedOut
    }

    /// Whether the other end has been silent for so long that the connection should be replaced.
    pub fn is_dead(&self) -> bool {
        self.unanswered
            .is_some_and(|ping| ping.timeouts >= TIMEOUTS_UNTIL_DEAD)
    }
}

/// Runs `task`, and meanwhile echoes the other end's pings whenever `should_reply` holds.
pub async fn with_ping_replies<T>(
    connection: &Connection,
    should_reply: impl Fn() -> bool,
    task: impl Future<Output = T>,
) -> T {
    let mut task = std::pin::pin!(task);
    loop {
        tokio::select! {
            biased;
            ping = next_datagram(connection) => {
                if should_reply() {
                    connection.send_datagram(ping).ok();
                }
                // Reading a datagram uses no task budget, so a flood could hog the thread.
                tokio::task::coop::consume_budget().await;
            }
            output = &mut task => return output,
        }
    }
}

/// Waits for the echo of one of the `expected` payloads, and returns that.
async fn next_echo(connection: &Connection, expected: Range<u64>) -> u64 {
    loop {
        let datagram = next_datagram(connection).await;
        if let Ok(sequence) = datagram[..].try_into().map(u64::from_le_bytes)
            && expected.contains(&sequence)
        {
            return sequence;
        }
    }
}

/// Never resolves if the connection is closed.
async fn next_datagram(connection: &Connection) -> Bytes {
    match connection.read_datagram().await {
        Ok(datagram) => datagram,
        Err(_closed) => std::future::pending().await,
    }
}

/// [`MIN_TIMEOUT`] plus twice the slowest recent response time, which covers the round trip, lost
/// packets and a busy machine at either end. An average would hide the rare delays that matter.
#[derive(Debug, Default)]
struct AdaptiveTimeout {
    /// The slowest response time, and when it expires.
    peak: Option<(Duration, Instant)>,
}

impl AdaptiveTimeout {
    fn peak(&self, now: Instant) -> Duration {
        let current = self.peak.filter(|&(_, expires_at)| now < expires_at);
        current.map_or(Duration::ZERO, |(peak, _)| peak)
    }

    fn record(&mut self, response_time: Duration, now: Instant) {
        // Anything longer was an outage, which says nothing about the next response.
        if (self.peak(now)..=MAX_TIMEOUT).contains(&response_time) {
            self.peak = Some((response_time, now + PEAK_RETENTION));
        }
    }

    fn get(&self, round_trip: Duration, now: Instant) -> Duration {
        MAX_TIMEOUT.min(MIN_TIMEOUT + 2 * self.peak(now).max(round_trip))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeout_follows_the_slowest_recent_response() {
        let mut timeout = AdaptiveTimeout::default();
        let start = Instant::now();
        let round_trip = Duration::from_millis(10);
        for (at_s, response_ms, expected_ms) in [
            (0, 1, 220),
            (1, 150, 500),
            (30, 20, 500),
            (31, 20, 240),
            (32, 5000, 240),
            (33, 900, 1000),
        ] {
            let now = start + Duration::from_secs(at_s);
            timeout.record(Duration::from_millis(response_ms), now);
            assert_eq!(timeout.get(round_trip, now).as_millis(), expected_ms);
        }
    }
}
