//! Tests that span several protocol modules.

mod framing;
mod golden;
mod peer_limits;
