//! Lets a command clean up before SIGINT or SIGTERM ends the process.

use std::ffi::c_int;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag;
use signal_hook::low_level::emulate_default_handler;
use tokio::signal::unix::{SignalKind, signal};

/// A signal whose effect has been put off.
#[derive(Debug)]
pub(crate) struct Interrupted(c_int);

impl Interrupted {
    /// Ends the process by the signal. After a mere exit code, even 130, a shell would assume that
    /// Ctrl-C has been dealt with, and go on with its loop.
    pub(crate) fn terminate(self) -> ! {
        emulate_default_handler(self.0).ok();
        unreachable!("SIGINT and SIGTERM end the process by default");
    }
}

/// Runs `work`, but drops it if a signal arrives. Any later signal ends the process at once, so this
/// can be called only once.
pub(crate) async fn interruptible<T>(
    work: impl Future<Output = T>,
) -> io::Result<Result<T, Interrupted>> {
    let is_fatal = Arc::new(AtomicBool::new(true));
    // Tokio reports a signal a little later, and would miss one that arrives as the work ends.
    let received = Arc::new(AtomicUsize::new(0));
    for number in [SIGINT, SIGTERM] {
        flag::register_usize(
            number,
            Arc::clone(&received),
            number.unsigned_abs() as usize,
        )?;
        flag::register_conditional_default(number, Arc::clone(&is_fatal))?;
    }
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;

    is_fatal.store(false, Ordering::SeqCst);
    let result = tokio::select! {
        output = work => Ok(output),
        _ = interrupt.recv() => Err(Interrupted(SIGINT)),
        _ = terminate.recv() => Err(Interrupted(SIGTERM)),
    };
    is_fatal.store(true, Ordering::SeqCst);

    Ok(match c_int::try_from(received.load(Ordering::SeqCst)) {
        Ok(number @ (SIGINT | SIGTERM)) => Err(Interrupted(number)),
        _ => result,
    })
}
