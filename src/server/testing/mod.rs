//! Test support for applications: a real server that runs inside the test process.

mod server;

pub use server::{Server, ServerError};
