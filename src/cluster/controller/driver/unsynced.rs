//! Group commit for acceptor state.
//!
//! Consensus messages for different batches of slots keep arriving while the disk syncs. With one
//! sync per message they would queue up while their slots are frozen. The controller therefore
//! handles everything that has arrived, and then syncs once. A write is reported to consensus only
//! after a sync.

use std::time::Duration;

use ratelimit_core::types::MonoTime;

use crate::consensus::{ConsensusEvent, TaskId};

/// How long a busy controller may postpone a sync: about the duration of one.
const MAX_SYNC_DELAY: Duration = Duration::from_millis(5);

/// The `Persist` effects that have been written but not synced.
#[derive(Debug, Default)]
pub(in crate::controller) struct UnsyncedWrites {
    tasks: Vec<TaskId>,
    oldest: MonoTime,
}

impl UnsyncedWrites {
    pub(super) fn add(&mut self, task: TaskId, now: MonoTime) {
        if self.tasks.is_empty() {
            self.oldest = now;
        }
        self.tasks.push(task);
    }

    pub(in crate::controller) const fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    pub(in crate::controller) fn is_overdue(&self, now: MonoTime) -> bool {
        !self.is_empty() && now.since(self.oldest) >= MAX_SYNC_DELAY
    }

    /// Removes all writes, and returns the events to deliver once they are synced.
    pub(super) fn take(&mut self) -> impl Iterator<Item = ConsensusEvent> + use<> {
        std::mem::take(&mut self.tasks)
            .into_iter()
            .map(|task| ConsensusEvent::Persisted { task })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_are_reported_together_and_the_oldest_sets_the_deadline() {
        let at = |ms| MonoTime::default().plus(Duration::from_millis(ms));
        let mut unsynced = UnsyncedWrites::default();
        assert!(!unsynced.is_overdue(at(100)));
        unsynced.add(TaskId(1), at(100));
        unsynced.add(TaskId(2), at(104));
        assert!(!unsynced.is_overdue(at(104)) && unsynced.is_overdue(at(105)));
        let persisted = [1, 2].map(|n| ConsensusEvent::Persisted { task: TaskId(n) });
        assert!(unsynced.take().eq(persisted));
        assert!(unsynced.is_empty());
    }
}
