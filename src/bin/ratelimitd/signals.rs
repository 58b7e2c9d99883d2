//! Signals: when to read the policies again, and when to stop.

use anyhow::Context as _;
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// What a signal asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SignalAction {
    /// Read the policies again.
    Reload,
    /// Stop; the name of the signal.
    Stop(&'static str),
}

/// What SIGHUP asks of nodes to try out: to stop, since their terminal was closed. Started by `nohup`, they
/// stay. To be called before the signals are taken over.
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

/// The signals that the node understands.
#[derive(Debug)]
pub(crate) struct Signals {
    hangup: Signal,
    /// What SIGHUP asks for.
    on_hangup: SignalAction,
    interrupt: Signal,
    terminate: Signal,
}

/// Hears signals from its creation on, and keeps each until it is asked for: none that comes while
/// the node starts, or between two waits, is lost.
#[derive(Debug)]
pub(crate) struct SignalListener {
    pub(crate) runtime: Runtime,
    pub(crate) signals: Signals,
}

impl SignalListener {
    /// Takes the signals over; SIGHUP asks for `on_hangup`.
    pub(crate) fn start(on_hangup: SignalAction) -> anyhow::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let signals = runtime.block_on(async { Signals::listen(on_hangup) })?;
        Ok(Self { runtime, signals })
    }
}

impl Signals {
    /// Takes the signals over; must be called inside a runtime.
    fn listen(on_hangup: SignalAction) -> anyhow::Result<Self> {
        let listen = |kind| signal(kind).context("cannot listen to signals");
        Ok(Self {
            hangup: listen(SignalKind::hangup())?,
            on_hangup,
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
        })
    }

    /// The next one. Cancel safe.
    pub(crate) async fn next(&mut self) -> SignalAction {
        tokio::select! {
            _ = self.hangup.recv() => self.on_hangup,
            _ = self.interrupt.recv() => SignalAction::Stop("SIGINT"),
            _ = self.terminate.recv() => SignalAction::Stop("SIGTERM"),
        }
    }

    /// The next SIGINT or SIGTERM, by its name; a SIGHUP is kept. Cancel safe.
    pub(crate) async fn stop(&mut self) -> &'static str {
        tokio::select! {
            _ = self.interrupt.recv() => "SIGINT",
            _ = self.terminate.recv() => "SIGTERM",
        }
    }
}
