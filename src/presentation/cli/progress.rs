//! Shows what a command is waiting for, and decides when it stops waiting.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal as _, Write as _};
use std::time::Duration;

use ratelimit_core::types::MonoTime;

use crate::overview::SlotAssignment;
use crate::overview::format::plural;

const CLEAR_LINE: &str = "\r\x1b[K";

/// How often a waiting command looks at the cluster.
pub const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A healthy hand-off or catch-up pauses for seconds at most.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// How often progress is printed where no line can be overwritten, as in a container's log.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Shows on stderr what a forming cluster still lacks. Dropping it erases the status line.
#[derive(Debug)]
pub struct FormingProgress {
    /// Only a new status is progress, or a node that comes and goes would keep the wait alive.
    seen: BTreeSet<String>,
    stall_detector: StallDetector<usize>,
    next_log_at: MonoTime,
}

/// A cluster has stopped forming. This holds its last status.
#[derive(Debug, thiserror::Error)]
#[error("the cluster has made no progress for a minute: {0}")]
pub struct Stalled(String);

impl FormingProgress {
    /// Starts to wait. Outside a terminal, a short wait prints nothing.
    pub fn start(now: MonoTime) -> Self {
        Self {
            seen: BTreeSet::new(),
            stall_detector: StallDetector::default(),
            next_log_at: now.plus(LOG_INTERVAL),
        }
    }

    /// Shows `status`, which must change whenever the cluster gets further.
    ///
    /// # Errors
    /// If there has been no new status for a minute.
    pub fn report(&mut self, status: String, now: MonoTime) -> Result<(), Stalled> {
        self.show(&status, now);
        self.seen.insert(status.clone());
        if self.stall_detector.is_stalled(self.seen.len(), now) {
            return Err(Stalled(status));
        }
        Ok(())
    }

    /// Only shows `status`, for a wait that has a deadline of its own.
    pub fn show(&mut self, status: &str, now: MonoTime) {
        let line = format!("waiting: {status}");
        if io::stderr().is_terminal() {
            eprint_status(&line);
        } else if now >= self.next_log_at {
            self.next_log_at = now.plus(LOG_INTERVAL);
            writeln!(io::stderr(), "{line}").ok();
        }
    }
}

impl Drop for FormingProgress {
    fn drop(&mut self) {
        clear_status();
    }
}

/// Says how many slots lack replicas, and how many have not reached their final owner.
pub fn describe_remaining_slots(to_replicate: u64, assignment: &SlotAssignment) -> String {
    let to_move: u64 = assignment.moves().iter().map(|planned| planned.slots).sum();
    format!(
        "{} to replicate, {} to move",
        plural(to_replicate, "slot"),
        plural(to_move, "slot")
    )
}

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

    /// Reports one status every 40 s, and returns the error that ends the wait, if any.
    fn wait(statuses: impl IntoIterator<Item = u32>) -> Option<String> {
        let mut now = MonoTime::from_ns(0);
        let mut progress = FormingProgress::start(now);
        for slots in statuses {
            now = now.plus(Duration::from_secs(40));
            if let Err(stalled) = progress.report(format!("{slots} slots"), now) {
                return Some(stalled.to_string());
            }
        }
        None
    }

    #[test]
    fn a_cluster_may_form_slowly_but_may_not_go_in_circles() {
        assert_eq!(wait((0..20).rev()), None);
        assert_eq!(
            wait([9, 8, 9, 8]).unwrap(),
            "the cluster has made no progress for a minute: 8 slots"
        );
    }

    #[test]
    fn progress_restarts_the_timeout() {
        let mut detector = StallDetector::default();
        let start = MonoTime::from_ns(0);
        let stalled = [(9, 0), (9, 59), (8, 60), (8, 119), (8, 120)]
            .map(|(left, secs)| detector.is_stalled(left, start.plus(Duration::from_secs(secs))));
        assert_eq!(stalled, [false, false, false, false, true]);
    }
}
