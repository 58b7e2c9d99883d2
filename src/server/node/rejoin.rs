//! Rebuilds a node whose data directory is damaged or stale: sets the directory aside, and starts
//! again as a new member. From there on it is like a node whose disk was wiped.

use std::path::PathBuf;

use ratelimit_cluster::controller::is_cluster_replicated;
use ratelimit_core::telemetry::error_chain;
use ratelimit_engine::storage::open::OpenError;

use super::error::StartError;
use super::options::NodeOptions;
use super::run::Node;

/// Runs `launch`. If that finds the data directory unusable, and a member of the cluster confirms
/// that every slot has other replicas, calls `set_aside` and runs `launch` again.
///
/// # Errors
/// Fails if the last `launch` does, or if the data directory cannot be set aside.
pub async fn launch_or_rejoin(
    options: &NodeOptions,
    launch: impl AsyncFn() -> Result<Node, StartError>,
    set_aside: impl FnOnce() -> Result<PathBuf, OpenError>,
) -> Result<Node, StartError> {
    let error = match Box::pin(launch()).await {
        Err(error) if error.is_damaged_or_stale() => error,
        result => return result,
    };

    // The hello to a seed must state a nonzero port, but the configured one may be 0 and no socket
    // is bound. Any port will do, because the seed does not dial this address.
    let mut address = options.listen;
    address.set_port(address.port().max(1));
    let cluster = options.cluster_options(address);
    if !cluster.has_other_seeds() {
        return Err(error);
    }

    tracing::error!(
        cause = error_chain(&error),
        "the data directory cannot be used; asking the cluster whether other nodes have its data"
    );
    if !Box::pin(is_cluster_replicated(&cluster)).await? {
        tracing::error!("some slots have only one replica, so the data directory stays in place");
        return Err(error);
    }

    let path = set_aside().map_err(|error| StartError::DataDirectory(Box::new(error)))?;
    tracing::warn!(
        path = %path.display(),
        "set the data directory aside, and joining as a new member; delete the old data once \
         `ratelimitctl cluster status` exits with 0"
    );
    Box::pin(launch()).await
}
