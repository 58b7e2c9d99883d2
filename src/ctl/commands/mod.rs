//! The subcommands, one module each.

pub(crate) mod backup;
pub(crate) mod block;
pub(crate) mod certs;
pub(crate) mod charge;
pub(crate) mod check;
pub(crate) mod cluster;
pub(crate) mod config;
pub(crate) mod debug;
mod denial_blocks;
pub(crate) mod inspect;
pub(crate) mod node;
pub(crate) mod overrides;
pub(crate) mod pause;
pub(crate) mod policy;
pub(crate) mod reservation;
pub(crate) mod reset;
pub(crate) mod restore;
pub(crate) mod ring;
pub(crate) mod status;
pub(crate) mod top;
pub(crate) mod usage;
