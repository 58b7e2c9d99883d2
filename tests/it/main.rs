//! End-to-end tests that run the real binaries.
#![expect(clippy::unwrap_used, reason = "a failed step fails the test")]
#![expect(
    clippy::print_stdout,
    reason = "seeds and logs are shown when a test fails"
)]

mod audit;
mod certificates;
mod cli;
mod client;
mod cluster;
mod concurrency;
mod corruption;
mod crash;
mod demo;
mod dev;
mod disk_failures;
mod durability;
mod environment;
mod eviction;
mod fixtures;
mod forward_auth;
mod http;
mod https;
mod idle_connections;
mod layout;
mod macos;
mod mutations;
mod orphans;
mod outcomes;
mod packaging;
mod permissions;
mod power_loss;
mod preauth;
mod reference;
mod reload;
mod resp;
mod revocation;
mod secret_files;
mod shutdown;
mod start;
mod support;
mod systemd;
mod third_party;
mod tiers;
mod tokens;
#[cfg(feature = "otlp")]
mod traces;
mod undone_edits;
