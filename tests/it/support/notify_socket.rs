//! Stands in for the socket on which systemd receives a service's notifications.

use std::io::{self, Read};
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;

use super::eventually;
use super::log::Log;

/// The watchdog's timeout. It is short, so that no test waits for a ping. Nothing enforces it.
const WATCHDOG_MICROS: &str = "500000";

/// Records each message as one line, such as `STATUS=stopping STOPPING=1`.
#[derive(Debug)]
pub(crate) struct NotifySocket {
    path: PathBuf,
    messages: Log,
    _dir: TempDir,
}

impl NotifySocket {
    /// Binds a socket, and gives `command` the environment of a service that has a watchdog.
    pub(crate) fn attach(command: &mut Command) -> Self {
        let dir = TempDir::new().unwrap();
        let path = dir.path().join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        command.env("NOTIFY_SOCKET", &path);
        command.env("WATCHDOG_USEC", WATCHDOG_MICROS);
        command.env_remove("WATCHDOG_PID");
        Self {
            path,
            messages: Log::capture(MessageLines(socket)),
            _dir: dir,
        }
    }

    /// Waits for the first message that contains `pattern`.
    pub(crate) fn wait_for(&self, pattern: &str) -> String {
        self.wait_for_after(0, pattern)
    }

    /// Waits for a further message that contains `pattern`.
    pub(crate) fn wait_for_next(&self, pattern: &str) {
        self.wait_for_after(self.messages.len(), pattern);
    }

    /// A [`Log`] gives up only after a silence, which the watchdog's pings would prevent.
    fn wait_for_after(&self, from: usize, pattern: &str) -> String {
        let mut found = None;
        eventually(&format!("a message contains `{pattern}`"), || {
            let received = self.messages.snapshot();
            let mut messages = received.lines().skip(from);
            found = messages.find(|it| it.contains(pattern)).map(str::to_owned);
            found.is_some()
        });
        found.unwrap()
    }

    /// Returns all messages that have been sent so far.
    pub(crate) fn messages(&self) -> Vec<String> {
        // Messages arrive in order, so none is on its way once this one has been received.
        let marker = format!("MARKER={}", rand::random::<u64>());
        let sender = UnixDatagram::unbound().unwrap();
        sender.send_to(marker.as_bytes(), &self.path).unwrap();
        self.wait_for(&marker);

        let received = self.messages.snapshot();
        let messages = received.lines().filter(|line| !line.starts_with("MARKER="));
        messages.map(str::to_owned).collect()
    }
}

struct MessageLines(UnixDatagram);

impl Read for MessageLines {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.0.recv(buffer)?;
        let message = String::from_utf8_lossy(&buffer[..length]);
        let line = format!("{}\n", message.trim_end().replace('\n', " "));
        line.as_bytes().read(buffer)
    }
}
