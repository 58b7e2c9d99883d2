//! Discovers the nodes of a cluster and queries them concurrently.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::Duration;

use distributed_rate_limiter::client::{Admin, Error, RingNode};
use distributed_rate_limiter::node::clock::mono_now;
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::report::{CounterSample, NodeReply, NodeReport, find_member, has_departed};
use crate::connect::Connector;
use crate::error::CliError;
use crate::format::NodeId;

/// The timeout for connecting to a node, and for each request.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout for a node that failed last time, so that a dead node does not delay every poll.
const RETRY_TIMEOUT: Duration = Duration::from_millis(700);

/// Every this many retries use the full [`NODE_TIMEOUT`], which a distant node may need.
const FULL_TIMEOUT_EVERY: u32 = 5;

/// The time between the first two samples from which rates are computed.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

const MAX_NODES: usize = 1000;

/// Each round queries the nodes named in the previous one. If all nodes know each other, one round
/// finds them all.
const MAX_DISCOVERY_ROUNDS: usize = 4;

/// Keeps an admin connection to every node that can be found from the endpoints.
#[derive(Debug)]
pub(crate) struct ClusterClient<'a> {
    connector: &'a Connector,
    connections: BTreeMap<NodeId, Admin>,
    /// By address.
    failures: BTreeMap<String, FailureStreak>,
    last_samples: BTreeMap<NodeId, CounterSample>,
}

#[derive(Debug, Default)]
struct FailureStreak {
    count: u32,
    last_error: String,
}

impl<'a> ClusterClient<'a> {
    /// Runs `f` with a new client, then closes its connections.
    pub(crate) async fn scope<T>(
        connector: &'a Connector,
        f: impl AsyncFnOnce(&mut Self) -> T,
    ) -> T {
        let mut client = Self {
            connector,
            connections: BTreeMap::new(),
            failures: BTreeMap::new(),
            last_samples: BTreeMap::new(),
        };
        let result = f(&mut client).await;
        join_all(client.connections.into_values().map(Admin::close)).await;
        result
    }

    /// Fetches a report from every node.
    ///
    /// # Errors
    /// Fails only if no node responds.
    pub(crate) async fn poll(&mut self) -> Result<Vec<NodeReply>, CliError> {
        let mut replies = self.poll_connected().await;
        if replies.is_empty() {
            replies = self.poll_endpoints().await?;
        }
        for _ in 0..MAX_DISCOVERY_ROUNDS {
            let members = unpolled_members(&replies);
            if members.is_empty() {
                break;
            }
            let results = join_all(members.iter().map(|member| self.connect_member(member))).await;
            for (member, result) in members.into_iter().zip(results) {
                replies.push(match result {
                    Ok((admin, report)) => {
                        self.failures.remove(&member.address);
                        self.record_success(member.address, admin, report)
                    }
                    Err(error) => {
                        self.record_failure(&member.address, error.clone());
                        NodeReply {
                            node: NodeId(member.node),
                            address: member.address,
                            result: Err(error),
                        }
                    }
                });
            }
        }
        Ok(replies)
    }

    /// Like [`Self::poll`], but polls twice the first time, so that the rates are current.
    pub(crate) async fn poll_with_rates(&mut self) -> Result<Vec<NodeReply>, CliError> {
        if self.last_samples.is_empty() {
            self.poll().await?;
            sleep(SAMPLE_INTERVAL).await;
        }
        self.poll().await
    }

    /// Sends `request` to every node concurrently.
    pub(crate) async fn broadcast<T>(
        &mut self,
        request: impl AsyncFn(&Admin) -> Result<T, Error>,
    ) -> Result<Vec<NodeReply<T>>, CliError> {
        let replies = self.poll().await?;
        let requests = replies.into_iter().map(async |reply| NodeReply {
            node: reply.node,
            address: reply.address,
            result: match reply.result {
                // `poll` keeps the connection of every node that responded.
                Ok(_) => request(&self.connections[&reply.node])
                    .await
                    .map_err(|error| CliError::from(error).to_string()),
                Err(error) => Err(error),
            },
        });
        Ok(join_all(requests).await)
    }

    /// Polls over the open connections. A connection that fails is dropped, and discovery then
    /// reconnects at the address that the other nodes report.
    async fn poll_connected(&mut self) -> Vec<NodeReply> {
        let admins: Vec<Admin> = mem::take(&mut self.connections).into_values().collect();
        let results = join_all(admins.iter().map(fetch_report)).await;
        let mut replies = Vec::new();
        for (admin, result) in admins.into_iter().zip(results) {
            if let Ok(report) = result {
                replies.push(self.record_success(admin.address().to_string(), admin, report));
            }
        }
        replies
    }

    /// Polls all endpoints instead of just one, to notice if they belong to different clusters.
    async fn poll_endpoints(&mut self) -> Result<Vec<NodeReply>, CliError> {
        let endpoints = self.connector.endpoints();
        let results = join_all(endpoints.iter().map(|endpoint| self.connect(endpoint))).await;
        let mut replies = Vec::new();
        let mut first_error = None;
        for (endpoint, result) in endpoints.iter().zip(results) {
            match result {
                Ok((admin, report)) if self.connections.contains_key(&report.node()) => {
                    admin.close().await;
                }
                Ok((admin, report)) => {
                    replies.push(self.record_success(admin.address().to_string(), admin, report));
                }
                Err(error) => {
                    self.record_failure(endpoint, error.to_string());
                    first_error.get_or_insert(error);
                }
            }
        }
        match first_error {
            Some(error) if replies.is_empty() => Err(error),
            _ => Ok(replies),
        }
    }

    async fn connect(&self, address: &str) -> Result<(Admin, NodeReport), CliError> {
        let admin = self.connector.admin_at(address, NODE_TIMEOUT).await?;
        let report = fetch_report(&admin).await?;
        Ok((admin, report))
    }

    async fn connect_member(&self, member: &RingNode) -> Result<(Admin, NodeReport), String> {
        let connect = self.connect(&member.address);
        let result = match self.failures.get(&member.address) {
            None => connect.await,
            Some(streak) => timeout(retry_timeout(streak.count), connect)
                .await
                .map_err(|_| streak.last_error.clone())?,
        };
        let (admin, report) = result.map_err(|error| error.to_string())?;
        if report.ring.node != member.node {
            admin.close().await;
            let other = report.node();
            return Err(format!("a different node, {other}, is at its address"));
        }
        Ok((admin, report))
    }

    fn record_failure(&mut self, address: &str, error: String) {
        let streak = self.failures.entry(address.to_owned()).or_default();
        streak.count += 1;
        streak.last_error = error;
    }

    fn record_success(
        &mut self,
        dialed: String,
        admin: Admin,
        mut report: NodeReport,
    ) -> NodeReply {
        let node = report.node();
        let advertised = find_member(&report.ring, node).map(|member| member.address.clone());
        let sample = CounterSample::new(&report.ring.load, report.status.as_ref());
        report.rates = sample.rates_since(self.last_samples.insert(node, sample));
        self.connections.insert(node, admin);
        NodeReply {
            node,
            address: advertised.filter(|a| !a.is_empty()).unwrap_or(dialed),
            result: Ok(report),
        }
    }
}

const fn retry_timeout(consecutive_failures: u32) -> Duration {
    if consecutive_failures.is_multiple_of(FULL_TIMEOUT_EVERY) {
        NODE_TIMEOUT
    } else {
        RETRY_TIMEOUT
    }
}

async fn fetch_report(admin: &Admin) -> Result<NodeReport, Error> {
    let start = mono_now();
    let ring = admin.ring().await?;
    let round_trip_us = u64::try_from(mono_now().since(start).as_micros()).unwrap_or(u64::MAX);
    Ok(NodeReport {
        ring,
        status: admin.status().await.ok(),
        round_trip_us,
        ..NodeReport::default()
    })
}

/// Returns the members that `replies` mention but do not include.
fn unpolled_members(replies: &[NodeReply]) -> Vec<RingNode> {
    let mut seen: BTreeSet<u128> = replies.iter().map(|reply| reply.node.0).collect();
    let capacity = MAX_NODES.saturating_sub(seen.len());
    replies
        .iter()
        .filter_map(NodeReply::response)
        .flat_map(|report| &report.ring.nodes)
        .filter(|member| !has_departed(member.state) && seen.insert(member.node))
        .take(capacity)
        .cloned()
        .collect()
}

#[cfg(test)]
mod tests {
    use distributed_rate_limiter::client::NodeState;

    use super::*;
    use crate::cluster::fixtures::{failed_reply, node_id, reply, ring};

    #[test]
    fn discovery_visits_each_current_member_once() {
        let mut first = ring(1, &[1, 2, 3, 4, 6], &[]);
        first.nodes[3].state = NodeState::Left;
        first.nodes[4].state = NodeState::Removed;
        let second = ring(2, &[1, 2, 3, 5], &[]);
        let replies = [reply(first), reply(second), failed_reply(5)];
        let members = unpolled_members(&replies);
        let ids: Vec<u128> = members.iter().map(|member| member.node).collect();
        assert_eq!(ids, [node_id(3)]);
    }

    #[test]
    fn every_fifth_retry_gets_the_full_timeout() {
        let full: Vec<u32> = (1..=12)
            .filter(|&failures| retry_timeout(failures) == NODE_TIMEOUT)
            .collect();
        assert_eq!(full, [5, 10]);
    }
}
