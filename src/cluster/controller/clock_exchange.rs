//! Exchanges clock readings with peers, from which the engine tells whether to trust its wall
//! clock.

use std::sync::Arc;

use ratelimit_core::types::NodeId;
use ratelimit_engine::{ClockReport, Engine};

use super::coordinator::Coordinator;
use crate::peer::frame::PeerFrame;

#[derive(Debug)]
pub(super) struct ClockExchange {
    engine: Arc<Engine>,
}

impl ClockExchange {
    pub(super) const fn new(engine: Arc<Engine>) -> Self {
        Self { engine }
    }

    pub(super) fn send(&self, peer: NodeId, coordinator: &mut Coordinator) {
        if let Some(report) = self.engine.wall_clock().report_for(peer) {
            coordinator.send(peer, &PeerFrame::Clock(report));
        }
    }

    pub(super) fn on_report(
        &self,
        from: NodeId,
        report: ClockReport,
        coordinator: &mut Coordinator,
    ) {
        self.engine.wall_clock().on_report(from, report);
        // The peer has no reading from this node yet, and should not wait for the periodic one.
        if report.lag_ms.is_none() {
            self.send(from, coordinator);
        }
    }
}
