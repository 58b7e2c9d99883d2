//! What a replica does when its disk misbehaves.
//!
//! These rules apply only to a node that shares slots with other replicas. Any other node
//! stays up: nobody could take its slots over, and it can still report the problem and
//! apply `on_failure`.

use ratelimit_engine::Engine;

use crate::consensus::Consensus;

/// Whether the controller must exit because storage has failed. The node cannot grant any more, but
/// as long as its peers hear from it they do not fail over.
pub(in crate::controller) fn must_exit(engine: &Engine, consensus: &Consensus) -> bool {
    engine.fail_stop().is_tripped() && has_replicated_slots(engine, consensus)
}

/// Whether the controller must stay silent because the disk is stalled, and may yet recover. To its
/// peers the node looks paused: they fail over, and it learns of that when it resumes.
///
/// If only fsyncs hang, this applies only while a client is waiting for one and the other replicas
/// have completed theirs. Otherwise a pause would stop the grants that need no fsync, and gain
/// nothing.
pub(in crate::controller) fn must_pause(engine: &Engine, consensus: &Consensus) -> bool {
    engine.committer().disk_blocks_grants() && has_replicated_slots(engine, consensus)
}

/// Whether moves of slots should wait for the disk: while it is stalled or slow, and shortly
/// afterwards.
///
/// A disk that has just recovered often stalls again. The node would take its slots back, keep them
/// frozen during its slow writes, and lose them once more.
pub(in crate::controller) fn must_hold_moves(engine: &Engine, consensus: &Consensus) -> bool {
    engine.committer().disk_is_slow() && has_replicated_slots(engine, consensus)
}

fn has_replicated_slots(engine: &Engine, consensus: &Consensus) -> bool {
    let local = engine.info().node;
    consensus
        .chosen_configs()
        .any(|config| config.replicas.quorum() > 1 && config.replicas.contains(local))
}
