//! The background work of [answering from memory](ratelimit_engine::escrow).
//!
//! [`claims`] holds the surveys that let this node answer, and [`reporter`] tells the owners what
//! it has granted. Neither does anything while no policy has a tolerance.

mod claims;
mod reporter;

use std::sync::Arc;

use ratelimit_engine::Engine;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

pub(crate) use self::claims::ClaimKeeper;
use crate::proxy::Forwarder;

/// Runs the [`reporter`] on `worker`, until the result is dropped.
pub(crate) fn start_reporter(
    engine: &Arc<Engine>,
    forwarder: &Arc<Forwarder>,
    worker: &Handle,
) -> JoinSet<()> {
    let mut task = JoinSet::new();
    let reporter = reporter::run(Arc::clone(engine), Arc::clone(forwarder));
    task.spawn_on(reporter, worker);
    task
}
