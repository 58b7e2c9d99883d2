//! `ratelimitctl` as scripts see it: stdout, stderr and the exit code.

pub(crate) mod ctl;

mod certs;
mod charge;
mod cluster;
mod command_tree;
mod config;
mod help_examples;
mod import;
mod inspect;
mod load;
pub(crate) mod online;
mod output_files;
mod overrides;
mod pattern_keys;
mod policy;
mod replay;
mod saved_files;
mod terminal;
mod usage;
mod wal;
