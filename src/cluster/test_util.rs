//! Engines that have a [`Replicator`], for tests.

use std::any::Any;
use std::path::Path;
use std::sync::Arc;

use ratelimit_core::policy::{Durability, PolicySet};
use ratelimit_engine::test_util::{options, policies};
use ratelimit_engine::{Engine, EngineError, EngineOptions, NodeRole, open_store};

use crate::replication::Replicator;

pub(crate) fn open_engine(
    options: &EngineOptions,
    policies: &PolicySet,
) -> Result<Arc<Engine>, EngineError> {
    let (engine, _) = crate::open_engine(open_store(options)?, options, policies)?;
    Ok(engine)
}

pub(crate) fn open(dir: &Path, role: NodeRole) -> Arc<Engine> {
    open_engine(&options(Some(dir), role), &policies(Durability::Process)).unwrap()
}

/// The replicator of an engine that these fixtures opened.
pub(crate) fn replicator(engine: &Engine) -> Arc<Replicator> {
    let quorum: Arc<dyn Any + Send + Sync> = engine.quorum();
    quorum.downcast().unwrap()
}
