//! Tests that span several protocol modules.

mod admin;
mod calls;
mod extensions;
mod framing;
mod golden;
mod peer_limits;
