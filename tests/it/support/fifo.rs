//! A named pipe in the place of a file, which blocks the process that reads it.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, Mode, OFlags, mkfifoat, open};

use super::eventually;

/// A file that cannot be read until it is released.
#[derive(Debug)]
pub(crate) struct Fifo {
    path: PathBuf,
    content: Vec<u8>,
    /// While this is open, the reader waits for more.
    writer: Option<File>,
}

impl Fifo {
    /// Replaces the file at `path`.
    pub(crate) fn replace(path: &Path) -> Self {
        let content = fs::read(path).unwrap();
        fs::remove_file(path).unwrap();
        mkfifoat(CWD, path, Mode::RUSR | Mode::WUSR).unwrap();
        Self {
            path: path.to_owned(),
            content,
            writer: None,
        }
    }

    /// Waits until a process has opened the file. That process is then blocked.
    pub(crate) fn wait_for_reader(&mut self) {
        let flags = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        eventually("the file is being read", || {
            // This fails until there is a reader.
            self.writer = open(&self.path, flags, Mode::empty()).ok().map(File::from);
            self.writer.is_some()
        });
    }

    /// Puts the file back, and gives the blocked reader its content.
    pub(crate) fn release(self) {
        fs::remove_file(&self.path).unwrap();
        fs::write(&self.path, &self.content).unwrap();
        let written = self.writer.unwrap().write_all(&self.content);
        written.expect("the reader is still running");
    }
}
