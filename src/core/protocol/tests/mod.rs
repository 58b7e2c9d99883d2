//! Tests that span several protocol modules.

mod admin;
mod calls;
mod downgrade;
mod framing;
mod golden;
mod peer_limits;
