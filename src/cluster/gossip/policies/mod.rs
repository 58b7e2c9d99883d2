//! Which policy set is in force: the one that the whole cluster agrees on, or the node's own file.
//!
//! Pure: inputs in, effects out. The edge stores, enforces and spreads.
//!
//! - [`versioned`]: a set with its version, and its bytes in `meta` and on the wire.
//! - [`rule`]: which of two sets wins, and what a changed file or an applied text does.
//! - [`change`]: what the log tells of a set that comes into force.
//! - [`sought`]: how often another node's set is asked for.

pub(crate) mod change;
pub(crate) mod fetch_backoff;
pub(crate) mod selector;
pub(crate) mod versioned;

#[cfg(test)]
mod tests;
