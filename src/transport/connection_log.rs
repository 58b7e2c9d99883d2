//! Logs bad news, such as the loss of a connection, but not too often.

use std::error::Error;
use std::net::SocketAddr;
use std::time::Duration;

use super::error::error_chain;

/// Least time between two lines above debug level of one kind: a stranger who tries again and again must
/// not fill a disk.
const LINE_EVERY: Duration = Duration::from_secs(10);

/// The same for a connection that has long been lost: a node may be down for days.
const LOSS_EVERY_MAX: Duration = Duration::from_secs(600);

/// A cause other than the one told last is told soon once so many losses on end have had another one: two that
/// take turns are no news.
const OTHER_MIN: u32 = 4;

/// Whether the next event is worth a line. Times are those since any moment that stays the same.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ConnectionLog {
    last_line: Option<Duration>,
    /// Least time until the next line once one has said that the connection is not there; else zero.
    wait: Duration,
    held_back: u64,
    /// The cause of the last loss that was told.
    told: String,
    /// How many losses on end have had another one.
    other: u32,
}

impl ConnectionLog {
    /// A connection was made.
    pub(crate) fn restored(&mut self, now: Duration, address: SocketAddr) {
        if std::mem::take(&mut self.wait).is_zero() {
            tracing::debug!(%address, "connected");
        } else {
            self.last_line = Some(now);
            tracing::info!(%address, "connection restored");
        }
    }

    /// A connection was lost.
    pub(crate) fn lost(&mut self, now: Duration, address: SocketAddr, cause: &str) {
        if let Some(held_back) = self.loss_line(now, cause) {
            tracing::warn!(%address, cause, held_back, "connection lost");
        } else {
            tracing::debug!(%address, cause, "connection lost");
        }
    }

    /// The other side ended the connection, as a node does that stops. It may soon be back: until a line is due
    /// again, no failed attempt is worth a warning.
    #[cfg(feature = "server")]
    pub(crate) fn closed_by_peer(&mut self, now: Duration, address: SocketAddr) {
        self.last_line = Some(now);
        tracing::debug!(%address, "connection ended");
    }

    /// An attempt to connect failed.
    pub(crate) fn failed(&mut self, now: Duration, error: &dyn Error) {
        let cause = error.source().map(tracing::field::display);
        if let Some(held_back) = self.loss_line(now, &error_chain(error)) {
            tracing::warn!(%error, cause, held_back, "cannot connect");
        } else {
            tracing::debug!(%error, cause, "cannot connect");
        }
    }

    /// As [`ConnectionLog::line`], for a connection that is not there: each line doubles the wait for the next, until
    /// there is another `cause`.
    fn loss_line(&mut self, now: Duration, cause: &str) -> Option<u64> {
        // Who refuses a certificate since it is not valid yet says what time it is.
        let cause: String = cause.chars().filter(|it| !it.is_ascii_digit()).collect();
        self.other = if cause == self.told {
            0
        } else {
            self.other.saturating_add(1)
        };
        if self.other >= OTHER_MIN {
            self.wait = self.wait.min(LINE_EVERY);
        }
        let held_back = self.line(now)?;
        (self.told, self.other) = (cause, 0);
        self.wait = self
            .wait
            .saturating_mul(2)
            .clamp(LINE_EVERY, LOSS_EVERY_MAX);
        Some(held_back)
    }

    /// Whether bad news is worth a line now, and how many were held back since the last one.
    pub(crate) fn line(&mut self, now: Duration) -> Option<u64> {
        if self
            .last_line
            .is_some_and(|last| now.saturating_sub(last) < self.wait.max(LINE_EVERY))
        {
            self.held_back = self.held_back.saturating_add(1);
            return None;
        }
        self.last_line = Some(now);
        Some(std::mem::take(&mut self.held_back))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bad_news_is_told_at_once_then_every_ten_seconds_with_what_was_held_back() {
        let mut log_pace = ConnectionLog::default();
        let told: Vec<Option<u64>> = [0, 1, 9, 10, 11, 25]
            .map(|s| log_pace.line(Duration::from_secs(s)))
            .to_vec();
        assert_eq!(told, [Some(0), None, None, Some(2), None, Some(1)]);
    }

    #[test]
    fn a_loss_is_told_ever_more_rarely_until_the_connection_is_restored() {
        let mut log_pace = ConnectionLog::default();
        let mut told_from = |start: u64| -> Vec<u64> {
            let seconds = start..start + 3000;
            let told = |s: &u64| log_pace.loss_line(Duration::from_secs(*s), "").is_some();
            let told: Vec<_> = seconds.filter(told).map(|s| s - start).collect();
            let restored = Duration::from_secs(start + 3000);
            log_pace.restored(restored, "127.0.0.1:1".parse().unwrap());
            told
        };
        let expected = [0, 10, 30, 70, 150, 310, 630, 1230, 1830, 2430];
        assert_eq!(told_from(0), expected);
        assert_eq!(told_from(4000), expected);
    }

    #[test]
    fn a_node_that_stops_is_missed_only_if_it_stays_away() {
        let mut log_pace = ConnectionLog::default();
        log_pace.closed_by_peer(Duration::ZERO, "127.0.0.1:1".parse().unwrap());
        let told = [0, 1, 9, 10].map(|s| log_pace.loss_line(Duration::from_secs(s), ""));
        assert_eq!(told, [None, None, None, Some(3)]);
    }

    #[test]
    fn another_cause_is_told_soon_unless_two_take_turns() {
        let told = |cause: fn(u64) -> &'static str| -> Vec<u64> {
            let mut log_pace = ConnectionLog::default();
            let told = |s: &u64| {
                let line = log_pace.loss_line(Duration::from_secs(*s), cause(*s));
                line.is_some()
            };
            (0..1300).filter(told).collect()
        };
        let mended = |s: u64| if s < 1000 { "silent" } else { "not trusted" };
        let expected = [0, 10, 30, 70, 150, 310, 630, 1003, 1023, 1063, 1143];
        assert_eq!(told(mended), expected);
        let in_turn = |s: u64| {
            if s.is_multiple_of(2) {
                "silent"
            } else {
                "not known"
            }
        };
        assert_eq!(told(in_turn), [0, 10, 30, 70, 150, 310, 630, 1230]);
    }

    #[test]
    fn a_cause_that_tells_the_time_is_the_same_one_later() {
        let mut log_pace = ConnectionLog::default();
        let told = |s: &u64| {
            let cause = format!("not valid yet: verification time {s}");
            log_pace
                .loss_line(Duration::from_secs(*s), &cause)
                .is_some()
        };
        let told: Vec<u64> = (0..1300).filter(told).collect();
        assert_eq!(told, [0, 10, 30, 70, 150, 310, 630, 1230]);
    }

    #[test]
    fn a_connection_is_called_restored_only_if_its_loss_was_told() {
        let mut log_pace = ConnectionLog::default();
        let address = "127.0.0.1:1".parse().unwrap();
        log_pace.restored(Duration::ZERO, address);
        assert_eq!(log_pace, ConnectionLog::default());
        log_pace.lost(Duration::ZERO, address, "test");
        assert!(!log_pace.wait.is_zero());
        log_pace.restored(Duration::ZERO, address);
        assert!(log_pace.wait.is_zero());
    }
}
