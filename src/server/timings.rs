//! How long requests took, by protocol, for metrics.
//!
//! What is turned away before it is decided is left out: that is quick, and would make an overload look well.
//!
//! Over QUIC: from when their frame may have arrived until their answer could leave, decided and kept. What
//! hangs for as long as its client wants is left out. How long a packet waited until its stream had its turn on
//! the thread is not known. All that is answered together costs one reading of the clock and two additions.
//!
//! Over TCP: from when an edge asks at the desk until what it asked together is decided and kept. That counts as
//! one, however many checks it is, and costs two readings of the clock.

use std::sync::Arc;

use crate::telemetry::StripedHistogram;
use crate::types::MonoTime;

/// See the module.
#[derive(Debug)]
pub(super) struct RequestLatencies {
    clock: fn() -> MonoTime,
    pub(super) quic: StripedHistogram,
    pub(super) http: StripedHistogram,
    pub(super) envoy: StripedHistogram,
    pub(super) gubernator: StripedHistogram,
    pub(super) resp: StripedHistogram,
}

/// Chooses those of one protocol.
pub(super) type Timed = fn(&RequestLatencies) -> &StripedHistogram;

impl RequestLatencies {
    pub(super) fn new(clock: fn() -> MonoTime) -> Arc<Self> {
        Arc::new(Self {
            clock,
            quic: StripedHistogram::default(),
            http: StripedHistogram::default(),
            envoy: StripedHistogram::default(),
            gubernator: StripedHistogram::default(),
            resp: StripedHistogram::default(),
        })
    }

    /// So many requests over QUIC that arrived together have their answers now.
    pub(super) fn answered(&self, requests: usize, arrived: MonoTime) {
        if requests > 0 {
            let number = u64::try_from(requests).unwrap_or(u64::MAX);
            let took = (self.clock)().since(arrived);
            self.quic.record_many(number, took);
        }
    }
}
