//! The message that [`ClusterVersion::INVENTED`] adds. The shipped binaries cannot decode it.
//!
//! Like any new message, it is always accepted, but sent only once its version is active. Both
//! report to the simulator, which checks that the node has promised that version.

use ratelimit_core::runtime::simulation::{self, EncodingEvent};
use ratelimit_core::types::ClusterVersion;
use ratelimit_engine::VersionGate;

use crate::peer::frame::PeerFrame;

/// The frame to send, if every peer is certain to understand it.
pub(super) fn frame(versions: &VersionGate) -> Option<PeerFrame> {
    if versions.active() < ClusterVersion::INVENTED {
        return None;
    }
    simulation::observe(&EncodingEvent {
        version: ClusterVersion::INVENTED,
        action: "invented message sent",
    });
    Some(PeerFrame::Invented)
}

/// The sender may have activated the version before this node, so this must not ask the gate.
pub(super) fn on_frame() {
    simulation::observe(&EncodingEvent {
        version: ClusterVersion::INVENTED,
        action: "invented message received",
    });
}
