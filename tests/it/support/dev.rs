//! A `ratelimitd dev` process.

use std::net::SocketAddr;
use std::process::{Command, Output};

use tempfile::TempDir;

use super::{Log, Node, ratelimitd};

/// A development cluster that has printed its banner.
///
/// Its nodes have the product's timeouts, so send checks [with a long one](super::with_timeout_ms).
#[derive(Debug)]
pub(crate) struct DevCluster {
    pub(crate) supervisor: Node,
    pub(crate) stdout: Log,
    /// Contains the cluster's own temporary directory, which a kill would leave behind.
    pub(crate) temporary: TempDir,
}

impl DevCluster {
    pub(crate) fn start(listen: &str, arguments: &[&str]) -> Self {
        // The name needs quoting in a shell and in TOML.
        let temporary = TempDir::with_prefix("it's a dir").unwrap();
        let mut command = Command::new(ratelimitd());
        command.args(["dev", "--listen", listen]).args(arguments);
        command.env("TMPDIR", temporary.path());
        // A node that inherited this would refuse to start.
        command.env("RATELIMITD_WORKERS", "many");

        let (supervisor, stdout) = Node::spawn_with_stdout(command, listen.parse().unwrap());
        assert!(stdout.wait_for("Ctrl-C").is_some(), "there is no banner");
        Self {
            supervisor,
            stdout,
            temporary,
        }
    }

    /// The rest of the first line of the banner that contains `label`.
    pub(crate) fn value(&self, label: &str) -> String {
        let line = self.stdout.wait_for(label).unwrap();
        line.split_once(label).unwrap().1.trim().to_owned()
    }

    /// The nodes' addresses for `protocol`, which is `QUIC` or `HTTP`.
    pub(crate) fn addresses(&self, protocol: &str) -> Vec<SocketAddr> {
        let printed = self.stdout.snapshot();
        let (banner, _) = printed.split_once("Ctrl-C").unwrap();
        banner
            .split([',', '\n'])
            .filter_map(|field| field.trim().strip_prefix(protocol))
            .map(|address| address.trim().parse().unwrap())
            .collect()
    }

    /// Runs `command` in a shell, after the banner's `export` lines.
    pub(crate) fn shell(&self, command: &str) -> Output {
        let banner = self.stdout.snapshot();
        let exports = banner.lines().filter(|line| line.starts_with("  export "));
        let script: Vec<_> = exports.chain([command]).collect();
        let mut shell = Command::new("sh");
        shell.args(["-ec", &script.join("\n")]).env("no_proxy", "*");
        shell.output().unwrap()
    }
}
