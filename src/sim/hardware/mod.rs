//! The simulated hardware, with its delays and faults.

pub(crate) mod cpu;
pub(crate) mod crypto;
pub(crate) mod disk;
pub(crate) mod network;
