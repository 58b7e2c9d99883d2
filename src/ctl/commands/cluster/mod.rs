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
    /// Create a cluster from nodes that have the same --join list
    ///
    /// Run this command once, against any of the nodes. Every node in the list must be running with
    /// an empty data directory. The command returns when all of the nodes have joined and their
    /// replicas are in sync.
    ///
    /// If the cluster already exists, the command changes nothing and exits with 0. If you passed
    /// --restore, it exits with 4 instead, because the backup was not restored.
    Init(InitArgs),
    /// Change a setting of the whole cluster
    #[command(subcommand)]
    Set(ClusterSetting),
    /// Complete an upgrade by switching to the new release's formats
    ///
    /// Until you run this command, upgraded nodes keep using the data formats and the policy syntax
    /// of the previous release, so you can still downgrade. After you have run it, a node that runs
    /// the previous release refuses to start.
    ///
    /// Every node must be up and run the new release. Otherwise the command names the nodes that
    /// are not ready, and changes nothing. It is safe to run the command again, and it exits with 0
    /// if there is nothing to do.
    Finalize(FinalizeArgs),
    /// Make all nodes leave the cluster, except those that you list
    ///
    /// The command runs `node leave` for each of the other nodes in turn, so no counts are lost. It
    /// changes nothing if a node is unreachable, or if fewer nodes would remain than the number of
    /// replicas requires.
    ///
    /// The command exits with 0 once only the listed nodes are left. It is safe to run it again.
    Shrink(ShrinkArgs),
    /// End quarantines that have already lasted long enough
    ///
    /// When counts are lost, the affected keys are quarantined: they stay unavailable until the
    /// lost counts would have expired. The cluster does not know which limits were active at the
    /// time of the loss. So if you add a limit with a longer window afterwards, the quarantine
    /// lasts for that longer window. Use this command to end such a quarantine early.
    ///
    /// As WINDOW, pass the longest window of any limit that was active at the time of the loss,
    /// including the limits of overrides. For example, suppose that your longest limit was
    /// 1000/hour, and that you have since added 5000/day. Wait until an hour and a second have
    /// passed since the loss, and then pass 1h.
    ///
    /// The other types of limit have no window. For a token bucket, use the time that it takes to
    /// refill. For a concurrency limit, use the policy's `max_ttl`. For a calendar quota, use the
    /// time from the loss to the end of the quota's period.
    ///
    /// If WINDOW is too short, keys can exceed their limits. A calendar quota, for example, would
    /// start again from zero. The cluster cannot check WINDOW, so the command asks you to confirm it.
    /// To make a key available before its quota's period ends, set its usage with `usage --set`
    /// instead.
    ///
    /// Every node ends the quarantines that are older than WINDOW plus one second. The extra second
    /// covers permits that Rust clients had taken in advance. The command exits with 1 if any keys
    /// are still quarantined.
    EndQuarantine {
        /// Longest window that was active when the counts were lost, such as 1h or 30d
        #[arg(value_parser = parse_duration)]
        window: Duration,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Clear the alert that the cluster raises after it has lost data
    ///
    /// When the cluster loses data, keys may lose their overrides and blocks as well as their
    /// counts. Recover the overrides and blocks from a backup, unless a newer copy has survived
    /// intact. Then run this command.
    ///
    /// After a loss, the cluster does not apply `unlimited` overrides to the affected keys, because
    /// the lost data may have revoked them. Those overrides apply again once you acknowledge the
    /// loss.
    ///
    /// Acknowledging the loss does not end the quarantine, which keeps the other affected keys
    /// unavailable until their lost counts would have expired. To make them available at once, pass
    /// --resume. A key can then exceed its limit by the permits that were lost.
    ///
    /// Restoring a backup also quarantines the keys. In that case, --resume makes the cluster
    /// continue with the counts in the backup.
    ///
    /// The command exits with 1 if it could not reach every node, or if it had to skip keys that
    /// were moving or had no owner.
    AcknowledgeLoss(AcknowledgeLossArgs),
}

#[derive(Debug, Subcommand)]
enum ClusterSetting {
    /// Set the number of nodes that store each key
    ///
    /// With 3 replicas, the cluster can lose any one node without losing counts, and other nodes
    /// take over that node's keys. This requires three active nodes. In a smaller cluster, each key
    /// is stored on only one node.
    ///
    /// The cluster keeps deciding checks during the change. When you set 3 replicas, the command
    /// waits until all of them are in sync. It exits with 1 if there are too few nodes, or if there
    /// is no progress for a minute. The new setting stays in effect even then.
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
            ClusterCommand::EndQuarantine { window, yes } => {
                data_loss::end_quarantine(connector, output, window, yes).await
            }
            ClusterCommand::AcknowledgeLoss(args) => args.run(connector, output).await,
        }
    }
}
