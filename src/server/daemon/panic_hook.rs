//! Stops the process when any thread or task panics.
//!
//! A panic means that an invariant is broken, so no count in memory can be trusted. By default it
//! would end only its own task or thread, and the node would go on without, say, its controller.
//! A node that stops is replaced by its replicas, and recovers from its log when it is restarted.

use std::backtrace::Backtrace;
use std::panic::PanicHookInfo;

use crate::telemetry;

pub(crate) fn install() {
    let print_to_stderr = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if tracing::event_enabled!(tracing::Level::ERROR) {
            log(panic);
        } else {
            print_to_stderr(panic);
        }
        // Nothing has unwound yet. The thread still holds its locks, so no other thread can see a
        // change that it has left half done.
        telemetry::flush();
        std::process::abort();
    }));
}

fn log(panic: &PanicHookInfo<'_>) {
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
