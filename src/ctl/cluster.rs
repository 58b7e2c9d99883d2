//! Queries every node of a cluster, through [`ratelimit_presentation::overview`].

use futures_util::future::join_all;
use ratelimit_client::Error;
use ratelimit_client::admin::Admin;
#[cfg(test)]
pub(crate) use ratelimit_presentation::overview::fixtures;
pub(crate) use ratelimit_presentation::overview::{
    ClusterPoller, ClusterSnapshot, Health, HealthState, NoResponse, NodeReply, NodeSummary,
    SlotAssignment, SlotMove, SlotRange, UnreachableNode, damage_of, find_member,
    lost_slots_warning, warnings,
};

use crate::connect::{Connector, REQUEST_TIMEOUT};
use crate::error::CliError;

/// Runs `f` with a poller for the endpoints and certificates of the command line, and then closes
/// its connections.
pub(crate) async fn with_cluster<T>(
    connector: &Connector,
    f: impl AsyncFnOnce(&mut ClusterPoller) -> Result<T, CliError>,
) -> Result<T, CliError> {
    let builder = connector.admin_builder(REQUEST_TIMEOUT)?;
    let mut cluster = ClusterPoller::new(builder, connector.endpoints()?);
    let result = f(&mut cluster).await;
    cluster.close().await;
    result
}

/// Sends `request` to every node concurrently.
pub(crate) async fn broadcast<T>(
    cluster: &mut ClusterPoller,
    request: impl AsyncFn(&Admin) -> Result<T, Error>,
) -> Result<Vec<NodeReply<T>>, CliError> {
    let replies = cluster.poll().await?;
    Ok(request_each(cluster, replies, request).await)
}

/// Like [`broadcast`], to the nodes that the latest poll has returned as `replies`.
pub(crate) async fn request_each<T>(
    cluster: &ClusterPoller,
    replies: Vec<NodeReply>,
    request: impl AsyncFn(&Admin) -> Result<T, Error>,
) -> Vec<NodeReply<T>> {
    let requests = replies.into_iter().map(async |reply| NodeReply {
        node: reply.node,
        address: reply.address,
        result: match cluster.connection(reply.node) {
            Some(admin) => request(admin)
                .await
                .map_err(|error| NoResponse::Failed(CliError::from(error).to_string())),
            // The node missed the poll, so repeat the reason for that.
            None => Err(reply.result.err().unwrap_or_else(|| "no connection".into())),
        },
    });
    join_all(requests).await
}
