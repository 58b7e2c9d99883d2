//! Transfers over real connections.

mod catch_up;
mod verification;
