//! Registers that are written and wait for a sync, which serves all of them.
//!
//! Each message about a batch of slots has some written, and others about other batches come while the disk
//! syncs. With a sync for each they would queue up, the longer the more nodes there are, and slots are sealed
//! meanwhile. So all that has arrived is taken in first. Invariant: a write is reported only when it is synced.

use std::time::Duration;

use super::control::Controller;
use crate::cluster::consensus::event::{ConsensusEvent, TaskId};
use crate::types::MonoTime;

/// How long a write waits at most while there is always something else to do: about as long as a sync takes.
const WAIT_MAX: Duration = Duration::from_millis(5);

/// Turns that tasks get to pass on what has arrived: the endpoint, a connection and its reader need one each.
const ARRIVAL_TURNS: usize = 6;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Unsynced {
    tasks: Vec<TaskId>,
    /// When the first was written.
    since: MonoTime,
}

impl Unsynced {
    pub(super) fn add(&mut self, task: TaskId, now: MonoTime) {
        if self.tasks.is_empty() {
            self.since = now;
        }
        self.tasks.push(task);
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    pub(super) fn is_overdue(&self, now: MonoTime) -> bool {
        !self.is_empty() && now.since(self.since) >= WAIT_MAX
    }

    /// All are synced: what is to be reported.
    pub(super) fn take(&mut self) -> impl Iterator<Item = ConsensusEvent> + use<> {
        let tasks = std::mem::take(&mut self.tasks).into_iter();
        tasks.map(|task| ConsensusEvent::Persisted { task })
    }
}

impl Controller {
    /// Syncs what is written of registers, and reports it.
    pub(super) async fn sync_registers(&mut self) {
        let persisted = self.unsynced.take();
        let (fence, store) = (self.engine.fail_stop(), self.engine.store());
        let synced = fence
            .check()
            .and_then(|()| store.sync().map_err(|error| fence.trip(error)));
        // A failure is logged there; nothing is reported then.
        if synced.is_ok() {
            for event in persisted {
                self.ownership(event).await;
            }
        }
    }
}

/// Lets what has arrived from other nodes come through.
pub(super) async fn let_others_speak() {
    for _ in 0..ARRIVAL_TURNS {
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_are_reported_together_and_wait_for_a_moment_only() {
        let at = |ms| MonoTime::default().plus(Duration::from_millis(ms));
        let mut unsynced = Unsynced::default();
        assert!(!unsynced.is_overdue(at(100)));
        unsynced.add(TaskId(1), at(100));
        unsynced.add(TaskId(2), at(104));
        assert!(!unsynced.is_overdue(at(104)) && unsynced.is_overdue(at(105)));
        let persisted = [1, 2].map(|n| ConsensusEvent::Persisted { task: TaskId(n) });
        assert!(unsynced.take().eq(persisted));
        assert!(unsynced.is_empty());
    }
}
