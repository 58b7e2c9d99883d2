//! `cluster init`: creates a cluster from the nodes that are waiting for one.

use std::time::Duration;

use ratelimit_client::InitOutcome;
use ratelimit_engine::clock::mono_now;
use ratelimit_engine::config::parse_duration;
use serde::Serialize;
use tokio::time::sleep;

use crate::cluster::{ClusterClient, ClusterSnapshot};
use crate::connect::Connector;
use crate::error::{CliError, Exit};
use crate::format::{escape, plural};
use crate::output::{self, Output, Page, Render};
use crate::stall::{POLL_INTERVAL, StallDetector};

/// Longer than the nodes wait for each other, so that they can report who is missing.
const INIT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
pub(super) struct InitArgs {
    /// How long to wait for the nodes to start
    #[arg(long, value_name = "DURATION", default_value = "1min", value_parser = parse_duration)]
    wait: Duration,
}

impl InitArgs {
    pub(super) async fn run(self, connector: &Connector, output: Output) -> Result<Exit, CliError> {
        let result = self.init(connector).await;
        output::clear_status();
        output.print(&result?)?;
        Ok(Exit::Success)
    }

    async fn init(&self, connector: &Connector) -> Result<InitOutput, CliError> {
        let started = mono_now();
        loop {
            let error = match request_init(connector).await {
                Ok(InitOutcome::Created(seeds)) => {
                    let wait = async |cluster: &mut ClusterClient<'_>| {
                        wait_until_formed(connector, cluster, seeds.len()).await
                    };
                    return ClusterClient::scope(connector, wait).await;
                }
                Ok(InitOutcome::Exists) => return Ok(InitOutput::default()),
                Ok(InitOutcome::Pending(reason)) => {
                    CliError::message(Exit::Unreachable, escape(&reason))
                        .hint("start every node of the --join list, and run this again")
                }
                Ok(_) => return Err(ratelimit_core::api::Error::UnexpectedResponse.into()),
                Err(error) if error.is_unreachable() => error,
                Err(error) => return Err(error),
            };

            // Some nodes may still be starting.
            if mono_now().since(started) >= self.wait {
                return Err(error);
            }
            output::eprint_status(&format!("waiting: {error}"));
            sleep(POLL_INTERVAL).await;
        }
    }
}

async fn request_init(connector: &Connector) -> Result<InitOutcome, CliError> {
    let admin = connector
        .connect_admin(connector.endpoints(), INIT_TIMEOUT)
        .await?;
    let outcome = admin.init_cluster().await;
    admin.close().await;
    Ok(outcome?)
}

/// Waits until all `seeds` have joined and every slot has as many replicas as they allow.
async fn wait_until_formed(
    connector: &Connector,
    cluster: &mut ClusterClient<'_>,
    seeds: usize,
) -> Result<InitOutput, CliError> {
    let mut stall_detector = StallDetector::default();
    loop {
        // The endpoints do not respond until they have joined.
        let replies = cluster.poll().await.unwrap_or_default();
        if replies.is_empty() {
            // The founder may have crashed before it stored the cluster.
            request_init(connector).await.ok();
        }

        let snapshot = ClusterSnapshot::new(&replies);
        let nodes = snapshot.reports.len();
        let redundancy = &snapshot.redundancy;
        let has_all_nodes = nodes >= seeds && redundancy.members as usize == nodes;
        let is_replicated = redundancy.possible == 1
            || (redundancy.tolerates_node_loss() && redundancy.under_replicated == 0);
        if has_all_nodes && is_replicated && redundancy.unserved == 0 {
            return Ok(InitOutput {
                created: true,
                nodes: Some(nodes as u64),
                replicas: Some(redundancy.possible),
            });
        }

        let progress = if nodes < seeds {
            format!("{nodes} of {seeds} nodes have joined")
        } else {
            let slots = plural(redundancy.under_replicated + redundancy.unserved, "slot");
            format!("{slots} still to be replicated")
        };
        output::eprint_status(&progress);
        if stall_detector.is_stalled(progress.clone(), mono_now()) {
            let message = format!("the new cluster has stopped forming: {progress}");
            return Err(CliError::message(Exit::Negative, message)
                .hint("see `ratelimitctl cluster status` and the nodes' logs"));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The output of `cluster init`. The numbers are `None` if the cluster already existed.
#[derive(Debug, Default, Serialize)]
struct InitOutput {
    created: bool,
    nodes: Option<u64>,
    replicas: Option<u8>,
}

impl Render for InitOutput {
    fn render(&self, page: &mut Page) {
        let Some(nodes) = self.nodes else {
            page.line("the cluster is already initialized; nothing has changed");
            return;
        };
        let created = format!("created a cluster of {}", plural(nodes, "node"));
        let summary = if nodes == 1 {
            created
        } else if self.replicas == Some(1) {
            format!("{created} with one replica of each slot")
        } else {
            format!("{created}; it tolerates the loss of any one")
        };
        page.line(&summary);
    }
}
