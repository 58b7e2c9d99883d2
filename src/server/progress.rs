//! Shows what a command is waiting for, and decides when it stops waiting.

use std::io::{self, IsTerminal as _, Write as _};
use std::time::Duration;

use ratelimit_core::types::MonoTime;

const CLEAR_LINE: &str = "\r\x1b[K";

/// How often a waiting command looks at the cluster.
pub const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A healthy hand-off or catch-up pauses for seconds at most.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Notices when a measure of progress stops changing.
#[derive(Debug, Default)]
pub struct StallDetector<T> {
    /// The latest value, and when it was first observed.
    last_change: Option<(T, MonoTime)>,
}

impl<T: PartialEq> StallDetector<T> {
    /// Returns whether `progress` has been the same for a minute.
    pub fn is_stalled(&mut self, progress: T, now: MonoTime) -> bool {
        if let Some((last, since)) = &self.last_change
            && *last == progress
        {
            return now.since(*since) >= STALL_TIMEOUT;
        }
        self.last_change = Some((progress, now));
        false
    }
}

/// Overwrites the current line of stderr with `text`, if stderr is a terminal.
pub fn eprint_status(text: &str) {
    if io::stderr().is_terminal() {
        write!(io::stderr(), "{CLEAR_LINE}{text}").ok();
    }
}

/// Erases what [`eprint_status`] has written.
pub fn clear_status() {
    eprint_status("");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_restarts_the_timeout() {
        let mut detector = StallDetector::default();
        let start = MonoTime::from_ns(0);
        let stalled = [(9, 0), (9, 59), (8, 60), (8, 119), (8, 120)]
            .map(|(left, secs)| detector.is_stalled(left, start.plus(Duration::from_secs(secs))));
        assert_eq!(stalled, [false, false, false, false, true]);
    }
}
