//! Captures a process's stderr.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use parking_lot::{Condvar, Mutex};
use serde_json::Value;

use super::HANG_TIMEOUT;

/// A captured log. Clones share the same lines.
#[derive(Debug, Clone, Default)]
pub(crate) struct Log(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    lines: Mutex<Lines>,
    more: Condvar,
}

#[derive(Debug, Default)]
struct Lines {
    all: Vec<String>,
    ended: bool,
}

impl Log {
    /// Captures `stderr` on a background thread.
    pub(crate) fn capture(stderr: impl Read + Send + 'static) -> Self {
        let log = Self::default();
        let writer = log.clone();
        let mut copy = create_copy();
        std::thread::spawn(move || {
            for line in BufReader::new(stderr).split(b'\n').map_while(Result::ok) {
                let line = String::from_utf8_lossy(&line).into_owned();
                if let Some(copy) = &mut copy {
                    writeln!(copy, "{line}").unwrap();
                }
                writer.0.lines.lock().all.push(line);
                writer.0.more.notify_all();
            }
            writer.0.lines.lock().ended = true;
            writer.0.more.notify_all();
        });
        log
    }

    /// Waits for the first line that contains `pattern`. Returns `None` if the log ends first.
    pub(crate) fn wait_for(&self, pattern: &str) -> Option<String> {
        self.wait_for_after(0, pattern)
    }

    /// Like [`Log::wait_for`], but skips the first `from` lines.
    pub(crate) fn wait_for_after(&self, from: usize, pattern: &str) -> Option<String> {
        let mut lines = self.0.lines.lock();
        let mut scanned = from;
        loop {
            if let Some(found) = lines.all[scanned..]
                .iter()
                .find(|line| line.contains(pattern))
            {
                return Some(found.clone());
            }
            scanned = lines.all.len();
            if lines.ended {
                return None;
            }
            let waited = self.0.more.wait_for(&mut lines, HANG_TIMEOUT);
            assert!(
                !waited.timed_out(),
                "no log line contains `{pattern}`:\n{}",
                show(&lines)
            );
        }
    }

    /// Whether any line so far contains `pattern`.
    pub(crate) fn contains(&self, pattern: &str) -> bool {
        let lines = self.0.lines.lock();
        lines.all.iter().any(|line| line.contains(pattern))
    }

    /// Number of lines so far.
    pub(crate) fn len(&self) -> usize {
        self.0.lines.lock().all.len()
    }

    /// Waits for the log to end and returns it.
    pub(crate) fn wait_for_end(&self) -> String {
        let mut lines = self.0.lines.lock();
        while !lines.ended {
            let waited = self.0.more.wait_for(&mut lines, HANG_TIMEOUT);
            assert!(
                !waited.timed_out(),
                "the log did not end:\n{}",
                show(&lines)
            );
        }
        lines.all.join("\n")
    }

    /// Returns the lines so far.
    pub(crate) fn snapshot(&self) -> String {
        show(&self.0.lines.lock())
    }

    /// Returns the lines of the audit log so far. The format must be JSON.
    pub(crate) fn audit_lines(&self) -> Vec<Value> {
        let lines = self.0.lines.lock();
        let parsed = lines.all.iter().flat_map(|line| serde_json::from_str(line));
        parsed
            .filter(|line: &Value| line["message"] == "audit")
            .collect()
    }

    /// Asserts that each JSON field has the same type in all logs of the test run. Log stores such
    /// as Elasticsearch reject lines in which a field changes its type.
    pub(crate) fn check_types(&self) {
        // The tests of a run are separate processes, so they share what they have seen as files.
        let run =
            std::env::var("NEXTEST_RUN_ID").unwrap_or_else(|_| std::process::id().to_string());
        let seen = Path::new(env!("CARGO_TARGET_TMPDIR"))
            .join("log-fields")
            .join(run);
        fs::create_dir_all(&seen).unwrap();

        let mut checked = BTreeSet::new();
        for line in &self.0.lines.lock().all {
            let Ok(Value::Object(fields)) = serde_json::from_str(line) else {
                continue;
            };
            for (name, value) in fields {
                if !checked.insert((name.clone(), type_name(&value))) {
                    continue;
                }
                // A link is created atomically and is never replaced, so the first type stays.
                let link = seen.join(&name);
                symlink(type_name(&value), &link).ok();
                let first_type = fs::read_link(link).unwrap();
                assert_eq!(
                    first_type,
                    Path::new(type_name(&value)),
                    "`{name}` has another type elsewhere:\n{line}"
                );
            }
        }
    }
}

fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// Creates a file for a copy of the log, if `RATELIMIT_TEST_LOGS` names a directory.
fn create_copy() -> Option<File> {
    static LOGS: AtomicU32 = AtomicU32::new(0);
    let dir = std::env::var_os("RATELIMIT_TEST_LOGS")?;
    let number = LOGS.fetch_add(1, Ordering::Relaxed);
    let name = format!("{}-{number:03}.log", std::process::id());
    Some(File::create(Path::new(&dir).join(name)).unwrap())
}

fn show(lines: &Lines) -> String {
    lines.all.join("\n")
}

/// Returns a field of a JSON log line.
pub(crate) fn field(line: &str, name: &str) -> String {
    let line: Value = serde_json::from_str(line).unwrap();
    let field = &line[name];
    field
        .as_str()
        .map_or_else(|| field.to_string(), str::to_owned)
}
