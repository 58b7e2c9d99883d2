//! Queries every node of a cluster, through [`ratelimit_cluster::overview`].

use futures_util::future::join_all;
use ratelimit_client as client;
use ratelimit_client::Admin;
use ratelimit_cluster::overview::ClusterPoller;
#[cfg(test)]
pub(crate) use ratelimit_cluster::overview::fixtures;
pub(crate) use ratelimit_cluster::overview::{
    ClusterSnapshot, Health, HealthState, NoResponse, NodeReply, NodeSummary, SlotAssignment,
    SlotMove, SlotRange, UnreachableNode, damage_of, find_member, has_departed, lost_slots_warning,
    warnings,
};

use crate::connect::{Connector, REQUEST_TIMEOUT};
use crate::error::CliError;

/// A [`ClusterPoller`] for the endpoints and certificates of the command line.
#[derive(Debug)]
pub(crate) struct ClusterClient<'a> {
    connector: &'a Connector,
    /// Created on first use, because loading the certificate can fail.
    poller: Option<ClusterPoller>,
}

impl<'a> ClusterClient<'a> {
    /// Runs `f` with a new client, then closes its connections.
    pub(crate) async fn scope<T>(
        connector: &'a Connector,
        f: impl AsyncFnOnce(&mut Self) -> T,
    ) -> T {
        let mut client = Self {
            connector,
            poller: None,
        };
        let result = f(&mut client).await;
        if let Some(poller) = &mut client.poller {
            poller.close().await;
        }
        result
    }

    pub(crate) async fn poll(&mut self) -> Result<Vec<NodeReply>, CliError> {
        Ok(self.poller()?.poll().await?)
    }

    pub(crate) async fn poll_with_full_timeout(&mut self) -> Result<Vec<NodeReply>, CliError> {
        Ok(self.poller()?.poll_with_full_timeout().await?)
    }

    pub(crate) async fn poll_with_slow_nodes(&mut self) -> Result<Vec<NodeReply>, CliError> {
        Ok(self.poller()?.poll_with_slow_nodes().await?)
    }

    pub(crate) async fn poll_with_rates(&mut self) -> Result<Vec<NodeReply>, CliError> {
        Ok(self.poller()?.poll_with_rates().await?)
    }

    /// Sends `request` to every node concurrently.
    pub(crate) async fn broadcast<T>(
        &mut self,
        request: impl AsyncFn(&Admin) -> Result<T, client::Error>,
    ) -> Result<Vec<NodeReply<T>>, CliError> {
        let replies = self.poll().await?;
        self.request_each(replies, request).await
    }

    /// Like [`Self::broadcast`], to the nodes that the latest poll has returned as `replies`.
    pub(crate) async fn request_each<T>(
        &mut self,
        replies: Vec<NodeReply>,
        request: impl AsyncFn(&Admin) -> Result<T, client::Error>,
    ) -> Result<Vec<NodeReply<T>>, CliError> {
        let poller = self.poller()?;
        let requests = replies.into_iter().map(async |reply| NodeReply {
            node: reply.node,
            address: reply.address,
            result: match poller.connection(reply.node) {
                Some(admin) => request(admin)
                    .await
                    .map_err(|error| NoResponse::Failed(CliError::from(error).to_string())),
                // The node missed the poll, so repeat the reason for that.
                None => Err(reply.result.err().unwrap_or_else(|| "no connection".into())),
            },
        });
        Ok(join_all(requests).await)
    }

    /// The connection to a node that has answered the latest poll.
    pub(crate) fn connection(&self, reply: &NodeReply) -> Option<&Admin> {
        self.poller.as_ref()?.connection(reply.node)
    }

    fn poller(&mut self) -> Result<&mut ClusterPoller, CliError> {
        let poller = match self.poller.take() {
            Some(poller) => poller,
            None => ClusterPoller::new(
                self.connector.admin_builder(REQUEST_TIMEOUT)?,
                self.connector.endpoints()?,
            ),
        };
        Ok(self.poller.insert(poller))
    }
}
