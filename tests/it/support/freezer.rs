//! Makes a node sick but leaves it alive.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::Node;

/// Freezes a node for 300 of every 400 ms, until it is dropped.
#[derive(Debug)]
pub(crate) struct Freezer {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Freezer {
    pub(crate) fn start(node: &Node) -> Self {
        let pid = Pid::from_raw(node.id().cast_signed()).unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let is_stopped = Arc::clone(&stop);
        let thread = thread::spawn(move || {
            while !is_stopped.load(Ordering::Relaxed) {
                for (signal, ms) in [(Signal::STOP, 300), (Signal::CONT, 100)] {
                    kill_process(pid, signal).ok();
                    thread::sleep(Duration::from_millis(ms));
                }
            }
        });
        Self {
            stop,
            thread: Some(thread),
        }
    }
}

impl Drop for Freezer {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.take().unwrap().join().unwrap();
    }
}
