//! The public API that the network `Client` and the embedded `Limiter` share:
//! the [`RateLimiter`] trait, call builders, reservations, atomic checks and errors. The server's
//! frontends use the same implementation of atomic checks, in `atomic_check`.
//!
//! Applications import these types from `ratelimit-client` or `distributed-rate-limiter`, and see
//! all of their public methods. So what only the workspace may call is a free function, such as
//! [`admit`] or [`to_request`], which those crates do not export.

#[expect(clippy::missing_errors_doc, reason = "documented on `Client`")]
mod admission;
mod atomic_check;
mod atomic_decision;
#[expect(missing_docs, clippy::missing_errors_doc, reason = "internal")]
mod backend;
mod call_outcome;
mod cert_error;
mod charge;
#[expect(clippy::missing_errors_doc, reason = "documented on `Client`")]
mod check;
mod constructors;
mod error;
#[expect(missing_docs, clippy::missing_errors_doc, reason = "internal")]
mod handle;
mod hints;
#[expect(clippy::missing_errors_doc, reason = "internal")]
#[expect(missing_docs, reason = "internal")]
mod key;
mod key_call;
#[expect(clippy::missing_errors_doc, reason = "documented on `Client`")]
mod listing;
#[expect(missing_docs, clippy::missing_errors_doc, reason = "internal")]
mod outcome;
#[expect(clippy::missing_errors_doc, reason = "documented on `Client`")]
mod overrides;
mod rate_limiter;
mod renewal;
mod reservation;
mod reserving;
mod retry_after;
mod stopwatch;
#[expect(missing_docs, reason = "internal")]
mod target;
#[cfg(test)]
mod tests;
#[expect(missing_docs, reason = "internal")]
mod token;
mod usage;
#[expect(clippy::missing_errors_doc, reason = "documented on `Client`")]
mod waiting;

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

pub use admission::{Admission, admit, take_permits};
pub use atomic_check::MAX_ATOMIC_CHECKS;
pub use atomic_decision::AtomicDecision;
pub use backend::{
    Backend, BackendError, BoxFuture, KeyBackend, MIN_DISK_TIMEOUT, logs_failures, new_backend,
    send,
};
pub use call_outcome::{Operation, Outcome, OutcomeResult};
pub use cert_error::{CERT_EXPIRED_HINT, CertError};
pub use charge::{Charge, ChargeError, charge_each};
pub use check::{Check, to_request, to_target};
pub use constructors::{new_cert_error, new_connect_error, new_error};
pub use error::{ConnectError, Error};
pub use hints::DenialHints;
pub use key::{Key, KeyTarget};
pub use key_call::{KeyCall, set_usage};
pub use listing::{Page, UsageEntry, list_overrides, list_usage, read_page, usage_entry};
pub use overrides::{delete_override, get_override, import_override, set_override};
pub use rate_limiter::{
    CheckCall, CheckFuture, CheckOptions, RateLimiter, ReserveCall, WaitCall, with_leases,
};
pub use reservation::{Reservation, SettleError, attach, counts_check, detach, granted_ttl};
pub use reserving::{DEFAULT_MAX_HOLD, Reserved};
pub use retry_after::retry_after;
pub use stopwatch::Stopwatch;
pub use usage::{Block, Usage, UsageReport, usage_report};

pub use self::atomic_check::waiter::{WaitTimes, check_waiting, reserve_waiting};
pub use self::atomic_check::{
    AtomicRequest, PermitRequest, check_atomic, check_atomic_batch, reserve_atomic,
};
pub use self::handle::{DEFAULT_RESERVATION_TTL, ReservationHandle};
pub use self::outcome::{AtomicError, AtomicOutcome, WireAtomicDecision};
pub use self::target::{OwnedCheck, OwnedTarget};
pub use self::token::TokenKey;
pub use self::waiting::{Granted, WaitAllCall, wait};
pub use crate::protocol::listing::{Cursor, OverrideFilter, ParseCursorError, UsageFilter};

/// Three seconds: the default timeout of a call, in all clients. It outlasts a failover, yet is short
/// enough that callers do not pile up behind an unhealthy node.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(3);

/// Yields to the scheduler if the task has exhausted its cooperative budget.
///
/// Calls that complete without I/O, such as cached denials, await this so that a loop around them
/// cannot starve a single-threaded runtime. It yields at most once: an executor nested in the task,
/// such as `futures::executor::block_on`, never renews the budget, so waiting for that would hang.
pub async fn coop_yield() {
    let mut yielded = false;
    poll_fn(|cx| {
        if yielded
            || pin!(tokio::task::coop::consume_budget())
                .poll(cx)
                .is_ready()
        {
            return Poll::Ready(());
        }
        yielded = true;
        // Tokio defers its own wake-up until the whole task yields.
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
