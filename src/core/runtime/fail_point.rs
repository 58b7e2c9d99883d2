//! Places at which a test can make a request panic. Without the `test-util` feature they are empty,
//! and the compiler removes them.

#[cfg(feature = "test-util")]
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};

/// A step in the handling of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailPoint {
    /// A frontend reads the request.
    Parse,
    /// The request has polled a future of the engine, which still holds its permits and its place
    /// in a queue.
    Await,
    /// A frontend writes the response.
    Render,
    /// The engine has locked a stripe for the request.
    StripeLocked,
}

/// One bit for each point that is armed.
#[cfg(feature = "test-util")]
static ARMED: AtomicU8 = AtomicU8::new(0);

#[cfg(feature = "test-util")]
impl FailPoint {
    /// Makes the next request of this process that gets here panic.
    pub fn arm(self) {
        ARMED.fetch_or(self.bit(), Relaxed);
    }

    const fn bit(self) -> u8 {
        1 << self as u8
    }
}

/// Panics if a test has armed `point`. The node's background work passes unharmed.
///
/// An unarmed point costs one relaxed load. A lock would make the workers take turns, and so hide
/// races from the tests.
#[cfg(feature = "test-util")]
pub fn fail_point(point: FailPoint) {
    let is_armed = ARMED.load(Relaxed) & point.bit() != 0;
    if is_armed && super::containment::is_in_request() {
        // Of several requests that get here at once, only the one that disarms the point panics.
        let was_armed = ARMED.fetch_and(!point.bit(), Relaxed) & point.bit() != 0;
        assert!(!was_armed, "a test has armed {point:?}");
    }
}

/// Does nothing in this build.
#[cfg(not(feature = "test-util"))]
#[inline]
pub const fn fail_point(_: FailPoint) {}
