//! Places at which a test can make a request panic. Without the `test-util` feature they are empty,
//! and the compiler removes them.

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

#[cfg(feature = "test-util")]
static ARMED: parking_lot::Mutex<Option<FailPoint>> = parking_lot::Mutex::new(None);

#[cfg(feature = "test-util")]
impl FailPoint {
    /// Makes the next request of this process that gets here panic.
    pub fn arm(self) {
        *ARMED.lock() = Some(self);
    }
}

/// Panics if a test has armed `point`. The node's background work passes unharmed.
#[cfg(feature = "test-util")]
pub fn fail_point(point: FailPoint) {
    if super::containment::is_in_request() {
        let armed = ARMED.lock().take_if(|armed| *armed == point);
        assert!(armed.is_none(), "a test has armed {point:?}");
    }
}

/// Does nothing in this build.
#[cfg(not(feature = "test-util"))]
#[inline]
pub const fn fail_point(_: FailPoint) {}
