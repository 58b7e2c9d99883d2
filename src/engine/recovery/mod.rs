//! What happens at start-up, also after a crash or a power loss.
//!
//! [`startup`] opens the data directory, and the [`loader`] fills the table from it. If counts may
//! have been lost, [`incomplete`] marks the slots that another replica can restore, and [`repair`]
//! quarantines the other keys. [`verify`] examines a directory without changing it.

pub(crate) mod incomplete;
pub(crate) mod loader;
pub(crate) mod repair;
pub(crate) mod startup;
pub mod verify;
