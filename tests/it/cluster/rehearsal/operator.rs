//! The operator's shell and timeline.

use std::fs::File;
use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use parking_lot::Mutex;
use tempfile::TempDir;

use super::append_to;
use crate::support::{bin_dir, now_ns, ns};

/// As long as the manual lets `node ok-to-stop` wait.
const RECOVERY_TIMEOUT: Duration = Duration::from_mins(10);

/// Runs commands in the directory that has the CA and the tokens, and keeps a transcript.
pub(super) struct Operator {
    dir: TempDir,
    endpoints: Mutex<Vec<SocketAddr>>,
    transcript: Mutex<File>,
    started_ns: u64,
}

impl Operator {
    pub(super) fn new(logs: &Path) -> Self {
        let operator = Self {
            dir: TempDir::new().unwrap(),
            endpoints: Mutex::default(),
            transcript: Mutex::new(append_to(&logs.join("operator.log"))),
            started_ns: now_ns(),
        };
        operator.note(&format!(
            "it is {} in the logs, and {} ns in the record",
            time::OffsetDateTime::now_utc(),
            operator.started_ns
        ));
        operator
    }

    pub(super) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The QUIC addresses of the nodes.
    pub(super) fn endpoints(&self) -> Vec<SocketAddr> {
        self.endpoints.lock().clone()
    }

    pub(super) fn set_endpoints(&self, endpoints: Vec<SocketAddr>) {
        *self.endpoints.lock() = endpoints;
    }

    /// Formats an instant as the timeline shows it.
    pub(super) fn time_of(&self, at_ns: u64) -> String {
        let elapsed = Duration::from_nanos(at_ns - self.started_ns);
        format!("{:7.1} s", elapsed.as_secs_f64())
    }

    /// Adds a line to the timeline.
    pub(super) fn note(&self, text: &str) {
        let line = format!("{} {text}", self.time_of(now_ns()));
        println!("{line}");
        writeln!(self.transcript.lock(), "{line}").unwrap();
    }

    /// Runs a shell command that must succeed, and returns its output.
    pub(super) fn run(&self, command: &str) -> String {
        self.try_run(command)
            .unwrap_or_else(|output| unreachable!("`{command}` failed:\n{output}"))
    }

    /// Runs a shell command, and returns its output, as an error unless it exits with 0.
    pub(super) fn try_run(&self, command: &str) -> Result<String, String> {
        let path = format!("{}:{}", bin_dir().display(), std::env::var("PATH").unwrap());
        let endpoints: Vec<_> = self.endpoints().iter().map(ToString::to_string).collect();
        let mut shell = Command::new("sh");
        shell.args(["-ec", command]).current_dir(self.dir());
        shell.env("PATH", path).env("RATELIMIT_CERTS", "certs");
        if !endpoints.is_empty() {
            shell.env("RATELIMIT_ENDPOINTS", endpoints.join(","));
        }

        let time = self.time_of(now_ns());
        let output = shell.output().unwrap();
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        writeln!(self.transcript.lock(), "{time} $ {command}\n{printed}").unwrap();
        if output.status.success() {
            Ok(printed)
        } else {
            Err(printed)
        }
    }

    /// Waits until `ratelimitctl status` calls the cluster healthy. It exits with 0 even while a node
    /// is unfit, and killing a node that owns no slots would prove little.
    pub(super) fn wait_until_healthy(&self) {
        let deadline_ns = now_ns() + ns(RECOVERY_TIMEOUT);
        loop {
            let status = match self.try_run("ratelimitctl status") {
                Ok(status) if status.contains("The cluster is healthy") => return,
                Ok(status) | Err(status) => status,
            };
            assert!(now_ns() < deadline_ns, "still unhealthy:\n{status}");
            std::thread::sleep(Duration::from_secs(2));
        }
    }
}
