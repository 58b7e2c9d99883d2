//! Gives log lines their priority in systemd's journal.
//!
//! The journal takes a prefix such as `<4>` for a line's priority, and removes it (`sd-daemon(3)`).
//! What it stores is therefore the same line that a file would get.

use std::env;
use std::io::{self, Write};

use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

/// Wraps a way to write to stderr. If stderr is the journal, each line gets its event's priority.
#[derive(Debug)]
pub(super) struct WithPriority<M> {
    output: M,
    is_journal: bool,
}

impl<M> WithPriority<M> {
    pub(super) fn new(output: M) -> Self {
        Self {
            output,
            is_journal: is_stderr_the_journal(),
        }
    }

    /// Returns a writer for one event of this level.
    fn writer<W>(&self, level: Level, output: W) -> PrefixLines<W> {
        let prefix = if self.is_journal { prefix(level) } else { "" };
        PrefixLines { output, prefix }
    }
}

impl<'a, M: MakeWriter<'a>> MakeWriter<'a> for WithPriority<M> {
    type Writer = PrefixLines<M::Writer>;

    /// Only a fatal error is written without an event.
    fn make_writer(&'a self) -> Self::Writer {
        self.writer(Level::ERROR, self.output.make_writer())
    }

    fn make_writer_for(&'a self, event: &Metadata<'_>) -> Self::Writer {
        self.writer(*event.level(), self.output.make_writer_for(event))
    }
}

/// Puts a prefix before every line, since the journal makes an entry of each. A write must consist
/// of whole lines.
#[derive(Debug)]
pub(super) struct PrefixLines<W> {
    output: W,
    prefix: &'static str,
}

impl<W: Write> Write for PrefixLines<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.prefix.is_empty() {
            return self.output.write(bytes);
        }
        let mut prefixed = Vec::with_capacity(self.prefix.len() + bytes.len());
        for line in bytes.split_inclusive(|&byte| byte == b'\n') {
            prefixed.extend_from_slice(self.prefix.as_bytes());
            prefixed.extend_from_slice(line);
        }
        // In one call, so that a full queue drops the event as a whole.
        self.output.write_all(&prefixed)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

/// The syslog priorities `err`, `warning`, `info` and `debug`.
const fn prefix(level: Level) -> &'static str {
    match level {
        Level::ERROR => "<3>",
        Level::WARN => "<4>",
        Level::INFO => "<6>",
        _ => "<7>",
    }
}

/// systemd sets `JOURNAL_STREAM` to the stream's device and inode. That it is set proves nothing,
/// because it is inherited by processes whose stderr is redirected (`systemd.exec(5)`).
fn is_stderr_the_journal() -> bool {
    let Ok(journal) = env::var("JOURNAL_STREAM") else {
        return false;
    };
    let stderr = rustix::fs::fstat(io::stderr());
    stderr.is_ok_and(|stderr| journal == format!("{}:{}", stderr.st_dev, stderr.st_ino))
}
