//! Errors from opening or reconfiguring the engine.

use std::error::Error;

use ratelimit_core::manual::manual_page;

use crate::storage::fail_stop::StorageFailed;
use crate::storage::open::OpenError;
use crate::storage::store::StoreError;

/// What to do about slots that may have lost their overrides. Importing a backup over a newer copy
/// would bring back old plans and lifted blocks.
pub fn lost_overrides_hint() -> String {
    format!(
        "recover the overrides from your latest backup unless the nodes have newer, intact data \
         (see {}), then run `ratelimitctl cluster acknowledge-loss`",
        manual_page("runbooks/data-loss.md")
    )
}

/// Why a limiter could not be opened, or could not activate new policies. No count has changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EngineError {
    /// The data directory cannot be opened.
    #[error(transparent)]
    DataDirectory(Box<dyn Error + Send + Sync>),
    /// The data directory was opened, but a read or write failed.
    #[error("cannot read or write the data directory")]
    Storage(#[source] Box<dyn Error + Send + Sync>),
    /// The policies use more distinct combinations of windows than a node supports, or have a
    /// file override for addresses that can never match. Or they would leave overrides without
    /// effect, and have to be forced.
    #[error("cannot activate the policies")]
    Policies(#[source] Box<dyn Error + Send + Sync>),
    /// An embedded limiter was given the data directory of a cluster node, whose slots may have
    /// moved to other nodes since.
    #[error("the data directory belongs to a cluster node; give the limiter its own directory")]
    ClusterDataDirectory,
    /// A background thread could not be started.
    #[error("cannot start a thread; check the process's resource limits")]
    Thread(#[source] std::io::Error),
}

impl From<OpenError> for EngineError {
    fn from(error: OpenError) -> Self {
        Self::DataDirectory(Box::new(error))
    }
}

impl From<StoreError> for EngineError {
    fn from(error: StoreError) -> Self {
        Self::Storage(Box::new(error))
    }
}

impl From<StorageFailed> for EngineError {
    fn from(error: StorageFailed) -> Self {
        Self::Storage(Box::new(error))
    }
}
