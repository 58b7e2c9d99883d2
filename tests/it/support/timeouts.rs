//! The timeouts and thresholds of the fixtures, chosen so that no test races a slow machine.
//!
//! A test that waits for a timeout to expire sets a short one itself.

use std::process::Command;
use std::time::Duration;

use distributed_rate_limiter::ClientBuilder;
use distributed_rate_limiter::testing::Server;
use ratelimit_config::NodeConfig;

/// Far longer than any step should take. A test that waits this long has found a hang.
///
/// It is also the most that a node accepts as the timeout of an HTTP request.
pub(crate) const HANG_TIMEOUT: Duration = Duration::from_secs(60);

/// For waiting on a node that may itself wait for [`HANG_TIMEOUT`], so that its error is seen.
pub(super) const OUTER_TIMEOUT: Duration = HANG_TIMEOUT.saturating_mul(2);

/// A node never sheds 192 checks in flight, however slow it is. This leaves room for a few others.
pub(crate) const MAX_IN_FLIGHT: usize = 160;

/// The table and the key of each timeout in `node.toml`.
const NODE_TIMEOUTS: [(&str, &str); 2] = [("http", "timeout"), ("server", "drain_timeout")];

/// Adds a long value for each timeout that the text of a `node.toml` does not set.
pub(super) fn with_long_timeouts(settings: &str) -> String {
    let mut settings = settings.to_owned();
    for (table, key) in NODE_TIMEOUTS {
        settings = with_default(&settings, table, key, HANG_TIMEOUT);
    }
    settings
}

/// Keeps the product's timeout for HTTP requests, for a test whose callers rely on it in an outage.
pub(crate) fn with_shipped_http_timeout(settings: &str) -> String {
    let shipped = NodeConfig::default().http.timeout;
    with_default(settings, "http", "timeout", shipped)
}

/// Gives the long timeouts to a `ratelimitd` that has no `node.toml` from a fixture.
pub(crate) fn set_long_timeouts(command: &mut Command) {
    for (table, key) in NODE_TIMEOUTS {
        let variable = format!("RATELIMITD_{table}_{key}").to_uppercase();
        command.env(variable, as_setting(HANG_TIMEOUT));
    }
}

/// Adds the long timeout to a `path` that has a query. The nodes of `ratelimitd dev` take no
/// settings, so each request has to ask for it.
pub(crate) fn with_timeout_ms(path: &str) -> String {
    format!("{path}&timeout_ms={}", HANG_TIMEOUT.as_millis())
}

/// Returns a client builder for a node in this process.
pub(crate) fn client_of(server: &Server) -> ClientBuilder {
    server.client().timeout(HANG_TIMEOUT)
}

/// Formats a duration for `node.toml` or the command line.
pub(crate) fn as_setting(duration: Duration) -> String {
    format!("{}ms", duration.as_millis())
}

/// Sets `key` in `table`, unless it is set already. No other table may have a key of that name.
///
/// This edits the text, because tests also write files that are invalid, or have lines to uncomment.
fn with_default(settings: &str, table: &str, key: &str, value: Duration) -> String {
    let mut lines: Vec<_> = settings.lines().map(str::to_owned).collect();
    let find = |start: &str| {
        let mut trimmed = settings.lines().map(str::trim_start);
        trimmed.position(|line| line.starts_with(start))
    };
    if find(&format!("{key} =")).is_some() || find(&format!("{table}.{key} =")).is_some() {
        return settings.to_owned();
    }

    let header = format!("[{table}]");
    let assignment = format!("{key} = '{}'", as_setting(value));
    if let Some(index) = find(&header) {
        lines.insert(index + 1, assignment);
    } else if let Some(index) = find(&format!("{table}.")) {
        lines.insert(index, format!("{table}.{assignment}"));
    } else {
        lines.extend([header, assignment]);
    }
    lines.join("\n") + "\n"
}

#[test]
fn a_node_gets_the_long_timeouts_unless_its_test_sets_others() {
    for (settings, timeout, drain_timeout) in [
        ("", "60000ms", "60000ms"),
        ("[[http.tokens]]\nrole = 'client'", "60000ms", "60000ms"),
        ("http.headers = 'none'\n[server]", "60000ms", "60000ms"),
        ("[http]\n  timeout = '2s'", "2s", "60000ms"),
        ("server.drain_timeout = '3s'\n[http]", "60000ms", "3s"),
    ] {
        let parsed: toml::Table = with_long_timeouts(settings).parse().unwrap();
        assert_eq!(parsed["http"]["timeout"].as_str(), Some(timeout));
        let server = &parsed["server"];
        assert_eq!(server["drain_timeout"].as_str(), Some(drain_timeout));
    }
}
