//! Runs `src/sdk/python/tests/rehearsal_app.py`, and stands in for its load balancer.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::Arc;
use std::{env, fs, io};

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};

use super::append_to;
use super::deployment::Deployment;
use super::operator::Operator;
use crate::support::{eventually, free_address, http};

/// Each process sends its checks to one node of its own choice.
const PROCESSES: usize = 3;

const RECORD: &str = "record.jsonl";

pub(super) struct Application<'a> {
    operator: &'a Operator,
    logs: &'a Path,
    /// Each request holds a reference, so a process that is replaced finishes its requests.
    processes: Mutex<Vec<Arc<Process>>>,
}

impl<'a> Application<'a> {
    pub(super) fn new(operator: &'a Operator, logs: &'a Path) -> Self {
        Self {
            operator,
            logs,
            processes: Mutex::default(),
        }
    }

    /// Starts processes with the current nodes and token, and waits until the previous ones are gone.
    pub(super) fn deploy(&self, deployment: &Deployment<'_>) {
        let new = (0..PROCESSES)
            .map(|_| Arc::new(self.start_process(deployment)))
            .collect();
        let old = std::mem::replace(&mut *self.processes.lock(), new);
        for process in old {
            eventually("an old process is idle", || {
                Arc::strong_count(&process) == 1
            });
        }
    }

    fn start_process(&self, deployment: &Deployment<'_>) -> Process {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        let python = env::var_os("RATELIMIT_REHEARSAL_PYTHON")
            .map_or_else(|| root.join("target/sdk-python/bin/python"), PathBuf::from);
        let token_file = self.operator.dir().join(deployment.client_token());
        let token = fs::read_to_string(token_file).unwrap();
        let address = free_address(Ipv4Addr::LOCALHOST.into());

        let child = Command::new(python)
            .args([
                "-B",
                "-m",
                "uvicorn",
                "rehearsal_app:app",
                "--no-access-log",
            ])
            .args(["--timeout-graceful-shutdown", "10"])
            .args(["--port", &address.port().to_string()])
            .arg("--app-dir")
            .arg(root.join("src/sdk/python/tests"))
            .current_dir(self.operator.dir())
            .env("PYTHONPATH", root.join("src/sdk/python/src"))
            .env("RATELIMIT_ENDPOINTS", deployment.urls().join(","))
            .env("RATELIMIT_TOKEN", token.trim())
            .stdout(append_to(&self.logs.join(RECORD)))
            .stderr(append_to(&self.logs.join("application.log")))
            .spawn()
            .expect("run src/sdk/python/make-venv first");
        let process = Process { child, address };
        eventually("the application listens", || {
            http::is_reachable(address, "/")
        });
        process
    }

    /// Sends a request to any of the processes.
    pub(super) fn get(&self, path: &str) -> io::Result<http::Reply> {
        let process = Arc::clone(&self.processes.lock()[rand::random_range(0..PROCESSES)]);
        http::try_send(process.address, &format!("GET {path}"), &[], "")
    }

    /// Stops the processes, and returns the record of all that have ever run.
    pub(super) fn stop(self) -> String {
        drop(self.processes);
        fs::read_to_string(self.logs.join(RECORD)).unwrap()
    }
}

struct Process {
    child: Child,
    address: SocketAddr,
}

impl Drop for Process {
    fn drop(&mut self) {
        // A request is recorded after its response, so a kill could lose the last one.
        kill_process(Pid::from_child(&self.child), Signal::TERM).ok();
        self.child.wait().ok();
    }
}
