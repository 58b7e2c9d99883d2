//! An owner that reports its commits wrongly fails an assertion.

use ratelimit_core::types::{NodeId, Position};

use super::world::{World, epoch, slot};
use crate::replication::CommitFanout;

/// Reports two commits of a replicated slot, each as a sequence number and an index.
fn report(commits: [(u64, u64); 2]) {
    let mut world = World::new();
    world.serve(slot(0), &[NodeId(1)], &[]);
    for (seq, index) in commits {
        let epoch = epoch(1);
        let groups = [(slot(0), Position { epoch, index })];
        let mut fanout = CommitFanout::default();
        world.tracker.on_commit(seq, &groups, &mut fanout);
    }
}

#[test]
#[should_panic(expected = "O2: commits are reported in order")]
fn a_sequence_number_cannot_go_back() {
    report([(2, 1), (1, 2)]);
}

#[test]
#[should_panic(expected = "O2: a position is never used twice")]
fn two_commits_cannot_have_the_same_position() {
    report([(1, 1), (2, 1)]);
}
