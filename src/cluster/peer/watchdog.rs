//! Notices a broken control connection from its missing acknowledgements.
//!
//! A short idle timeout would need frequent keep-alives between all pairs of nodes. Instead, a
//! connection is given up when what was sent on it stays unacknowledged, as with TCP's user timeout
//! (RFC 9293, section 3.10.8).

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use quinn::Connection;
use ratelimit_core::telemetry::Lateness;
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Five seconds. Polls are counted, not time, so that a pause of this thread uses up only one.
const MAX_UNACKNOWLEDGED_POLLS: u32 = 10;

/// Counts of a connection's QUIC frames.
struct FrameCounts {
    /// Those that the peer must acknowledge.
    sent: u64,
    acks_received: u64,
}

impl FrameCounts {
    fn of(connection: &Connection) -> Self {
        let stats = connection.stats();
        Self {
            sent: stats.frame_tx.stream + stats.frame_tx.datagram + stats.frame_tx.ping,
            acks_received: stats.frame_rx.acks,
        }
    }
}

/// Resolves once the peer has owed an acknowledgement for five seconds, or for longer while this
/// node is late.
pub(super) async fn wait_until_broken(connection: &Connection, lateness: &Lateness) {
    let mut at_last_ack = FrameCounts::of(connection);
    let mut unacknowledged_polls = 0;
    while unacknowledged_polls < MAX_UNACKNOWLEDGED_POLLS * lateness.multiplier() {
        sleep(POLL_INTERVAL).await;
        let current = FrameCounts::of(connection);
        if current.acks_received > at_last_ack.acks_received {
            // A frame that was sent just after the ACK is counted again when it is retransmitted.
            at_last_ack = current;
            unacknowledged_polls = 0;
        } else if current.sent > at_last_ack.sent {
            unacknowledged_polls += 1;
        }
    }
}

/// Sends an empty datagram, which the peer acknowledges and ignores.
pub(super) fn elicit_ack(connection: &Connection) {
    // The task that serves the connection notices if it is closed.
    connection.send_datagram(Bytes::new()).ok();
}

/// Keeps testing a connection on which this node has nothing to send.
pub(super) async fn keep_eliciting_acks(connection: &Connection) -> Infallible {
    loop {
        sleep(POLL_INTERVAL).await;
        elicit_ack(connection);
    }
}
