//! `ratelimitctl` as scripts see it: stdout, stderr and the exit code.

pub(crate) mod ctl;

mod certs;
mod cluster;
mod config;
mod import;
mod inspect;
mod load;
pub(crate) mod online;
mod overrides;
mod policy;
mod replay;
mod wal;
