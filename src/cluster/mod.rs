//! Everything that involves more than one node.

pub(crate) mod admin;
pub(crate) mod consensus;
pub(crate) mod controller;
pub(crate) mod gossip;
pub(crate) mod peer;
pub(crate) mod proxy;
pub(crate) mod replication;
pub(crate) mod transfer;
