//! Waiters: checks and reservations that wait for their turn. The call that has waited longest goes
//! first.
//!
//! No task runs a queue. Each waiter is a future that makes its own *attempts*: on arrival, while
//! it is the head of its key's queue, and when its time is up. Only the head's attempt can count
//! permits, and it does so with an ordinary check. So a queue affects who is granted, but never how
//! much, and it need not be stored.

mod queues;
mod tentative;
mod waiter;

pub use self::queues::{NoRoom, WaitMetrics, WaitPermit, WaitQueues, WaitRefusals};
pub(crate) use self::waiter::Waiter;
