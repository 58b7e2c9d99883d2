//! MERGED: describe this module.

pub(crate) mod receiver;
pub(crate) mod sender;
