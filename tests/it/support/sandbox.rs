//! A temporary directory with the policies, settings and data of a single node.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use distributed_rate_limiter::admin::Admin;
use distributed_rate_limiter::{Client, ClientBuilder, Credentials, Role};
use tempfile::TempDir;

use super::binaries::workers;
use super::node::Node;
use super::timeouts::with_long_timeouts;
use super::{HANG_TIMEOUT, connect, connected, free_address, ratelimitd};

/// The checkpoint interval is short so that short tests exercise it.
const SETTINGS: &str = "\
[storage]
checkpoint_interval = \"1s\"
[log]
format = \"json\"
";

/// The files of one node, which outlive its process.
#[derive(Debug)]
pub(crate) struct Sandbox {
    dir: TempDir,
    data: PathBuf,
    workers: String,
}

impl Sandbox {
    /// `policies` is the text of `limits.toml`.
    pub(crate) fn new(policies: &str) -> Self {
        let dir = TempDir::new().unwrap();
        let data = dir.path().join("data");
        let sandbox = Self {
            dir,
            data,
            workers: workers(),
        };
        std::fs::write(sandbox.policies(), policies).unwrap();
        sandbox.write_settings(SETTINGS);
        sandbox
    }

    /// Like [`Sandbox::new`], with the data directory at `data`.
    pub(crate) fn with_data(policies: &str, data: &Path) -> Self {
        let data = data.to_owned();
        Self {
            data,
            ..Self::new(policies)
        }
    }

    /// Gives the node this many workers, whatever the environment says.
    pub(crate) fn with_workers(self, count: usize) -> Self {
        let workers = count.to_string();
        Self { workers, ..self }
    }

    /// The data directory.
    pub(crate) fn data(&self) -> &Path {
        &self.data
    }

    /// The policy file.
    pub(crate) fn policies(&self) -> PathBuf {
        self.dir.path().join("limits.toml")
    }

    /// The path of `node.toml`.
    pub(crate) fn settings(&self) -> PathBuf {
        self.dir.path().join("node.toml")
    }

    /// Replaces `node.toml`. The timeouts that `settings` leave out are long.
    pub(crate) fn write_settings(&self, settings: &str) {
        std::fs::write(self.settings(), with_long_timeouts(settings)).unwrap();
    }

    /// The certificate directory. It is outside the data directory, which tests may corrupt.
    pub(crate) fn certs(&self) -> PathBuf {
        self.dir.path().join("certs")
    }

    /// Returns the `ratelimitd serve` command for these files.
    pub(crate) fn command(&self, listen: SocketAddr) -> Command {
        let mut command = self.non_following_command(listen);
        command.arg("--follow-policies");
        command
    }

    /// Like [`Self::command`], for a node that does not follow its policy file.
    pub(crate) fn non_following_command(&self, listen: SocketAddr) -> Command {
        let mut command = Command::new(ratelimitd());
        command.arg("serve").arg("--create");
        command.arg("--config").arg(self.settings());
        command.arg("--policies").arg(self.policies());
        command.arg("--data-dir").arg(&self.data);
        command.arg("--certs").arg(self.certs());
        command.arg("--listen").arg(listen.to_string());
        command.arg("--workers").arg(&self.workers);
        command.env_remove("RUST_LOG").stdin(Stdio::null());
        command
    }

    /// Starts a node on a free port and waits until it serves.
    pub(crate) fn start(&self) -> Node {
        self.start_at(free_address(Ipv4Addr::LOCALHOST.into()))
    }

    /// Starts a node at the given address and waits until it serves.
    pub(crate) fn start_at(&self, listen: SocketAddr) -> Node {
        let mut node = self.spawn(listen);
        node.wait_serving();
        node
    }

    /// Starts a node without waiting for it.
    pub(crate) fn spawn(&self, listen: SocketAddr) -> Node {
        Node::spawn(self.command(listen), listen)
    }

    /// Starts a node that is expected to exit, and returns its exit code and log.
    pub(crate) fn start_failing(&self) -> (Option<i32>, String) {
        let mut node = self.spawn(SocketAddr::from(([127, 0, 0, 1], 0)));
        let code = node.wait();
        (code, node.log().wait_for_end())
    }

    fn credentials(&self, role: Role) -> Credentials {
        Credentials::load(self.certs(), role).unwrap()
    }

    /// Returns a client builder for the node.
    pub(crate) fn client(&self, node: &Node) -> ClientBuilder {
        let address = node.address();
        Client::builder()
            .endpoints([address])
            .tls(self.credentials(Role::Client))
            .timeout(HANG_TIMEOUT)
    }

    /// Connects a client that has an admin certificate.
    pub(crate) async fn client_as_admin(&self, node: &Node) -> Client {
        connect(self.client(node).tls(self.credentials(Role::Admin))).await
    }

    /// Connects an admin client to the node.
    pub(crate) async fn admin(&self, node: &Node) -> Admin {
        let builder = self.client(node).tls(self.credentials(Role::Admin));
        connected(async || builder.clone().connect_admin().await).await
    }
}
