//! Tells systemd the node's state, as `sd_notify(3)` describes. Does nothing unless the process was
//! started with `NOTIFY_SOCKET`.

use std::net::SocketAddr;
use std::os::unix::net::UnixDatagram;
use std::time::Duration;
use std::{env, fmt, thread};

use anyhow::Context as _;
use ratelimit_core::protocol::admin::NodeState;
use sd_notify::NotifyState;

/// The environment variable that names systemd's socket.
pub(crate) const NOTIFY_SOCKET: &str = "NOTIFY_SOCKET";

/// A process can be paused for the watchdog's timeout less one interval, so this is more than the
/// usual two. With a timeout of 60 s, it survives any pause of up to 54 s.
const PINGS_PER_TIMEOUT: u32 = 10;

/// Each report of a recovery keeps the start from timing out for this long, which is a minute.
const TIMEOUT_EXTENSION_MICROS: u32 = 60_000_000;

/// systemd ignores a message of more than 4 kB.
const MAX_STATUS_CHARS: usize = 500;

/// What the node is doing. Its text is the status line of `systemctl status`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ServiceState {
    /// It reads its files and resolves names. If that hangs, the start times out.
    Starting,
    /// It opens its data directory. Report this repeatedly, to extend the start's timeout.
    ///
    /// There is no limit to that. A recovery that is killed begins again, so a node with a slow
    /// disk would never finish one.
    Recovering,
    /// It has no data yet, and waits to be admitted or for `ratelimitctl cluster init`.
    WaitingToJoin,
    /// Its data directory is unusable, and it waits until the cluster can do without the data.
    WaitingToRebuild,
    /// It is a member, and cannot serve until it hears from another.
    WaitingForPeers,
    Serving(SocketAddr),
    /// An operator has drained it, or taken it out of the cluster.
    Withdrawn(NodeState),
    Stopping,
    /// It is about to exit with this error.
    Failed(String),
}

impl ServiceState {
    /// Sends this state to systemd.
    pub(crate) fn report(&self) {
        let status = status_line(&self.to_string());
        let mut message = vec![NotifyState::Status(&status)];
        message.extend(self.effect());
        if let Err(error) = sd_notify::notify(&message) {
            tracing::warn!(%error, "cannot tell systemd the node's state; check {NOTIFY_SOCKET}");
        }
    }

    /// What this state means for the unit.
    const fn effect(&self) -> Option<NotifyState<'static>> {
        match self {
            Self::Starting | Self::Failed(_) => None,
            Self::Recovering => Some(NotifyState::ExtendTimeoutUsec(TIMEOUT_EXTENSION_MICROS)),
            // A node that waits has done all that it can. The others may not even be started until
            // `systemctl start` has returned on this machine.
            Self::WaitingToJoin
            | Self::WaitingToRebuild
            | Self::WaitingForPeers
            | Self::Serving(_)
            | Self::Withdrawn(_) => Some(NotifyState::Ready),
            Self::Stopping => Some(NotifyState::Stopping),
        }
    }
}

impl fmt::Display for ServiceState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Starting => f.write_str("starting"),
            Self::Recovering => f.write_str("recovering the data directory"),
            Self::WaitingToJoin => f.write_str(
                "waiting to join a cluster; if this is a new one, run `ratelimitctl cluster init`",
            ),
            Self::WaitingToRebuild => f.write_str(
                "damaged, waiting for the cluster to rebuild this node; run `ratelimitctl status`",
            ),
            Self::WaitingForPeers => f.write_str("waiting for the other nodes of the cluster"),
            Self::Serving(address) => write!(f, "serving on {address}"),
            Self::Withdrawn(state) => write!(f, "{state}; run `ratelimitctl status --node`"),
            Self::Stopping => f.write_str("stopping"),
            Self::Failed(error) => write!(f, "failed: {error}"),
        }
    }
}

/// Shortens `text` to its first line. systemd would take any further line for an assignment, such
/// as `READY=1`.
fn status_line(text: &str) -> String {
    let first_line = text.chars().take_while(|&c| c != '\n' && c != '\r');
    first_line.take(MAX_STATUS_CHARS).collect()
}

/// Starts a thread that pings the watchdog until the process exits, if the unit has one.
///
/// The pings say that the process runs, and nothing about its health. Overload and slow disks tend
/// to hit all nodes at once, and restarting them would turn that into an outage. So the thread takes
/// no lock, and does not log or allocate.
pub(crate) fn start_watchdog() -> anyhow::Result<()> {
    let Some(timeout) = sd_notify::watchdog_enabled().filter(|&it| it > Duration::ZERO) else {
        return Ok(());
    };
    let Some(path) = env::var_os(NOTIFY_SOCKET) else {
        return Ok(());
    };

    // `sd_notify::notify` would lock the environment, allocate and open a socket for every ping,
    // which fails once the process is out of file descriptors.
    let socket = UnixDatagram::unbound().context("cannot open a socket for systemd's watchdog")?;
    let ping = NotifyState::Watchdog.to_string();
    let keep_pinging = move || {
        loop {
            // The next ping makes up for one that fails.
            socket.send_to(ping.as_bytes(), &path).ok();
            thread::sleep(timeout / PINGS_PER_TIMEOUT);
        }
    };
    let thread = thread::Builder::new().name("watchdog".to_owned());
    thread
        .spawn(keep_pinging)
        .context("cannot start a thread")?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_is_one_line_that_fits_in_a_message() {
        assert_eq!(status_line("cannot read a\nREADY=1"), "cannot read a");
        assert!(status_line(&"🦀".repeat(5000)).len() < 4000);
    }
}
