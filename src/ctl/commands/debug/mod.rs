//! `debug`: tools for looking inside a cluster and for testing it.

mod hot;
mod load;
mod slot;
mod wal;

use clap::Subcommand;

use crate::connect::{Connector, block_on};
use crate::error::{CliError, Exit};
use crate::output::Output;

#[derive(Debug, Subcommand)]
pub(crate) enum DebugCommand {
    /// Show the most requested and most denied keys
    Hot(hot::HotArgs),
    /// Compare what the nodes know about one slot (a group of keys)
    Slot(slot::SlotArgs),
    /// Summarize a node's data directory, or check it for damage
    Wal(wal::WalArgs),
    /// Generate load, and measure throughput and latency
    Load(load::LoadArgs),
}

impl DebugCommand {
    pub(crate) fn run(self, connector: &Connector, output: Output) -> Result<Exit, CliError> {
        match self {
            Self::Hot(args) => block_on(args.run(connector, output)),
            Self::Slot(args) => block_on(args.run(connector, output)),
            Self::Wal(args) => args.run(output),
            Self::Load(args) => load::run(&args, connector, output),
        }
    }
}
