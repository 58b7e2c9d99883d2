//! `debug`: tools for looking inside a cluster and for testing it.

pub(crate) mod hot;
pub(crate) mod load;
pub(crate) mod slot;
pub(crate) mod wal;
