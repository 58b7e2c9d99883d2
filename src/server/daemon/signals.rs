//! Unix signal handling.

use anyhow::Context as _;
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// What the process does on a signal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SignalAction {
    /// Reload the policies and secrets.
    Reload,
    /// Shut down. Carries the signal's name.
    Stop(&'static str),
}

/// What SIGHUP means for `ratelimitd dev`: the terminal was closed, so stop, unless the process
/// runs under `nohup`. Must be called before the signal handlers are installed.
pub(crate) fn on_closed_terminal() -> SignalAction {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status
        .lines()
        .find_map(|line| line.strip_prefix("SigIgn:"))
        .and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    // SIGHUP is the lowest bit.
    match ignored {
        Some(mask) if mask & 1 == 1 => SignalAction::Reload,
        Some(_) | None => SignalAction::Stop("SIGHUP"),
    }
}

/// The signal streams of the process.
#[derive(Debug)]
pub(crate) struct Signals {
    hangup: Signal,
    on_hangup: SignalAction,
    interrupt: Signal,
    terminate: Signal,
}

/// Buffers signals from its creation on, so that none is lost during startup or between two waits.
#[derive(Debug)]
pub(crate) struct SignalListener {
    pub(crate) runtime: Runtime,
    pub(crate) signals: Signals,
}

impl SignalListener {
    /// Installs the signal handlers.
    pub(crate) fn start(on_hangup: SignalAction) -> anyhow::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let signals = runtime.block_on(async { Signals::listen(on_hangup) })?;
        Ok(Self { runtime, signals })
    }
}

impl Signals {
    /// Must be called inside a runtime.
    fn listen(on_hangup: SignalAction) -> anyhow::Result<Self> {
        let listen = |kind| signal(kind).context("cannot install a signal handler");
        Ok(Self {
            hangup: listen(SignalKind::hangup())?,
            on_hangup,
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
        })
    }

    /// Waits for the next signal. Cancel safe.
    pub(crate) async fn next(&mut self) -> SignalAction {
        tokio::select! {
            _ = self.hangup.recv() => self.on_hangup,
            _ = self.interrupt.recv() => SignalAction::Stop("SIGINT"),
            _ = self.terminate.recv() => SignalAction::Stop("SIGTERM"),
        }
    }

    /// Waits for SIGINT or SIGTERM and returns its name. A SIGHUP stays buffered. Cancel safe.
    pub(crate) async fn next_stop(&mut self) -> &'static str {
        tokio::select! {
            _ = self.interrupt.recv() => "SIGINT",
            _ = self.terminate.recv() => "SIGTERM",
        }
    }
}
