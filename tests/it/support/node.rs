//! A `ratelimitd` process.

use std::net::SocketAddr;
use std::process::{Child, Command, ExitStatus, Stdio};

use super::log::{Log, field};
use super::timeouts::OUTER_TIMEOUT;
use super::{eventually, eventually_within};

/// A node's process. Dropping it kills the process, and prints its log if the test is failing.
#[derive(Debug)]
pub(crate) struct Node {
    child: Child,
    address: SocketAddr,
    log: Log,
}

/// Wraps `serve` in `outer`, a program such as `strace` that runs its arguments.
pub(crate) fn wrap_command(mut outer: Command, serve: &Command) -> Command {
    outer.arg(serve.get_program()).args(serve.get_args());
    outer.env_remove("RUST_LOG").stdin(Stdio::null());
    outer
}

impl Node {
    /// Spawns the process without waiting for it. `listen` must match the command's address.
    pub(crate) fn spawn(command: Command, listen: SocketAddr) -> Self {
        let mut node = Self::with_stderr(command, listen, Stdio::piped());
        node.log = Log::capture(node.child.stderr.take().unwrap());
        node
    }

    /// Like [`Node::spawn`], and also captures stdout.
    pub(crate) fn spawn_with_stdout(mut command: Command, listen: SocketAddr) -> (Self, Log) {
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let stdout = Log::capture(child.stdout.take().unwrap());
        let log = Log::capture(child.stderr.take().unwrap());
        let node = Self {
            child,
            address: listen,
            log,
        };
        (node, stdout)
    }

    /// Like [`Node::spawn`], but sends the log to `stderr` instead of capturing it.
    pub(crate) fn with_stderr(
        mut command: Command,
        listen: SocketAddr,
        stderr: impl Into<Stdio>,
    ) -> Self {
        command.stdout(Stdio::null()).stderr(stderr);
        Self {
            child: command.spawn().unwrap(),
            address: listen,
            log: Log::default(),
        }
    }

    /// Spawns the process and waits until it serves.
    pub(crate) fn start(command: Command) -> Self {
        let mut node = Self::spawn(command, SocketAddr::from(([127, 0, 0, 1], 0)));
        node.wait_serving();
        node
    }

    /// Waits until the node serves, and reads its address from the log.
    pub(crate) fn wait_serving(&mut self) {
        let Some(line) = self.log.wait_for("\"serving\"") else {
            unreachable!("the node exited during start-up:\n{}", self.log.snapshot());
        };
        self.address = field(&line, "address").parse().unwrap();
    }

    /// The QUIC address.
    pub(crate) const fn address(&self) -> SocketAddr {
        self.address
    }

    /// The process ID.
    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// The most memory that the process has used so far.
    pub(crate) fn peak_memory_kib(&self) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.id())).unwrap();
        let line = status.lines().find(|line| line.starts_with("VmHWM:"));
        let mut words = line.unwrap().split_whitespace();
        words.nth(1).unwrap().parse().unwrap()
    }

    pub(crate) const fn log(&self) -> &Log {
        &self.log
    }

    pub(crate) fn has_exited(&mut self) -> bool {
        self.child.try_wait().unwrap().is_some()
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub(crate) fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Sends a signal by name, such as `TERM`.
    pub(crate) fn signal(&self, name: &str) {
        Self::signal_all(&[self], name);
    }

    /// Sends a signal to several nodes at the same moment.
    pub(crate) fn signal_all(nodes: &[&Self], name: &str) {
        let pids: Vec<String> = nodes.iter().map(|node| node.id().to_string()).collect();
        let sent = Command::new("sh")
            .arg("-c")
            .arg(format!("kill -{name} {}", pids.join(" ")))
            .status();
        assert!(sent.unwrap().success());
        if name == "STOP" {
            // On a busy machine, a node's other threads run on until one has received the signal.
            let is_stopped = |pid: &String| {
                let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"));
                stat.unwrap().contains(") T ")
            };
            eventually("the nodes are stopped", || pids.iter().all(is_stopped));
        }
    }

    /// Waits for the process to exit. Returns its exit code, or `None` if a signal killed it.
    pub(crate) fn wait(&mut self) -> Option<i32> {
        let mut ended: Option<ExitStatus> = None;
        eventually_within(OUTER_TIMEOUT, "the node exits", || {
            ended = self.child.try_wait().unwrap();
            ended.is_some()
        });
        ended.and_then(|status| status.code())
    }

    /// Sends SIGTERM and asserts a clean exit.
    pub(crate) fn stop(&mut self) {
        self.signal("TERM");
        assert_eq!(self.wait(), Some(0), "{}", self.log.snapshot());
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
        if std::thread::panicking() {
            println!(
                "log of the node at {}:\n{}",
                self.address,
                self.log.snapshot()
            );
        } else {
            let log = self.log.snapshot();
            assert!(!log.contains("panicked"), "the node panicked:\n{log}");
            self.log.check_types();
        }
    }
}
