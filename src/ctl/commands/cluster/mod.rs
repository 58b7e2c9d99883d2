//! `cluster`: creates a cluster and changes cluster-wide settings.

mod data_loss;
mod finalize;
mod init;
mod replicas;
mod shrink;

use std::time::Duration;

use clap::Subcommand;
use data_loss::AcknowledgeLossArgs;
use finalize::FinalizeArgs;
use init::InitArgs;
use ratelimit_config::parse_duration;
use replicas::ReplicasArgs;
use shrink::ShrinkArgs;

use crate::connect::Connector;
use crate::error::{CliError, Exit};
use crate::output::Output;

const HELP: &str = "\
Examples:
  ratelimitctl cluster init
  ratelimitctl cluster init --restore limits.backup
  ratelimitctl cluster set replicas 3
  ratelimitctl cluster finalize
  ratelimitctl cluster shrink --keep limits-1:7400,limits-2:7400,limits-3:7400
  ratelimitctl cluster end-quarantine 1h
  ratelimitctl cluster acknowledge-loss

Requires an admin certificate.";

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct ClusterArgs {
    #[command(subcommand)]
    command: ClusterCommand,
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// Create a cluster from nodes that were started with the same --join list
    ///
    /// Run this once, at any of the nodes. Every node in the list must be running with an empty
    /// data directory. The command returns when all of them have joined and the replicas are in
    /// sync.
    ///
    /// If the cluster already exists, it changes nothing and exits with 0, or with --restore with 4.
    Init(InitArgs),
    /// Change a cluster-wide setting
    #[command(subcommand)]
    Set(ClusterSetting),
    /// Complete an upgrade, so that the cluster uses the formats of the new release
    ///
    /// Until then, nodes keep to the formats and the policy syntax of the previous release, which
    /// can be put back. Afterwards it refuses to start.
    ///
    /// Every member must be up and run the new release. If not, the command names those that do
    /// not, and changes nothing. It is safe to repeat, and exits with 0 if there is nothing to do.
    Finalize(FinalizeArgs),
    /// Make all nodes leave the cluster, except the listed ones
    ///
    /// This is `node leave` for each of the other nodes in turn, so no counts are lost. Nothing
    /// changes if a node is unreachable, or if too few would remain for the number of replicas.
    ///
    /// Exits with 0 once the cluster has no other nodes. It is safe to repeat.
    Shrink(ShrinkArgs),
    /// End quarantines that have lasted at least WINDOW plus one second
    ///
    /// When a slot's counts are lost, for example because its only replica was removed, its keys
    /// are denied until one window of their policy has passed since the loss. For a token bucket
    /// that is the time to refill it, for a concurrency limit `max_ttl`, and for a calendar quota
    /// the rest of its period. This includes limits added or lengthened later, because the cluster
    /// does not know which were active then.
    ///
    /// Pass the longest of these times at the moment of the loss, including those of stored
    /// overrides, and every node ends the quarantines that are older. This never exceeds a limit,
    /// unless WINDOW is too short: calendar quotas would then start again from zero. To restore a
    /// key before its period ends, set its usage with `usage --set` instead.
    ///
    /// The command adds a second to WINDOW, because clients can spend leased permits for that long
    /// after the loss. It exits with 1 if any keys are still quarantined.
    EndQuarantine {
        /// The longest window that was active when the counts were lost, such as 1h or 30d
        #[arg(value_parser = parse_duration)]
        window: Duration,
    },
    /// Clear the alert about slots that lost their stored overrides
    ///
    /// A slot that loses data may lose overrides and blocks of its keys. Recover them from a backup
    /// first. Without --resume, this only clears the alert. Stored `unlimited` overrides then apply
    /// again. After a restore, --resume accepts the backup's stale usage.
    ///
    /// Exits with 1 if any node or slot could not be reached.
    AcknowledgeLoss(AcknowledgeLossArgs),
}

#[derive(Debug, Subcommand)]
enum ClusterSetting {
    /// Set the number of replicas per slot; the cluster keeps serving during the change
    ///
    /// With 3 replicas, losing any one node loses no counts, and its keys fail over to another
    /// node. This needs three active nodes. With fewer, each slot has a single replica.
    ///
    /// The command waits until every slot has 3 in-sync replicas. It exits with 1 if there are too
    /// few nodes, or after a minute without progress. The setting stays in effect either way.
    Replicas(ReplicasArgs),
}

impl ClusterArgs {
    pub(crate) async fn run(self, connector: &Connector, output: Output) -> Result<Exit, CliError> {
        match self.command {
            ClusterCommand::Init(init) => init.run(connector, output).await,
            ClusterCommand::Set(ClusterSetting::Replicas(args)) => {
                args.run(connector, output).await
            }
            ClusterCommand::Finalize(args) => args.run(connector, output).await,
            ClusterCommand::Shrink(args) => args.run(connector, output).await,
            ClusterCommand::EndQuarantine { window } => {
                data_loss::end_quarantine(connector, output, window).await
            }
            ClusterCommand::AcknowledgeLoss(args) => args.run(connector, output).await,
        }
    }
}
