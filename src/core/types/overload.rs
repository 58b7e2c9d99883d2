//! How the callers of a node share its bounded queues.

use std::time::Duration;

/// No request waits longer for room in a full queue.
pub const MAX_QUEUE_WAIT: Duration = Duration::from_secs(1);

/// The most checks that a caller has outstanding without being considered a burst.
const MAX_SMALL_LOAD: usize = 16;

/// Returns whether a queue that holds `used` of `capacity` checks admits a request whose caller has
/// `load` checks outstanding, these included.
///
/// The larger the load, the more room it must leave, so that a burst cannot shut out smaller
/// callers. For example, a queue of 8,192 admits batches of 1,024 until it holds 5,120 checks,
/// batches of 100 until 6,968, and single checks until it is full.
pub fn has_room(used: usize, capacity: usize, load: usize) -> bool {
    let reserved = if load <= MAX_SMALL_LOAD {
        0
    } else {
        (capacity / 8 + 2 * load).min(capacity / 2)
    };
    used + reserved < capacity
}

/// Returns how long a request with this `timeout` waits for room in a full queue. Most of the
/// timeout is left, because a request that times out at its owner may have been counted in vain.
pub fn max_queue_wait(timeout: Duration) -> Duration {
    (timeout / 4).min(MAX_QUEUE_WAIT)
}
