//! `cluster init`: creates a cluster from the nodes that are waiting for one.

use std::path::PathBuf;
use std::time::Duration;

use ratelimit_client::admin::{Admin, InitOutcome};
use ratelimit_config::parse_duration;
use ratelimit_engine::clock::mono_now;
use ratelimit_presentation::cli::progress::{
    FormingProgress, POLL_INTERVAL, describe_remaining_slots,
};
use serde::Serialize;
use tokio::time::sleep;

use crate::cluster::{ClusterPoller, ClusterSnapshot, with_cluster};
use crate::commands::restore::{BackupFile, RestoreOutput};
use crate::connect::Connector;
use crate::error::{CliError, Exit};
use crate::format::{escape, plural};
use crate::output::{Output, Page, Render};

/// Longer than the nodes wait for each other, so that they can report who is missing.
const INIT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
pub(super) struct InitArgs {
    /// How long to wait for the nodes to start
    #[arg(long, value_name = "DURATION", default_value = "1min", value_parser = parse_duration)]
    wait: Duration,
    /// Create the cluster from this backup
    ///
    /// First stop the cluster from which the backup was taken.
    #[arg(long, value_name = "FILE")]
    restore: Option<PathBuf>,
    /// Use the counts in the backup at once, although they may be out of date
    ///
    /// The backup lacks the permits that were granted after it was taken. By default, the restored
    /// keys are therefore quarantined: they stay unavailable until those permits would have
    /// expired. With this option there is no quarantine, and a key can exceed its limit by the
    /// permits that are missing.
    #[arg(long, requires = "restore")]
    accept_stale_usage: bool,
}

impl InitArgs {
    pub(super) async fn run(self, connector: &Connector, output: Output) -> Result<Exit, CliError> {
        output.print(&self.init(connector).await?)?;
        Ok(Exit::Success)
    }

    async fn init(&self, connector: &Connector) -> Result<InitOutput, CliError> {
        let backup = self.restore.as_deref().map(BackupFile::open).transpose()?;
        let started = mono_now();
        let mut progress = FormingProgress::start(started);
        loop {
            let outcome = match &backup {
                Some(backup) => {
                    Box::pin(backup.init_cluster(connector, self.accept_stale_usage)).await
                }
                None => request_init(connector).await,
            };
            let error = match outcome {
                Ok(InitOutcome::Created(seeds)) => {
                    let restored = backup.map(|backup| backup.output(self.accept_stale_usage));
                    let wait = async |cluster: &mut ClusterPoller| {
                        wait_until_formed(connector, cluster, seeds.len(), restored).await
                    };
                    return with_cluster(connector, wait).await;
                }
                Ok(InitOutcome::Exists) if backup.is_some() => return Err(cluster_exists()),
                Ok(InitOutcome::Exists) => return Ok(InitOutput::default()),
                Ok(InitOutcome::Pending(reason)) => {
                    CliError::message(Exit::Unreachable, escape(&reason)).hint(
                        "start every node of the --join list; if they are running, let UDP between \
                         their addresses through the firewall; then run this again",
                    )
                }
                Ok(_) => return Err(ratelimit_core::api::Error::UnexpectedResponse.into()),
                Err(error) if error.is_unreachable() => error,
                Err(error) => return Err(error),
            };

            // Some nodes may still be starting.
            if mono_now().since(started) >= self.wait {
                return Err(error);
            }
            progress.show(&error.to_string(), mono_now());
            sleep(POLL_INTERVAL).await;
        }
    }
}

fn cluster_exists() -> CliError {
    let message = "the nodes already have a cluster, and a backup can only start a new one";
    CliError::message(Exit::Rejected, message).hint(
        "if a node has logged `restored a backup`, an earlier attempt succeeded; otherwise stop \
         every node of that cluster, and start the new ones with empty data directories",
    )
}

async fn request_init(connector: &Connector) -> Result<InitOutcome, CliError> {
    connector
        .with_any_of(&connector.endpoints()?, INIT_TIMEOUT, Admin::init_cluster)
        .await
}

/// Waits until all `seeds` have joined and every slot has as many replicas as they allow.
async fn wait_until_formed(
    connector: &Connector,
    cluster: &mut ClusterPoller,
    seeds: usize,
    restored: Option<RestoreOutput>,
) -> Result<InitOutput, CliError> {
    let mut progress = FormingProgress::start(mono_now());
    let created_at = mono_now();
    loop {
        // The endpoints do not respond until they have joined.
        let replies = cluster.poll().await.unwrap_or_default();
        let is_overdue = mono_now().since(created_at) >= INIT_TIMEOUT;
        if replies.is_empty() && is_overdue && restored.is_none() {
            // The founder may have crashed before it stored the cluster. A restore is stored before
            // the founder responds.
            request_init(connector).await.ok();
        }

        let snapshot = ClusterSnapshot::new(&replies);
        let nodes = snapshot.reports.len();
        let redundancy = &snapshot.redundancy;
        if is_formed(&snapshot, seeds) {
            return Ok(InitOutput {
                created: true,
                nodes: Some(nodes as u64),
                replicas: Some(redundancy.possible),
                restored,
            });
        }

        let missing = redundancy.under_replicated + redundancy.unserved;
        let obstacle = redundancy.describe_obstacle(|node| snapshot.name(node));
        let remaining = describe_remaining_slots(missing, &snapshot.slots);
        let status = if nodes < seeds {
            format!("{nodes} of {seeds} nodes have joined; {remaining}")
        } else if let Some(obstacle) = obstacle.filter(|_| missing == 0) {
            format!("{remaining}; {obstacle}")
        } else {
            remaining
        };
        progress.report(status, mono_now()).map_err(|stalled| {
            CliError::message(Exit::Negative, stalled.to_string())
                .hint("see `ratelimitctl status` and the nodes' logs")
        })?;
        sleep(POLL_INTERVAL).await;
    }
}

fn is_formed(snapshot: &ClusterSnapshot<'_>, seeds: usize) -> bool {
    let nodes = snapshot.reports.len();
    let redundancy = &snapshot.redundancy;
    // A node that has seen fewer than three members reports that one replica is all there can be.
    let mut views = snapshot.reports.iter().map(|it| it.ring.replicas.as_ref());
    let has_all_nodes =
        nodes >= seeds && views.all(|view| view.is_some_and(|it| it.members as usize == nodes));
    let is_replicated = redundancy.possible == 1
        || (redundancy.tolerates_node_loss() && redundancy.under_replicated == 0);
    has_all_nodes && is_replicated && redundancy.unserved == 0
}

/// The output of `cluster init`. The numbers are `None` if the cluster already existed.
#[derive(Debug, Default, Serialize)]
struct InitOutput {
    created: bool,
    nodes: Option<u64>,
    replicas: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    restored: Option<RestoreOutput>,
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
        if let Some(restored) = &self.restored {
            restored.render(page);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::fixtures::{replicas_mut, replicated};

    #[test]
    fn nodes_that_have_yet_to_see_the_others_do_not_pass_for_an_unreplicated_cluster() {
        let mut replies = replicated(3);
        assert!(is_formed(&ClusterSnapshot::new(&replies), 3));

        for (reply, members) in replies[1..].iter_mut().zip([2, 0]) {
            let replicas = replicas_mut(reply);
            replicas.members = members;
            replicas.possible = 1;
        }
        assert!(!is_formed(&ClusterSnapshot::new(&replies), 3));
    }
}
