//! Stops the process when any thread or task panics, unless the panic is [contained](containment).
//!
//! A panic means that an invariant is broken, so no count in memory can be trusted. By default it
//! would end only its own task or thread, and the node would go on without, say, its controller.
//! A node that stops is replaced by its replicas, and recovers from its log when it is restarted.
//!
//! Request code is the exception. All nodes get the same traffic, so a request that stopped one
//! would soon stop the others.

use std::backtrace::Backtrace;
use std::panic::PanicHookInfo;
use std::time::Duration;

use ratelimit_core::runtime::containment::{self, Mutex};
use ratelimit_core::telemetry::LogThrottle;
use ratelimit_engine::clock::mono_now;

use crate::telemetry;

pub(crate) fn install() {
    let print_to_stderr = std::panic::take_hook();
    let throttle = Mutex::new(LogThrottle::default());
    std::panic::set_hook(Box::new(move |panic| {
        if containment::claim_panic() {
            // An end user may be able to repeat the request as often as they like.
            let now = Duration::from_nanos(mono_now().as_ns());
            let due = throttle.lock().check(now);
            if let Some(suppressed) = due {
                log_contained(panic, suppressed);
            }
            return;
        }

        if tracing::event_enabled!(tracing::Level::ERROR) {
            log_fatal(panic);
        } else {
            print_to_stderr(panic);
        }
        // Nothing has unwound yet. The thread still holds its locks, so no other thread can see a
        // change that it has left half done.
        telemetry::flush();
        std::process::abort();
    }));
}

fn log_contained(panic: &PanicHookInfo<'_>, suppressed: u64) {
    let panic = panic.to_string();
    let backtrace = Backtrace::force_capture();
    // Resolving the backtrace's symbols can take a second, in which the worker's other requests
    // would time out. If no thread can be started, the panic is still counted.
    let logger = std::thread::Builder::new().spawn(move || {
        tracing::error!(
            %panic,
            %backtrace,
            suppressed,
            "internal error; a request has failed, and the node keeps serving. Please report this \
             bug"
        );
    });
    drop(logger);
}

fn log_fatal(panic: &PanicHookInfo<'_>) {
    tracing::error!(
        thread = std::thread::current().name(),
        %panic,
        backtrace = %Backtrace::force_capture(),
        "internal error; stopping the node. Restart it, and please report this bug"
    );
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::Command;

    use ratelimit_config::LogFormat;

    use super::*;

    /// Makes the test the child process, and says where that panics.
    const PANIC_IN: &str = "RATELIMIT_TEST_PANIC_IN";

    fn panic_in(place: &str) {
        telemetry::init(LogFormat::Json, "info").unwrap();
        install();
        let break_invariant = || panic!("a grant exceeded the limit");
        if place == "task" {
            let runtime = tokio::runtime::Runtime::new().unwrap();
            let task = runtime.spawn(async move { break_invariant() });
            runtime.block_on(task).unwrap_err();
        } else {
            std::thread::spawn(break_invariant).join().unwrap_err();
        }
    }

    #[test]
    fn a_panic_in_a_task_or_thread_is_logged_and_stops_the_process() {
        if let Ok(place) = std::env::var(PANIC_IN) {
            return panic_in(&place);
        }
        // Any core file goes here.
        let dir = tempfile::tempdir().unwrap();
        for place in ["task", "thread"] {
            let child = Command::new(std::env::current_exe().unwrap())
                .arg("a_panic_in_a_task_or_thread")
                .env(PANIC_IN, place)
                .env_remove("RUST_LOG")
                .current_dir(dir.path())
                .output()
                .unwrap();
            let log = String::from_utf8_lossy(&child.stderr);
            assert_eq!(child.status.signal(), Some(libc::SIGABRT), "{place}: {log}");
            assert!(log.contains("stopping the node"), "{place}: {log}");
            assert!(log.contains("a grant exceeded the limit"), "{place}: {log}");
        }
    }
}
